//! Decides what happens next to a claim, and what a binding writes.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use tricorn_client::EventKind;
use tricorn_client::volumes::{self, BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, STORAGE_PROVISIONER};

const BETA_STORAGE_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
const DEFAULT_CLASS: [&str; 2] = ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// What the binder does next with a claim.
#[derive(Debug, PartialEq)]
pub(super) enum ClaimAction<'a> {
    /// Bind it to this volume, or complete the binding.
    Bind(&'a PersistentVolume),
    /// Give it the default class, which did not exist when it was created.
    AssignClass(&'a str),
    /// Ask this provisioner for a volume.
    Provision(&'a str),
    /// Wait for the scheduler to choose a node or a volume.
    AwaitConsumer,
    /// Leave it Pending, with an event (kind, reason, message) if there is something to explain.
    Pending(Option<(EventKind, &'static str, String)>),
    /// It was bound and its volume is gone: the reason and message of the event.
    Lost(&'static str, &'static str),
}

/// Whether the claim still needs a volume to be chosen for it.
pub(super) fn needs_volume(claim: &PersistentVolumeClaim) -> bool {
    volumes::volume_name(claim).is_none() && !claim.annotations().contains_key(BIND_COMPLETED)
}

/// Chooses a volume or a provisioner for a claim that [`needs_volume`]. `candidates` holds the volumes that are reserved for the claim's name
/// and the free volumes of its class.
pub(super) fn choose<'a>(
    claim: &PersistentVolumeClaim,
    candidates: &'a [Arc<PersistentVolume>],
    classes: &'a [Arc<StorageClass>],
) -> ClaimAction<'a> {
    // A volume bound now would be released, and perhaps deleted, without ever having been used.
    if claim.metadata.deletion_timestamp.is_some() {
        return ClaimAction::Pending(None);
    }
    let class_name = volumes::claim_class(claim);
    let class = classes.iter().find(|class| class.metadata.name.as_deref() == Some(class_name));
    let delayed = class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
    let eligible = candidates.iter().map(Arc::as_ref).filter(|volume| !delayed || volumes::is_reserved_for(volume, claim));
    if let Some(volume) = volumes::find_matching_volume(claim, eligible, None) {
        return ClaimAction::Bind(volume);
    }
    if volumes::requested_class(claim).is_none()
        && let Some(default) = default_class(classes)
    {
        return ClaimAction::AssignClass(default);
    }
    let failed = |message| ClaimAction::Pending(Some((EventKind::Warning, "ProvisioningFailed", message)));
    match class {
        None if class_name.is_empty() => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            ClaimAction::Pending(Some((EventKind::Normal, "FailedBinding", message.to_owned())))
        }
        None => failed(format!("storageclass.storage.k8s.io {class_name:?} not found")),
        Some(_) if delayed && !claim.annotations().contains_key(SELECTED_NODE) => ClaimAction::AwaitConsumer,
        Some(class) if class.provisioner.starts_with("kubernetes.io/") => failed(format!(
            "no volume plugin matched name: {}; create a matching PersistentVolume or use a class with a provisioner",
            class.provisioner
        )),
        Some(class) => ClaimAction::Provision(&class.provisioner),
    }
}

/// The newest of the classes that are marked as the default.
fn default_class(classes: &[Arc<StorageClass>]) -> Option<&str> {
    let is_default =
        |class: &&Arc<StorageClass>| DEFAULT_CLASS.iter().any(|key| class.annotations().get(*key).is_some_and(|v| v == "true"));
    let newest = classes.iter().filter(is_default).min_by_key(|class| (Reverse(class.creation_timestamp()), class.name_any()));
    newest?.metadata.name.as_deref()
}

/// Checks a claim against the volume that it names, which is `None` if there is no such volume.
pub(super) fn check<'a>(claim: &PersistentVolumeClaim, volume: Option<&'a PersistentVolume>) -> ClaimAction<'a> {
    let was_bound = claim.annotations().contains_key(BIND_COMPLETED);
    let warning = |reason, message| ClaimAction::Pending(Some((EventKind::Warning, reason, message)));
    let Some(volume) = volume else {
        return match volumes::volume_name(claim) {
            _ if !was_bound => ClaimAction::Pending(None),
            Some(_) => ClaimAction::Lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!"),
            None => ClaimAction::Lost("ClaimLost", "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!"),
        };
    };
    let is_free = super::volume::claim_ref(volume).is_none();
    if volumes::is_reserved_for(volume, claim) || (is_free && was_bound) {
        ClaimAction::Bind(volume)
    } else if was_bound {
        ClaimAction::Lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
    } else if !is_free {
        warning("FailedBinding", format!("volume {:?} already bound to a different claim.", volume.name_any()))
    } else if claim.metadata.deletion_timestamp.is_some() {
        ClaimAction::Pending(None)
    } else if let Err(mismatch) = volumes::check_match(volume, claim) {
        warning("VolumeMismatch", format!("Cannot bind to requested volume {:?}: {mismatch}", volume.name_any()))
    } else {
        ClaimAction::Bind(volume)
    }
}

/// The claim with its half of the binding filled in.
pub(super) fn with_volume(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaim {
    let mut bound = claim.clone();
    if volumes::volume_name(claim).is_none() {
        bound.spec.get_or_insert_default().volume_name = Some(volume.name_any());
        bound.annotations_mut().insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    }
    bound.annotations_mut().entry(BIND_COMPLETED.to_owned()).or_insert_with(|| "yes".to_owned());
    bound
}

/// The claim with the annotations that `provisioner` waits for.
pub(super) fn with_provisioner(claim: &PersistentVolumeClaim, provisioner: &str) -> PersistentVolumeClaim {
    let mut claim = claim.clone();
    claim.annotations_mut().extend([STORAGE_PROVISIONER, BETA_STORAGE_PROVISIONER].map(|key| (key.to_owned(), provisioner.to_owned())));
    claim
}

/// The claim's phase.
pub(super) fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// The claim in the phase Pending or Lost, in which its status describes no volume.
pub(super) fn with_unbound_status(claim: &PersistentVolumeClaim, phase: &str) -> PersistentVolumeClaim {
    let mut claim = claim.clone();
    let status = claim.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    (status.access_modes, status.capacity, status.current_volume_attributes_class_name) = (None, None, None);
    claim
}

/// The claim in the phase Bound.
pub(super) fn with_bound_status(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaim {
    let mut bound = claim.clone();
    let (status, spec) = (bound.status.get_or_insert_default(), volume.spec.as_ref());
    status.phase = Some("Bound".to_owned());
    status.access_modes = spec.and_then(|spec| spec.access_modes.clone());
    // From then on these two belong to the resizer, which changes them only when the volume has really changed.
    if phase(claim) != "Bound" {
        status.capacity = spec.and_then(|spec| spec.capacity.clone());
        status.current_volume_attributes_class_name = spec.and_then(|spec| spec.volume_attributes_class_name.clone());
    }
    bound
}
