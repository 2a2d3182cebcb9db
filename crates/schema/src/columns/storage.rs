//! Columns of PersistentVolumes, claims and storage kinds.

use std::cmp::Reverse;

use serde_json::Value;
use tricorn_meta::json::{get, list, text};

use super::cell::{Cell, Column, class_name, col, display_value, is_default_class, joined, wide};

pub(super) const VOLUME: &[Column] = &[
    col("Name", Cell::Name),
    col("Capacity", Cell::Computed(|o, _| size(o, "spec.capacity.storage"))),
    col("Access Modes", Cell::Computed(|o, _| modes(o, "spec.accessModes"))),
    col("Reclaim Policy", Cell::TextOrEmpty("spec.persistentVolumeReclaimPolicy")),
    col("Status", Cell::Computed(|o, _| phase(o))),
    col("Claim", Cell::Computed(|o, _| claim(o))),
    col("StorageClass", Cell::Computed(|o, _| class(o))),
    col("VolumeAttributesClass", Cell::Computed(|o, _| or_unset(o, "spec.volumeAttributesClassName"))),
    col("Reason", Cell::TextOrEmpty("status.reason")),
    col("Age", Cell::Age),
    wide("VolumeMode", Cell::Computed(|o, _| or_unset(o, "spec.volumeMode"))),
];

pub(super) const CLAIM: &[Column] = &[
    col("Name", Cell::Name),
    col("Status", Cell::Computed(|o, _| phase(o))),
    col("Volume", Cell::TextOrEmpty("spec.volumeName")),
    col("Capacity", Cell::Computed(|o, _| if_bound(o, |o| size(o, "status.capacity.storage")))),
    col("Access Modes", Cell::Computed(|o, _| if_bound(o, |o| modes(o, "status.accessModes")))),
    col("StorageClass", Cell::Computed(|o, _| class(o))),
    col("VolumeAttributesClass", Cell::Computed(|o, _| or_unset(o, "spec.volumeAttributesClassName"))),
    col("Age", Cell::Age),
    wide("VolumeMode", Cell::Computed(|o, _| or_unset(o, "spec.volumeMode"))),
];

/// The annotations that make a StorageClass the default.
const DEFAULT_CLASS: [&str; 2] = ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// Of several default classes, marks only the one that new claims get: the newest, and among those the first by name.
pub(super) fn mark_effective_default(classes: &[&Value], rows: &mut [Value]) {
    let defaults = classes.iter().zip(rows).filter(|(class, _)| is_default_class(class, &DEFAULT_CLASS));
    let effective = defaults.min_by_key(|&(class, _)| (Reverse(text(class, "metadata.creationTimestamp")), text(class, "metadata.name")));
    if let Some((class, row)) = effective {
        row["cells"][0] = class_name(class, &DEFAULT_CLASS).into();
    }
}

pub(super) const CLASS: &[Column] = &[
    col("Name", Cell::Name),
    col("Provisioner", Cell::TextOrEmpty("provisioner")),
    col("ReclaimPolicy", Cell::TextOrEmpty("reclaimPolicy")),
    col("VolumeBindingMode", Cell::TextOrEmpty("volumeBindingMode")),
    col("AllowVolumeExpansion", Cell::Bool("allowVolumeExpansion")).with_type("string"),
    col("Age", Cell::Age),
];

pub(super) const CSI_NODE: &[Column] = &[col("Name", Cell::Name), col("Drivers", Cell::Count("spec.drivers")), col("Age", Cell::Age)];

pub(super) const CSI_DRIVER: &[Column] = &[
    col("Name", Cell::Name),
    col("AttachRequired", Cell::Bool("spec.attachRequired")),
    col("PodInfoOnMount", Cell::Bool("spec.podInfoOnMount")),
    col("StorageCapacity", Cell::Bool("spec.storageCapacity")),
    col("TokenRequests", Cell::Computed(|o, _| tokens(o))),
    col("RequiresRepublish", Cell::Bool("spec.requiresRepublish")),
    col("Modes", Cell::Computed(|o, _| joined(list(o, "spec.volumeLifecycleModes").iter().filter_map(Value::as_str)))),
    col("Age", Cell::Age),
];

pub(super) const CSI_CAPACITY: &[Column] = &[
    col("Name", Cell::Name),
    col("StorageClassName", Cell::TextOrEmpty("storageClassName")),
    col("Capacity", Cell::Computed(|o, _| or_unset(o, "capacity"))),
];

pub(super) const ATTACHMENT: &[Column] = &[
    col("Name", Cell::Name),
    col("Attacher", Cell::TextOrEmpty("spec.attacher")).format("name"),
    col("PV", Cell::TextOrEmpty("spec.source.persistentVolumeName")),
    col("Node", Cell::TextOrEmpty("spec.nodeName")),
    col("Attached", Cell::Bool("status.attached")),
    col("Age", Cell::Age),
];

pub(super) const ATTRIBUTES: &[Column] =
    &[col("Name", Cell::Name), col("DriverName", Cell::TextOrEmpty("driverName")), col("Age", Cell::Age)];

/// The value at a path, or `<unset>`. An empty string stays empty, because a claim can ask for no attributes class.
fn or_unset(object: &Value, path: &str) -> String {
    let present = get(object, path).filter(|value| !value.is_null());
    present.map_or_else(|| "<unset>".to_owned(), |_| display_value(object, path).unwrap_or_default())
}

/// The quantity at a path, or zero.
fn size(object: &Value, path: &str) -> String {
    display_value(object, path).unwrap_or_else(|| "0".to_owned())
}

fn phase(object: &Value) -> String {
    if text(object, "metadata.deletionTimestamp").is_empty() { text(object, "status.phase") } else { "Terminating" }.to_owned()
}

fn if_bound(claim: &Value, make: fn(&Value) -> String) -> String {
    if text(claim, "spec.volumeName").is_empty() { String::new() } else { make(claim) }
}

/// Abbreviated access modes in upstream's order: `RWO,ROX`.
fn modes(object: &Value, path: &str) -> String {
    let given: Vec<&str> = list(object, path).iter().filter_map(Value::as_str).collect();
    let short = [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];
    let found: Vec<&str> = short.iter().filter(|(long, _)| given.contains(long)).map(|(_, short)| *short).collect();
    found.join(",")
}

fn claim(volume: &Value) -> String {
    match get(volume, "spec.claimRef") {
        Some(claim) if claim.is_object() => format!("{}/{}", text(claim, "namespace"), text(claim, "name")),
        _ => String::new(),
    }
}

/// The storage class, from the beta annotation or the spec.
fn class(object: &Value) -> String {
    let annotation =
        get(object, "metadata.annotations").and_then(|a| a.get("volume.beta.kubernetes.io/storage-class")).and_then(Value::as_str);
    annotation.unwrap_or(text(object, "spec.storageClassName")).to_owned()
}

fn tokens(driver: &Value) -> String {
    let audiences: Vec<&str> = list(driver, "spec.tokenRequests").iter().map(|t| text(t, "audience")).collect();
    if audiences.is_empty() { "<unset>".to_owned() } else { audiences.join(",") }
}
