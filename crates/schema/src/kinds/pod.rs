//! Validation and preparation of Pods and pod templates.

mod annotations;
mod container;
pub(super) mod env;
mod mounts;
mod prepare;
mod probe;
mod resize;
pub(super) mod resources;
pub(super) mod scheduling;
mod security;
mod spec;
mod status;
mod update;
mod windows;

use serde_json::{Value, json};
use tricorn_meta::json::{get, list, set};

use super::strategy::sync_singular_and_plural;
pub use crate::usage::qos_class;
use crate::validation::{ErrorList, Field, metadata};

pub(super) use prepare::legacy_app_armor_annotations;
pub(super) use resize::validate_resize;
pub(super) use status::validate_status;
pub(super) use update::{revert_mutable_template_fields, validate_update, validate_update_ephemeral};

/// Resets the status of a new pod to `Pending`, and fills in derived fields.
pub(super) fn prepare_create(pod: &mut Value) {
    prepare::complete_pod_level_resources(pod);
    let class = qos_class(pod);
    pod["status"] = json!({"phase": "Pending", "qosClass": class});
    prepare::fill(pod);
}

/// Keeps pod-level resources that an update omits, as clients do that predate them. A resize completes them again.
pub(super) fn prepare_update(new: &mut Value, old: &Value, is_resize: bool) {
    keep_if_omitted(new, old, "spec.resources");
    if is_resize {
        prepare::complete_pod_level_resources(new);
    }
}

fn keep_if_omitted(new: &mut Value, old: &Value, path: &str) {
    if let Some(stored) = get(old, path).filter(|_| get(new, path).is_none_or(Value::is_null)) {
        set(new, path, stored.clone());
    }
}

/// Completes a status update: the QoS class, the pod IPs, the claims and the observed generations.
pub(super) fn prepare_status(new: &mut Value, old: &Value) {
    let class = qos_class(old);
    if let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) {
        status.entry("qosClass").or_insert_with(|| Value::from(class));
    }
    sync_addresses(new);
    keep_if_omitted(new, old, "status.resourceClaimStatuses");
    keep_if_omitted(new, old, "status.extendedResourceClaimStatus");
    if let (Some(status), Some(previous)) = (new.get_mut("status"), old.get("status")) {
        keep_observed_generation(status, previous);
    }
}

/// Makes `podIP` and `podIPs` agree.
pub(super) fn sync_addresses(pod: &mut Value) {
    if let Some(status) = pod.get_mut("status").and_then(Value::as_object_mut) {
        sync_singular_and_plural(status, "podIP", "podIPs", |address| json!({"ip": address}));
    }
}

/// Keeps `observedGeneration` in the status and its conditions if the client omits it, as older clients do.
fn keep_observed_generation(status: &mut Value, old_status: &Value) {
    const OBSERVED: &str = "observedGeneration";
    let keep = |of: &mut Value, old_status: &Value| {
        let is_unset = of.get(OBSERVED).is_none_or(|given| given.is_null() || *given == 0);
        if let (true, Some(fields), Some(known)) = (is_unset, of.as_object_mut(), old_status.get(OBSERVED)) {
            fields.insert(OBSERVED.to_owned(), known.clone());
        }
    };
    keep(status, old_status);
    let mut known: Vec<&Value> = list(old_status, "conditions").iter().collect();
    for condition in status.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(position) = known.iter().position(|old_status| old_status.get("type") == condition.get("type")) {
            keep(condition, known.remove(position));
        }
    }
}

/// Validates a new pod.
pub(super) fn validate_create(pod: &Field<'_>, errors: &mut ErrorList) {
    let spec = pod.get("spec");
    let annotations = pod.at("metadata.annotations");
    annotations::validate(&annotations, &spec, errors);
    spec::validate(&spec, Some(pod.at("metadata.name").text()), errors);
    let ephemeral = spec.get("ephemeralContainers");
    if !ephemeral.is_empty() {
        ephemeral.forbidden("cannot be set on create", errors);
    }
    if !spec.get("nodeName").is_empty() && !spec.get("schedulingGates").is_empty() {
        spec.get("nodeName").forbidden("cannot be set until all schedulingGates have been cleared", errors);
    }
    annotations::validate_profiles_match(&annotations, &spec, errors);
}

/// Validates a template: labels, annotations and the spec.
pub(super) fn validate_template(template: &Field<'_>, errors: &mut ErrorList) {
    let meta = template.get("metadata");
    let spec = template.get("spec");
    metadata::validate_labels(&meta.get("labels").with_path(template.path.child("labels")), errors);
    let annotations = meta.get("annotations").with_path(template.path.child("annotations"));
    metadata::validate_annotations(&annotations, errors);
    annotations::validate(&annotations, &spec, errors);
    spec::validate(&spec, None, errors);
    annotations::validate_profiles_match(&annotations, &spec, errors);
    let ephemeral = spec.get("ephemeralContainers");
    if !ephemeral.is_empty() {
        ephemeral.forbidden("ephemeral containers not allowed in pod template", errors);
    }
}

/// The init, regular and ephemeral containers of a pod spec.
fn all_containers<'a>(spec: &Field<'a>) -> impl Iterator<Item = Field<'a>> {
    let lists = ["initContainers", "containers", "ephemeralContainers"].map(|list| spec.get(list));
    lists.into_iter().flat_map(|list| list.items())
}
