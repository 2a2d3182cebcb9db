//! Admission, restart rules, resizing and volume updates.

use serde_json::json;
use tricorn_e2e::{TestCluster, until};

use super::{READY, RESTARTS, TIMEOUT, create, field, until_field};

pub async fn all(cluster: &TestCluster) {
    rejected_when_it_does_not_fit(cluster).await;
    restart_all_containers(cluster).await;
    resize_in_place(cluster).await;
    volumes_follow_their_objects(cluster).await;
}

async fn rejected_when_it_does_not_fit(cluster: &TestCluster) {
    let (bound, port) = (json!({"nodeName": "w1"}), json!({"ports": [{"containerPort": 80, "hostPort": 8080}]}));
    create(cluster, "huge", "true", json!({"resources": {"requests": {"memory": "1Gi"}}}), bound.clone()).await;
    create(cluster, "elsewhere", "true", json!({}), json!({"nodeName": "w1", "nodeSelector": {"disk": "fast"}})).await;
    create(cluster, "port", "sleep 3600", port.clone(), bound.clone()).await;
    until_field(cluster, "pod/port", READY, "True").await;
    create(cluster, "same-port", "true", port, bound).await;
    for (pod, reason) in [("pod/huge", "OutOfmemory"), ("pod/elsewhere", "NodeAffinity"), ("pod/same-port", "NodePorts")] {
        until_field(cluster, pod, "{.status.reason}", reason).await;
    }
    cluster.kubectl("delete pod huge elsewhere port same-port --wait=false").await.ok();
}

async fn restart_all_containers(cluster: &TestCluster) {
    let mounts = json!([{"name": "runs", "mountPath": "/runs"}]);
    let init = json!({"name": "init", "image": "tricorn.local/busybox:1", "command": ["mktemp", "-p", "/runs"], "volumeMounts": mounts});
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [55]}});
    let container = json!({"volumeMounts": mounts, "restartPolicy": "Never", "restartPolicyRules": [rule]});
    let spec = json!({"restartPolicy": "Never", "initContainers": [init], "volumes": [{"name": "runs", "emptyDir": {}}]});
    create(cluster, "again", "[ $(ls /runs | wc -l) = 2 ] || exit 55", container, spec).await;
    until_field(cluster, "pod/again", "{.status.phase}", "Succeeded").await;
}

async fn resize_in_place(cluster: &TestCluster) {
    let resources = |memory: &str| json!({"requests": {"memory": memory}, "limits": {"memory": memory}});
    create(cluster, "resized", "sleep 3600", json!({"resources": resources("32Mi")}), json!({})).await;
    until_field(cluster, "pod/resized", READY, "True").await;
    let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources("48Mi")}]}}).to_string();
    cluster.kubectl_args(&["patch", "pod/resized", "--subresource=resize", "-p", &patch]).await.ok();
    until_field(cluster, "pod/resized", "{.status.containerStatuses[0].resources.limits.memory}", "48Mi").await;
    let script = "cd /sys/fs/cgroup; cat memory.max 2>/dev/null || cat memory/memory.limit_in_bytes";
    assert_eq!(cluster.kubectl_args(&["exec", "resized", "--", "sh", "-c", script]).await.ok().trim(), (48 << 20).to_string());
    assert_eq!(field(cluster, "pod/resized", RESTARTS).await, "0");
    cluster.kubectl("delete pod resized --wait=false").await.ok();
}

async fn volumes_follow_their_objects(cluster: &TestCluster) {
    let note = json!({"path": "note", "fieldRef": {"fieldPath": "metadata.annotations['note']"}});
    let sources = json!([{"configMap": {"name": "late", "optional": true}}, {"downwardAPI": {"items": [note]}}]);
    let spec = json!({"volumes": [{"name": "all", "projected": {"sources": sources}}]});
    create(cluster, "reader", "sleep 3600", json!({"volumeMounts": [{"name": "all", "mountPath": "/all"}]}), spec).await;
    until_field(cluster, "pod/reader", READY, "True").await;
    for (change, file, text) in [
        ("create configmap late --from-literal=colour=red", "colour", "red"),
        (r#"patch configmap late -p {"data":{"colour":"blue"}}"#, "colour", "blue"),
        ("annotate pod reader note=new", "note", "new"),
    ] {
        cluster.kubectl(change).await.ok();
        until(change, TIMEOUT, async || cluster.kubectl(&format!("exec reader -- grep -qx {text} /all/{file}")).await.result()).await;
    }
    cluster.kubectl("delete pod reader --wait=false").await.ok();
}
