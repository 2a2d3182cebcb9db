//! Builds the Node's status.

use k8s_openapi::api::core::v1::NodeStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tricorn_proto::cri;

use super::info;
use crate::context::Context;

/// The most images that a Node's status lists.
const MAX_IMAGES: usize = 50;
/// Below this much available memory the node has MemoryPressure. The same amount is subtracted from allocatable memory.
const MIN_AVAILABLE_MEMORY_BYTES: i64 = 100 << 20;
/// Below this share of free storage, in thousandths, the node has DiskPressure.
const MIN_FREE_STORAGE_PERMILLE: u64 = 50;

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
    json!({
        "addresses": [
            {"type": "InternalIP", "address": config.node_ip.to_string()},
            {"type": "Hostname", "address": config.node_name},
        ],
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
