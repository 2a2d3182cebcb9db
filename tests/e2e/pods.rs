//! What a worker does with pods, what the controllers do with what owns them, and who may do what.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{Api, EvictParams, Patch, PatchParams, WatchEvent, WatchParams};
use serde_json::{Value, json};
use tricorn_e2e::{Lab, Ran, run, until, within};
use tricorn_pki::files::{kept_key, read_identity, write_public};
use tricorn_pki::{Authority, Profile, certificate_info};
use tricorn_testbed::Leaves;

const SOON: Duration = Duration::from_secs(60);
const MANIFEST: &str = include_str!("../manifests/pods.yaml");
const PROBED: &str = include_str!("../manifests/probed.yaml");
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
async fn a_worker_runs_whatever_a_pod_asks_for() {
    let start = |config: &mut tricorn_testbed::ClusterConfig| (config.servers, config.workers) = (1, 1);
    let Some(lab) = Lab::start(start).await else { return };
    let watch = lab.watch_over();
    let host = lab.scratch("host");
    lab.apply(&MANIFEST.replace("HOST_PATH", host.to_str().unwrap())).await.ok();
    many(&lab, &host).await;
    crashes(&lab).await;
    probes(&lab).await;
    endings(&lab, &host).await;
    hurried(&lab).await;
    excuses(&lab).await;
    fences(&lab).await;
    admission(&lab).await;
    jobs(&lab).await;
    disruptions(&lab).await;
    owners(&lab).await;
    accounts(&lab).await;
    nodes(&lab).await;
    alone(&lab, &host).await;
    certificates(&lab).await;
    // The worker has restarted twice, and would now reject this pod if it were new.
    until_object(&lab, "pod admitted", |pod| {
        container(pod, "c")["restartCount"].as_i64() >= Some(1) && container(pod, "c")["ready"] == true
    })
    .await;
    drop(watch);
    lab.down().await;
}

/// Its images have just been unpacked then, the one of every sandbox too.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_runs_its_pods_again_after_a_power_cut() {
    let Some(lab) = Lab::on_own_disk().await else { return };
    let watch = lab.watch_over();
    lab.apply(OWNER).await.ok();
    let runs = async || {
        until("the pod runs", SOON, async || {
            lab.kubectl("exec deployment/owner --pod-running-timeout=1s -- grep -q root /etc/passwd").await.result()
        })
        .await;
    };
    let cut = async |leaves| {
        lab.cut_power(leaves).await;
        tricorn_testbed::start(lab.file(), "w1").await.unwrap();
        runs().await;
    };
    runs().await;
    cut(Leaves::Nothing).await;
    // A blob is lost only if the power goes within moments of its import.
    let root = lab.cluster.dir().join("w1/agent/containerd/root");
    lab.on("w1", &format!("find {}/io.containerd.content.v1.content/blobs -type f -delete", root.display())).await.ok();
    cut(Leaves::Names).await;
    // An agent that finds its containers running leaves them their layers, and syncs those: they are not made again.
    run("kill", &["-KILL", &lab.process_of("w1").await.to_string()], &[]).await.ok();
    until("a layer is said to be synced", SOON, async || {
        lab.on("w1", &format!("grep -r tricorn.dev/synced {}/io.containerd.metadata.v1.bolt", root.display())).await.result()
    })
    .await;
    runs().await;
    cut(Leaves::Nothing).await;
    drop(watch);
    lab.down().await;
}

/// Waits until `path` (a JSON pointer) of an object is as `right` says, and returns the object.
async fn until_object(lab: &Lab, what: &str, right: impl Fn(&Value) -> bool) -> Value {
    until(what, SOON, async || {
        let object: Value = serde_json::from_str(&lab.kubectl(&format!("get {what} -o json")).await.out).unwrap_or_default();
        if right(&object) { Ok(object) } else { Err(format!("{:#}", object["status"])) }
    })
    .await
}

