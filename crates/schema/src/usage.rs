//! Resource quota usage of objects. Quota admission and the quota controller share this code, so they always agree.

mod devices;
mod qos;
mod resource_list;
mod scope;

use serde_json::Value;
use tricorn_meta::{Quantity, Timestamp, json};

pub use devices::{EXTENDED_CLAIM_ANNOTATION, extended_resource_usage, is_extended_quota_name};
pub use qos::qos_class;
pub use resource_list::{ResourceList, add, containers_total, parse_resource_list, pod_total};
pub use scope::matches_scopes;

/// Core resources that have a quota name without the `count/` prefix.
const LEGACY_COUNT_NAMES: [&str; 7] =
    ["configmaps", "persistentvolumeclaims", "pods", "replicationcontrollers", "resourcequotas", "secrets", "services"];

/// Separates a storage class from the resource in a quota name.
const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";

/// The compute resources that quotas know by name. Huge pages and extended resources are recognized by their form.
const COMPUTE_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// The API resource (group and plural) whose objects count toward a quota name; `None` if there is none.
pub fn resource_for_quota_name(name: &str) -> Option<(&str, &str)> {
    if let Some(resource) = name.strip_prefix("count/") {
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        return Some((group, plural));
    }
    if LEGACY_COUNT_NAMES.contains(&name) {
        return Some(("", name));
    }
    let requested = name.strip_prefix("requests.");
    let is_compute = |name: &str| COMPUTE_RESOURCES.contains(&name) || name.starts_with("hugepages-");
    match name {
        "services.nodeports" | "services.loadbalancers" => Some(("", "services")),
        "requests.storage" => Some(("", "persistentvolumeclaims")),
        _ if name.ends_with(devices::CLASS_SUFFIX) => Some(("resource.k8s.io", "resourceclaims")),
        _ if name.contains(STORAGE_CLASS_INFIX) => Some(("", "persistentvolumeclaims")),
        _ if is_compute(requested.unwrap_or(name))
            || name.strip_prefix("limits.").is_some_and(|limit| COMPUTE_RESOURCES.contains(&limit)) =>
        {
            Some(("", "pods"))
        }
        _ if requested.is_some_and(is_extended) => Some(("", "pods")),
        _ => None,
    }
}

/// Whether `name` is an extended resource: one with a domain other than `kubernetes.io`, or a device class.
fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") || name.starts_with(devices::CLASS_PREFIX)
}

fn count_quantity(number: usize) -> Quantity {
    Quantity::from_integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// The usage of one object by quota name; empty for null. A pod whose deletion grace period ended before `now` counts like a terminated
/// pod.
pub fn usage(group: &str, plural: &str, object: &Value, now: Option<Timestamp>) -> ResourceList {
    let mut usage = ResourceList::new();
    if object.is_null() {
        return usage;
    }
    let name = tricorn_meta::gvk::qualify(plural, group);
    usage.insert(format!("count/{name}"), count_quantity(1));
    match (group, plural) {
        // A terminated pod only counts toward `count/pods`.
        ("", "pods") if !is_terminal(object) && !is_overdue(object, now) => {
            usage.insert(name, count_quantity(1));
            let [requests, limits] = ["requests", "limits"].map(|part| resource_list::pod_total_with_status(object, part));
            add_compute_usage(&requests, &limits, &mut usage);
        }
        ("", "services") => add_service_usage(object, &mut usage),
        ("", "persistentvolumeclaims") => add_claim_usage(object, &mut usage),
        ("resource.k8s.io", "resourceclaims") => usage.extend(devices::class_usage(object)),
        _ => {}
    }
    if group.is_empty() && plural != "pods" && LEGACY_COUNT_NAMES.contains(&plural) {
        usage.insert(plural.to_owned(), count_quantity(1));
    }
    usage
}

fn is_terminal(pod: &Value) -> bool {
    matches!(json::text(pod, "status.phase"), "Succeeded" | "Failed")
}

/// When a deleted pod stops counting, even if its kubelet has not confirmed the deletion.
pub fn grace_period_end(pod: &Value) -> Option<Timestamp> {
    let deleted = Timestamp::parse(json::text(pod, "metadata.deletionTimestamp"))?;
    Some(deleted.plus_seconds(json::int(pod, "metadata.deletionGracePeriodSeconds")?))
}

fn is_overdue(pod: &Value, now: Option<Timestamp>) -> bool {
    now.is_some_and(|now| grace_period_end(pod).is_some_and(|at| at < now))
}

/// Adds requests and limits under their quota names.
fn add_compute_usage(requests: &ResourceList, limits: &ResourceList, usage: &mut ResourceList) {
    for (name, amount) in requests {
        let is_compute = COMPUTE_RESOURCES.contains(&name.as_str()) || name.starts_with("hugepages-");
        if is_compute {
            usage.insert(name.clone(), *amount);
        }
        if is_compute || is_extended(name) {
            usage.insert(format!("requests.{name}"), *amount);
        }
    }
    for name in COMPUTE_RESOURCES {
        if let Some(amount) = limits.get(name) {
            usage.insert(format!("limits.{name}"), *amount);
        }
    }
}

/// The requests and limits of a container or pod spec `of`, by quota name.
pub fn compute_resource_usage(of: &Value) -> ResourceList {
    let mut usage = ResourceList::new();
    add_compute_usage(
        &parse_resource_list(of.pointer("/resources/requests")),
        &parse_resource_list(of.pointer("/resources/limits")),
        &mut usage,
    );
    usage
}

fn add_service_usage(service: &Value, usage: &mut ResourceList) {
    let ports = json::list(service, "spec.ports");
    let allocates = service.pointer("/spec/allocateLoadBalancerNodePorts").and_then(Value::as_bool).unwrap_or(true);
    let with_node_port = || ports.iter().filter(|p| p.get("nodePort").and_then(Value::as_u64).is_some_and(|n| n != 0)).count();
    let kind = json::text(service, "spec.type");
    let node_ports = match kind {
        "NodePort" => ports.len(),
        "LoadBalancer" if allocates => ports.len(),
        "LoadBalancer" => with_node_port(),
        _ => 0,
    };
    usage.insert("services.nodeports".into(), count_quantity(node_ports));
    usage.insert("services.loadbalancers".into(), count_quantity(usize::from(kind == "LoadBalancer")));
}

fn add_claim_usage(claim: &Value, usage: &mut ResourceList) {
    const BETA_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
    let annotated = claim.pointer("/metadata/annotations").and_then(|a| a.get(BETA_CLASS_ANNOTATION));
    let class = annotated.or_else(|| claim.pointer("/spec/storageClassName")).and_then(Value::as_str).unwrap_or_default();
    let of = |path: &str| parse_resource_list(claim.pointer(path)).get("storage").copied();
    // During a resize, the allocated size counts if it exceeds the request.
    let storage = of("/spec/resources/requests").map(|requested| match of("/status/allocatedResources") {
        Some(has) if has > requested => has,
        _ => requested,
    });
    let storage = storage.map(resource_list::whole_bytes);
    if let Some(storage) = storage {
        usage.insert("requests.storage".into(), storage);
    }
    if !class.is_empty() {
        usage.insert(format!("{class}{STORAGE_CLASS_INFIX}persistentvolumeclaims"), count_quantity(1));
        if let Some(storage) = storage {
            usage.insert(format!("{class}{STORAGE_CLASS_INFIX}requests.storage"), storage);
        }
    }
}

#[cfg(test)]
mod tests;
