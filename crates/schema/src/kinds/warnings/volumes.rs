//! Warnings for PersistentVolumes and claims.

use super::{Warnings, add_warning, pods, warn_deprecated_annotations};
use crate::validation::Field;

/// The deprecated storage class annotation and its warning.
pub(super) const CLASS_ANNOTATIONS: &[(&str, &str)] =
    &[("volume.beta.kubernetes.io/storage-class", "deprecated since v1.8; use \"storageClassName\" attribute instead")];
const MOUNT_ANNOTATIONS: &[(&str, &str)] =
    &[("volume.beta.kubernetes.io/mount-options", "deprecated since v1.31; use \"mountOptions\" attribute instead")];

/// Volume types whose plugins have been removed or disabled.
const REMOVED_TYPES: [(&str, &str); 9] = [
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Removed types for which upstream does not warn in a PersistentVolume.
const NO_PV_WARNING: [&str; 3] = ["gitRepo", "flocker", "quobyte"];

/// Warns if the volume has a removed type.
pub(super) fn warn_removed_types(volume: &Field<'_>, warnings: &mut Warnings) {
    warn_removed_types_except(volume, &[], warnings);
}

fn warn_removed_types_except(volume: &Field<'_>, skipped: &[&str], warnings: &mut Warnings) {
    for (key, message) in REMOVED_TYPES.iter().filter(|(key, _)| !skipped.contains(key) && volume.get(key).is_set()) {
        // Upstream spells this field differently in its warning.
        let reported = if *key == "storageos" { "storageOS" } else { key };
        add_warning(&volume.path.child(reported), message, warnings);
    }
}

pub(super) fn warn_persistent(object: &Field<'_>, warnings: &mut Warnings) {
    let spec = object.get("spec");
    warn_deprecated_annotations(object, CLASS_ANNOTATIONS, warnings);
    warn_deprecated_annotations(object, MOUNT_ANNOTATIONS, warnings);
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if policy.text() == "Recycle" {
        let message = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.";
        add_warning(&policy.path, message, warnings);
    }
    for term in spec.at("nodeAffinity.required.nodeSelectorTerms").items() {
        pods::warn_node_term(&term, false, warnings);
    }
    warn_removed_types_except(&spec, &NO_PV_WARNING, warnings);
}

/// Warns about fractional storage sizes in a claim's spec.
pub(super) fn warn_claim(spec: &Field<'_>, warnings: &mut Warnings) {
    ["requests", "limits"].iter().for_each(|amounts| pods::warn_fractional_bytes(&spec.get("resources").get(amounts), "storage", warnings));
}