async fn ready(lab: &Lab, pod: &str) {
    lab.kubectl(&format!("wait --for=condition=Ready pod/{pod} --timeout=120s")).await.ok();
}

/// The status of one container of a pod.
fn container<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let all = ["containerStatuses", "initContainerStatuses"].map(|list| pod["status"][list].as_array());
    all.into_iter().flatten().flatten().find(|status| status["name"] == name).unwrap_or(&Value::Null)
}

async fn many(lab: &Lab, host: &Path) {
    ready(lab, "many").await;
    let shell = async |script: &str| lab.kubectl_args(&["exec", "many", "-c", "one", "--", "sh", "-c", script]).await.ok();
    assert_eq!(shell("cat /shared/order").await, "first\nsecond\n");
    let environment = shell("env").await;
    let address = lab.kubectl("get pod many -o jsonpath={.status.podIP}").await.ok();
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
    assert_eq!(lab.kubectl("exec many -c two -- cat /shared/word").await.ok(), "shared\n");
    assert_eq!(std::fs::read_to_string(host.join("word")).unwrap(), "out\n");
    assert!(shell("touch /config/x 2>&1 || true").await.contains("Read-only"));
    for name in ["one", "two"] {
        // A container runs before it has said anything.
        let said = format!("started {name}\n");
        assert_eq!(lab.until_says(&format!("logs many -c {name}"), &[&said]).await, said);
    }
    lab.kubectl("logs many -c three").await.fails(1, &["three"]);
    // A terminal of one's own.
    let line = format!("kubectl --kubeconfig {} exec -it many -c one -- tty", lab.cluster.kubeconfig().display());
    let said = run("script", &["-qec", &line, "/dev/null"], &[]).await.ok();
    assert!(said.contains("/dev/pts/"), "{said}");
}

async fn crashes(lab: &Lab) {
    let pod = until_object(lab, "pod crash", |pod| {
        let status = container(pod, "c");
        status["restartCount"].as_i64() >= Some(1) && status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    })
    .await;
    let status = container(&pod, "c");
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 3, "{status}");
    assert!(status["state"]["waiting"]["message"].as_str().unwrap().starts_with("back-off "), "{status}");
    assert_eq!(lab.kubectl("logs crash --previous").await.ok(), "about to fail\n");
    // It may run again just now.
    lab.until_says("get pod crash", &["CrashLoopBackOff"]).await;
    lab.until_says("describe pod crash", &["Back-off restarting failed container"]).await;
    lab.kubectl("delete pod crash").await.ok();
}

async fn probes(lab: &Lab) {
    lab.apply(PROBED).await.ok();
    // Its HTTP probe fails until there is a page.
    until_object(lab, "pod probed", |pod| container(pod, "http")["started"] == true && container(pod, "http")["ready"] == false).await;
    lab.until_says("describe pod probed", &["Readiness probe failed: HTTP probe failed with statuscode: 404"]).await;
    lab.kubectl("exec probed -c http -- touch /www/ready").await.ok();
    ready(lab, "probed").await;
    lab.kubectl("exec probed -c exec -- touch /tmp/dead").await.ok();
    let pod = until_object(lab, "pod probed", |pod| container(pod, "exec")["restartCount"] == 1).await;
    assert_eq!(container(&pod, "http")["restartCount"], 0, "{pod}");
    lab.until_says("describe pod probed", &["Liveness probe failed", "failed liveness probe, will be restarted"]).await;
    lab.kubectl("exec probed -c http -- rm /www/ready").await.ok();
    until_object(lab, "pod probed", |pod| container(pod, "http")["ready"] == false).await;
}

