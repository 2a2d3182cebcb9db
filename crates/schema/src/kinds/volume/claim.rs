//! Validation and preparation of PersistentVolumeClaims.

use serde_json::{Map, Value};
use tricorn_meta::json::{remove, set, text};
use tricorn_meta::{FieldError, Quantity, names};

use crate::kinds::diff::describe_changes;
use crate::kinds::pod::resources;
use crate::validation::{ErrorList, Field, metadata, semantic_eq};

/// Reconciles `dataSource` and `dataSourceRef`. The older `dataSource` only supports claims and snapshots. For compatibility, any other
/// source given only there is dropped instead of rejected.
pub(in crate::kinds) fn prepare(claim: &mut Value, old: &Value) {
    let given = |of: &Value, key: &str| of.get("spec").and_then(|spec| spec.get(key)).is_some_and(|source| !source.is_null());
    let free = given(claim, "dataSourceRef") || given(old, "dataSource") || given(old, "dataSourceRef");
    let known = match (text(claim, "spec.dataSource.apiGroup"), text(claim, "spec.dataSource.kind")) {
        ("", kind) => kind == "PersistentVolumeClaim",
        (group, kind) => (group, kind) == ("snapshot.storage.k8s.io", "VolumeSnapshot"),
    };
    if !free && !known {
        remove(claim, "spec.dataSource");
    }
    if let Some(spec) = claim.get_mut("spec") {
        sync_data_sources(spec);
    }
}

/// Copies whichever of `dataSource` and `dataSourceRef` is set to the other.
fn sync_data_sources(spec: &mut Value) {
    let given = |key: &str| spec.get(key).filter(|source| !source.is_null()).cloned();
    match (given("dataSource"), given("dataSourceRef")) {
        (Some(source), None) => set(spec, "dataSourceRef", source),
        (None, Some(mut source)) => {
            remove(&mut source, "namespace");
            set(spec, "dataSource", source);
        }
        _ => {}
    }
}

const MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

pub(super) fn validate_access_modes(field: &Field<'_>, errors: &mut ErrorList) {
    for mode in field.items().filter(|m| !MODES.contains(&m.text())) {
        errors.push(FieldError::not_supported(&field.path, mode.text(), &MODES));
    }
    let known = |alone: bool| field.items().any(|m| MODES.contains(&m.text()) && (m.text() == "ReadWriteOncePod") == alone);
    if known(true) && known(false) {
        field.forbidden("may not use ReadWriteOncePod with other access modes", errors);
    }
}

/// Validates a claim's spec.
pub(in crate::kinds) fn validate_spec(spec: &Field<'_>, errors: &mut ErrorList) {
    let access = spec.get("accessModes");
    if access.is_empty() {
        access.required("at least 1 access mode is required", errors);
    }
    if spec.get("selector").is_set() {
        metadata::validate_selector(&spec.get("selector"), errors);
    }
    validate_access_modes(&access, errors);
    let wanted = spec.at("resources.requests").get("storage").with_path(spec.path.child("resources").key("storage"));
    if !wanted.is_set() {
        wanted.required("", errors);
    } else if let Some(quantity) = wanted.quantity(errors)
        && (quantity.is_negative() || quantity.is_zero())
    {
        wanted.invalid_with_value(quantity.to_string(), "must be greater than zero", errors);
    }
    spec.get("storageClassName").check_format_if_set(names::dns1123_subdomain, errors);
    spec.get("volumeMode").check_one_of_if_set(&["Block", "Filesystem"], errors);
    let (source, reference) = (spec.get("dataSource"), spec.get("dataSourceRef"));
    validate_data_source(&source, errors);
    validate_data_source(&reference, errors);
    if !reference.get("namespace").is_empty() {
        reference.get("namespace").check_format(names::dns1123_label, errors);
        if source.is_set() {
            spec.invalid_with_value(source.path.to_string(), "may not be specified when dataSourceRef.namespace is specified", errors);
        }
    } else if source.is_set() && reference.is_set() {
        let equal = ["apiGroup", "kind", "name"].iter().all(|key| source.get(key).text() == reference.get(key).text());
        if !equal {
            spec.invalid_with_value(source.path.to_string(), "must match dataSourceRef", errors);
        }
    }
    spec.get("volumeAttributesClassName").check_format_if_set(names::dns1123_subdomain, errors);
}

fn validate_data_source(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.is_set() {
        return;
    }
    field.get("name").require(errors);
    field.get("kind").require(errors);
    let (group, kind) = (field.get("apiGroup"), field.get("kind").text());
    if group.is_empty() && kind != "PersistentVolumeClaim" {
        field.invalid_with_value(kind, "must be 'PersistentVolumeClaim' when referencing the default apiGroup", errors);
    }
    group.check_format_if_set(names::dns1123_subdomain, errors);
}

