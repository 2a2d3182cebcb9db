//! Matches objects against the scopes of a ResourceQuota.

use serde_json::Value;
use tricorn_meta::json::{list, text};

use super::qos_class;

/// Whether the quota's scopes match the object. A quota without scopes matches everything.
pub fn matches_scopes(quota: &Value, group: &str, plural: &str, object: &Value) -> bool {
    let is = |resource: &str| group.is_empty() && plural == resource;
    let holds = |scope: &str, operator: &str, values: &[&str]| match scope {
        "VolumeAttributesClass" => is("persistentvolumeclaims") && matches_names(&attributes_classes(object), operator, values),
        _ => is("pods") && pod_matches_scope(object, scope, operator, values),
    };
    let of_expression = |e: &Value| {
        let values: Vec<&str> = list(e, "values").iter().filter_map(Value::as_str).collect();
        holds(text(e, "scopeName"), text(e, "operator"), &values)
    };
    list(quota, "spec.scopes").iter().filter_map(Value::as_str).all(|scope| holds(scope, "Exists", &[]))
        && list(quota, "spec.scopeSelector.matchExpressions").iter().all(of_expression)
}

/// The requested, current and target volume attributes classes of a claim.
fn attributes_classes(claim: &Value) -> Vec<&str> {
    let paths = [
        "spec.volumeAttributesClassName",
        "status.currentVolumeAttributesClassName",
        "status.modifyVolumeStatus.targetVolumeAttributesClassName",
    ];
    paths.iter().map(|path| text(claim, path)).filter(|name| !name.is_empty()).collect()
}

/// Whether any of `names` satisfies the selector. No names at all satisfy `NotIn` and `DoesNotExist`.
fn matches_names(names: &[&str], operator: &str, values: &[&str]) -> bool {
    match operator {
        "In" => names.iter().any(|name| values.contains(name)),
        "NotIn" => names.is_empty() || names.iter().any(|name| !values.contains(name)),
        "Exists" => !names.is_empty(),
        "DoesNotExist" => names.is_empty(),
        _ => false,
    }
}

fn pod_matches_scope(pod: &Value, scope: &str, operator: &str, values: &[&str]) -> bool {
    let terminating = || pod.pointer("/spec/activeDeadlineSeconds").and_then(Value::as_i64).is_some_and(|seconds| seconds >= 0);
    match scope {
        "Terminating" => terminating(),
        "NotTerminating" => !terminating(),
        "BestEffort" => is_best_effort(pod),
        "NotBestEffort" => !is_best_effort(pod),
        "PriorityClass" => {
            let class = text(pod, "spec.priorityClassName");
            matches_names(Some(class).filter(|class| !class.is_empty()).as_slice(), operator, values)
        }
        "CrossNamespacePodAffinity" => crosses_namespaces(pod),
        _ => false,
    }
}

/// Whether the pod is BestEffort, by its status if that has a QoS class.
fn is_best_effort(pod: &Value) -> bool {
    match text(pod, "status.qosClass") {
        "" => qos_class(pod) == "BestEffort",
        class => class == "BestEffort",
    }
}

fn crosses_namespaces(pod: &Value) -> bool {
    fn any_term(value: &Value) -> bool {
        match value {
            Value::Object(object) => {
                object.get("namespaces").and_then(Value::as_array).is_some_and(|n| !n.is_empty())
                    || object.get("namespaceSelector").is_some_and(|s| !s.is_null())
                    || object.values().any(any_term)
            }
            Value::Array(list) => list.iter().any(any_term),
            _ => false,
        }
    }
    ["/spec/affinity/podAffinity", "/spec/affinity/podAntiAffinity"].iter().filter_map(|p| pod.pointer(p)).any(any_term)
}
