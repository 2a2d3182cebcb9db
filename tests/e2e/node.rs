//! The kubelet's managers on a real worker: admission, resizing, eviction, metrics and autonomy.

mod autonomy;
mod eviction;
mod metrics;
mod pods;

use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{TestCluster, until};

const TIMEOUT: Duration = Duration::from_secs(120);
/// What pods may use together.
const ALLOCATABLE_MEMORY_MIB: u64 = 600;

/// All parts share a cluster, and those that mostly wait run at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_manages_its_pods_and_protects_itself() {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let total_kib: u64 = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
    // The default eviction threshold takes 100 MiB more.
    let reserved = format!("--system-reserved=memory={}Ki", total_kib - (ALLOCATABLE_MEMORY_MIB + 100) * 1024);
    let arguments = vec![reserved, "--eviction-pressure-transition-period=1s".into()];
    let Some(cluster) = TestCluster::on_own_disk(|config| config.agent_args = arguments).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.until_output("get serviceaccounts", &["default"]).await;
    create(&cluster, "bystander", "sleep 3600", json!({"resources": {"requests": {"cpu": "10m", "memory": "32Mi"}}}), json!({})).await;
    until_field(&cluster, "pod/bystander", READY, "True").await;
    let agent = cluster.pid_of("w1").await;

    tokio::join!(
        Box::pin(pods::all(&cluster)),
        Box::pin(metrics::all(&cluster)),
        Box::pin(eviction::storage_limits(&cluster)),
        Box::pin(autonomy::static_pod(&cluster)),
    );
    eviction::memory_pressure(&cluster).await;
    eviction::disk_pressure(&cluster).await;
    assert_eq!(cluster.pid_of("w1").await, agent);
    autonomy::restart_without_servers(&cluster).await;

    until_field(&cluster, "pod/bystander", READY, "True").await;
    assert_eq!(field(&cluster, "pod/bystander", RESTARTS).await, "0");
    drop(diagnostics);
    cluster.down().await;
}

const READY: &str = r#"{.status.conditions[?(@.type=="Ready")].status}"#;
const RESTARTS: &str = "{.status.containerStatuses[0].restartCount}";

/// The spec of a pod whose container `c` runs a script. `container` and `spec` hold further fields.
fn pod_spec(script: &str, mut container: Value, mut spec: Value) -> Value {
    (container["name"], container["image"]) = (json!("c"), json!("tricorn.local/busybox:1"));
    container["command"] = json!(["sh", "-c", script]);
    (spec["containers"], spec["terminationGracePeriodSeconds"]) = (json!([container]), json!(1));
    spec
}

fn pod(name: &str, script: &str, container: Value, spec: Value) -> String {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": pod_spec(script, container, spec)}).to_string()
}

async fn create(cluster: &TestCluster, name: &str, script: &str, container: Value, spec: Value) {
    cluster.apply(&pod(name, script, container, spec)).await.ok();
}

async fn field(cluster: &TestCluster, object: &str, path: &str) -> String {
    cluster.kubectl_args(&["get", object, "-o", &format!("jsonpath={path}")]).await.out
}

/// Waits in one kubectl, because several parts of the test wait at the same time.
async fn until_field(cluster: &TestCluster, object: &str, path: &str, wanted: &str) {
    let condition = format!("--for=jsonpath={path}={wanted}");
    until(&format!("{path} of {object} is {wanted}"), TIMEOUT, async || {
        cluster.kubectl_args(&["wait", object, &condition, "--timeout=20s"]).await.result()
    })
    .await;
}
