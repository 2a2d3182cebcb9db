//! A running pod is given more or less.

use super::notes::MIRROR;
use super::{qos_class, spec};
use crate::kinds::check::{At, Errors, same};

/// The rules for a change of what a pod and its containers ask for. Whoever asks them has set back whatever else a resize cannot change.
pub(in crate::kinds) fn resize(new: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    let no = |what: &str, errors: &mut Errors| At::whole(new.value).forbidden(what, errors);
    if old.at("metadata.annotations").value.get(MIRROR).is_some() {
        return no("static pods cannot be resized", errors);
    }
    if old.at("spec.os.name").text() == "windows" {
        return no("windows pods cannot be resized", errors);
    }
    let (now, then) = (new.get("spec"), old.get("spec"));
    spec::whole(&now, Some(new.at("metadata.name").text()), errors);
    let class = old.at("status.qosClass").text();
    let class = if class.is_empty() { qos_class(old.value) } else { class };
    if class != qos_class(new.value) {
        now.invalid_as(class, "Pod QOS Class may not change as a result of resizing", errors);
    }
    // A kubelet that can resize tells what its containers have.
    let running = old.at("status.containerStatuses").items().find(|status| status.at("state.running").is_set());
    if running.is_some_and(|status| !status.get("resources").is_set()) {
        now.forbidden("Pod running on node without support for resize", errors);
    }
    as_a_whole(&now, &then, errors);
    let found = errors.len();
    for list in ["containers", "initContainers"] {
        in_order(list, &now.get(list), &then.get(list), errors);
    }
    if errors.len() > found {
        return;
    }
    for (new, old) in now.get("containers").items().zip(then.get("containers").items()) {
        if !container(&new, &old, errors) {
            now.forbidden("only cpu and memory resources are mutable", errors);
        }
    }
    for (new, old) in now.get("initContainers").items().zip(then.get("initContainers").items()) {
        if !container(&new, &old, errors) {
            new.forbidden("only cpu and memory resources for init or sidecar containers are mutable", errors);
        }
        // What runs once is never restarted for it.
        let restarts = new.get("resizePolicy").items().any(|policy| policy.get("restartPolicy").text() == "RestartContainer");
        if restarts && old.get("restartPolicy").text() != "Always" && !same(new.get("resources").value, old.get("resources").value) {
            new.forbidden("non-sidecar init containers with a resize policy of RestartContainer cannot be resized", errors);
        }
    }
}

/// What the pod asks for beside its containers.
fn as_a_whole(spec: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    let (now, then) = (spec.get("resources"), before.get("resources"));
    if !then.is_empty() && !now.is_set() {
        return now.forbidden("pod-level resources cannot be removed", errors);
    }
    kept("pod-level resource", &now, &then, errors);
    if !alike_otherwise(&now, &then) {
        spec.forbidden("only cpu and memory resources are mutable at pod-level", errors);
    }
}

/// The containers are the same ones, in the same order.
fn in_order(list: &str, now: &At<'_>, then: &At<'_>, errors: &mut Errors) {
    if now.len() != then.len() {
        return now.forbidden(&format!("{list} may not be added or removed on resize"), errors);
    }
    for (new, old) in now.items().zip(then.items()) {
        if new.get("name").text() != old.get("name").text() {
            new.get("name").forbidden(&format!("{list} may not be renamed or reordered on resize"), errors);
        }
    }
}

/// Says whether nothing of the container has changed but how much cpu and memory it asks for.
fn container(now: &At<'_>, then: &At<'_>, errors: &mut Errors) -> bool {
    let (new, old) = (now.get("resources"), then.get("resources"));
    kept("resource", &new, &old, errors);
    alike_otherwise(&new, &old) && same(now.get("resizePolicy").value, then.get("resizePolicy").value)
}

/// What was asked for is still asked for, in whatever amount.
fn kept(what: &str, now: &At<'_>, then: &At<'_>, errors: &mut Errors) {
    for key in ["requests", "limits"] {
        let list = now.get(key);
        if then.get(key).entries().any(|(name, _)| list.value.get(name).is_none()) {
            list.forbidden(&format!("{what} {key} cannot be removed"), errors);
        }
    }
}

/// Whether the same is asked for, but for cpu and memory.
fn alike_otherwise(now: &At<'_>, then: &At<'_>) -> bool {
    let amounts = ["requests", "limits"].into_iter().all(|key| {
        let (now, then) = (now.get(key), then.get(key));
        let mut names = now.entries().chain(then.entries()).map(|(name, _)| name);
        names.all(|name| matches!(name, "cpu" | "memory") || now.value.get(name) == then.value.get(name))
    });
    amounts && same(now.get("claims").value, then.get("claims").value)
}