async fn endings(lab: &Lab, host: &Path) {
    ready(lab, "polite").await;
    lab.kubectl("delete pod polite").await.ok();
    assert_eq!(std::fs::read_to_string(host.join("polite")).unwrap(), "hook\nterm\n");
    let pod = until_object(lab, "pod sidecar", |pod| pod["status"]["phase"] == "Succeeded").await;
    assert_eq!(container(&pod, "work")["state"]["terminated"]["reason"], "Completed", "{pod}");
    assert!(container(&pod, "side")["state"]["terminated"].is_object(), "{pod}");
}

/// Pods that are deleted just as their containers are made still go.
async fn hurried(lab: &Lab) {
    let client = lab.client().await;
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
        while !matches!(within("a container is made", SOON, pulled.next()).await.unwrap().unwrap(), WatchEvent::Added(_)) {}
        pods.delete(&name, &Default::default()).await.unwrap();
    }
    until_none(lab, "pods -l app=hurried").await;
}

async fn until_none(lab: &Lab, what: &str) {
    until(&format!("there are no more {what}"), SOON, async || {
        let left = lab.kubectl(&format!("get {what} -o name")).await.ok();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
}

/// Pods that cannot start say why.
async fn excuses(lab: &Lab) {
    let reason = |pod: &Value| container(pod, "c")["state"]["waiting"]["reason"].as_str().unwrap_or_default().to_owned();
    until_object(lab, "pod unknown-image", |pod| ["ErrImagePull", "ImagePullBackOff"].contains(&reason(pod).as_str())).await;
    // The remedy is named.
    lab.until_says("describe pod unknown-image", &["tricorn image import"]).await;
    let pod = until_object(lab, "pod unknown-config", |pod| reason(pod) == "CreateContainerConfigError").await;
    let message = container(&pod, "c")["state"]["waiting"]["message"].as_str().unwrap();
    assert_eq!(message, "configmap \"nowhere\" not found");
    // It starts once what it needs is there.
    lab.kubectl("create configmap nowhere --from-literal=A=b").await.ok();
    until_object(lab, "pod unknown-config", |pod| reason(pod) != "CreateContainerConfigError").await;
}

/// A new pod with a setting that the node cannot enforce fails, and says which.
async fn admission(lab: &Lab) {
    lab.apply("apiVersion: node.k8s.io/v1\nkind: RuntimeClass\nmetadata: {name: plain}\nhandler: runc").await.ok();
    for (name, field, value) in [("admitted", "runtimeClassName", json!("plain")), ("rejected", "hostUsers", json!(false))] {
        let containers = json!([{"name": "c", "image": "tricorn.local/busybox:1", "command": ["sleep", "3600"]}]);
        let spec = json!({"terminationGracePeriodSeconds": 0, "containers": containers, field: value});
        lab.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()).await.ok();
    }
    until_object(lab, "pod rejected", |pod| pod["status"]["phase"] == "Failed").await;
    lab.until_says("get pod rejected", &["PodFeatureUnsupported"]).await;
    lab.until_says("get events --field-selector involvedObject.name=rejected", &["Warning", "spec.hostUsers"]).await;
    ready(lab, "admitted").await;
    lab.kubectl("delete runtimeclass plain").await.ok();
}

/// What keeps pods from the node, and the node's users from pods.
async fn fences(lab: &Lab) {
    let root = lab.cluster.dir().join("w1/agent");
    assert_eq!(root.join("pods").metadata().unwrap().mode() & 0o777, 0o750);
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["sync"], "action": "SCMP_ACT_KILL"}]});
    std::fs::create_dir(root.join("seccomp")).unwrap();
    std::fs::write(root.join("seccomp/own.json"), profile.to_string()).unwrap();
    // With a group alone, on an image that names no user.
    let confined = json!({"runAsGroup": 1000, "seccompProfile": {"type": "Localhost", "localhostProfile": "own.json"}});
    for (name, field, value) in [("confined", "securityContext", confined), ("foreign", "os", json!({"name": "windows"}))] {
        let containers = json!([{"name": "c", "image": "tricorn.local/busybox:1", "command": ["sync"]}]);
        let spec = json!({"restartPolicy": "Never", "containers": containers, field: value});
        lab.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()).await.ok();
    }
    // By SIGSYS.
    until_object(lab, "pod confined", |pod| container(pod, "c")["state"]["terminated"]["exitCode"] == 128 + 31).await;
    until_object(lab, "pod foreign", |pod| pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == "PodOSNotSupported").await;
    lab.kubectl("delete pod confined foreign").await.ok();
}

