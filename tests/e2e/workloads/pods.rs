//! Pods on a real worker, the controllers that own them, and authorization.

mod devices;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{Api, EvictParams, WatchEvent, WatchParams};
use serde_json::{Value, json};
use tricorn_e2e::{CommandOutput, TestCluster, run, until, within};
use tricorn_pki::files::{load_or_create_key, read_identity, write_public};
use tricorn_pki::{Authority, Profile, certificate_info};
use tricorn_testbed::Survives;

const TIMEOUT: Duration = Duration::from_secs(60);
const MANIFEST: &str = include_str!("../../manifests/pods.yaml");
const PROBED: &str = include_str!("../../manifests/probed.yaml");
const OWNER: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: owner}
spec:
  selector: {matchLabels: {app: owner}}
  template:
    metadata: {labels: {app: owner}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: c, image: 'tricorn.local/busybox:1', command: [sleep, '3600']}]
";

#[tokio::test(flavor = "multi_thread")]
async fn worker_runs_pods_with_every_feature() {
    let start = |config: &mut tricorn_testbed::ClusterConfig| (config.servers, config.workers) = (1, 1);
    let Some(cluster) = TestCluster::start(start).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let host = cluster.scratch("host");
    cluster.apply(&MANIFEST.replace("HOST_PATH", host.to_str().unwrap())).await.ok();
    multi_container(&cluster, &host).await;
    crashes(&cluster).await;
    probes(&cluster).await;
    termination(&cluster, &host).await;
    deleted_during_creation(&cluster).await;
    start_errors(&cluster).await;
    confinement(&cluster).await;
    admission(&cluster).await;
    devices::claimed_device(&cluster).await;
    jobs(&cluster).await;
    disruptions(&cluster).await;
    owners(&cluster).await;
    accounts(&cluster).await;
    nodes(&cluster).await;
    certificates(&cluster).await;
    // The worker has restarted twice, and would now reject this pod if it were new.
    until_object(&cluster, "pod admitted", |pod| {
        container(pod, "c")["restartCount"].as_i64() >= Some(1) && container(pod, "c")["ready"] == true
    })
    .await;
    drop(diagnostics);
    cluster.down().await;
}

/// The power is cut right after the images were unpacked, including the sandbox image.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_runs_its_pods_again_after_a_power_cut() {
    let Some(cluster) = TestCluster::on_own_disk(|_| {}).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.apply(OWNER).await.ok();
    let runs = async || {
        until("the pod runs", TIMEOUT, async || {
            cluster.kubectl("exec deployment/owner --pod-running-timeout=1s -- grep -q root /etc/passwd").await.result()
        })
        .await;
    };
    let cut = async |leaves| {
        cluster.cut_power(leaves).await;
        tricorn_testbed::start(cluster.file(), "w1").await.unwrap();
        runs().await;
    };
    runs().await;
    cut(Survives::Nothing).await;
    // Simulates blobs that were lost to a power cut right after their import.
    let root = cluster.testbed.dir().join("w1/agent/containerd/root");
    cluster.on("w1", &format!("find {}/io.containerd.content.v1.content/blobs -type f -delete", root.display())).await.ok();
    cut(Survives::Names).await;
    // An agent that finds its containers running must keep their layers and fsync them, because they are not unpacked again.
    run("kill", &["-KILL", &cluster.pid_of("w1").await.to_string()], &[]).await.ok();
    until("a layer is labelled as synced", TIMEOUT, async || {
        cluster.on("w1", &format!("grep -r tricorn.dev/synced {}/io.containerd.metadata.v1.bolt", root.display())).await.result()
    })
    .await;
    runs().await;
    cut(Survives::Nothing).await;
    drop(diagnostics);
    cluster.down().await;
}

/// Waits until the object `what` satisfies `right`, and returns it.
async fn until_object(cluster: &TestCluster, what: &str, right: impl Fn(&Value) -> bool) -> Value {
    until(what, TIMEOUT, async || {
        let object: Value = serde_json::from_str(&cluster.kubectl(&format!("get {what} -o json")).await.out).unwrap_or_default();
        if right(&object) { Ok(object) } else { Err(format!("{:#}", object["status"])) }
    })
    .await
}

