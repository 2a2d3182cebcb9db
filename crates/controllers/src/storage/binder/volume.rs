//! Decides the phase of a volume, and what happens to it once its claim is gone.

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use tricorn_client::Key;
use tricorn_client::volumes::{self, BOUND_BY_CONTROLLER, Mismatch, PROVISIONED_BY};

/// What the binder does next with a volume.
#[derive(Debug, PartialEq)]
pub(super) enum VolumeAction {
    /// Nothing, or nothing until the claim or a provisioner acts.
    Wait,
    /// Set the phase Available or Bound.
    Phase(&'static str),
    /// It is reserved for a claim that it cannot serve.
    Mismatch(Mismatch),
    /// Its claim is bound to another volume: free it.
    Unbind,
    /// Its claim is gone. With the policy Delete, this is the signal for its provisioner to delete the data.
    Release,
    /// It is released and cannot be reclaimed: the reason and message of the event.
    Fail(&'static str, &'static str),
}

/// The volume's reference to a claim.
pub(super) fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Where to look for the claim that the volume refers to.
pub(super) fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let reference = claim_ref(volume)?;
    let part = |part: &Option<String>| part.clone().filter(|part| !part.is_empty());
    Some(Key::new(part(&reference.namespace)?, part(&reference.name)?))
}

/// Decides the action for a volume. `claim` is the claim that was found at its [`claim_key`].
pub(super) fn plan(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> VolumeAction {
    let Some(uid) = claim_ref(volume).and_then(|reference| reference.uid.as_ref()).filter(|uid| !uid.is_empty()) else {
        return VolumeAction::Phase("Available");
    };
    let Some(claim) = claim.filter(|claim| claim.metadata.uid.as_ref() == Some(uid)) else {
        return match volumes::volume_phase(volume) {
            // A reference without a namespace or a name cannot be looked up, so nothing proves that its claim is gone.
            _ if claim_key(volume).is_none() => VolumeAction::Wait,
            "Failed" => VolumeAction::Wait,
            "Released" => reclaim(volume),
            _ => VolumeAction::Release,
        };
    };
    match volumes::volume_name(claim) {
        None => match volumes::check_match(volume, claim) {
            Ok(()) | Err(Mismatch::StorageClass) => VolumeAction::Wait,
            Err(mismatch) => VolumeAction::Mismatch(mismatch),
        },
        Some(name) if volume.metadata.name.as_deref() == Some(name) => VolumeAction::Phase("Bound"),
        // It was provisioned for a claim that found another volume first. It keeps its reference, so that it is deleted with the claim.
        Some(_) if policy(volume) == "Delete" && provisioner(volume).is_some() && !is_bound_by_controller(volume) => VolumeAction::Wait,
        Some(_) => VolumeAction::Unbind,
    }
}

fn policy(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

fn is_bound_by_controller(volume: &PersistentVolume) -> bool {
    volume.annotations().contains_key(BOUND_BY_CONTROLLER)
}

/// The external provisioner or CSI driver that can delete the volume.
fn provisioner(volume: &PersistentVolume) -> Option<&String> {
    let annotated = ["pv.kubernetes.io/migrated-to", PROVISIONED_BY].into_iter().filter_map(|key| volume.annotations().get(key));
    let driver = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|csi| &csi.driver);
    annotated.chain(driver).find(|name| !name.is_empty() && !name.starts_with("kubernetes.io/"))
}

fn reclaim(volume: &PersistentVolume) -> VolumeAction {
    match policy(volume) {
        "Delete" if provisioner(volume).is_none() => VolumeAction::Fail(
            "VolumeFailedDelete",
            "no deletable volume plugin matched: this volume has no provisioner that could delete it. \
             Its data is untouched; remove the data and the PersistentVolume by hand",
        ),
        // Upstream runs `rm -rf` in a pod on any node, which for a hostPath volume may be another node's directory.
        "Recycle" => VolumeAction::Fail(
            "VolumeFailedRecycle",
            "the deprecated reclaim policy Recycle is not supported. The volume's data is untouched; \
             clear it by hand and remove spec.claimRef to use the volume again",
        ),
        _ => VolumeAction::Wait,
    }
}

/// The volume without its binding. A reservation that a user made stays, for the next claim of that name.
pub(super) fn unbound(volume: &PersistentVolume) -> PersistentVolume {
    let mut volume = volume.clone();
    let by_controller = volume.annotations_mut().remove(BOUND_BY_CONTROLLER).is_some();
    let reference = &mut volume.spec.get_or_insert_default().claim_ref;
    *reference = reference.take().filter(|_| !by_controller).map(|reference| ObjectReference { uid: None, ..reference });
    volume
}