async fn jobs(lab: &Lab) {
    lab.kubectl("wait --for=condition=Complete job/works --timeout=120s").await.ok();
    let job = until_object(lab, "job works", |job| job["status"]["succeeded"] == 3).await;
    assert!(job["status"]["completionTime"].is_string(), "{job}");
    lab.kubectl("wait --for=condition=Failed job/fails --timeout=120s").await.ok();
    let job = until_object(lab, "job fails", |job| job["status"]["failed"] == 1).await;
    let conditions = job["status"]["conditions"].as_array().unwrap();
    assert!(conditions.iter().any(|c| c["type"] == "Failed" && c["reason"] == "BackoffLimitExceeded"), "{job}");
    lab.kubectl("delete job works fails").await.ok();
    until_none(lab, "pods -l batch.kubernetes.io/job-name").await;
}

/// A pod that runs cannot be resized here, and is told so. When it is evicted, that is no failure of its Job's.
async fn disruptions(lab: &Lab) {
    let sleeper =
        json!({"name": "c", "image": "tricorn.local/busybox:1", "command": ["sleep", "3600"], "resources": {"requests": {"cpu": "2m"}}});
    let pod = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [sleeper]});
    let excuse = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
    let spec = json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [excuse]}, "template": {"spec": pod}});
    lab.apply(&json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "patient"}, "spec": spec}).to_string()).await.ok();
    let running_but = async |former: &str| {
        let runs = |pod: &Value| pod["metadata"]["name"] != former && container(pod, "c")["state"]["running"].is_object();
        let pods = until_object(lab, "pods -l job-name=patient", |pods| runs(&pods["items"][0])).await;
        pods["items"][0]["metadata"]["name"].as_str().unwrap().to_owned()
    };
    let first = running_but("").await;
    let pods = Api::<Pod>::namespaced(lab.client().await, "default");
    let less = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1m"}}}]}});
    let refusal = pods.patch_subresource("resize", &first, &PatchParams::default(), &Patch::Strategic(less)).await.unwrap_err();
    assert!(refusal.to_string().contains("Pod running on node without support for resize"), "{refusal}");
    pods.evict(&first, &EvictParams::default()).await.unwrap();
    running_but(&first).await;
    let job = until_object(lab, "job patient", |job| job["status"]["active"] == 1).await;
    assert!(job["status"]["failed"].as_i64().unwrap_or(0) == 0, "{job}");
    lab.kubectl("delete job patient").await.ok();
    until_none(lab, "pods -l job-name=patient").await;
}

/// Deleting what owns, in every way, and a namespace with all in it.
async fn owners(lab: &Lab) {
    let (delete, left) = ("delete deployment owner", "get replicasets,pods -l app=owner -o name");
    lab.apply(OWNER).await.ok();
    lab.kubectl("wait --for=condition=Available deployment/owner --timeout=120s").await.ok();
    lab.kubectl(&format!("{delete} --cascade=orphan")).await.ok();
    let orphans = lab.kubectl(left).await.ok();
    assert_eq!(orphans.lines().count(), 2, "a ReplicaSet and its pod should be left: {orphans}");
    let references = lab.kubectl("get replicasets -l app=owner -o jsonpath={.items[*].metadata.ownerReferences}").await.ok();
    assert_eq!(references, "");
    // A new owner takes them in, and goes only after them.
    lab.apply(OWNER).await.ok();
    lab.kubectl("wait --for=condition=Available deployment/owner --timeout=120s").await.ok();
    assert_eq!(lab.kubectl(left).await.ok(), orphans);
    lab.kubectl(&format!("{delete} --cascade=foreground --timeout=120s")).await.ok();
    assert_eq!(lab.kubectl("get replicasets -l app=owner -o name").await.ok(), "");

    lab.kubectl("create namespace full").await.ok();
    lab.apply(&OWNER.replace("name: owner}", "name: owner, namespace: full}")).await.ok();
    lab.kubectl("-n full wait --for=condition=Available deployment/owner --timeout=120s").await.ok();
    lab.kubectl("delete namespace full --timeout=120s").await.ok();
    let left = lab.kubectl("get deployments,replicasets,pods,configmaps,serviceaccounts -n full -o name").await.ok();
    assert_eq!(left, "");
}

