//! The README's example: a Deployment, a Service and a ConfigMap, with the usual kubectl operations.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout, Command};
use tricorn_e2e::{CommandOutput, TestCluster, until, within};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A request that takes longer has failed, however slow the machine is.
const REQUEST_TIMEOUT_SECONDS: u8 = 10;

/// A long-running pod that sends requests from inside the cluster.
const PROBE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: probe, labels: {app: probe}}
spec:
  nodeName: w2
  terminationGracePeriodSeconds: 0
  containers: [{name: probe, image: 'tricorn.local/busybox:1', command: [sleep, '3600']}]
";

/// Sends requests to `address` (`HOST PORT`) from the pod `probe` until all `replicas` have responded. It uses nc, because wget in Debian's
/// static busybox segfaults.
async fn reach_all_from_pod(cluster: &TestCluster, address: &str, replicas: usize) {
    let mut seen = BTreeSet::new();
    until(&format!("{replicas} replicas answer a pod at {address}"), TIMEOUT, async || {
        let request = format!("printf 'GET /hostname HTTP/1.0\\r\\n\\r\\n' | nc -w 2 {address} | tail -n 1");
        let script = format!("for i in 1 2 3 4 5 6 7 8; do {request}; done");
        let output = cluster.kubectl_args(&["exec", "probe", "--", "sh", "-c", &script]).await;
        seen.extend(output.out.lines().map(str::to_owned));
        if seen.len() == replicas { Ok(()) } else { Err(format!("so far {seen:?} {}", output.err)) }
    })
    .await;
}

