//! Validation and preparation of PersistentVolumes.

use serde_json::Value;
use tricorn_meta::json::{get, remove, set, text};
use tricorn_meta::{FieldError, Timestamp, names};

use super::{claim, disks, is_non_empty_map, validate_driver_name, validate_no_backsteps, validate_secret_ref};
use crate::kinds::diff::describe_changes;
use crate::kinds::pod::scheduling;
use crate::validation::{ErrorList, Field, semantic_eq};

/// The volume sources. If several are set, the first of these counts.
const SOURCES: &str = "hostPath gcePersistentDisk awsElasticBlockStore glusterfs flocker nfs rbd quobyte cephfs iscsi cinder fc flexVolume azureFile \
    vsphereVolume photonPersistentDisk portworxVolume azureDisk scaleIO local storageos csi";

const PHASE: &str = "status.phase";
const PHASE_TRANSITION_TIME: &str = "status.lastPhaseTransitionTime";

/// Sets `lastPhaseTransitionTime` when the phase changes, unless the client set it.
pub(in crate::kinds) fn set_phase_transition_time(volume: &mut Value, old: &Value, now: Timestamp) {
    let known = get(old, PHASE_TRANSITION_TIME).filter(|time| !time.is_null());
    let is_given = get(volume, PHASE_TRANSITION_TIME).is_some_and(|time| !time.is_null() && Some(time) != known);
    if is_given {
        return;
    }
    let since = if text(volume, PHASE) == text(old, PHASE) { known.cloned() } else { Some(now.rfc3339().into()) };
    match since {
        Some(since) => set(volume, PHASE_TRANSITION_TIME, since),
        None => drop(remove(volume, PHASE_TRANSITION_TIME)),
    }
}

fn sources(spec: &Field<'_>) -> impl Iterator<Item = &'static str> {
    SOURCES.split(' ').filter(|key| spec.value.get(key).is_some_and(|source| !source.is_null()))
}

/// Validates a volume.
pub(in crate::kinds) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    validate_capacity(&object.at("spec.capacity"), errors);
    validate_spec(&object.get("spec"), object.at("metadata.name").text(), errors);
}

/// Validates the inline volume spec of a VolumeAttachment.
pub(in crate::kinds) fn validate_inline(field: &Field<'_>, errors: &mut ErrorList) {
    const HERE: &str = "in the context of inline volumes";
    for key in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if field.get(key).is_set() {
            field.get(key).forbidden(&format!("may not be specified {HERE}"), errors);
        }
    }
    if !field.get("csi").is_set() {
        field.get("csi").required(&format!("has to be specified {HERE}"), errors);
    }
    for (key, only, message) in
        [("persistentVolumeReclaimPolicy", "Retain", "may only be"), ("volumeMode", "Filesystem", "may not specify volumeMode other than")]
    {
        if !field.get(key).is_empty() && field.get(key).text() != only {
            field.get(key).forbidden(&format!("{message} {only} {HERE}"), errors);
        }
    }
    validate_spec(field, "", errors);
}

fn validate_spec(spec: &Field<'_>, name: &str, errors: &mut ErrorList) {
    let modes = spec.get("accessModes");
    modes.require(errors);
    claim::validate_access_modes(&modes, errors);
    spec.get("persistentVolumeReclaimPolicy").check_one_of_if_set(&["Delete", "Recycle", "Retain"], errors);
    let affinity = spec.get("nodeAffinity");
    if affinity.is_set() {
        if affinity.get("required").is_set() {
            scheduling::validate_node_selector(&affinity.get("required"), errors);
        } else {
            affinity.get("required").required("must specify required node constraints", errors);
        }
    }
    let mut found = false;
    for key in sources(spec) {
        if std::mem::replace(&mut found, true) {
            spec.get(key).forbidden("may not specify more than 1 volume type", errors);
        } else {
            validate_source(spec, key, name, errors);
        }
    }
    if !found {
        spec.required("must specify a volume type", errors);
    }
    let path = spec.at("hostPath.path").text();
    if !path.is_empty() && path.bytes().all(|b| b == b'/') && spec.get("persistentVolumeReclaimPolicy").text() == "Recycle" {
        spec.get("persistentVolumeReclaimPolicy").forbidden("may not be 'recycle' for a hostPath mount of '/'", errors);
    }
    spec.get("storageClassName").check_format_if_set(names::dns1123_subdomain, errors);
    spec.get("volumeMode").check_one_of_if_set(&["Block", "Filesystem"], errors);
    let class = spec.get("volumeAttributesClassName");
    if class.is_set() {
        if class.is_empty() {
            class.required("an empty string is disallowed", errors);
        } else {
            class.check_format(names::dns1123_subdomain, errors);
        }
        if !spec.get("csi").is_set() {
            spec.get("csi").required("has to be specified when using volumeAttributesClassName", errors);
        }
    }
}

fn validate_capacity(field: &Field<'_>, errors: &mut ErrorList) {
    field.require(errors);
    if field.value.get("storage").is_none() || field.len() > 1 {
        errors.push(FieldError::not_supported(&field.path, field.value.clone(), &["storage"]));
    }
    for (_, amount) in field.entries() {
        if let Some(quantity) = claim::validate_size(&amount, errors)
            && (quantity.is_zero() || quantity.is_negative())
        {
            amount.invalid_with_value(quantity.to_string(), "must be greater than zero", errors);
        }
    }
}

