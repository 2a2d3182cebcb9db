//! Image pulls from real registries: pull secrets, `registries.yaml`, failures, and `tricorn image`.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{CommandOutput, Registry, Scheme, TestCluster, binary, run, until};

const TIMEOUT: Duration = Duration::from_secs(90);
/// A registry on the worker itself that never answers.
const SILENT: &str = "127.0.0.1:5003";
/// What docker-registry logs when it is sent credentials that it does not accept.
const LOGIN_REFUSED: &str = "error authenticating user";
const MIRROR_USER: &str = "mirror-user";

/// `private` has TLS and only pods know its password. The node knows that of `mirror`, and has a client certificate for `mutual`.
struct Registries {
    private: Registry,
    mirror: Registry,
    mutual: Registry,
}

impl Registries {
    fn yaml(&self) -> String {
        let (cert_file, key_file) = self.mutual.client_files();
        let mirrors = json!({
            "*": {"endpoint": [self.mirror.url()]},
            self.private.address(): {},
            SILENT: {},
        });
        let configs = json!({
            self.private.address(): {"tls": {"ca_file": self.private.ca_file()}},
            self.mirror.address(): {"auth": {"username": MIRROR_USER, "password": Registry::PASSWORD}},
            self.mutual.address(): {"tls": {"ca_file": self.mutual.ca_file(), "cert_file": cert_file, "key_file": key_file}},
        });
        serde_saphyr::to_string(&json!({"mirrors": mirrors, "configs": configs})).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_pulls_from_private_registries() {
    let registries = Registries {
        private: Registry::new(Scheme::Https, 5000),
        mirror: Registry::new(Scheme::Http, 5001).with_user(Some(MIRROR_USER)),
        mutual: Registry::new(Scheme::MutualTls, 5002),
    };
    let yaml = registries.yaml();
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers, config.registries) = (1, 1, Some(yaml))).await else {
        return;
    };
    let diagnostics = cluster.dump_on_failure();
    let (private, mirror, mutual) =
        tokio::join!(registries.private.serve(&cluster), registries.mirror.serve(&cluster), registries.mutual.serve(&cluster));
    // The worker has imported the images that the registries are given.
    image(&cluster, "remove tricorn.local/web:v1 tricorn.local/web:v2 tricorn.local/busybox:1").await.ok();
    tokio::join!(pull_secrets(&cluster, &private), mirrors(&cluster, &mirror, &mutual), stalled_pull(&cluster), unusable_images(&cluster));
    let containerd = cluster.testbed.dir().join("w1/agent/containerd");
    let files = ["config.toml", "containerd.log", "hosts", "image-pulls.json"].map(|name| containerd.join(name).display().to_string());
    cluster.on("w1", &format!("grep -r {} {}", Registry::PASSWORD, files.join(" "))).await.fails(1, &[]);
    drop(diagnostics);
    cluster.down().await;
}

async fn image(cluster: &TestCluster, arguments: &str) -> CommandOutput {
    let arguments: Vec<&str> = ["image"].into_iter().chain(arguments.split(' ')).collect();
    run(binary(), &arguments, &[("TRICORN_DATA_DIR", cluster.testbed.dir())]).await
}

async fn push(cluster: &TestCluster, registry: &Registry, archive: &str, name: &str) -> String {
    registry.push(&cluster.testbed.dir().join("images").join(archive), name).await
}

async fn create_secret(cluster: &TestCluster, name: &str, registry: &Registry, password: &str) {
    let login = format!("--docker-server={} --docker-username={} --docker-password={password}", registry.address(), Registry::USER);
    cluster.kubectl(&format!("create secret docker-registry {name} {login}")).await.ok();
}

