//! Validation of pod updates.

use serde_json::Value;
use tricorn_meta::json::text;

use super::annotations::{self, MIRROR};
use super::{container, scheduling, spec};
use crate::kinds::diff::describe_changes;
use crate::validation::{ErrorList, Field, semantic_eq};

const UPDATABLE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Validates an update of the main resource.
pub(in crate::kinds) fn validate_update(new: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) {
    let (new_spec, old_spec) = (new.get("spec"), old.get("spec"));
    let (new_annotations, old_annotations) = (new.at("metadata.annotations"), old.at("metadata.annotations"));
    annotations::validate(&new_annotations, &new_spec, errors);
    spec::validate(&new_spec, Some(new.at("metadata.name").text()), errors);
    annotations::validate_immutable(&new_annotations, &old_annotations, errors);
    for list in ["containers", "initContainers"] {
        if !validate_images(&new_spec.get(list), &old_spec.get(list), errors) {
            return;
        }
    }
    if !validate_deadline(&new_spec, &old_spec, errors) {
        return;
    }
    scheduling::validate_tolerations_update(&new_spec.get("tolerations"), &old_spec.get("tolerations"), errors);
    validate_gates(&new_spec.get("schedulingGates"), &old_spec.get("schedulingGates"), errors);
    if semantic_eq(new_spec.value, old_spec.value) {
        return;
    }
    let gated = !old_spec.get("schedulingGates").is_empty();
    if gated {
        scheduling::validate_gated_update(&new_spec, &old_spec, errors);
    }
    let wanted = revert_mutable_fields(new_spec.value, old_spec.value, gated);
    if !semantic_eq(&wanted, old_spec.value) {
        new_spec.forbidden(&format!("{UPDATABLE}\n{}", describe_changes(&new_spec.path, old_spec.value, &wanted)), errors);
    }
}

/// Images can change, but containers cannot be added or removed. Returns whether validation should continue.
fn validate_images(new: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) -> bool {
    if new.len() != old.len() {
        new.forbidden("pod updates may not add or remove containers", errors);
        return false;
    }
    for image in new.items().map(|c| c.get("image")) {
        if image.is_empty() {
            image.required("", errors);
        }
        container::validate_image_whitespace(&image, errors);
    }
    true
}

/// `activeDeadlineSeconds` can be set or lowered, but not removed. Returns whether validation should continue.
fn validate_deadline(spec: &Field<'_>, old_spec: &Field<'_>, errors: &mut ErrorList) -> bool {
    let (new, old) = (spec.get("activeDeadlineSeconds"), old_spec.get("activeDeadlineSeconds"));
    let found = errors.len();
    match (new.int(), old.int()) {
        (None, Some(_)) => {
            new.invalid("must not update from a positive integer to nil value", errors);
            return true;
        }
        (Some(n), _) if !(0..=i64::from(i32::MAX)).contains(&n) => new.check_range(0, i64::from(i32::MAX), errors),
        (Some(n), Some(t)) if n > t => new.invalid("must be less than or equal to previous value", errors),
        _ => {}
    }
    errors.len() == found
}

fn validate_gates<'a>(current: &Field<'a>, old: &Field<'a>, errors: &mut ErrorList) {
    // Of several gates with the same name, the last is reported.
    let mut known = old.item_texts("name");
    let names: Vec<Field<'_>> = current.items().map(|gate| gate.get("name")).collect();
    let new: Vec<&Field<'_>> = names.iter().rev().filter(|name| known.insert(name.text())).collect();
    for name in new.into_iter().rev() {
        name.forbidden(&format!("only deletion is allowed, but found new scheduling gate '{}'", name.text()), errors);
    }
}