/// Requests `url` from a host until all `replicas` have responded.
async fn reach_all_from_host(cluster: &TestCluster, host: &str, url: &str, replicas: usize) {
    let mut seen = BTreeSet::new();
    until(&format!("{replicas} replicas answer {host} at {url}"), TIMEOUT, async || {
        let output = cluster.on(host, &format!("curl -s -m 2 {url}/hostname")).await;
        seen.extend(output.out.lines().map(str::to_owned));
        if seen.len() == replicas { Ok(()) } else { Err(format!("so far {seen:?} {}", output.err)) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readme_example_works() {
    let Some(cluster) = TestCluster::start(|_| {}).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let example = TestCluster::repository().join("deploy/examples/web.yaml");
    cluster.kubectl_args(&["apply", "-f", example.to_str().unwrap()]).await.ok();
    cluster.kubectl("rollout status deployment/web --timeout=120s").await.ok();
    cluster.apply(PROBE).await.ok();
    cluster.kubectl("wait --for=condition=Ready pod/probe --timeout=120s").await.ok();

    // Through the ClusterIP and the NodePort, from a pod and from other hosts.
    let address = cluster.kubectl("get service web -o jsonpath={.spec.clusterIP}").await.ok();
    reach_all_from_pod(&cluster, &format!("{address} 80"), 3).await;
    reach_all_from_pod(&cluster, "172.30.0.21 30080", 3).await;
    reach_all_from_host(&cluster, "w1", &format!("http://{address}"), 3).await;
    reach_all_from_host(&cluster, "s1", "http://172.30.0.22:30080", 3).await;
    let text = cluster.on("s2", &format!("curl -s -m {REQUEST_TIMEOUT_SECONDS} http://172.30.0.21:30080/")).await.ok();
    assert!(text.contains("hello from a ConfigMap"), "{text}");

    // Servers have no route to pods, so their proxy goes through the kubelet.
    let pod = cluster.kubectl("get pods -l app=web -o jsonpath={.items[0].metadata.name}").await.ok();
    for target in ["services/web:80".to_owned(), format!("pods/{pod}")] {
        cluster.until_output(&format!("get --raw /api/v1/namespaces/default/{target}/proxy/"), &["hello from a ConfigMap"]).await;
    }
    cluster.kubectl(&format!("get --raw /api/v1/namespaces/default/pods/{pod}:9/proxy/")).await.fails(1, &["Connection refused"]);

    scale_roll_undo(&cluster).await;
    inspect(&cluster).await;
    watch_changes(&cluster).await;
    port_forward(&cluster).await;

    cluster.kubectl_args(&["delete", "-f", example.to_str().unwrap(), "--timeout=120s"]).await.ok();
    until("all pods of web are gone", TIMEOUT, async || {
        let left = cluster.kubectl("get pods -l app=web -o name").await.ok();
        if left.trim().is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
    drop(diagnostics);
    cluster.down().await;
}

/// Scales to six replicas, rolls out a new version without a failed request, and rolls back.
async fn scale_roll_undo(cluster: &TestCluster) {
    cluster.kubectl("scale deployment/web --replicas=6").await.ok();
    cluster.kubectl("rollout status deployment/web --timeout=120s").await.ok();
    let ready = cluster.kubectl("get deployment web -o jsonpath={.status.readyReplicas}").await.ok();
    assert_eq!(ready, "6");
    let (going, failed, served) = (Arc::new(AtomicBool::new(true)), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let load = async {
        let mut last = String::new();
        while going.load(Ordering::Relaxed) {
            let output = get_version(cluster).await;
            let good = output.code == Some(0) && output.out.starts_with('v');
            if good { &served } else { &failed }.fetch_add(1, Ordering::Relaxed);
            if !good {
                last = format!("{output:?}");
            }
        }
        last
    };
    let roll = async {
        cluster.kubectl("set image deployment/web web=tricorn.local/web:v2").await.ok();
        cluster.kubectl("rollout status deployment/web --timeout=240s").await.ok();
        going.store(false, Ordering::Relaxed);
    };
    let (last, ()) = tokio::join!(load, roll);
    let (failed, served) = (failed.load(Ordering::Relaxed), served.load(Ordering::Relaxed));
    assert!(served > 0, "no request was made during the roll");
    assert_eq!(failed, 0, "of {served} requests during the roll, {failed} failed, the last with {last}");
    until_version(cluster, "v2").await;
    let history = cluster.kubectl("rollout history deployment/web").await.ok();
    assert!(history.contains('2'), "{history}");
    cluster.kubectl("rollout undo deployment/web").await.ok();
    cluster.kubectl("rollout status deployment/web --timeout=240s").await.ok();
    until_version(cluster, "v1").await;
    until("six pods of version 1 are left", TIMEOUT, async || {
        let images = cluster.kubectl("get pods -l app=web -o jsonpath={.items[*].spec.containers[*].image}").await.ok();
        if images.split_whitespace().eq(["tricorn.local/web:v1"; 6]) { Ok(()) } else { Err(images) }
    })
    .await;
}

async fn get_version(cluster: &TestCluster) -> CommandOutput {
    cluster.on("s3", &format!("curl -sS -m {REQUEST_TIMEOUT_SECONDS} http://172.30.0.21:30080/version")).await
}

/// Waits until `version` responds. Terminating pods keep serving until all proxy rules are updated.
async fn until_version(cluster: &TestCluster, version: &str) {
    until(&format!("{version} answers"), TIMEOUT, async || {
        let output = get_version(cluster).await;
        if output.out.trim() == version { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

/// describe, logs, exec, cp, explain, get -o wide.
async fn inspect(cluster: &TestCluster) {
    let pod = cluster.kubectl("get pods -l app=web -o jsonpath={.items[0].metadata.name}").await.ok();
    cluster.until_output(&format!("describe pod {pod}"), &["tricorn.local/web:v1", "Scheduled", "Started", "config", "Readiness"]).await;
    cluster.kubectl("describe deployment web").await.ok();
    let described = cluster.kubectl("describe node w1").await.ok();
    assert!(described.contains("Allocatable") && described.contains("172.30.0.21"), "{described}");

    let wide = cluster.kubectl("get pods -o wide").await.ok();
    let head = wide.lines().next().unwrap_or_default();
    for column in ["NAME", "READY", "STATUS", "RESTARTS", "AGE", "IP", "NODE"] {
        assert!(head.contains(column), "get -o wide has no {column}:\n{wide}");
    }
    assert!(wide.contains("1/1") && wide.contains("Running") && wide.contains("10.42."), "{wide}");
    let all = cluster.kubectl("get all").await.ok();
    assert!(all.contains("deployment.apps/web") && all.contains("service/web"), "{all}");

    cluster.kubectl(&format!("exec {pod} -- sh -c true")).await.ok();
    assert_eq!(cluster.kubectl(&format!("exec {pod} -- cat /config/greeting")).await.ok().trim(), "hello from a ConfigMap");
    let failing = cluster.kubectl_args(&["exec", &pod, "--", "sh", "-c", "exit 7"]).await;
    assert_eq!(failing.code, Some(7), "{failing:?}");
    let from = cluster.scratch("to-the-pod");
    std::fs::write(&from, "carried\n").unwrap();
    cluster.kubectl(&format!("cp {} {pod}:/tmp/carried", from.display())).await.ok();
    assert_eq!(cluster.kubectl(&format!("exec {pod} -- cat /tmp/carried")).await.ok().trim(), "carried");
    let back = cluster.scratch("from-the-pod");
    cluster.kubectl(&format!("cp {pod}:/tmp/carried {}", back.display())).await.ok();
    assert_eq!(std::fs::read_to_string(back).unwrap(), "carried\n");

    let explained = cluster.kubectl("explain deployment.spec.strategy.rollingUpdate").await.ok();
    assert!(explained.contains("maxSurge"), "{explained}");
    cluster.apply(TALKER).await.ok();
    // Following ends when the container does, and has every line.
    let logs = until("the talker's log can be followed", TIMEOUT, async || {
        let output = cluster.kubectl("logs -f talker").await;
        if output.code == Some(0) && !output.out.is_empty() { Ok(output.out) } else { Err(output.err) }
    })
    .await;
    assert_eq!(logs.lines().collect::<Vec<_>>(), (1..=20).map(|n| format!("line {n}")).collect::<Vec<_>>());
    assert_eq!(cluster.kubectl("logs talker --tail=1").await.ok().trim(), "line 20");
    until("the talker has succeeded", TIMEOUT, async || {
        let phase = cluster.kubectl("get pod talker -o jsonpath={.status.phase}").await.ok();
        if phase == "Succeeded" { Ok(()) } else { Err(phase) }
    })
    .await;
}

const TALKER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: talker}
spec:
  restartPolicy: Never
  containers:
  - name: talker
    image: tricorn.local/busybox:1
    command: [sh, -c, 'for i in $(seq 1 20); do echo line $i; sleep 0.1; done']
";

/// `get -w` prints changes as they happen.
async fn watch_changes(cluster: &TestCluster) {
    let (mut kubectl, mut lines) = spawn_kubectl(cluster, &["get", "configmap", "-w", "-o", "name"]);
    let mut until_shown = async |object: &str| while next_line(&mut lines, "kubectl shows what it watches").await != object {};
    // Existing objects come first; after that no event is missed.
    until_shown("configmap/web").await;
    cluster.kubectl("create configmap seen --from-literal=a=b").await.ok();
    until_shown("configmap/seen").await;
    cluster.kubectl("delete configmap seen").await.ok();
    until_shown("configmap/seen").await;
    kubectl.kill().await.unwrap();
}

/// Starts kubectl and returns its output lines. It is killed when the test ends.
fn spawn_kubectl(cluster: &TestCluster, arguments: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut command = Command::new("kubectl");
    command.args(arguments).env("KUBECONFIG", cluster.testbed.kubeconfig()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut kubectl = command.spawn().unwrap();
    let lines = BufReader::new(kubectl.stdout.take().unwrap()).lines();
    (kubectl, lines)
}

/// The next line.
async fn next_line(lines: &mut Lines<BufReader<ChildStdout>>, what: &str) -> String {
    within(what, TIMEOUT, lines.next_line()).await.unwrap().unwrap()
}

/// Port forwarding through kube-rs and through kubectl.
async fn port_forward(cluster: &TestCluster) {
    let pod = cluster.kubectl("get pods -l app=web -o jsonpath={.items[0].metadata.name}").await.ok();
    let pods: Api<Pod> = Api::namespaced(cluster.client().await, "default");
    let mut forwarder = pods.portforward(&pod, &[8080]).await.unwrap();
    let mut stream = forwarder.take_stream(8080).unwrap();
    assert_eq!(get_hostname(&mut stream).await, pod);
    forwarder.abort();

    let (mut kubectl, mut lines) = spawn_kubectl(cluster, &["port-forward", &format!("pod/{pod}"), ":8080", "--address", "127.0.0.1"]);
    // Forwarding from 127.0.0.1:12345 -> 8080
    let first = next_line(&mut lines, "kubectl forwards a port").await;
    let address = first.split(' ').nth(2).unwrap();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(get_hostname(&mut stream).await, pod);
    }
    kubectl.kill().await.unwrap();
}

async fn get_hostname(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> String {
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n").await.unwrap();
    let mut text = String::new();
    within("the pod answers", TIMEOUT, stream.read_to_string(&mut text)).await.unwrap();
    text.lines().last().unwrap_or_default().to_owned()
}
