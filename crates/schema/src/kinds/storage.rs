//! Validation of the `storage.k8s.io` kinds.

use std::collections::{HashMap, HashSet};

use tricorn_meta::{FieldError, names};

use super::volume;
use crate::validation::{ErrorList, Field, metadata, semantic_eq};

pub(super) fn validate(kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "StorageClass" => validate_class(object, errors),
        "VolumeAttributesClass" => {
            validate_provisioner(&object.get("driverName"), errors);
            let parameters = object.get("parameters");
            if parameters.is_empty() {
                parameters.required("must contain at least one key/value pair", errors);
            }
            validate_parameters(&parameters, errors);
        }
        "CSIDriver" => validate_driver(object, errors),
        "CSINode" => validate_node(&object.get("spec"), errors),
        "CSIStorageCapacity" => validate_capacity(object, errors),
        "VolumeAttachment" => validate_attachment(&object.get("spec"), errors),
        _ => {}
    }
}

fn validate_provisioner(field: &Field<'_>, errors: &mut ErrorList) {
    if field.require(errors) {
        let name = field.text().to_lowercase();
        names::qualified_name(&name).into_iter().for_each(|problem| field.invalid_with_value(name.as_str(), problem, errors));
    }
}

const PARAMETERS_MAX: usize = 512;
const PARAMETERS_MAX_BYTES: usize = 256 * 1024;

fn validate_parameters(field: &Field<'_>, errors: &mut ErrorList) {
    if field.len() > PARAMETERS_MAX {
        return errors.push(FieldError::too_long(&field.path, PARAMETERS_MAX));
    }
    if field.entries().any(|(key, _)| key.is_empty()) {
        field.invalid_with_value("", "field can not be empty.", errors);
    }
    validate_map_size(field, errors);
}

/// Limits the total size of a map's keys and values.
fn validate_map_size(field: &Field<'_>, errors: &mut ErrorList) {
    if field.entries().map(|(key, value)| key.len() + value.text().len()).sum::<usize>() > PARAMETERS_MAX_BYTES {
        errors.push(FieldError::too_long(&field.path, PARAMETERS_MAX_BYTES));
    }
}

fn validate_class(field: &Field<'_>, errors: &mut ErrorList) {
    validate_provisioner(&field.get("provisioner"), errors);
    validate_parameters(&field.get("parameters"), errors);
    if !field.get("reclaimPolicy").is_empty() {
        field.get("reclaimPolicy").check_one_of_if_set(&["Delete", "Retain"], errors);
    }
    field.get("volumeBindingMode").check_one_of(&["Immediate", "WaitForFirstConsumer"], errors);
    let mut seen = HashSet::new();
    for term in field.get("allowedTopologies").items() {
        let expressions = term.get("matchLabelExpressions");
        validate_topology(&expressions, errors);
        if !seen.insert(expressions.value) {
            errors.push(FieldError::duplicate(&expressions.path, ""));
        }
    }
}

fn validate_topology(expressions: &Field<'_>, errors: &mut ErrorList) {
    let mut keys = HashSet::new();
    for expression in expressions.items() {
        let (key, values) = (expression.get("key"), expression.get("values"));
        values.require(errors);
        let mut seen = HashSet::new();
        values.items().for_each(|v| v.check_unique(&mut seen, errors));
        key.check_format(names::qualified_name, errors);
        key.check_unique(&mut keys, errors);
    }
}

const LIFECYCLES: [&str; 2] = ["Persistent", "Ephemeral"];

fn validate_driver(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    for key in ["attachRequired", "podInfoOnMount", "storageCapacity"] {
        if !spec.get(key).is_set() {
            spec.get(key).required("", errors);
        }
    }
    let modes = spec.get("volumeLifecycleModes");
    for mode in modes.items().filter(|mode| !LIFECYCLES.contains(&mode.text())) {
        errors.push(FieldError::not_supported(&modes.path, mode.text(), &LIFECYCLES));
    }
    spec.get("fsGroupPolicy").check_one_of_if_set(&["File", "None", "ReadWriteOnceWithFSType"], errors);
    let mut audiences = HashSet::new();
    for token in spec.get("tokenRequests").items() {
        let (audience, seconds) = (token.get("audience"), token.get("expirationSeconds"));
        audience.check_unique(&mut audiences, errors);
        volume::files::validate_token_lifetime(&seconds, errors);
    }
    let hidden = spec.get("serviceAccountTokenInSecrets");
    if hidden.is_set() && spec.get("tokenRequests").is_empty() {
        hidden.invalid("serviceAccountTokenInSecrets is set but no tokenRequests are specified", errors);
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|s| s < 10) {
        period.invalid("must be greater than or equal to 10 seconds", errors);
    }
}

const NODE_ID_MAX_BYTES: usize = 256;