fn pod(name: &str, image: &str, policy: &str, secrets: &[&str]) -> Value {
    let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "command": ["sleep", "3600"]});
    let secrets: Vec<Value> = secrets.iter().map(|name| json!({"name": name})).collect();
    let spec = json!({"terminationGracePeriodSeconds": 1, "imagePullSecrets": secrets, "containers": [container]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// The scenarios run at the same time, and [`TestCluster::apply`] has one file for all callers.
async fn create(cluster: &TestCluster, objects: &[Value]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).unwrap();
    cluster.kubectl(&format!("create -f {}", file.path().display())).await.ok();
}

/// Waits until the state of the pod's container mentions all of `words`.
async fn until_state(cluster: &TestCluster, pod: &str, words: &[&str]) {
    until(&format!("pod {pod} is {words:?}"), TIMEOUT, async || {
        let state = cluster.kubectl(&format!("get pod {pod} -o jsonpath={{.status.containerStatuses[0].state}}")).await.ok();
        if words.iter().all(|word| state.contains(word)) { Ok(()) } else { Err(state) }
    })
    .await;
}

async fn pull_secrets(cluster: &TestCluster, registry: &Registry) {
    let name = push(cluster, registry, "web-v1.tar", "team/app:1").await;
    create_secret(cluster, "wrong", registry, "incorrect").await;
    create_secret(cluster, "right", registry, Registry::PASSWORD).await;
    create(cluster, &[pod("refused", &name, "IfNotPresent", &["missing", "wrong"])]).await;
    until_state(cluster, "refused", &["ImagePullBackOff", "wrong username or password"]).await;
    cluster
        .until_output("describe pod refused", &["Pulling", "Failed to pull image", "Back-off pulling image", "missing: not found"])
        .await;
    assert!(registry.log().contains(LOGIN_REFUSED), "{}", registry.log());

    // Credentials are tried in turn, and a service account passes its own to its pods.
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "app"}, "imagePullSecrets": [{"name": "right"}]});
    create(cluster, &[account]).await;
    create(cluster, &[pod("second-secret", &name, "IfNotPresent", &["wrong", "right"])]).await;
    until_state(cluster, "second-secret", &["running"]).await;
    let mut with_account = pod("with-account", &name, "Never", &[]);
    with_account["spec"]["serviceAccountName"] = json!("app");
    create(cluster, &[with_account, pod("anonymous", &name, "IfNotPresent", &[]), pod("never", &name, "Never", &[])]).await;
    until_state(cluster, "with-account", &["running"]).await;

    // The image is on the node, but not for pods without its credentials.
    until_state(cluster, "anonymous", &[&format!("no credentials for {}", registry.address())]).await;
    until_state(cluster, "never", &["ErrImageNeverPull"]).await;
    image(cluster, &format!("remove {name}")).await.fails(1, &["uses it"]);
    assert!(image(cluster, "list").await.ok().contains(&name));

    // An imported image is for every pod, also if the same image was pulled with a Secret.
    image(cluster, &format!("import {}", cluster.testbed.dir().join("images/web-v1.tar").display())).await.ok();
    cluster.kubectl("set image pod/refused c=tricorn.local/web:v1").await.ok();
    until_state(cluster, "refused", &["running"]).await;
}

/// `origin` is reached only after `mirror`, and each has its own user.
async fn mirrors(cluster: &TestCluster, mirror: &Registry, origin: &Registry) {
    push(cluster, mirror, "web-v2.tar", "mirrored:1").await;
    let not_mirrored = push(cluster, origin, "busybox.tar", "not-mirrored:1").await;
    create_secret(cluster, "origin", origin, Registry::PASSWORD).await;
    let mirrored = format!("{}/mirrored:1", origin.address());
    create(cluster, &[pod("mirrored", &mirrored, "Always", &["origin"]), pod("not-mirrored", &not_mirrored, "Always", &["origin"])]).await;
    until_state(cluster, "mirrored", &["running"]).await;
    until_state(cluster, "not-mirrored", &["running"]).await;
    cluster.until_output("describe pod mirrored", &["Successfully pulled image"]).await;
    assert!(!origin.log().contains("/v2/mirrored/"), "{}", origin.log());
    for registry in [mirror, origin] {
        assert!(!registry.log().contains(LOGIN_REFUSED), "it was sent the other's credentials: {}", registry.log());
    }
}

/// Pods that wait for the same image share one pull, report their status meanwhile, and can be deleted, which ends the pull.
async fn stalled_pull(cluster: &TestCluster) {
    // It accepts one connection and never answers: a second pull would fail.
    let listen = ["busybox", "nc", "-l", "-p", "5003"].map(str::to_owned);
    let mut command = tricorn_testbed::exec_command(cluster.file(), "w1", &listen).unwrap();
    let mut silent = command.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let sockets = async |state: &str| cluster.on("w1", &format!("ss -Htn state {state} sport = :5003")).await.ok().lines().count();
    let until_sockets = async |state: &str, count: usize| {
        let what = format!("the silent registry has {count} {state} sockets");
        until(&what, TIMEOUT, async || if sockets(state).await == count { Ok(()) } else { Err("it has not") }).await;
    };
    until_sockets("listening", 1).await;
    let names = ["stalled-a", "stalled-b"];
    create(cluster, &names.map(|name| pod(name, &format!("{SILENT}/app:1"), "Always", &[]))).await;
    for name in names {
        cluster.until_output(&format!("describe pod {name}"), &["Pulling image", "ContainerCreating"]).await;
    }
    until_sockets("established", 1).await;
    cluster.kubectl("delete pod stalled-a").await.ok();
    until_state(cluster, "stalled-b", &["ContainerCreating"]).await;
    assert_eq!(sockets("established").await, 1);
    cluster.kubectl("delete pod stalled-b").await.ok();
    until_sockets("established", 0).await;
    silent.kill().await.unwrap();
}

async fn unusable_images(cluster: &TestCluster) {
    create(cluster, &[pod("invalid", "Team/App:1", "Never", &[])]).await;
    until_state(cluster, "invalid", &["InvalidImageName", "must be lowercase"]).await;
    image(cluster, "remove absent:1").await.fails(1, &["no worker has the image absent:1"]);
}