/// Validates a source like that of a pod volume, except that references to secrets and endpoints have a namespace.
fn validate_source(spec: &Field<'_>, key: &str, name: &str, errors: &mut ErrorList) {
    let field = spec.get(key);
    match key {
        "csi" => return validate_csi(&field, errors),
        "local" => {
            if field.get("path").require(errors) {
                validate_no_backsteps(&field.get("path"), errors);
            }
            if !spec.get("nodeAffinity").is_set() {
                spec.get("nodeAffinity").required("Local volume requires node affinity", errors);
            }
            return;
        }
        "iscsi" => disks::validate_iscsi(&field, "", errors),
        _ => disks::validate_source(key, &field, errors),
    }
    match key {
        "iscsi" => {
            if field.get("initiatorName").is_set() && disks::is_portal_too_long(name, &field) {
                field.get("targetPortal").with_path(field.path.child("targetportal")).invalid(disks::PORTAL_TOO_LONG, errors);
            }
            validate_secret_ref(&field.get("secretRef"), &["name"], errors);
        }
        "cinder" | "storageos" => validate_secret_ref(&field.get("secretRef"), &["namespace"], errors),
        "azureFile" if field.get("secretNamespace").is_set() => field.require_fields(&["secretNamespace"], errors),
        "glusterfs" if field.get("endpointsNamespace").is_set() => {
            let space = field.get("endpointsNamespace");
            if space.is_empty() {
                space.invalid("if the endpointnamespace is set, it must be a valid namespace name", errors);
            } else {
                space.check_format(names::dns1123_label, errors);
            }
        }
        _ => {}
    }
}

fn validate_csi(field: &Field<'_>, errors: &mut ErrorList) {
    validate_driver_name(&field.get("driver"), errors);
    field.get("volumeHandle").require(errors);
    for key in ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"] {
        let secret = field.get(key);
        if secret.is_set() {
            secret.get("name").require_format(names::dns1123_subdomain, errors);
            secret.get("namespace").require_format(names::dns1123_label, errors);
        }
    }
}

/// Validates immutable fields: the source, node affinity and volume mode.
pub(in crate::kinds) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (new_spec, old_spec) = (object.get("spec"), old_object.get("spec"));
    let is_unchanged = |key: &str| {
        let (new, old) = (new_spec.get(key), old_spec.get(key));
        let expanding = key == "csi" && !old.get("controllerExpandSecretRef").is_set() && is_non_empty_map(old.value);
        if !expanding {
            return semantic_eq(new.value, old.value);
        }
        let without = |value: &Value| {
            let mut value = value.clone();
            value.as_object_mut().map(|map| map.remove("controllerExpandSecretRef"));
            value
        };
        semantic_eq(&without(new.value), old.value)
    };
    let added = sources(&new_spec).filter(|key| !old_spec.get(key).is_set());
    let moved = sources(&old_spec).chain(added).filter(|key| !is_unchanged(key));
    let moved: Vec<String> =
        moved.map(|key| describe_changes(&new_spec.get(key).path, old_spec.get(key).value, new_spec.get(key).value)).collect();
    if !moved.is_empty() {
        let message = format!("spec.persistentvolumesource is immutable after creation\n{}", moved.join("\n"));
        new_spec.with_path(new_spec.path.child("persistentvolumesource")).forbidden(&message, errors);
    }
    if old_spec.get("nodeAffinity").is_set() {
        let affinity = new_spec.get("nodeAffinity").with_path("nodeAffinity".into());
        if !semantic_eq(affinity.value, &upgrade_beta_labels(affinity.value, old_spec.get("nodeAffinity").value)) {
            affinity.invalid("field is immutable, except for updating from beta label to GA", errors);
        }
    }
    new_spec.get("volumeMode").with_path("volumeMode".into()).check_immutable(&old_spec.get("volumeMode"), errors);
    if old_spec.get("volumeAttributesClassName").is_set() && !new_spec.get("volumeAttributesClassName").is_set() {
        new_spec.get("volumeAttributesClassName").forbidden("update from non-nil value to nil is forbidden", errors);
    }
}

/// Beta node labels and their GA names.
const BETA_LABELS: [(&str, &str); 5] = [
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
];

/// The old node affinity, with beta labels renamed wherever the new affinity uses the GA name.
fn upgrade_beta_labels(new: &Value, old: &Value) -> Value {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            let part = |key: &String, value: &Value| match (key.as_str(), value.as_str(), new.get(key).and_then(Value::as_str)) {
                ("key", Some(was), Some(now)) if BETA_LABELS.contains(&(was, now)) => Value::from(now),
                _ => upgrade_beta_labels(new.get(key).unwrap_or(&Value::Null), value),
            };
            old.iter().map(|(key, value)| (key.clone(), part(key, value))).collect()
        }
        (Value::Array(new), Value::Array(old)) if new.len() == old.len() => {
            new.iter().zip(old).map(|(new, old)| upgrade_beta_labels(new, old)).collect()
        }
        _ => old.clone(),
    }
}
