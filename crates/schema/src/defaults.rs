//! Defaulting for built-in kinds. Constant defaults are in `tables/defaults.txt`. Those that depend on other fields are code, with one file
//! per family of kinds.

mod network;
mod pods;
mod table;
mod workloads;

pub(crate) use pods::CONTAINERS;

use serde_json::{Map, Value, json};
use tricorn_meta::json::{list, text};

/// Normalizes an object and applies the defaults of its kind. Idempotent.
pub fn apply_defaults(group: &str, kind: &str, object: &mut Value) {
    // Normalization drops empty lists, but this one is a request to clear the managed fields.
    let resets_managed_fields = object["metadata"]["managedFields"].as_array().is_some_and(Vec::is_empty);
    crate::normalize_builtin(object);
    if resets_managed_fields {
        object["metadata"]["managedFields"] = json!([]);
    }
    before_table(group, kind, object);
    table::apply(group, kind, object);
    after_table(group, kind, object);
}

/// Defaults that must be applied before the table.
fn before_table(group: &str, kind: &str, object: &mut Value) {
    match (group, kind) {
        ("apps", "StatefulSet") => workloads::stateful_set(object),
        ("batch", "Job") => workloads::job(object),
        ("", "Service") => network::service_before(object),
        _ => {}
    }
}

/// Defaults that depend on fields set by the table.
fn after_table(group: &str, kind: &str, object: &mut Value) {
    match (group, kind) {
        ("", "Pod") => {
            if let Some(spec) = object.get_mut("spec") {
                pods::spec(spec);
                pods::pod_only(spec);
            }
        }
        ("apps", "Deployment") => workloads::deployment(object),
        ("apps", "DaemonSet") => workloads::daemon_set(object),
        ("apps", "ReplicaSet") | ("batch", "Job") => {}
        ("", "ReplicationController") => workloads::replication_controller(object),
        ("", "Service") => network::service(object),
        ("", "Namespace") => namespace(object),
        ("", "Node") => node(object),
        ("", "LimitRange") => limit_range(object),
        ("networking.k8s.io", "NetworkPolicy") => network::policy(object),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaler(object),
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => subjects(object),
        ("apiextensions.k8s.io", "CustomResourceDefinition") => custom_resource_definition(object),
        ("resource.k8s.io", "ResourceClaim" | "ResourceClaimTemplate") => claim_counts(object),
        _ => {}
    }
    for path in template_paths(group, kind) {
        if let Some(spec) = object.pointer_mut(path) {
            pods::spec(spec);
        }
    }
}

/// JSON pointers to the pod spec in kinds that have a pod template.
pub(crate) fn template_paths(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet") | ("batch", "Job") | ("", "ReplicationController") => {
            &["/spec/template/spec"]
        }
        ("batch", "CronJob") => &["/spec/jobTemplate/spec/template/spec"],
        ("", "PodTemplate") => &["/template/spec"],
        _ => &[],
    }
}

/// Sets `key` if it is missing or null. Normalization has already removed empty strings that mean unset.
pub(crate) fn set_if_missing(map: &mut Map<String, Value>, key: &str, value: impl FnOnce() -> Value) {
    if map.get(key).is_none_or(Value::is_null) {
        map.insert(key.to_owned(), value());
    }
}

/// Labels a namespace with its name, so that selectors can match it.
fn namespace(object: &mut Value) {
    let name = text(object, "metadata.name").to_owned();
    if !name.is_empty()
        && let Some(labels) = tricorn_meta::json::ensure_object(object, "metadata.labels")
    {
        labels.insert("kubernetes.io/metadata.name".to_owned(), Value::from(name));
    }
}

fn node(object: &mut Value) {
    let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) else { return };
    if let Some(capacity) = status.get("capacity").cloned() {
        set_if_missing(status, "allocatable", || capacity);
    }
}

/// Container limits default to each other: `default` to `max`, and `defaultRequest` to `default`, then `min`.
fn limit_range(object: &mut Value) {
    let limits = object.pointer_mut("/spec/limits").and_then(Value::as_array_mut);
    for limit in limits.into_iter().flatten().filter_map(Value::as_object_mut) {
        if limit.get("type").and_then(Value::as_str) != Some("Container") {
            continue;
        }
        for (to, from) in [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")] {
            let source = limit.get(from).and_then(Value::as_object).cloned().unwrap_or_default();
            if source.is_empty() {
                continue;
            }
            if let Some(target) = limit.entry(to).or_insert_with(|| json!({})).as_object_mut() {
                source.into_iter().for_each(|(k, v)| set_if_missing(target, &k, || v));
            }
        }
    }
}

fn autoscaler(object: &mut Value) {
    if text(object, "apiVersion") == "autoscaling/v1" {
        return;
    }
    let empty = list(object, "spec.metrics").is_empty();
    if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut).filter(|_| empty) {
        let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}});
        spec.insert("metrics".to_owned(), json!([{"type": "Resource", "resource": cpu}]));
    }
}

fn subjects(object: &mut Value) {
    let subjects = object.get_mut("subjects").and_then(Value::as_array_mut);
    for subject in subjects.into_iter().flatten().filter_map(Value::as_object_mut) {
        if matches!(subject.get("kind").and_then(Value::as_str), Some("User" | "Group")) {
            set_if_missing(subject, "apiGroup", || json!("rbac.authorization.k8s.io"));
        }
    }
}

fn custom_resource_definition(object: &mut Value) {
    // The schema's defaults are copied into custom resources and its enums are compared with them, so normalize it the same way.
    crate::normalize_custom(object);
    let Some(names) = object.pointer_mut("/spec/names").and_then(Value::as_object_mut) else { return };
    let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
    if kind.is_empty() {
        return;
    }
    set_if_missing(names, "singular", || Value::from(kind.to_lowercase()));
    set_if_missing(names, "listKind", || Value::from(format!("{kind}List")));
}

fn claim_counts(object: &mut Value) {
    let path = if object.pointer("/spec/spec").is_some() { "/spec/spec/devices/requests" } else { "/spec/devices/requests" };
    let requests = object.pointer_mut(path).and_then(Value::as_array_mut);
    let count = |device: &mut Value| {
        let Some(map) = device.as_object_mut() else { return };
        let counts = map.get("allocationMode").and_then(Value::as_str) == Some("ExactCount");
        if counts && map.get("count").is_none_or(|count| count.is_null() || *count == 0) {
            map.insert("count".to_owned(), json!(1));
        }
    };
    for request in requests.into_iter().flatten() {
        request.get_mut("exactly").into_iter().for_each(count);
        request.get_mut("firstAvailable").and_then(Value::as_array_mut).into_iter().flatten().for_each(count);
    }
}

#[cfg(test)]
mod tests;
