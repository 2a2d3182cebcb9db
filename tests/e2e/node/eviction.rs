//! Pods that exceed their storage limits, or use up the node's memory or disk.

use serde_json::json;
use tricorn_e2e::TestCluster;

use super::{create, field, until_field};

async fn assert_evicted(cluster: &TestCluster, pod: &str, cause: &str) {
    until_field(cluster, pod, "{.status.reason}", "Evicted").await;
    until_field(cluster, pod, "{.status.phase}", "Failed").await;
    let message = field(cluster, pod, "{.status.message}").await;
    assert!(message.contains(cause), "{message}");
}

async fn until_relieved(cluster: &TestCluster, condition: &str) {
    until_field(cluster, "node/w1", &format!(r#"{{.status.conditions[?(@.type=="{condition}")].status}}"#), "False").await;
}

pub async fn storage_limits(cluster: &TestCluster) {
    let script = "head -c 4000000 /dev/zero > /tmp/file; sleep 3600";
    let volumes = json!({"volumes": [{"name": "small", "emptyDir": {"sizeLimit": "1Mi"}}]});
    create(cluster, "volume", script, json!({"volumeMounts": [{"name": "small", "mountPath": "/tmp"}]}), volumes).await;
    create(cluster, "layer", script, json!({"resources": {"limits": {"ephemeral-storage": "1Mi"}}}), json!({})).await;
    assert_evicted(cluster, "pod/volume", "EmptyDir volume \"small\"").await;
    assert_evicted(cluster, "pod/layer", "ephemeral").await;
}

/// Pages of a tmpfs cannot be reclaimed, and no process owns them that the OOM killer would prefer.
pub async fn memory_pressure(cluster: &TestCluster) {
    let script = "while head -c 8000000 /dev/zero >> /memory/file; do sleep 0.1; done; sleep 3600";
    let volumes = json!({"volumes": [{"name": "memory", "emptyDir": {"medium": "Memory"}}]});
    create(cluster, "memory-hog", script, json!({"volumeMounts": [{"name": "memory", "mountPath": "/memory"}]}), volumes).await;
    assert_evicted(cluster, "pod/memory-hog", "low on resource: memory").await;
    until_relieved(cluster, "MemoryPressure").await;
}

pub async fn disk_pressure(cluster: &TestCluster) {
    let script = "while fallocate -l 100000000 $(mktemp); do sleep 0.05; done; sleep 3600";
    create(cluster, "disk-hog", script, json!({}), json!({})).await;
    assert_evicted(cluster, "pod/disk-hog", "low on resource: ephemeral-storage").await;
    until_relieved(cluster, "DiskPressure").await;
    // No container uses this image, and it could not be pulled again.
    cluster.kubectl("run web --image=tricorn.local/web:v2").await.ok();
    until_field(cluster, "pod/web", super::READY, "True").await;
}