async fn ready(cluster: &TestCluster, pod: &str) {
    cluster.kubectl(&format!("wait --for=condition=Ready pod/{pod} --timeout=120s")).await.ok();
}

/// The status of one container of a pod.
fn container<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let all = ["containerStatuses", "initContainerStatuses"].map(|list| pod["status"][list].as_array());
    all.into_iter().flatten().flatten().find(|status| status["name"] == name).unwrap_or(&Value::Null)
}

async fn multi_container(cluster: &TestCluster, host: &Path) {
    ready(cluster, "many").await;
    let shell = async |script: &str| cluster.kubectl_args(&["exec", "many", "-c", "one", "--", "sh", "-c", script]).await.ok();
    assert_eq!(shell("cat /shared/order").await, "first\nsecond\n");
    let environment = shell("env").await;
    let address = cluster.kubectl("get pod many -o jsonpath={.status.podIP}").await.ok();
    let address = format!("ADDRESS={address}");
    let wanted = ["GREETING=hello", "POD=many", &address, "NODE=w1", "WORD=sesame", "MEMORY=33554432", "COLOUR=green", "S_word=sesame"];
    for line in wanted.into_iter().chain(["HOSTNAME=many", "KUBERNETES_SERVICE_HOST=10.43.0.1", "KUBERNETES_SERVICE_PORT=443"]) {
        assert!(environment.lines().any(|have| have == line), "no {line} in\n{environment}");
    }
    // A reference to a variable that is set later stays as it is written.
    assert!(environment.contains("COMPOSED=hello from $(POD)"), "{environment}");
    assert_eq!(shell("cat /secret/word; stat -Lc ' %a' /secret/word").await, "sesame 400\n");
    assert_eq!(shell("cat /config/deep/file").await, "from a ConfigMap");
    assert!(shell("cat /all/labels").await.contains("app=\"many\""));
    assert!(shell("cat /all/ca.crt").await.contains("BEGIN CERTIFICATE"));
    let token = shell("cat /all/token").await;
    assert_eq!(token.split('.').count(), 3, "not a JWT: {token}");
    assert_eq!(shell("cat /var/run/secrets/kubernetes.io/serviceaccount/namespace").await, "default");
    // What one container writes, the other and the host can read.
    shell("echo shared > /shared/word; echo out > /host/word").await;
    assert_eq!(cluster.kubectl("exec many -c two -- cat /shared/word").await.ok(), "shared\n");
    assert_eq!(std::fs::read_to_string(host.join("word")).unwrap(), "out\n");
    assert!(shell("touch /config/x 2>&1 || true").await.contains("Read-only"));
    for name in ["one", "two"] {
        // A container is running before it has logged anything.
        let text = format!("started {name}\n");
        assert_eq!(cluster.until_output(&format!("logs many -c {name}"), &[&text]).await, text);
    }
    cluster.kubectl("logs many -c three").await.fails(1, &["three"]);
    // exec with a TTY.
    let line = format!("kubectl --kubeconfig {} exec -it many -c one -- tty", cluster.testbed.kubeconfig().display());
    let text = run("script", &["-qec", &line, "/dev/null"], &[]).await.ok();
    assert!(text.contains("/dev/pts/"), "{text}");
}

async fn crashes(cluster: &TestCluster) {
    let pod = until_object(cluster, "pod crash", |pod| {
        let status = container(pod, "c");
        status["restartCount"].as_i64() >= Some(1) && status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    })
    .await;
    let status = container(&pod, "c");
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 3, "{status}");
    assert!(status["state"]["waiting"]["message"].as_str().unwrap().starts_with("back-off "), "{status}");
    assert_eq!(cluster.kubectl("logs crash --previous").await.ok(), "about to fail\n");
    // It may run again just now.
    cluster.until_output("get pod crash", &["CrashLoopBackOff"]).await;
    cluster.until_output("describe pod crash", &["Back-off restarting failed container"]).await;
    cluster.kubectl("delete pod crash").await.ok();
}

