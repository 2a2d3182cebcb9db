//! Validates claims, builds their PersistentVolumes, and decides when a volume is reclaimed. Pure.

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeSpec, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt};
use tricorn_client::Key;
use tricorn_client::volumes::{self, PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER};

use super::PROVISIONER;

/// Holds a volume until its data is gone. It is the one that upstream's external provisioners use.
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

/// Whether the binder has asked this provisioner for a volume.
pub(super) fn needs_volume(claim: &PersistentVolumeClaim) -> bool {
    claim.annotations().get(STORAGE_PROVISIONER).is_some_and(|provisioner| provisioner == PROVISIONER)
        && volumes::volume_name(claim).is_none()
        && claim.metadata.deletion_timestamp.is_none()
}

pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid().unwrap_or_default())
}

/// Refuses what a directory cannot provide. Returns the node for the volume, or `None` while the scheduler has chosen none.
pub(super) fn check(claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<Option<String>, String> {
    let spec = claim.spec.clone().unwrap_or_default();
    if class.provisioner != PROVISIONER {
        return Err(format!("its provisioner is now {}", class.provisioner));
    }
    if let Some(mode) = spec.access_modes.iter().flatten().find(|mode| !["ReadWriteOnce", "ReadWriteOncePod"].contains(&mode.as_str())) {
        return Err(format!(
            "access mode {mode} is not supported, because the volume is on one node; use ReadWriteOnce or ReadWriteOncePod"
        ));
    }
    let unsupported = [
        (spec.volume_mode.as_deref() == Some("Block"), "volumeMode Block"),
        (spec.selector.is_some(), "spec.selector"),
        (spec.data_source.is_some() || spec.data_source_ref.is_some(), "spec.dataSource"),
        (spec.volume_attributes_class_name.is_some_and(|name| !name.is_empty()), "spec.volumeAttributesClassName"),
        (class.parameters.as_ref().is_some_and(|all| !all.is_empty()), "a class with parameters"),
        (class.mount_options.as_ref().is_some_and(|all| !all.is_empty()), "a class with mountOptions"),
        (class.allow_volume_expansion == Some(true), "a class with allowVolumeExpansion"),
    ];
    if let Some((_, what)) = unsupported.iter().find(|(is_asked, _)| *is_asked) {
        return Err(format!("{what} is not supported by {PROVISIONER}"));
    }
    let node = claim.annotations().get(SELECTED_NODE).cloned();
    if node.is_none() && class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer") {
        return Err("no node is selected; use a class with volumeBindingMode WaitForFirstConsumer".into());
    }
    Ok(node)
}

/// The volume for a claim whose directory is at `path` on `node`.
pub(super) fn volume(claim: &PersistentVolumeClaim, class: &StorageClass, node: &str, path: String) -> PersistentVolume {
    let wanted = claim.spec.clone().unwrap_or_default();
    let on_node = NodeSelectorRequirement { key: "kubernetes.io/hostname".into(), operator: "In".into(), values: Some(vec![node.into()]) };
    let terms = vec![NodeSelectorTerm { match_expressions: Some(vec![on_node]), match_fields: None }];
    let size = wanted.resources.and_then(|resources| resources.requests?.remove_entry("storage"));
    PersistentVolume {
        metadata: ObjectMeta {
            name: Some(volume_name(claim)),
            annotations: Some([(PROVISIONED_BY.into(), PROVISIONER.into()), (SELECTED_NODE.into(), node.into())].into()),
            finalizers: Some(vec![FINALIZER.into()]),
            ..Default::default()
        },
        spec: Some(PersistentVolumeSpec {
            access_modes: wanted.access_modes,
            capacity: Some(size.into_iter().collect()),
            claim_ref: Some(claim.object_ref(&())),
            local: Some(LocalVolumeSource { path, fs_type: None }),
            node_affinity: Some(VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: terms }) }),
            persistent_volume_reclaim_policy: Some(class.reclaim_policy.clone().unwrap_or_else(|| "Delete".into())),
            storage_class_name: Some(class.name_any()),
            ..Default::default()
        }),
        status: None,
    }
}

/// How to reclaim a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reclaim {
    Nothing,
    /// Allow the PersistentVolume to be deleted, and keep the data.
    RemoveFinalizer,
    /// Delete the data and then the object, if the claim with this UID is gone.
    DeleteData {
        claim: Key,
        claim_uid: String,
        node: String,
        path: String,
    },
}

pub(super) fn reclaim(volume: &PersistentVolume) -> Reclaim {
    let is_ours = volume.annotations().get(PROVISIONED_BY).is_some_and(|provisioner| provisioner == PROVISIONER);
    let Some(spec) = volume.spec.as_ref().filter(|_| is_ours) else { return Reclaim::Nothing };
    let claim = spec.claim_ref.clone().unwrap_or_default();
    let claim_uid = claim.uid.filter(|uid| !uid.is_empty());
    let is_deleting = volume.metadata.deletion_timestamp.is_some() && volume.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
    match (claim_uid, volumes::volume_phase(volume), spec.persistent_volume_reclaim_policy.as_deref()) {
        (Some(claim_uid), "Released", Some("Delete")) => Reclaim::DeleteData {
            claim: Key::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default()),
            claim_uid,
            node: volume.annotations().get(SELECTED_NODE).cloned().unwrap_or_default(),
            path: spec.local.as_ref().map(|local| local.path.clone()).unwrap_or_default(),
        },
        // While it has a claim, the policy can still change.
        (None, _, _) | (_, "Released" | "Failed", _) if is_deleting => Reclaim::RemoveFinalizer,
        _ => Reclaim::Nothing,
    }
}
