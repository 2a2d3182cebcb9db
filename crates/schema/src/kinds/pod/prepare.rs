//! What the server fills into a new pod because something else in it asks for that.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};
use tricorn_meta::json::{get, list, object, set, strings, text};

use super::notes::{APP_ARMOR, app_armor_profile};

/// Fills in what follows from the rest of a new pod. Doing it again changes nothing.
pub(super) fn fill(pod: &mut Value) {
    held_by_gates(pod);
    label_keys(pod);
    app_armor(pod);
}

/// The scheduler never looks at a pod with gates, so nobody else would say why it waits.
fn held_by_gates(pod: &mut Value) {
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

/// Labels that are to be equal to the pod's own, or not to be, go into the selector beside them: whoever reads selectors need not know of them.
fn label_keys(pod: &mut Value) {
    let mut labels = strings(pod, "metadata.labels");
    // Longer ones are refused later. By then a megabyte would have been copied for each mention of its key.
    labels.retain(|_, value| value.len() <= 63);
    for constraint in items(pod, "/spec/topologySpreadConstraints") {
        select_own(constraint, &labels);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let when = |how: &str| format!("/spec/affinity/{kind}/{how}DuringSchedulingIgnoredDuringExecution");
        for term in items(pod, &when("preferred")).filter_map(|preferred| preferred.get_mut("podAffinityTerm")) {
            select_own(term, &labels);
        }
        for term in items(pod, &when("required")) {
            select_own(term, &labels);
        }
    }
}

fn select_own(at: &mut Value, labels: &BTreeMap<String, String>) {
    let mut own = Vec::new();
    for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in list(at, keys).iter().filter_map(Value::as_str) {
            own.extend(labels.get(key).map(|value| json!({"key": key, "operator": operator, "values": [value]})));
        }
    }
    let Some(selector) = at.get_mut("labelSelector").and_then(Value::as_object_mut).filter(|_| !own.is_empty()) else { return };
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

/// The annotations of a new pod that say of AppArmor what no field says, or nothing at all. Once the pod is prepared, fields say it too.
pub(in crate::kinds) fn old_profiles(pod: &Value) -> Vec<String> {
    if text(pod, "spec.os.name") == "windows" {
        return Vec::new();
    }
    let Some(notes) = object(pod, "metadata.annotations").filter(|notes| notes.keys().any(|key| key.starts_with(APP_ARMOR))) else {
        return Vec::new();
    };
    let of_pod = get(pod, "spec.securityContext.appArmorProfile");
    let says_more = |key: &String| {
        let profile = notes.get(key).and_then(Value::as_str).map(app_armor_profile);
        profile.is_some_and(|profile| profile.is_none() || profile.as_ref() != of_pod)
    };
    let containers = ["spec.initContainers", "spec.containers", "spec.ephemeralContainers"].into_iter().flat_map(|path| list(pod, path));
    let silent = containers.filter(|container| get(container, "securityContext.appArmorProfile").is_none_or(Value::is_null));
    silent.map(|container| format!("{APP_ARMOR}{}", text(container, "name"))).filter(says_more).collect()
}

/// What an old annotation asks for goes where the kubelet looks for it.
fn app_armor(pod: &mut Value) {
    let old: HashSet<String> = old_profiles(pod).into_iter().collect();
    if old.is_empty() {
        return;
    }
    let notes = strings(pod, "metadata.annotations");
    for list in ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"] {
        for container in items(pod, list).filter(|c| get(c, "securityContext.appArmorProfile").is_none_or(Value::is_null)) {
            let key = format!("{APP_ARMOR}{}", text(container, "name"));
            let note = notes.get(&key).filter(|_| old.contains(&key));
            if let Some(profile) = note.and_then(|note| app_armor_profile(note)) {
                set(container, "securityContext.appArmorProfile", profile);
            }
        }
    }
}
