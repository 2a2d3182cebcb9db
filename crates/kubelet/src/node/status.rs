//! Builds the Node's status.

use std::time::Duration;

use k8s_openapi::api::core::v1::NodeStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tricorn_proto::cri;

use super::info;
use crate::context::Context;
use crate::network::NetworkStatus;

/// The most images that a Node's status lists.
const MAX_IMAGES: usize = 50;
/// Below this much available memory the node has MemoryPressure. The same amount is subtracted from allocatable memory.
const MIN_AVAILABLE_MEMORY_BYTES: i64 = 100 << 20;
/// Below this share of free storage, in thousandths, the node has DiskPressure.
const MIN_FREE_STORAGE_PERMILLE: u64 = 50;
/// How long a Ready node stays so while its restarted agent checks the routes and rules, which have stayed in the kernel.
const NETWORK_START_GRACE: Duration = Duration::from_secs(60);

/// The state of the container runtime.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// Why the node cannot run pods.
    pub not_ready: Option<String>,
    /// Name and version of the runtime.
    pub runtime_version: String,
    /// Images on the node.
    pub images: Vec<cri::Image>,
}

/// Why the runtime's conditions keep the node from being ready, in upstream's words.
pub fn not_ready(status: &cri::RuntimeStatus) -> Option<String> {
    for (kind, title) in [("RuntimeReady", "container runtime not ready"), ("NetworkReady", "container runtime network not ready")] {
        let Some(condition) = status.conditions.iter().find(|condition| condition.r#type == kind) else {
            return Some(format!("{title}: the runtime does not report {kind}"));
        };
        if !condition.status {
            return Some(format!("{title}: {kind}=false reason:{} message:{}", condition.reason, condition.message));
        }
    }
    None
}

/// Why the network keeps the node from being ready. `old` is the Node's status, and `uptime` that of the kubelet.
pub fn network_problem(network: NetworkStatus, old: Option<&NodeStatus>, uptime: Duration) -> Option<String> {
    let is_ready = old.iter().flat_map(|old| old.conditions.iter().flatten()).any(|one| one.type_ == "Ready" && one.status == "True");
    match network {
        NetworkStatus::Ready => None,
        NetworkStatus::Starting(_) if is_ready && uptime < NETWORK_START_GRACE => None,
        NetworkStatus::Starting(why) | NetworkStatus::Failed(why) => Some(format!("network is not ready: {why}")),
    }
}

/// Builds the status. Unchanged conditions keep their transition times from `old`.
pub fn build(context: &Context, observed: &Observed, now: Timestamp, old: Option<&NodeStatus>) -> Value {
    let config = &context.config;
    let machine = context.machine;
    let mut images: Vec<Value> = observed
        .images
        .iter()
        .map(|image| {
            let names: Vec<&String> = image.repo_digests.iter().chain(&image.repo_tags).collect();
            json!({"names": names, "sizeBytes": image.size})
        })
        .collect();
    images.sort_by_key(|image| std::cmp::Reverse(image["sizeBytes"].as_u64()));
    images.truncate(MAX_IMAGES);
    let resources = |memory: i64| {
        json!({
            "cpu": (machine.milli_cpu / 1000).to_string(),
            "memory": format!("{}Ki", memory / 1024),
            "ephemeral-storage": format!("{}Ki", machine.storage_bytes / 1024),
            "pods": config.max_pods.to_string(),
        })
    };
    let mut addresses: Vec<Value> = config.node_ips().iter().map(|address| json!({"type": "InternalIP", "address": address})).collect();
    addresses.push(json!({"type": "Hostname", "address": config.node_name}));
    json!({
        "addresses": addresses,
        "capacity": resources(machine.memory_bytes),
        "allocatable": resources((machine.memory_bytes - MIN_AVAILABLE_MEMORY_BYTES).max(0)),
        "conditions": conditions(context, observed, now, old),
        "daemonEndpoints": {"kubeletEndpoint": {"Port": config.port}},
        "nodeInfo": info::node_info(config, &observed.runtime_version),
        "images": images,
    })
}