async fn probes(cluster: &TestCluster) {
    cluster.apply(PROBED).await.ok();
    // Its HTTP probe fails until there is a page.
    until_object(cluster, "pod probed", |pod| container(pod, "http")["started"] == true && container(pod, "http")["ready"] == false).await;
    cluster.until_output("describe pod probed", &["Readiness probe failed: HTTP probe failed with statuscode: 404"]).await;
    cluster.kubectl("exec probed -c http -- touch /www/ready").await.ok();
    ready(cluster, "probed").await;
    cluster.kubectl("exec probed -c exec -- touch /tmp/dead").await.ok();
    let pod = until_object(cluster, "pod probed", |pod| container(pod, "exec")["restartCount"] == 1).await;
    assert_eq!(container(&pod, "http")["restartCount"], 0, "{pod}");
    cluster.until_output("describe pod probed", &["Liveness probe failed", "failed liveness probe, will be restarted"]).await;
    cluster.kubectl("exec probed -c http -- rm /www/ready").await.ok();
    until_object(cluster, "pod probed", |pod| container(pod, "http")["ready"] == false).await;
}

async fn termination(cluster: &TestCluster, host: &Path) {
    ready(cluster, "polite").await;
    cluster.kubectl("delete pod polite").await.ok();
    assert_eq!(std::fs::read_to_string(host.join("polite")).unwrap(), "hook\nterm\n");
    let pod = until_object(cluster, "pod sidecar", |pod| pod["status"]["phase"] == "Succeeded").await;
    assert_eq!(container(&pod, "work")["state"]["terminated"]["reason"], "Completed", "{pod}");
    assert!(container(&pod, "side")["state"]["terminated"].is_object(), "{pod}");
}

/// Pods that are deleted while their containers are being created must still be removed.
async fn deleted_during_creation(cluster: &TestCluster) {
    let client = cluster.client().await;
    let (pods, events) = (Api::<Pod>::default_namespaced(client.clone()), Api::<Event>::default_namespaced(client));
    let container = |name| json!({"name": name, "image": "tricorn.local/busybox:1", "command": ["true"]});
    for round in 0..12 {
        let name = format!("hurried-{round}");
        // This one is recorded right before the runtime is asked for the container.
        let pulled = WatchParams::default().fields(&format!("involvedObject.name={name},reason=Pulled"));
        let mut pulled = events.watch(&pulled, "0").await.unwrap().boxed();
        let pod =
            json!({"metadata": {"name": name, "labels": {"app": "hurried"}}, "spec": {"containers": [container("a"), container("b")]}});
        pods.create(&Default::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
        while !matches!(within("a container is about to be created", TIMEOUT, pulled.next()).await.unwrap().unwrap(), WatchEvent::Added(_))
        {
        }
        pods.delete(&name, &Default::default()).await.unwrap();
    }
    until_none(cluster, "pods -l app=hurried").await;
}

async fn until_none(cluster: &TestCluster, what: &str) {
    until(&format!("there are no more {what}"), TIMEOUT, async || {
        let left = cluster.kubectl(&format!("get {what} -o name")).await.ok();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
}

/// Pods that cannot start must report the reason.
async fn start_errors(cluster: &TestCluster) {
    let reason = |pod: &Value| container(pod, "c")["state"]["waiting"]["reason"].as_str().unwrap_or_default().to_owned();
    until_object(cluster, "pod unknown-image", |pod| ["ErrImagePull", "ImagePullBackOff"].contains(&reason(pod).as_str())).await;
    // The remedy is named.
    cluster.until_output("describe pod unknown-image", &["tricorn image import"]).await;
    let pod = until_object(cluster, "pod unknown-config", |pod| reason(pod) == "CreateContainerConfigError").await;
    let message = container(&pod, "c")["state"]["waiting"]["message"].as_str().unwrap();
    assert_eq!(message, "configmap \"nowhere\" not found");
    // It starts once what it needs is there.
    cluster.kubectl("create configmap nowhere --from-literal=A=b").await.ok();
    until_object(cluster, "pod unknown-config", |pod| reason(pod) != "CreateContainerConfigError").await;
}

/// A new pod with a setting that the node cannot enforce fails, and says which.
async fn admission(cluster: &TestCluster) {
    cluster.apply("apiVersion: node.k8s.io/v1\nkind: RuntimeClass\nmetadata: {name: plain}\nhandler: runc").await.ok();
    let unsafe_sysctl = json!({"sysctls": [{"name": "net.core.somaxconn", "value": "1000"}]});
    for (name, field, value) in [("admitted", "runtimeClassName", json!("plain")), ("rejected", "securityContext", unsafe_sysctl)] {
        let containers = json!([{"name": "c", "image": "tricorn.local/busybox:1", "command": ["sleep", "3600"]}]);
        let spec = json!({"terminationGracePeriodSeconds": 0, "containers": containers, field: value});
        cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()).await.ok();
    }
    until_object(cluster, "pod rejected", |pod| pod["status"]["phase"] == "Failed").await;
    cluster.until_output("get pod rejected", &["SysctlForbidden"]).await;
    cluster.until_output("get events --field-selector involvedObject.name=rejected", &["Warning", "net.core.somaxconn"]).await;
    ready(cluster, "admitted").await;
    cluster.kubectl("delete runtimeclass plain").await.ok();
}

/// File permissions, seccomp profiles and the pod's OS.
async fn confinement(cluster: &TestCluster) {
    let root = cluster.testbed.dir().join("w1/agent");
    assert_eq!(root.join("pods").metadata().unwrap().mode() & 0o777, 0o750);
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["sync"], "action": "SCMP_ACT_KILL"}]});
    std::fs::create_dir(root.join("seccomp")).unwrap();
    std::fs::write(root.join("seccomp/own.json"), profile.to_string()).unwrap();
    // With a group alone, on an image that names no user.
    let confined = json!({"runAsGroup": 1000, "seccompProfile": {"type": "Localhost", "localhostProfile": "own.json"}});
    for (name, field, value) in [("confined", "securityContext", confined), ("foreign", "os", json!({"name": "windows"}))] {
        let containers = json!([{"name": "c", "image": "tricorn.local/busybox:1", "command": ["sync"]}]);
        let spec = json!({"restartPolicy": "Never", "containers": containers, field: value});
        cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()).await.ok();
    }
    // By SIGSYS.
    until_object(cluster, "pod confined", |pod| container(pod, "c")["state"]["terminated"]["exitCode"] == 128 + 31).await;
    until_object(cluster, "pod foreign", |pod| pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == "PodOSNotSupported").await;
    cluster.kubectl("delete pod confined foreign").await.ok();
}

