//! Image pulls from real registries: pull secrets, `registries.yaml`, failures, and `tricorn image`.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{Lab, Ran, Registry, Scheme, binary, run, until};

const SOON: Duration = Duration::from_secs(90);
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
        serde_yaml_ng::to_string(&json!({"mirrors": mirrors, "configs": configs})).unwrap()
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
    let Some(lab) = Lab::start(|config| (config.servers, config.workers, config.registries) = (1, 1, Some(yaml))).await else { return };
    let watch = lab.watch_over();
    let (private, mirror, mutual) =
        tokio::join!(registries.private.serve(&lab), registries.mirror.serve(&lab), registries.mutual.serve(&lab));
    // The worker has imported the images that the registries are given.
    image(&lab, "remove tricorn.local/web:v1 tricorn.local/web:v2 tricorn.local/busybox:1").await.ok();
    tokio::join!(pull_secrets(&lab, &private), mirrors(&lab, &mirror, &mutual), stalled_pull(&lab), unusable_images(&lab));
    let containerd = lab.cluster.dir().join("w1/agent/containerd");
    let files = ["config.toml", "containerd.log", "hosts", "image-pulls.json"].map(|name| containerd.join(name).display().to_string());
    lab.on("w1", &format!("grep -r {} {}", Registry::PASSWORD, files.join(" "))).await.fails(1, &[]);
    drop(watch);
    lab.down().await;
}

async fn image(lab: &Lab, arguments: &str) -> Ran {
    let arguments: Vec<&str> = ["image"].into_iter().chain(arguments.split(' ')).collect();
    run(binary(), &arguments, &[("TRICORN_DATA_DIR", lab.cluster.dir())]).await
}

async fn push(lab: &Lab, registry: &Registry, archive: &str, name: &str) -> String {
    registry.push(&lab.cluster.dir().join("images").join(archive), name).await
}

async fn create_secret(lab: &Lab, name: &str, registry: &Registry, password: &str) {
    let login = format!("--docker-server={} --docker-username={} --docker-password={password}", registry.address(), Registry::USER);
    lab.kubectl(&format!("create secret docker-registry {name} {login}")).await.ok();
}

fn pod(name: &str, image: &str, policy: &str, secrets: &[&str]) -> Value {
    let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "command": ["sleep", "3600"]});
    let secrets: Vec<Value> = secrets.iter().map(|name| json!({"name": name})).collect();
    let spec = json!({"terminationGracePeriodSeconds": 1, "imagePullSecrets": secrets, "containers": [container]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// The scenarios run at the same time, and [`Lab::apply`] has one file for all callers.
async fn create(lab: &Lab, objects: &[Value]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).unwrap();
    lab.kubectl(&format!("create -f {}", file.path().display())).await.ok();
}

/// Waits until the state of the pod's container mentions all of `words`.
async fn until_state(lab: &Lab, pod: &str, words: &[&str]) {
    until(&format!("pod {pod} is {words:?}"), SOON, async || {
        let state = lab.kubectl(&format!("get pod {pod} -o jsonpath={{.status.containerStatuses[0].state}}")).await.ok();
        if words.iter().all(|word| state.contains(word)) { Ok(()) } else { Err(state) }
    })
    .await;
}

async fn pull_secrets(lab: &Lab, registry: &Registry) {
    let name = push(lab, registry, "web-v1.tar", "team/app:1").await;
    create_secret(lab, "wrong", registry, "incorrect").await;
    create_secret(lab, "right", registry, Registry::PASSWORD).await;
    create(lab, &[pod("refused", &name, "IfNotPresent", &["missing", "wrong"])]).await;
    until_state(lab, "refused", &["ImagePullBackOff", "wrong username or password"]).await;
    lab.until_says("describe pod refused", &["Pulling", "Failed to pull image", "Back-off pulling image", "missing: not found"]).await;
    assert!(registry.log().contains(LOGIN_REFUSED), "{}", registry.log());

    // Credentials are tried in turn, and a service account passes its own to its pods.
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "app"}, "imagePullSecrets": [{"name": "right"}]});
    create(lab, &[account]).await;
    create(lab, &[pod("second-secret", &name, "IfNotPresent", &["wrong", "right"])]).await;
    until_state(lab, "second-secret", &["running"]).await;
    let mut with_account = pod("with-account", &name, "Never", &[]);
    with_account["spec"]["serviceAccountName"] = json!("app");
    create(lab, &[with_account, pod("anonymous", &name, "IfNotPresent", &[]), pod("never", &name, "Never", &[])]).await;
    until_state(lab, "with-account", &["running"]).await;

    // The image is on the node, but not for pods without its credentials.
    until_state(lab, "anonymous", &[&format!("no credentials for {}", registry.address())]).await;
    until_state(lab, "never", &["ErrImageNeverPull"]).await;
    image(lab, &format!("remove {name}")).await.fails(1, &["uses it"]);
    assert!(image(lab, "list").await.ok().contains(&name));

    // An imported image is for every pod, also if the same image was pulled with a Secret.
    image(lab, &format!("import {}", lab.cluster.dir().join("images/web-v1.tar").display())).await.ok();
    lab.kubectl("set image pod/refused c=tricorn.local/web:v1").await.ok();
    until_state(lab, "refused", &["running"]).await;
}

