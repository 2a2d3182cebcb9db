//! Validates claims, builds and expands their PersistentVolumes, and decides when a volume is reclaimed. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeSpec, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource;
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt};
use tricorn_client::Key;
use tricorn_client::volumes::{self, PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER};
use tricorn_meta::Quantity;

use super::PROVISIONER;

/// Holds a volume until its data is gone. It is the one that upstream's external provisioners use.
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// Smaller requests are rounded up to this. The kubelet enforces the capacity, and even an empty directory takes a block.
const MIN_CAPACITY_BYTES: i64 = 1 << 20;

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
    PersistentVolume {
        metadata: ObjectMeta {
            name: Some(volume_name(claim)),
            annotations: Some([(PROVISIONED_BY.into(), PROVISIONER.into()), (SELECTED_NODE.into(), node.into())].into()),
            finalizers: Some(vec![FINALIZER.into()]),
            ..Default::default()
        },
        spec: Some(PersistentVolumeSpec {
            access_modes: wanted.access_modes,
            capacity: Some(storage(volumes::requested_size(claim).max(Quantity::from_bytes(MIN_CAPACITY_BYTES)))),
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

fn storage(size: Quantity) -> BTreeMap<String, resource::Quantity> {
    [("storage".to_owned(), resource::Quantity(size.to_string()))].into()
}

fn is_ours(volume: &PersistentVolume) -> bool {
    volume.annotations().get(PROVISIONED_BY).is_some_and(|provisioner| provisioner == PROVISIONER)
}

/// The volume and the claim once the claim has grown to its request, if the volume is this provisioner's and the claim's.
pub(super) fn expand(mut volume: PersistentVolume, claim: &PersistentVolumeClaim) -> Option<(PersistentVolume, PersistentVolumeClaim)> {
    if !is_ours(&volume) || !volumes::is_reserved_for(&volume, claim) {
        return None;
    }
    let (mut claim, size) = (claim.clone(), storage(volumes::capacity(&volume).max(volumes::requested_size(claim))));
    volume.spec.get_or_insert_default().capacity = Some(size.clone());
    claim.status.get_or_insert_default().capacity = Some(size);
    Some((volume, claim))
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
    let Some(spec) = volume.spec.as_ref().filter(|_| is_ours(volume)) else { return Reclaim::Nothing };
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