async fn jobs(cluster: &TestCluster) {
    cluster.kubectl("wait --for=condition=Complete job/works --timeout=120s").await.ok();
    let job = until_object(cluster, "job works", |job| job["status"]["succeeded"] == 3).await;
    assert!(job["status"]["completionTime"].is_string(), "{job}");
    cluster.kubectl("wait --for=condition=Failed job/fails --timeout=120s").await.ok();
    let job = until_object(cluster, "job fails", |job| job["status"]["failed"] == 1).await;
    let conditions = job["status"]["conditions"].as_array().unwrap();
    assert!(conditions.iter().any(|c| c["type"] == "Failed" && c["reason"] == "BackoffLimitExceeded"), "{job}");
    cluster.kubectl("delete job works fails").await.ok();
    until_none(cluster, "pods -l batch.kubernetes.io/job-name").await;
}

/// An eviction does not count as a failure of its Job.
async fn disruptions(cluster: &TestCluster) {
    let sleeper = json!({"name": "c", "image": "tricorn.local/busybox:1", "command": ["sleep", "3600"]});
    let pod = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [sleeper]});
    let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
    let spec = json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule]}, "template": {"spec": pod}});
    cluster.apply(&json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "patient"}, "spec": spec}).to_string()).await.ok();
    let running_but = async |former: &str| {
        let runs = |pod: &Value| pod["metadata"]["name"] != former && container(pod, "c")["state"]["running"].is_object();
        let pods = until_object(cluster, "pods -l job-name=patient", |pods| runs(&pods["items"][0])).await;
        pods["items"][0]["metadata"]["name"].as_str().unwrap().to_owned()
    };
    let first = running_but("").await;
    let pods = Api::<Pod>::namespaced(cluster.client().await, "default");
    pods.evict(&first, &EvictParams::default()).await.unwrap();
    running_but(&first).await;
    let job = until_object(cluster, "job patient", |job| job["status"]["active"] == 1).await;
    assert!(job["status"]["failed"].as_i64().unwrap_or(0) == 0, "{job}");
    cluster.kubectl("delete job patient").await.ok();
    until_none(cluster, "pods -l job-name=patient").await;
}

