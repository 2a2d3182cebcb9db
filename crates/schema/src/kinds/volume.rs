//! Validation of pod volumes, PersistentVolumes and claims.

pub(super) mod certificates;
pub(super) mod claim;
mod disks;
pub(super) mod files;
pub(super) mod persistent;

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use tricorn_meta::field::truncate_to_bytes;
use tricorn_meta::{FieldError, names};

use crate::validation::{ErrorList, Field};

/// Validates a pod's volumes, and returns the valid ones by name. `pod` is the Pod's name, or `None` for a template.
pub(super) fn validate_volumes<'a>(list: &Field<'a>, pod: Option<&str>, errors: &mut ErrorList) -> HashMap<&'a str, Field<'a>> {
    // The name is copied for each volume, so truncate it. Claim names made from the truncated name are still too long.
    let pod = pod.map(|name| truncate_to_bytes(name, names::MAX_DNS_SUBDOMAIN_BYTES));
    let ephemeral = list.items().filter(|volume| volume.get("ephemeral").is_set());
    let made = |volume: Field<'_>| Some(format!("{}-{}", pod.filter(|name| !name.is_empty())?, volume.get("name").text()));
    let made: HashSet<String> = ephemeral.filter_map(made).collect();
    let mut good = HashMap::new();
    for volume in list.items() {
        let (name, found) = (volume.get("name"), errors.len());
        validate_source(&volume, pod, errors);
        name.require_format(names::dns1123_label, errors);
        if good.contains_key(name.text()) {
            name.duplicate(errors);
        }
        if errors.len() == found {
            good.insert(name.text(), volume.clone());
        }
        let claim = volume.at("persistentVolumeClaim.claimName");
        if made.contains(claim.text()) {
            claim.invalid("must not reference a PVC that gets created for an ephemeral volume", errors);
        }
    }
    good
}

/// The volume sources in the order in which upstream checks them. If two are set, the later one is reported.
const SOURCES: [&str; 30] = [
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
];

/// Validates that the volume has exactly one source, and validates that source.
fn validate_source(volume: &Field<'_>, pod: Option<&str>, errors: &mut ErrorList) {
    let mut found = false;
    for key in SOURCES.into_iter().filter(|key| volume.value.get(key).is_some_and(|source| !source.is_null())) {
        let field = volume.get(key);
        if std::mem::replace(&mut found, true) {
            field.forbidden("may not specify more than 1 volume type", errors);
            continue;
        }
        match key {
            "emptyDir" => validate_empty_dir(&field, errors),
            "persistentVolumeClaim" => field.require_fields(&["claimName"], errors),
            "ephemeral" => validate_ephemeral(volume, &field, pod, errors),
            "csi" => validate_csi(&field, errors),
            "image" => validate_image(&field, errors),
            "configMap" | "secret" | "downwardAPI" | "projected" => files::validate_source(key, &field, errors),
            _ => disks::validate_source(key, &field, errors),
        }
        if key == "iscsi" && field.get("initiatorName").is_set() && disks::is_portal_too_long(volume.get("name").text(), &field) {
            volume.get("name").invalid(disks::PORTAL_TOO_LONG, errors);
        }
    }
    if !found {
        volume.required("must specify a volume type", errors);
    }
}

fn validate_empty_dir(field: &Field<'_>, errors: &mut ErrorList) {
    let limit = field.get("sizeLimit");
    if limit.is_set() && limit.quantity(errors).is_some_and(|q| q.is_negative()) {
        errors.push(FieldError::forbidden(&limit.path, "SizeLimit field must be a valid resource quantity"));
    }
}

fn validate_image(field: &Field<'_>, errors: &mut ErrorList) {
    field.get("reference").require(errors);
    field.get("pullPolicy").check_one_of_if_set(&["Always", "IfNotPresent", "Never"], errors);
}

fn validate_csi(field: &Field<'_>, errors: &mut ErrorList) {
    validate_driver_name(&field.get("driver"), errors);
    let secret = field.get("nodePublishSecretRef");
    if secret.is_set() && secret.get("name").require(errors) {
        secret.get("name").with_path(field.path.child("name")).check_format(names::dns1123_subdomain, errors);
    }
}

const DRIVER_MAX_BYTES: usize = 63;

/// Validates the name of a CSI driver.
pub(super) fn validate_driver_name(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.require(errors) {
        return;
    }
    field.check_max_bytes(DRIVER_MAX_BYTES, errors);
    let problem = names::dns1123_subdomain(&field.text().to_lowercase());
    problem.into_iter().for_each(|problem| field.invalid_with_value(field.text(), problem, errors));
}

/// Validates a generic ephemeral volume, whose claim is named after the pod and the volume.
fn validate_ephemeral(volume: &Field<'_>, field: &Field<'_>, pod: Option<&str>, errors: &mut ErrorList) {
    let template = field.get("volumeClaimTemplate");
    if !template.is_set() {
        template.required("", errors);
    } else {
        let meta = template.get("metadata");
        crate::validation::metadata::validate_annotations(&meta.get("annotations"), errors);
        crate::validation::metadata::validate_labels(&meta.get("labels"), errors);
        let others = meta.map().into_iter().flatten().filter(|(k, v)| !v.is_null() && !matches!(k.as_str(), "annotations" | "labels"));
        others.for_each(|(key, _)| meta.get(key).forbidden("cannot be set", errors));
        claim::validate_spec(&template.get("spec"), errors);
    }
    let name = volume.get("name");
    if let Some(pod) = pod.filter(|p| !p.is_empty() && !name.is_empty()) {
        let made = format!("{pod}-{}", name.text());
        names::dns1123_subdomain(&made).into_iter().for_each(|problem| name.invalid(format!("PVC name {made:?}: {problem}"), errors));
    }
}

/// Whether the path has no `..` segment.
pub(super) fn has_no_backsteps(path: &str) -> bool {
    path.split('/').all(|part| part != "..")
}

/// The path must not have a `..` segment.
pub(super) fn validate_no_backsteps(field: &Field<'_>, errors: &mut ErrorList) {
    if !has_no_backsteps(field.text()) {
        field.invalid("must not contain '..'", errors);
    }
}

/// The path must be relative, without `..` segments.
pub(super) fn validate_descending_path(field: &Field<'_>, errors: &mut ErrorList) {
    if field.text().starts_with('/') {
        field.invalid("must be a relative path", errors);
    }
    validate_no_backsteps(field, errors);
}

/// A descending path that does not start with `..`, a prefix that the kubelet reserves for its own files.
pub(super) fn validate_local_path(field: &Field<'_>, errors: &mut ErrorList) {
    validate_descending_path(field, errors);
    if field.text().starts_with("..") && !field.text().starts_with("../") {
        field.invalid("must not start with '..'", errors);
    }
}

/// Validates a `hostPath` source.
fn validate_host_path(field: &Field<'_>, errors: &mut ErrorList) {
    let path = field.get("path");
    if !path.require(errors) {
        return;
    }
    validate_no_backsteps(&path, errors);
    let kinds = ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
    field.get("type").check_one_of_if_set(&kinds, errors);
}

/// A secret reference, if set, must have the fields `keys`.
fn validate_secret_ref(field: &Field<'_>, keys: &[&str], errors: &mut ErrorList) {
    if field.is_set() {
        field.require_fields(keys, errors);
    }
}

fn is_non_empty_map(value: &Value) -> bool {
    value.as_object().is_some_and(|map| !map.is_empty())
}