const SPEC_IMMUTABLE: &str = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// Validates immutable fields.
pub(in crate::kinds) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (new_spec, stored) = (object.get("spec"), old_object.get("spec"));
    let mut completed = stored.value.clone();
    sync_data_sources(&mut completed);
    let old = Field { value: &completed, path: stored.path };
    let annotation = |of: &Field<'_>| of.at("metadata.annotations").value.get(BETA_CLASS).and_then(Value::as_str).map(str::to_owned);
    let (annotated, old_annotated) = (annotation(object), annotation(old_object));
    let (class, class_before) = (new_spec.get("storageClassName"), old.get("storageClassName"));
    let fits = old_annotated.as_deref().is_none_or(|n| n == class.text());
    let named_late = class.is_set() && !class_before.is_set() && fits;
    if annotated != old_annotated && !(named_late && annotated.is_none()) {
        let path = object.get("metadata").path.child("annotations").child(BETA_CLASS);
        errors.push(FieldError::invalid(&path, annotated.unwrap_or_default(), "field is immutable"));
    }
    let bound = old_object.at("status.phase").text() == "Bound";
    let free = |key: &str| match key {
        "volumeName" => old.get(key).is_empty(),
        "storageClassName" => named_late,
        "volumeAttributesClassName" => bound,
        "resources" => bound && differs_only_in_storage(&new_spec.get(key), &old.get(key)),
        _ => false,
    };
    // An empty class name means no class, while an unset one means the default class.
    let differs = |key: &str| {
        let (new_spec, old) = (new_spec.get(key).value, old.get(key).value);
        if key.ends_with("ClassName") { new_spec != old } else { !semantic_eq(new_spec, old) }
    };
    let added = new_spec.map().into_iter().flat_map(Map::keys).filter(|key| old.value.get(key.as_str()).is_none());
    let keys = old.map().into_iter().flat_map(Map::keys).chain(added);
    let changed = keys.filter(|key| !free(key) && differs(key));
    let changed: Vec<String> =
        changed.map(|key| describe_changes(&new_spec.get(key).path, old.get(key).value, new_spec.get(key).value)).collect();
    if !changed.is_empty() {
        new_spec.forbidden(&format!("{SPEC_IMMUTABLE}\n{}", changed.join("\n")), errors);
    }
    let size = |map: &Field<'_>| resources::quantity_in(map, "storage").unwrap_or(Quantity::ZERO);
    let wanted = new_spec.at("resources.requests");
    if size(&wanted) < size(&old.at("resources.requests")) && size(&wanted) <= size(&old_object.at("status.capacity")) {
        wanted.get("storage").forbidden("field can not be less than status.capacity", errors);
    }
    new_spec.get("volumeMode").with_path("volumeMode".into()).check_immutable(&old.get("volumeMode"), errors);
    // Once an attributes class has been applied, it cannot be unset.
    let (class, is_applied) =
        (new_spec.get("volumeAttributesClassName"), old_object.at("status.currentVolumeAttributesClassName").is_set());
    if is_applied && class.is_empty() && class.value != old.get("volumeAttributesClassName").value {
        let what = if class.is_set() { "empty string" } else { "nil" };
        class.forbidden(&format!("update to {what} is forbidden when status.currentVolumeAttributesClassName is not nil"), errors);
    }
}

/// Whether the resources differ only in the storage request.
fn differs_only_in_storage(new: &Field<'_>, old: &Field<'_>) -> bool {
    let rest = |of: &Field<'_>| {
        let mut value = of.value.clone();
        value.get_mut("requests").and_then(Value::as_object_mut).map(|map| map.remove("storage"));
        value
    };
    rest(new) == rest(old)
}

const RESIZE_STATUSES: [&str; 5] =
    ["ControllerResizeInProgress", "ControllerResizeInfeasible", "NodeResizeInProgress", "NodeResizeInfeasible", "NodeResizePending"];

/// Validates a claim's status.
pub(in crate::kinds) fn validate_status(object: &Field<'_>, errors: &mut ErrorList) {
    for (_, amount) in object.at("status.capacity").entries() {
        validate_size(&amount, errors);
    }
    let statuses = object.at("status.allocatedResourceStatuses");
    for (name, resize) in statuses.entries() {
        validate_resource_name(name, &resize.with_path(statuses.path.clone()), errors);
        if !RESIZE_STATUSES.contains(&resize.text()) {
            errors.push(FieldError::not_supported(&statuses.path, name, &RESIZE_STATUSES));
        }
    }
    let allocated = object.at("status.allocatedResources");
    for (name, amount) in allocated.entries() {
        let found = errors.len();
        validate_resource_name(name, &amount.with_path(allocated.path.clone()), errors);
        if errors.len() == found {
            validate_size(&amount, errors);
        }
    }
}

/// Validates a non-negative size, and returns it if it parses.
pub(super) fn validate_size(amount: &Field<'_>, errors: &mut ErrorList) -> Option<Quantity> {
    let quantity = amount.quantity(errors)?;
    if quantity.is_negative() {
        amount.invalid_with_value(quantity.value(), "must be a valid resource quantity", errors);
    }
    Some(quantity)
}

fn validate_resource_name(name: &str, field: &Field<'_>, errors: &mut ErrorList) {
    let problem = names::qualified_name(name);
    if problem.is_empty() && name != "storage" && (!name.contains('/') || name.contains("kubernetes.io/")) {
        errors.push(FieldError::not_supported(&field.path, name, &["storage"]));
    }
    problem.into_iter().for_each(|problem| field.invalid_with_value(name, problem, errors));
}