/// kubectl with these credentials and nothing else.
async fn kubectl_as(lab: &Lab, credentials: &[&str], line: &str) -> Ran {
    let ca = lab.cluster.dir().join("pki/ca.crt").display().to_string();
    let server = format!("https://{}", lab.cluster.api());
    let empty = lab.scratch("empty.kubeconfig");
    std::fs::write(&empty, "").unwrap();
    let before = ["--server", &server, "--certificate-authority", &ca].into_iter().chain(credentials.iter().copied());
    let arguments: Vec<&str> = before.chain(line.split_whitespace()).collect();
    run("kubectl", &arguments, &[("KUBECONFIG", empty.as_path())]).await
}

async fn with_token(lab: &Lab, token: &str, line: &str) -> Ran {
    kubectl_as(lab, &["--token", token], line).await
}

/// A pod's token enters, and may do what a RoleBinding says.
async fn accounts(lab: &Lab) {
    let path = "/var/run/secrets/kubernetes.io/serviceaccount/token";
    let token = lab.kubectl(&format!("exec many -c one -- cat {path}")).await.ok();
    let refused = "User \"system:serviceaccount:default:default\" cannot list resource \"pods\"";
    with_token(lab, &token, "get pods").await.fails(1, &["Forbidden", refused]);
    lab.kubectl("create rolebinding viewers --clusterrole=view --serviceaccount=default:default").await.ok();
    until("the binding is heeded", SOON, async || with_token(lab, &token, "get pods -o name").await.result()).await;
    with_token(lab, &token, "get secrets").await.fails(1, &["Forbidden", "secrets"]);
    with_token(lab, &token, "get pods -n kube-system").await.fails(1, &["Forbidden"]);
    with_token(lab, &token, "create configmap x").await.fails(1, &["forbidden"]);
    assert!(with_token(lab, &token, "auth can-i list pods").await.ok().contains("yes"));
    with_token(lab, &token, "auth can-i delete nodes").await.fails(1, &["no"]);
    // One that was made for somebody else does not enter.
    let foreign = lab.kubectl("exec many -c one -- cat /all/token").await.ok();
    with_token(lab, &foreign, "get pods").await.fails(1, &["nauthorized"]);
    // Debian's kubectl has no `create token`.
    let wish = lab.scratch("token-request.json");
    std::fs::write(&wish, r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 600}}"#)
        .unwrap();
    let made = lab.kubectl(&format!("create --raw /api/v1/namespaces/default/serviceaccounts/default/token -f {}", wish.display())).await;
    let made: Value = serde_json::from_str(&made.ok()).unwrap();
    let fresh = made["status"]["token"].as_str().unwrap();
    with_token(lab, fresh, "get pods -o name").await.ok();
    let spoilt = format!("{fresh}x");
    with_token(lab, &spoilt, "get pods").await.fails(1, &["nauthorized"]);
}

