//! Fills in the fields of a new pod that derive from its other fields.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};
use tricorn_meta::Quantity;
use tricorn_meta::json::{get, list, object, set, strings, text};

use super::annotations::{APP_ARMOR, app_armor_profile};
use crate::defaults::{CONTAINERS, set_if_missing};
use crate::usage::containers_total;

/// Fills in all derived fields. Idempotent.
pub(super) fn fill(pod: &mut Value) {
    set_gated_condition(pod);
    merge_label_keys(pod);
    copy_app_armor_annotations(pod);
}

/// Completes pod-level resources. This runs after admission, which can add containers and change their resources.
///
/// Huge page limits default to the containers' total. Requests default to the containers' total, or else to the pod's limits. A limit
/// defaults to the containers' total if each of them has one, but is never below the pod's request.
pub(super) fn complete_pod_level_resources(pod: &mut Value) {
    let given = |path: &str| object(pod, path).cloned().unwrap_or_default();
    let (mut requests, mut limits) = (given("spec.resources.requests"), given("spec.resources.limits"));
    if requests.is_empty() && limits.is_empty() {
        return;
    }
    let is_huge = |name: &str| name.starts_with("hugepages-");
    let is_plain = |name: &str| matches!(name, "cpu" | "memory");
    let spec = &pod["spec"];
    let total_limits = containers_total(spec, "limits");
    for (name, amount) in total_limits.iter().filter(|(name, _)| is_huge(name) && !requests.contains_key(*name)) {
        set_if_missing(&mut limits, name, || amount.to_string().into());
    }
    for (name, amount) in containers_total(spec, "requests").iter().filter(|(name, _)| is_plain(name)) {
        set_if_missing(&mut requests, name, || amount.to_string().into());
    }
    for (name, amount) in limits.iter().filter(|(name, _)| is_plain(name) || is_huge(name)) {
        set_if_missing(&mut requests, name, || amount.clone());
    }
    let all_have_limit =
        |name: &str| CONTAINERS.iter().flat_map(|part| list(spec, part)).all(|c| !c["resources"]["limits"][name].is_null());
    for (name, total) in total_limits.iter().filter(|(name, _)| (is_plain(name) || is_huge(name)) && all_have_limit(name)) {
        let Some(request) = requests.get(name) else { continue };
        let is_above_total = Quantity::from_json(request).is_some_and(|request| request > *total);
        set_if_missing(&mut limits, name, || if is_above_total { request.clone() } else { total.to_string().into() });
    }
    for (part, amounts) in [("requests", requests), ("limits", limits)].into_iter().filter(|(_, amounts)| !amounts.is_empty()) {
        pod["spec"]["resources"][part] = amounts.into();
    }
}

/// Sets the `SchedulingGated` condition, because the scheduler never sees a gated pod.
fn set_gated_condition(pod: &mut Value) {
    if list(pod, "spec.schedulingGates").is_empty() {
        return;
    }
    let since = get(pod, "metadata.creationTimestamp").cloned().unwrap_or_default();
    let condition = json!({
        "type": "PodScheduled",
        "status": "False",
        "lastProbeTime": null,
        "lastTransitionTime": since,
        "reason": "SchedulingGated",
        "message": "Scheduling is blocked due to non-empty scheduling gates",
    });
    set(pod, "status.conditions", json!([condition]));
}

fn items<'a>(of: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    of.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Merges `matchLabelKeys` and `mismatchLabelKeys` into their label selectors, so that readers of the selectors can ignore them.
fn merge_label_keys(pod: &mut Value) {
    let mut labels = strings(pod, "metadata.labels");
    // Validation rejects longer values later. By then a huge value would have been copied for each use of its key.
    labels.retain(|_, value| value.len() <= 63);
    for constraint in items(pod, "/spec/topologySpreadConstraints") {
        merge_into_selector(constraint, &labels);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let when = |how: &str| format!("/spec/affinity/{kind}/{how}DuringSchedulingIgnoredDuringExecution");
        for term in items(pod, &when("preferred")).filter_map(|preferred| preferred.get_mut("podAffinityTerm")) {
            merge_into_selector(term, &labels);
        }
        for term in items(pod, &when("required")) {
            merge_into_selector(term, &labels);
        }
    }
}

fn merge_into_selector(field: &mut Value, labels: &BTreeMap<String, String>) {
    let mut own = Vec::new();
    for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in list(field, keys).iter().filter_map(Value::as_str) {
            own.extend(labels.get(key).map(|value| json!({"key": key, "operator": operator, "values": [value]})));
        }
    }
    let Some(selector) = field.get_mut("labelSelector").and_then(Value::as_object_mut).filter(|_| !own.is_empty()) else { return };
    let expressions = selector.entry("matchExpressions").or_insert(Value::Null);
    if expressions.is_null() {
        *expressions = json!([]);
    }
    if let Some(expressions) = expressions.as_array_mut() {
        let there: HashSet<&Value> = expressions.iter().collect();
        own.retain(|requirement| !there.contains(requirement));
        expressions.extend(own);
    }
}

/// The keys of a new pod's AppArmor annotations that are invalid or not reflected in its fields. Preparation copies the valid ones to
/// fields.
pub(in crate::kinds) fn legacy_app_armor_annotations(pod: &Value) -> Vec<String> {
    if text(pod, "spec.os.name") == "windows" {
        return Vec::new();
    }
    let Some(annotations) =
        object(pod, "metadata.annotations").filter(|annotations| annotations.keys().any(|key| key.starts_with(APP_ARMOR)))
    else {
        return Vec::new();
    };
    let of_pod = get(pod, "spec.securityContext.appArmorProfile");
    let is_not_in_fields = |key: &String| {
        let profile = annotations.get(key).and_then(Value::as_str).map(app_armor_profile);
        profile.is_some_and(|profile| profile.is_none() || profile.as_ref() != of_pod)
    };
    let containers = ["spec.initContainers", "spec.containers", "spec.ephemeralContainers"].into_iter().flat_map(|path| list(pod, path));
    let without_profile = containers.filter(|container| get(container, "securityContext.appArmorProfile").is_none_or(Value::is_null));
    without_profile.map(|container| format!("{APP_ARMOR}{}", text(container, "name"))).filter(is_not_in_fields).collect()
}

/// Copies legacy AppArmor annotations to the containers' security contexts, where the kubelet reads them.
fn copy_app_armor_annotations(pod: &mut Value) {
    let old: HashSet<String> = legacy_app_armor_annotations(pod).into_iter().collect();
    if old.is_empty() {
        return;
    }
    let annotations = strings(pod, "metadata.annotations");
    for list in ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"] {
        for container in items(pod, list).filter(|c| get(c, "securityContext.appArmorProfile").is_none_or(Value::is_null)) {
            let key = format!("{APP_ARMOR}{}", text(container, "name"));
            let annotation = annotations.get(&key).filter(|_| old.contains(&key));
            if let Some(profile) = annotation.and_then(|annotation| app_armor_profile(annotation)) {
                set(container, "securityContext.appArmorProfile", profile);
            }
        }
    }
}
