//! What a node does on its own: static pods, and probes and restarts while no server answers.

use serde_json::json;
use tricorn_e2e::{TestCluster, run, until};

use super::{READY, RESTARTS, TIMEOUT, create, field, pod, until_field};

pub async fn static_pod(cluster: &TestCluster) {
    let directory = cluster.testbed.dir().join("w1/manifests").display().to_string();
    let manifest = pod("static", "echo from a file; sleep 3600", json!({}), json!({}));
    cluster.on_args("w1", &["sh", "-ec", r#"mkdir -p "$0"; echo "$1" > "$0/static.json""#, &directory, &manifest]).await.ok();
    until_field(cluster, "pod/static-w1", READY, "True").await;
    cluster.until_output("logs static-w1", &["from a file"]).await;

    // Deleting the mirror pod does not touch the container.
    let identity = async || field(cluster, "pod/static-w1", "{.status.containerStatuses[0].containerID}").await;
    let container = identity().await;
    cluster.kubectl("delete pod static-w1").await.ok();
    until_field(cluster, "pod/static-w1", READY, "True").await;
    assert_eq!(identity().await, container);

    cluster.on("w1", &format!("rm {directory}/static.json")).await.ok();
    cluster.kubectl("wait --for=delete pod/static-w1 --timeout=60s").await.ok();
}

/// The container needs a Secret and its token, and only a liveness probe can tell that it must be restarted.
pub async fn restart_without_servers(cluster: &TestCluster) {
    let host = cluster.scratch("host");
    cluster.kubectl("create secret generic word --from-literal=WORD=sesame").await.ok();
    let container = json!({
        "envFrom": [{"secretRef": {"name": "word"}}],
        "volumeMounts": [{"name": "host", "mountPath": "/host"}],
        "livenessProbe": {"exec": {"command": ["test", "!", "-e", "/host/sick"]}, "periodSeconds": 1, "timeoutSeconds": 10, "failureThreshold": 1},
    });
    let volumes = json!({"volumes": [{"name": "host", "hostPath": {"path": host, "type": "DirectoryOrCreate"}}]});
    let script = "rm -f /host/sick; echo $WORD $KUBERNETES_SERVICE_PORT >> /host/runs; sleep 3600";
    create(cluster, "patient", script, container, volumes).await;
    until_field(cluster, "pod/patient", READY, "True").await;
    let until_runs = async |count: usize| {
        until(&format!("run {count} of the container"), TIMEOUT, async || {
            let runs = std::fs::read_to_string(host.join("runs")).unwrap_or_default();
            if runs == "sesame 443\n".repeat(count) { Ok(()) } else { Err(runs) }
        })
        .await;
    };
    until_runs(1).await;

    tricorn_testbed::stop(cluster.file(), "s1", TIMEOUT).await.unwrap();
    run("kill", &["-KILL", &cluster.pid_of("w1").await.to_string()], &[]).await.ok();
    std::fs::write(host.join("sick"), "").unwrap();
    until_runs(2).await;
    tricorn_testbed::start(cluster.file(), "s1").await.unwrap();
    until_field(cluster, "pod/patient", RESTARTS, "1").await;
}