/// A node's credentials reach what its pods need and nothing else.
async fn nodes(lab: &Lab) {
    let pki = lab.cluster.dir().join("w1/pki");
    let file = |name: &str| pki.join(name).display().to_string();
    let (certificate, key) = (file("node.crt"), file("node.key"));
    let as_node = async |line: &str| kubectl_as(lab, &["--client-certificate", &certificate, "--client-key", &key], line).await;
    lab.kubectl("create secret generic private --from-literal=a=b").await.ok();
    as_node("get secret secrets -o name").await.ok();
    as_node("get secret private").await.fails(1, &["Forbidden", "no relationship found between node 'w1' and this object"]);
    as_node("get secrets").await.fails(1, &["Forbidden"]);
    as_node("get node w1 -o name").await.ok();
    as_node("label node w1 node-restriction.kubernetes.io/x=y").await.fails(1, &["Forbidden"]);
    as_node("create configmap x").await.fails(1, &["forbidden"]);
    as_node("delete node w1").await.fails(1, &["Forbidden"]);
}

/// A container that ends while there is no server is started again, and the API hears of it later.
async fn alone(lab: &Lab, host: &Path) {
    ready(lab, "lasting").await;
    let lives = async |wanted: usize| {
        until(&format!("life {wanted} of the container"), SOON, async || {
            let lives = std::fs::read_to_string(host.join("lives")).unwrap_or_default();
            if lives.lines().count() == wanted { Ok(()) } else { Err(lives) }
        })
        .await
    };
    lives(1).await;
    tricorn_testbed::stop(lab.file(), "s1", SOON).await.unwrap();
    std::fs::write(host.join("end"), "").unwrap();
    lives(2).await;
    tricorn_testbed::start(lab.file(), "s1").await.unwrap();
    until_object(lab, "pod lasting", |pod| container(pod, "c")["restartCount"] == 1).await;
}

/// A worker whose certificates run out has new ones, without a join token, and its pods do not notice.
async fn certificates(lab: &Lab) {
    const DAY: Duration = Duration::from_hours(24);
    let dir = lab.cluster.dir();
    let pki = dir.join("w1/pki");
    let authority = read_identity(&dir.join("s1/pki"), "ca").unwrap();
    let authority = Authority::from_pem(&authority.certificate_pem, &authority.key_pem).unwrap();
    std::fs::remove_file(dir.join("s1/token/agent")).unwrap();
    let told = async || lab.kubectl("get pod many -o jsonpath={.status.podIPs}{.status.containerStatuses[*].containerID}").await.ok();
    let runs = async |earlier: &str| {
        until("the worker serves its pods", SOON, async || lab.kubectl("exec many -c one -- true").await.result()).await;
        // Its host was off meanwhile: the pod has another address, and containers of this start. The API may hear of them after they run.
        let is_new = |status: &Value| status["containerID"].as_str().is_some_and(|id| !earlier.contains(id));
        until_object(lab, "pod many", |pod| pod["status"]["containerStatuses"].as_array().is_some_and(|all| all.iter().all(is_new))).await;
        ready(lab, "many").await;
        told().await
    };
    // Once it is due already when the worker starts, and once some time later.
    for left in [DAY, 90 * DAY + Duration::from_secs(30)] {
        let earlier = told().await;
        tricorn_testbed::stop(lab.file(), "w1", SOON).await.unwrap();
        let profile = Profile::client("system:node:w1", &["system:nodes"], left);
        let old = authority.certify(&profile, &kept_key(&pki, "node").unwrap(), SystemTime::now()).unwrap();
        write_public(&pki.join("node.crt"), &old).unwrap();
        tricorn_testbed::start(lab.file(), "w1").await.unwrap();
        let before = runs(&earlier).await;
        until("the worker has a new certificate", SOON, async || {
            let now = read_identity(&pki, "node").unwrap().certificate_pem;
            let left = certificate_info(&now).unwrap().remaining(SystemTime::now());
            if left > Some(300 * DAY) { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
        assert_eq!(runs(&earlier).await, before, "a pod was started again");
    }
    lab.cluster.node_ready("w1", true).await.unwrap();
}
