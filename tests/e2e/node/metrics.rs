//! The kubelet's endpoints, `kubectl top`, and an autoscaler under real load.

use serde_json::json;
use tricorn_e2e::TestCluster;

use super::{pod_spec, until_field};

pub async fn all(cluster: &TestCluster) {
    tokio::join!(endpoints(cluster), autoscaler(cluster));
}

async fn endpoints(cluster: &TestCluster) {
    cluster.until_output("top nodes", &["w1"]).await;
    cluster.until_output("top pods", &["bystander"]).await;
    for (path, words) in [
        ("stats/summary", &["\"bystander\"", "\"workingSetBytes\""]),
        ("metrics", &["kubelet_running_pods", "kubelet_runtime_operations_total{"]),
        ("metrics/cadvisor", &["container_memory_rss{", "pod=\"bystander\""]),
        ("metrics/resource", &["node_cpu_usage_seconds_total", "pod=\"bystander\""]),
        ("configz", &["kubeletconfig", "systemReserved"]),
        ("logs/containers/", &["bystander_default_c-", ".log"]),
    ] {
        cluster.until_output(&format!("get --raw /api/v1/nodes/w1/proxy/{path}"), words).await;
    }
}

/// The pods are busy while their ConfigMap says so.
async fn autoscaler(cluster: &TestCluster) {
    cluster.kubectl("create configmap load --from-literal=busy=yes").await.ok();
    let container = json!({
        "resources": {"requests": {"cpu": "20m"}, "limits": {"cpu": "50m"}},
        "volumeMounts": [{"name": "load", "mountPath": "/load"}],
    });
    let volumes = json!({"volumes": [{"name": "load", "configMap": {"name": "load", "optional": true}}]});
    let spec = pod_spec("while [ -e /load/busy ]; do :; done; sleep 3600", container, volumes);
    let labels = json!({"app": "loaded"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "loaded"}, "spec": spec});
    let spec = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "loaded"},
        "maxReplicas": 2,
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
    });
    let autoscaler =
        json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "loaded"}, "spec": spec});
    cluster.apply(&format!("{deployment}\n{autoscaler}")).await.ok();
    until_field(cluster, "deployment/loaded", "{.status.readyReplicas}", "2").await;
    cluster.kubectl("delete configmap load").await.ok();
    until_field(cluster, "deployment/loaded", "{.spec.replicas}", "1").await;
    cluster.kubectl("delete deployment,hpa loaded").await.ok();
}