/// Every cascade mode, and the deletion of a namespace with its contents.
async fn owners(cluster: &TestCluster) {
    let (delete, left) = ("delete deployment owner", "get replicasets,pods -l app=owner -o name");
    cluster.apply(OWNER).await.ok();
    cluster.kubectl("wait --for=condition=Available deployment/owner --timeout=120s").await.ok();
    cluster.kubectl(&format!("{delete} --cascade=orphan")).await.ok();
    let orphans = cluster.kubectl(left).await.ok();
    assert_eq!(orphans.lines().count(), 2, "a ReplicaSet and its pod should be left: {orphans}");
    let references = cluster.kubectl("get replicasets -l app=owner -o jsonpath={.items[*].metadata.ownerReferences}").await.ok();
    assert_eq!(references, "");
    // A new owner adopts the orphans, and foreground deletion removes them first.
    cluster.apply(OWNER).await.ok();
    cluster.kubectl("wait --for=condition=Available deployment/owner --timeout=120s").await.ok();
    assert_eq!(cluster.kubectl(left).await.ok(), orphans);
    cluster.kubectl(&format!("{delete} --cascade=foreground --timeout=120s")).await.ok();
    assert_eq!(cluster.kubectl("get replicasets -l app=owner -o name").await.ok(), "");

    cluster.kubectl("create namespace full").await.ok();
    cluster.apply(&OWNER.replace("name: owner}", "name: owner, namespace: full}")).await.ok();
    cluster.kubectl("-n full wait --for=condition=Available deployment/owner --timeout=120s").await.ok();
    cluster.kubectl("delete namespace full --timeout=120s").await.ok();
    let left = cluster.kubectl("get deployments,replicasets,pods,configmaps,serviceaccounts -n full -o name").await.ok();
    assert_eq!(left, "");
}

/// kubectl with these credentials and nothing else.
async fn kubectl_as(cluster: &TestCluster, credentials: &[&str], line: &str) -> CommandOutput {
    let ca = cluster.testbed.dir().join("pki/ca.crt").display().to_string();
    let server = format!("https://{}", cluster.testbed.api());
    let empty = cluster.scratch("empty.kubeconfig");
    std::fs::write(&empty, "").unwrap();
    let before = ["--server", &server, "--certificate-authority", &ca].into_iter().chain(credentials.iter().copied());
    let arguments: Vec<&str> = before.chain(line.split_whitespace()).collect();
    run("kubectl", &arguments, &[("KUBECONFIG", empty.as_path())]).await
}

async fn with_token(cluster: &TestCluster, token: &str, line: &str) -> CommandOutput {
    kubectl_as(cluster, &["--token", token], line).await
}

/// A pod's token authenticates, and is authorized by RoleBindings.
async fn accounts(cluster: &TestCluster) {
    let path = "/var/run/secrets/kubernetes.io/serviceaccount/token";
    let token = cluster.kubectl(&format!("exec many -c one -- cat {path}")).await.ok();
    let refused = "User \"system:serviceaccount:default:default\" cannot list resource \"pods\"";
    with_token(cluster, &token, "get pods").await.fails(1, &["Forbidden", refused]);
    cluster.kubectl("create rolebinding viewers --clusterrole=view --serviceaccount=default:default").await.ok();
    until("the binding takes effect", TIMEOUT, async || with_token(cluster, &token, "get pods -o name").await.result()).await;
    with_token(cluster, &token, "get secrets").await.fails(1, &["Forbidden", "secrets"]);
    with_token(cluster, &token, "get pods -n kube-system").await.fails(1, &["Forbidden"]);
    with_token(cluster, &token, "create configmap x").await.fails(1, &["forbidden"]);
    assert!(with_token(cluster, &token, "auth can-i list pods").await.ok().contains("yes"));
    with_token(cluster, &token, "auth can-i delete nodes").await.fails(1, &["no"]);
    // A token for another audience is rejected.
    let foreign = cluster.kubectl("exec many -c one -- cat /all/token").await.ok();
    with_token(cluster, &foreign, "get pods").await.fails(1, &["nauthorized"]);
    // Debian's kubectl has no `create token`.
    let request = cluster.scratch("token-request.json");
    std::fs::write(&request, r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 600}}"#)
        .unwrap();
    let made =
        cluster.kubectl(&format!("create --raw /api/v1/namespaces/default/serviceaccounts/default/token -f {}", request.display())).await;
    let made: Value = serde_json::from_str(&made.ok()).unwrap();
    let fresh = made["status"]["token"].as_str().unwrap();
    with_token(cluster, fresh, "get pods -o name").await.ok();
    let corrupted = format!("{fresh}x");
    with_token(cluster, &corrupted, "get pods").await.fails(1, &["nauthorized"]);
}