/// The new spec with its mutable fields reverted, so that any remaining difference is forbidden.
fn revert_mutable_fields(new: &Value, old: &Value, gated: bool) -> Value {
    let mut new = new.clone();
    for list in ["containers", "initContainers"] {
        let old_spec = old.get(list).and_then(Value::as_array);
        let items = new.get_mut(list).and_then(Value::as_array_mut);
        for (item, previous) in items.into_iter().flatten().zip(old_spec.into_iter().flatten()) {
            revert_field(item, previous, "image");
        }
    }
    for key in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        revert_field(&mut new, old, key);
    }
    let seconds = |spec: &Value| spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64);
    if seconds(old).is_some_and(|s| s < 0) && seconds(&new) == Some(1) {
        revert_field(&mut new, old, "terminationGracePeriodSeconds");
    }
    if gated {
        revert_field(&mut new, old, "nodeSelector");
        revert_node_affinity(&mut new, old);
    }
    new
}

/// The new template with the fields reverted that are mutable while a Job has no pods: labels, annotations, scheduling directives and
/// resources.
pub(in crate::kinds) fn revert_mutable_template_fields(new: &Value, old: &Value) -> Value {
    let mut new = new.clone();
    let part = |of: &Value, key: &str| of.get(key).cloned().unwrap_or_default();
    if let Some(metadata) = new.get_mut("metadata") {
        ["labels", "annotations"].iter().for_each(|key| revert_field(metadata, &part(old, "metadata"), key));
    }
    let earlier = part(old, "spec");
    let Some(spec) = new.get_mut("spec") else { return new };
    ["nodeSelector", "tolerations", "schedulingGates"].iter().for_each(|key| revert_field(spec, &earlier, key));
    revert_node_affinity(spec, &earlier);
    for list in ["containers", "initContainers"] {
        let items = spec.get_mut(list).and_then(Value::as_array_mut);
        for (item, previous) in items.into_iter().flatten().zip(earlier.get(list).and_then(Value::as_array).into_iter().flatten()) {
            revert_field(item, previous, "resources");
        }
    }
    new
}

/// Reverts only node affinity, because pod affinity is always immutable.
fn revert_node_affinity(new: &mut Value, old: &Value) {
    let previous = old.get("affinity").and_then(|a| a.get("nodeAffinity")).filter(|a| !a.is_null());
    let Some(spec) = new.as_object_mut() else { return };
    match (spec.get_mut("affinity").and_then(Value::as_object_mut), previous) {
        (Some(affinity), Some(previous)) => {
            affinity.insert("nodeAffinity".to_owned(), previous.clone());
        }
        (Some(affinity), None) => {
            affinity.remove("nodeAffinity");
            if affinity.values().all(Value::is_null) && old.get("affinity").is_none_or(Value::is_null) {
                spec.remove("affinity");
            }
        }
        (None, Some(previous)) => {
            spec.insert("affinity".to_owned(), serde_json::json!({"nodeAffinity": previous}));
        }
        (None, None) => {}
    }
}

fn revert_field(new: &mut Value, old: &Value, key: &str) {
    let Some(map) = new.as_object_mut() else { return };
    match old.get(key) {
        Some(value) => map.insert(key.to_owned(), value.clone()),
        None => map.remove(key),
    };
}

/// Validates a write to the `ephemeralcontainers` subresource, which can only add containers.
pub(in crate::kinds) fn validate_update_ephemeral(new: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) {
    if old.at("metadata.annotations").value.get(MIRROR).is_some() {
        return Field::whole(new.value).forbidden("static pods do not support ephemeral containers", errors);
    }
    let (current, previous) = (new.at("spec.ephemeralContainers"), old.at("spec.ephemeralContainers"));
    spec::validate(&new.get("spec"), Some(new.at("metadata.name").text()), errors);
    annotations::validate_immutable(&new.at("metadata.annotations"), &old.at("metadata.annotations"), errors);
    for container in previous.items() {
        let name = text(container.value, "name");
        match current.items().find(|c| text(c.value, "name") == name) {
            None => current.forbidden(&format!("existing ephemeral containers {name:?} may not be removed\n"), errors),
            Some(same) if same.value == container.value => {}
            Some(wanted) => {
                let what = describe_changes(&wanted.path, container.value, wanted.value);
                current.forbidden(&format!("existing ephemeral containers {name:?} may not be changed\n{what}"), errors);
            }
        }
    }
}