/// `origin` is reached only after `mirror`, and each has its own user.
async fn mirrors(lab: &Lab, mirror: &Registry, origin: &Registry) {
    push(lab, mirror, "web-v2.tar", "mirrored:1").await;
    let not_mirrored = push(lab, origin, "busybox.tar", "not-mirrored:1").await;
    create_secret(lab, "origin", origin, Registry::PASSWORD).await;
    let mirrored = format!("{}/mirrored:1", origin.address());
    create(lab, &[pod("mirrored", &mirrored, "Always", &["origin"]), pod("not-mirrored", &not_mirrored, "Always", &["origin"])]).await;
    until_state(lab, "mirrored", &["running"]).await;
    until_state(lab, "not-mirrored", &["running"]).await;
    lab.until_says("describe pod mirrored", &["Successfully pulled image"]).await;
    assert!(!origin.log().contains("/v2/mirrored/"), "{}", origin.log());
    for registry in [mirror, origin] {
        assert!(!registry.log().contains(LOGIN_REFUSED), "it was sent the other's credentials: {}", registry.log());
    }
}

/// Pods that wait for the same image share one pull, report their status meanwhile, and can be deleted, which ends the pull.
async fn stalled_pull(lab: &Lab) {
    // It accepts one connection and never answers: a second pull would fail.
    let listen = ["busybox", "nc", "-l", "-p", "5003"].map(str::to_owned);
    let mut command = tricorn_testbed::exec_command(lab.file(), "w1", &listen).unwrap();
    let mut silent = command.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let sockets = async |state: &str| lab.on("w1", &format!("ss -Htn state {state} sport = :5003")).await.ok().lines().count();
    let until_sockets = async |state: &str, count: usize| {
        let what = format!("the silent registry has {count} {state} sockets");
        until(&what, SOON, async || if sockets(state).await == count { Ok(()) } else { Err("it has not") }).await;
    };
    until_sockets("listening", 1).await;
    let names = ["stalled-a", "stalled-b"];
    create(lab, &names.map(|name| pod(name, &format!("{SILENT}/app:1"), "Always", &[]))).await;
    for name in names {
        lab.until_says(&format!("describe pod {name}"), &["Pulling image", "ContainerCreating"]).await;
    }
    until_sockets("established", 1).await;
    lab.kubectl("delete pod stalled-a").await.ok();
    until_state(lab, "stalled-b", &["ContainerCreating"]).await;
    assert_eq!(sockets("established").await, 1);
    lab.kubectl("delete pod stalled-b").await.ok();
    until_sockets("established", 0).await;
    silent.kill().await.unwrap();
}

async fn unusable_images(lab: &Lab) {
    create(lab, &[pod("invalid", "Team/App:1", "Never", &[])]).await;
    until_state(lab, "invalid", &["InvalidImageName", "must be lowercase"]).await;
    image(lab, "remove absent:1").await.fails(1, &["no worker has the image absent:1"]);
}