fn validate_node(spec: &Field<'_>, errors: &mut ErrorList) {
    let mut drivers = HashSet::new();
    for item in spec.get("drivers").items() {
        let (name, id, keys) = (item.get("name"), item.get("nodeID"), item.get("topologyKeys"));
        volume::validate_driver_name(&name, errors);
        if id.require(errors) && id.text().len() > NODE_ID_MAX_BYTES {
            id.invalid(format!("must be {NODE_ID_MAX_BYTES} characters or less"), errors);
        }
        item.at("allocatable.count").check_non_negative(errors);
        let mut seen = HashSet::new();
        // Upstream reports topology keys at the path of the driver.
        for key in keys.items().map(|key| key.with_path(item.path.clone())) {
            if key.is_empty() {
                key.required("", errors);
            }
            key.check_unique(&mut seen, errors);
            key.check_format(names::qualified_name, errors);
        }
        name.check_unique(&mut drivers, errors);
    }
}

fn validate_capacity(field: &Field<'_>, errors: &mut ErrorList) {
    metadata::validate_selector(&field.get("nodeTopology"), errors);
    let class = field.get("storageClassName");
    class.check_format(names::dns1123_subdomain, errors);
    let amount = field.get("capacity");
    if amount.is_set()
        && let Some(quantity) = amount.quantity(errors)
        && quantity.is_negative()
    {
        amount.invalid_with_value(quantity.to_string(), "must be greater than or equal to 0", errors);
    }
}

/// The attacher of a new attachment must be a valid CSI driver name. It is immutable afterwards.
pub(super) fn validate_new_attachment(spec: &Field<'_>, errors: &mut ErrorList) {
    volume::validate_driver_name(&spec.get("attacher"), errors);
}

fn validate_attachment(spec: &Field<'_>, errors: &mut ErrorList) {
    spec.get("attacher").require(errors);
    let source = spec.get("source");
    let (inline, name) = (source.get("inlineVolumeSpec"), source.get("persistentVolumeName"));
    match (inline.is_set(), name.is_set()) {
        (false, false) => source.required("must specify exactly one of inlineVolumeSpec and persistentVolumeName", errors),
        (true, true) => source.forbidden("must specify exactly one of inlineVolumeSpec and persistentVolumeName", errors),
        (false, true) => {
            if name.is_empty() {
                name.required("must specify non empty persistentVolumeName", errors);
            }
            name.check_format(names::dns1123_subdomain, errors);
        }
        (true, false) => volume::persistent::validate_inline(&inline, errors),
    }
    spec.get("nodeName").check_format(names::dns1123_subdomain, errors);
}

const MESSAGE_MAX_BYTES: usize = 1024;

/// Validates an attachment's status.
pub(super) fn validate_status(status: &Field<'_>, errors: &mut ErrorList) {
    validate_map_size(&status.get("attachmentMetadata"), errors);
    for failure in ["attachError", "detachError"].map(|key| status.get(key)) {
        failure.get("message").check_max_bytes(MESSAGE_MAX_BYTES, errors);
        failure.get("errorCode").check_range(0, i64::from(i32::MAX), errors);
    }
}

/// Validates immutable fields.
pub(super) fn validate_update(kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "StorageClass" => {
            for key in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
                object.get(key).check_immutable(&old_object.get(key), errors);
            }
        }
        "VolumeAttributesClass" => {
            forbid_updates(object, old_object, &["driverName", "parameters"], errors);
        }
        "CSIDriver" => {
            let (new_spec, old_spec) = (object.get("spec"), old_object.get("spec"));
            new_spec
                .get("attachRequired")
                .with_path(new_spec.path.child("attachedRequired"))
                .check_immutable(&old_spec.get("attachRequired"), errors);
            new_spec.get("volumeLifecycleModes").check_immutable(&old_spec.get("volumeLifecycleModes"), errors);
        }
        "CSINode" => {
            let new_spec = object.at("spec.drivers");
            let known: HashMap<_, _> = old_object.at("spec.drivers").items().map(|old| (old.get("name").text(), old)).collect();
            for driver in new_spec.items() {
                let differs =
                    |old: &Field<'_>| ["nodeID", "topologyKeys"].iter().any(|key| !semantic_eq(driver.get(key).value, old.get(key).value));
                if known.get(driver.get("name").text()).is_some_and(differs) {
                    driver.with_path(new_spec.path.clone()).invalid("field is immutable", errors);
                }
            }
        }
        "CSIStorageCapacity" => {
            for key in ["nodeTopology", "storageClassName"] {
                object.get(key).check_immutable(&old_object.get(key), errors);
            }
        }
        "VolumeAttachment" => object.get("spec").check_immutable(&old_object.get("spec"), errors),
        _ => {}
    }
}

fn forbid_updates(object: &Field<'_>, old_object: &Field<'_>, keys: &[&str], errors: &mut ErrorList) {
    for key in keys {
        if !semantic_eq(object.get(key).value, old_object.get(key).value) {
            object.get(key).forbidden(&format!("updates to {key} are forbidden."), errors);
        }
    }
}