/// A node's credentials reach what its pods need and nothing else.
async fn nodes(cluster: &TestCluster) {
    let pki = cluster.testbed.dir().join("w1/pki");
    let file = |name: &str| pki.join(name).display().to_string();
    let (certificate, key) = (file("node.crt"), file("node.key"));
    let as_node = async |line: &str| kubectl_as(cluster, &["--client-certificate", &certificate, "--client-key", &key], line).await;
    cluster.kubectl("create secret generic private --from-literal=a=b").await.ok();
    as_node("get secret secrets -o name").await.ok();
    as_node("get secret private").await.fails(1, &["Forbidden", "no relationship found between node 'w1' and this object"]);
    as_node("get secrets").await.fails(1, &["Forbidden"]);
    as_node("get node w1 -o name").await.ok();
    as_node("label node w1 node-restriction.kubernetes.io/x=y").await.fails(1, &["Forbidden"]);
    as_node("create configmap x").await.fails(1, &["forbidden"]);
    as_node("delete node w1").await.fails(1, &["Forbidden"]);
}

/// A worker renews expiring certificates without a join token and without restarting its pods.
async fn certificates(cluster: &TestCluster) {
    const DAY: Duration = Duration::from_hours(24);
    let dir = cluster.testbed.dir();
    let pki = dir.join("w1/pki");
    let authority = read_identity(&dir.join("s1/pki"), "ca").unwrap();
    let authority = Authority::from_pem(&authority.certificate_pem, &authority.key_pem).unwrap();
    std::fs::remove_file(dir.join("s1/token/agent")).unwrap();
    let identity =
        async || cluster.kubectl("get pod many -o jsonpath={.status.podIPs}{.status.containerStatuses[*].containerID}").await.ok();
    let runs = async |earlier: &str| {
        until("the worker serves its pods", TIMEOUT, async || cluster.kubectl("exec many -c one -- true").await.result()).await;
        // The host was off, so the pod has a new address and new containers. The API may learn of them after they run.
        let is_new = |status: &Value| status["containerID"].as_str().is_some_and(|id| !earlier.contains(id));
        until_object(cluster, "pod many", |pod| pod["status"]["containerStatuses"].as_array().is_some_and(|all| all.iter().all(is_new)))
            .await;
        ready(cluster, "many").await;
        identity().await
    };
    // First the renewal is already due at startup, then it becomes due a little later.
    for left in [DAY, 90 * DAY + Duration::from_secs(30)] {
        let earlier = identity().await;
        tricorn_testbed::stop(cluster.file(), "w1", TIMEOUT).await.unwrap();
        let profile = Profile::client("system:node:w1", &["system:nodes"], left);
        let old = authority.certify(&profile, &load_or_create_key(&pki, "node").unwrap(), SystemTime::now()).unwrap();
        write_public(&pki.join("node.crt"), &old).unwrap();
        tricorn_testbed::start(cluster.file(), "w1").await.unwrap();
        let before = runs(&earlier).await;
        until("the worker has a new certificate", TIMEOUT, async || {
            let now = read_identity(&pki, "node").unwrap().certificate_pem;
            let left = certificate_info(&now).unwrap().remaining(SystemTime::now());
            if left > Some(300 * DAY) { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
        assert_eq!(runs(&earlier).await, before, "a pod was started again");
    }
    cluster.testbed.node_ready("w1", true).await.unwrap();
}