fn conditions(context: &Context, observed: &Observed, now: Timestamp, old: Option<&NodeStatus>) -> Vec<Value> {
    let memory_pressure = info::available_memory_bytes() < MIN_AVAILABLE_MEMORY_BYTES;
    let disk_pressure = info::free_storage_permille(&context.config) < MIN_FREE_STORAGE_PERMILLE;
    let ready = observed.not_ready.is_none() && !observed.runtime_version.is_empty();
    let why = observed.not_ready.clone().unwrap_or_else(|| {
        if ready { "kubelet is posting ready status".into() } else { "container runtime status check may not have completed yet".into() }
    });
    let desired = [
        (
            "MemoryPressure",
            memory_pressure,
            if memory_pressure { "KubeletHasInsufficientMemory" } else { "KubeletHasSufficientMemory" },
            format!("kubelet has {} memory available", if memory_pressure { "insufficient" } else { "sufficient" }),
        ),
        (
            "DiskPressure",
            disk_pressure,
            if disk_pressure { "KubeletHasDiskPressure" } else { "KubeletHasNoDiskPressure" },
            format!("kubelet has {}disk pressure", if disk_pressure { "" } else { "no " }),
        ),
        ("PIDPressure", false, "KubeletHasSufficientPID", "kubelet has sufficient PID available".to_owned()),
        ("Ready", ready, if ready { "KubeletReady" } else { "KubeletNotReady" }, why),
    ];
    desired
        .into_iter()
        .map(|(kind, holds, reason, message)| {
            let status = if holds { "True" } else { "False" };
            let before = old
                .and_then(|old| old.conditions.as_ref())
                .into_iter()
                .flatten()
                .find(|before| before.type_ == kind && before.status == status);
            let since = before.and_then(|before| before.last_transition_time.clone()).unwrap_or(Time(now));
            json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": Time(now), "lastTransitionTime": since,
            })
        })
        .collect()
}

/// The patch of the Node's addresses. Those of the types that the kubelet does not report, such as an ExternalIP, stay.
pub fn replace_addresses(desired: &Value, old: Option<&NodeStatus>) -> Value {
    let own = desired["addresses"].as_array().cloned().unwrap_or_default();
    let others = old.iter().flat_map(|old| old.addresses.iter().flatten()).filter(|one| own.iter().all(|own| own["type"] != *one.type_));
    own.iter().cloned().chain(others.map(|address| json!(address))).chain([json!({"$patch": "replace"})]).collect()
}

/// Whether the Node still has the conditions in `desired`. The node lifecycle controller sets them to Unknown when heartbeats are missed.
pub fn has_conditions(status: Option<&NodeStatus>, desired: &Value) -> bool {
    let current = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let is_current = |own: &Value| current.iter().any(|one| own["type"] == *one.type_ && own["status"] == *one.status);
    desired["conditions"].as_array().into_iter().flatten().all(is_current)
}

/// The status without its timestamps, to decide whether it has changed.
pub fn without_times(status: &Value) -> Value {
    let mut status = status.clone();
    for condition in status["conditions"].as_array_mut().into_iter().flatten() {
        if let Some(fields) = condition.as_object_mut() {
            fields.remove("lastHeartbeatTime");
            fields.remove("lastTransitionTime");
        }
    }
    status
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_restart_of_the_agent_keeps_the_node_ready_and_a_network_failure_does_not() {
        let ready: NodeStatus = serde_json::from_value(json!({"conditions": [{"type": "Ready", "status": "True"}]})).unwrap();
        let starting = || NetworkStatus::Starting("the proxy is starting".into());
        assert_eq!(network_problem(starting(), Some(&ready), Duration::ZERO), None);
        assert!(network_problem(starting(), None, Duration::ZERO).is_some());
        assert!(network_problem(starting(), Some(&ready), NETWORK_START_GRACE).is_some());
        let failed = network_problem(NetworkStatus::Failed("no route".into()), Some(&ready), Duration::ZERO);
        assert_eq!(failed.as_deref(), Some("network is not ready: no route"));
    }

    #[test]
    fn both_internal_addresses_are_written_and_an_external_one_stays() {
        let address = |kind, address| json!({"type": kind, "address": address});
        let old = json!({"addresses": [address("InternalIP", "192.0.2.9"), address("ExternalIP", "198.51.100.1")]});
        let own = [address("InternalIP", "192.0.2.1"), address("InternalIP", "fd00::1")];
        let patch = replace_addresses(&json!({"addresses": own}), Some(&serde_json::from_value(old).unwrap()));
        assert_eq!(patch, json!([own[0], own[1], address("ExternalIP", "198.51.100.1"), {"$patch": "replace"}]));
    }
}
