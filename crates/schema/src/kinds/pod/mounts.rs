//! Validation of volume mounts and block devices.

use std::collections::HashSet;

use super::spec::PodContext;
use crate::kinds::volume::{has_no_backsteps, validate_descending_path};
use crate::validation::{ErrorList, Field};

/// Validates `volumeMounts`.
pub(super) fn validate_mounts(container: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    let (list, devices) = (container.get("volumeMounts"), container.get("volumeDevices"));
    let privileged = container.at("securityContext.privileged").flag();
    let (device_names, device_paths) = (devices.item_texts("name"), devices.item_texts("devicePath"));
    let mut seen = HashSet::new();
    for mount in list.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        name.require(errors);
        if !context.volumes.contains_key(name.text()) {
            name.not_found(errors);
        }
        path.require(errors);
        if !seen.insert(path.text()) {
            path.invalid("must be unique", errors);
        }
        if device_names.contains(name.text()) {
            name.invalid("must not already exist in volumeDevices", errors);
        }
        if device_paths.contains(path.text()) {
            path.invalid("must not already exist as a path in volumeDevices", errors);
        }
        validate_sub_path(&list, &mount, errors);
        validate_propagation(&list, &mount, privileged, errors);
    }
}

/// Validates `subPath` and `subPathExpr`. Upstream reports them without the item's index.
fn validate_sub_path(list: &Field<'_>, mount: &Field<'_>, errors: &mut ErrorList) {
    let (part, expression) = (mount.get("subPath"), mount.get("subPathExpr"));
    validate_descending_path(&part.with_path(list.path.child("subPath")), errors);
    if !part.is_empty() && !expression.is_empty() {
        expression.invalid("subPathExpr and subPath are mutually exclusive", errors);
    }
    validate_descending_path(&expression.with_path(list.path.child("subPathExpr")), errors);
}

fn validate_propagation(list: &Field<'_>, mount: &Field<'_>, privileged: bool, errors: &mut ErrorList) {
    let propagation = mount.get("mountPropagation").with_path(list.path.child("mountPropagation"));
    propagation.check_one_of_if_set(&["Bidirectional", "HostToContainer", "None"], errors);
    if propagation.text() == "Bidirectional" && !privileged {
        propagation.forbidden("Bidirectional mount propagation is available only to privileged containers", errors);
    }
    let recursive = mount.get("recursiveReadOnly").with_path(list.path.child("recursiveReadOnly"));
    match recursive.text() {
        "Enabled" | "IfPossible" => {
            if !mount.get("readOnly").flag() {
                recursive.forbidden("may only be specified when readOnly is true", errors);
            }
            if !matches!(propagation.text(), "" | "None") {
                recursive.forbidden("may only be specified when mountPropagation is None or not specified", errors);
            }
        }
        _ => recursive.check_one_of_if_set(&["Disabled", "Enabled", "IfPossible"], errors),
    }
}

/// Validates `volumeDevices`, which must come from claims.
pub(super) fn validate_devices(container: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    let (list, mounts) = (container.get("volumeDevices"), container.get("volumeMounts"));
    let (mount_names, mount_paths) = (mounts.item_texts("name"), mounts.item_texts("mountPath"));
    let (mut names, mut paths) = (HashSet::new(), HashSet::new());
    for device in list.items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        name.require(errors);
        if names.contains(&name.text()) {
            name.invalid("must be unique", errors);
        }
        match context.volumes.get(name.text()) {
            Some(volume) if !volume.get("persistentVolumeClaim").is_set() && !volume.get("ephemeral").is_set() => {
                name.invalid("can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode", errors);
            }
            Some(_) => {}
            None => name.not_found(errors),
        }
        path.require(errors);
        if paths.contains(&path.text()) {
            path.invalid("must be unique", errors);
        }
        if !has_no_backsteps(path.text()) {
            path.invalid("can not contain backsteps ('..')", errors);
        } else {
            paths.insert(path.text());
        }
        if mount_names.contains(name.text()) {
            name.invalid("must not already exist in volumeMounts", errors);
        }
        if mount_paths.contains(path.text()) {
            path.invalid("must not already exist as a path in volumeMounts", errors);
        }
        if !name.is_empty() {
            names.insert(name.text());
        }
    }
}

/// Ephemeral containers cannot use subpaths, whose mounts would leak when the container exits.
pub(super) fn validate_no_sub_path(mounts: &Field<'_>, errors: &mut ErrorList) {
    for part in mounts.items().flat_map(|m| ["subPath", "subPathExpr"].map(|key| m.get(key))) {
        if !part.is_empty() {
            part.forbidden("cannot be set for an Ephemeral Container", errors);
        }
    }
}
