//! The Node and the Lease of a simulated node.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::{LEASE_NAMESPACE, NUMBER_LABEL, NodesConfig, OWNER_LABEL};

/// The images that a node reports, and the number of images that all nodes draw them from.
const IMAGES_PER_NODE: usize = 20;
const DISTINCT_IMAGES: usize = 50;

pub(super) fn node(config: &NodesConfig, number: usize, now: Timestamp) -> Value {
    let name = config.node_name(number);
    let resources = json!({
        "cpu": config.cpus.to_string(), "memory": format!("{}Gi", config.memory_gib), "pods": config.max_pods.to_string(),
        "ephemeral-storage": "500Gi", "hugepages-1Gi": "0", "hugepages-2Mi": "0",
    });
    let images = (number..number + IMAGES_PER_NODE).map(|image| image % DISTINCT_IMAGES).map(|image| {
        let repository = format!("registry.invalid/team/app-{image}");
        json!({"names": [format!("{repository}@sha256:{image:064x}"), format!("{repository}:1")], "sizeBytes": (image + 3) * 10_000_000})
    });
    let taints = Vec::from_iter(config.dedicated.then(|| json!({"key": OWNER_LABEL, "value": config.name, "effect": "NoSchedule"})));
    json!({
        "metadata": {"name": name, "labels": {
            OWNER_LABEL: config.name, NUMBER_LABEL: number.to_string(),
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
            "node.kubernetes.io/instance-type": "simulated", "node.kubernetes.io/exclude-from-external-load-balancers": "true",
            "topology.kubernetes.io/region": "simulated", "topology.kubernetes.io/zone": format!("zone-{}", number % config.zones.max(1)),
        }},
        "spec": {"taints": taints},
        "status": {
            "capacity": resources, "allocatable": resources, "conditions": conditions(now, true), "images": Value::from_iter(images),
            "nodeInfo": {
                "machineID": format!("{number:032x}"), "systemUUID": format!("{number:032x}"), "bootID": format!("{number:032x}"),
                "kernelVersion": "6.12.0", "osImage": "Simulated Linux", "operatingSystem": "linux", "architecture": "amd64",
                "containerRuntimeVersion": "containerd://2.1.0", "kubeletVersion": "v1.34.0",
            },
        },
    })
}

/// The conditions of a healthy node. Without `is_transition` they are a patch that keeps the transition times.
pub(super) fn conditions(now: Timestamp, is_transition: bool) -> Value {
    let all = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID"),
        ("Ready", "True", "KubeletReady"),
    ];
    Value::from_iter(all.map(|(kind, status, reason)| {
        let mut condition =
            json!({"type": kind, "status": status, "reason": reason, "message": "the node is simulated", "lastHeartbeatTime": Time(now)});
        if is_transition {
            condition["lastTransitionTime"] = json!(Time(now));
        }
        condition
    }))
}

/// The Lease, to be created if `version` is empty.
pub(super) fn lease(config: &NodesConfig, number: usize, node_uid: &str, version: &str, now: Timestamp) -> Value {
    let name = config.node_name(number);
    json!({
        "metadata": {
            "name": name, "namespace": LEASE_NAMESPACE, "resourceVersion": version, "labels": {OWNER_LABEL: config.name},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": node_uid}],
        },
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": MicroTime(now)},
    })
}
