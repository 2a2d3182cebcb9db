//! Validation of in-place pod resizes.

use super::annotations::MIRROR;
use super::{qos_class, spec};
use crate::validation::{ErrorList, Field, semantic_eq};

/// Validates a write to the `resize` subresource. The caller has already reverted the fields that a resize cannot change.
pub(in crate::kinds) fn validate_resize(new: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) {
    let no = |what: &str, errors: &mut ErrorList| Field::whole(new.value).forbidden(what, errors);
    if old.at("metadata.annotations").value.get(MIRROR).is_some() {
        return no("static pods cannot be resized", errors);
    }
    if old.at("spec.os.name").text() == "windows" {
        return no("windows pods cannot be resized", errors);
    }
    let (new_spec, old_spec) = (new.get("spec"), old.get("spec"));
    spec::validate(&new_spec, Some(new.at("metadata.name").text()), errors);
    let class = old.at("status.qosClass").text();
    let class = if class.is_empty() { qos_class(old.value) } else { class };
    if class != qos_class(new.value) {
        new_spec.invalid_with_value(class, "Pod QOS Class may not change as a result of resizing", errors);
    }
    // A kubelet that supports resizing reports the resources of running containers.
    let running = old.at("status.containerStatuses").items().find(|status| status.at("state.running").is_set());
    if running.is_some_and(|status| !status.get("resources").is_set()) {
        new_spec.forbidden("Pod running on node without support for resize", errors);
    }
    validate_pod_level(&new_spec, &old_spec, errors);
    let found = errors.len();
    for list in ["containers", "initContainers"] {
        validate_same_containers(list, &new_spec.get(list), &old_spec.get(list), errors);
    }
    if errors.len() > found {
        return;
    }
    for (new, old) in new_spec.get("containers").items().zip(old_spec.get("containers").items()) {
        if !validate_container(&new, &old, errors) {
            new_spec.forbidden("only cpu and memory resources are mutable", errors);
        }
    }
    for (new, old) in new_spec.get("initContainers").items().zip(old_spec.get("initContainers").items()) {
        if !validate_container(&new, &old, errors) {
            new.forbidden("only cpu and memory resources for init or sidecar containers are mutable", errors);
        }
        // An init container that runs once cannot be restarted for a resize.
        let restarts = new.get("resizePolicy").items().any(|policy| policy.get("restartPolicy").text() == "RestartContainer");
        if restarts && old.get("restartPolicy").text() != "Always" && !semantic_eq(new.get("resources").value, old.get("resources").value) {
            new.forbidden("non-sidecar init containers with a resize policy of RestartContainer cannot be resized", errors);
        }
    }
}

/// Validates the change of pod-level resources.
fn validate_pod_level(spec: &Field<'_>, old_spec: &Field<'_>, errors: &mut ErrorList) {
    let (new, old) = (spec.get("resources"), old_spec.get("resources"));
    validate_none_removed("pod-level resource", &new, &old, errors);
    if !equal_except_cpu_and_memory(&new, &old) {
        spec.forbidden("only cpu and memory resources are mutable at pod-level", errors);
    }
}

/// The containers must be the same, in the same order.
fn validate_same_containers(list: &str, current: &Field<'_>, previous: &Field<'_>, errors: &mut ErrorList) {
    if current.len() != previous.len() {
        return current.forbidden(&format!("{list} may not be added or removed on resize"), errors);
    }
    for (new, old) in current.items().zip(previous.items()) {
        if new.get("name").text() != old.get("name").text() {
            new.get("name").forbidden(&format!("{list} may not be renamed or reordered on resize"), errors);
        }
    }
}

/// Validates one container. Returns whether only its cpu and memory changed.
fn validate_container(current: &Field<'_>, previous: &Field<'_>, errors: &mut ErrorList) -> bool {
    let (new, old) = (current.get("resources"), previous.get("resources"));
    validate_none_removed("resource", &new, &old, errors);
    equal_except_cpu_and_memory(&new, &old) && semantic_eq(current.get("resizePolicy").value, previous.get("resizePolicy").value)
}

/// Requests and limits can change, but cannot be removed.
fn validate_none_removed(what: &str, new: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) {
    for key in ["requests", "limits"] {
        let list = new.get(key);
        if old.get(key).entries().any(|(name, _)| list.value.get(name).is_none()) {
            list.forbidden(&format!("{what} {key} cannot be removed"), errors);
        }
    }
}

/// Whether the resources are equal apart from cpu and memory.
fn equal_except_cpu_and_memory(new: &Field<'_>, old: &Field<'_>) -> bool {
    let amounts = ["requests", "limits"].into_iter().all(|key| {
        let (new, old) = (new.get(key), old.get(key));
        let mut names = new.entries().chain(old.entries()).map(|(name, _)| name);
        names.all(|name| matches!(name, "cpu" | "memory") || new.value.get(name) == old.value.get(name))
    });
    amounts && semantic_eq(new.get("claims").value, old.get("claims").value)
}
