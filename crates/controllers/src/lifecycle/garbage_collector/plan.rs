//! What happens to an object, given the state of its owners. Pure.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PropagationPolicy;

/// The finalizer of an owner that is deleted only after its blocking dependents.
pub(in crate::lifecycle) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of an owner whose dependents stay.
pub(in crate::lifecycle) const ORPHAN: &str = "orphan";

pub(in crate::lifecycle) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|name| name == finalizer)
}

pub(super) fn is_deleting_with(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, finalizer)
}

/// What is known about the target of one owner reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnerState {
    /// It exists, and a watch will report its deletion.
    Watched,
    /// It exists, but no watch has reported it, and none may ever report its deletion.
    Unwatched,
    /// It is being deleted in the foreground.
    Waiting,
    /// It is proved not to exist.
    Absent,
    /// Its kind is not served, so it cannot be looked up.
    Unknown,
    /// The reference can never be resolved: a cluster-scoped object names a namespaced owner.
    Invalid,
}

impl OwnerState {
    /// Whether this owner no longer keeps its dependents alive.
    pub(super) fn releases(self) -> bool {
        matches!(self, Self::Waiting | Self::Absent)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    /// Another owner exists: remove only the references to owners that have released the object.
    RemoveReferences,
    Delete,
}

/// An object is deleted only if it has owners and every one of them has released it.
pub(super) fn decide(owners: &[OwnerState]) -> Decision {
    if !owners.iter().any(|owner| owner.releases()) {
        Decision::Keep
    } else if owners.iter().all(|owner| owner.releases()) {
        Decision::Delete
    } else if owners.iter().any(|owner| matches!(owner, OwnerState::Watched | OwnerState::Unwatched)) {
        Decision::RemoveReferences
    } else {
        Decision::Keep
    }
}

/// How to delete an object. Its own `orphan` finalizer always holds: replacing it would delete what its user meant to keep.
pub(super) fn propagation(meta: &ObjectMeta, owners: &[OwnerState], has_dependents: bool) -> PropagationPolicy {
    if has_finalizer(meta, ORPHAN) {
        PropagationPolicy::Orphan
    } else if has_finalizer(meta, FOREGROUND) || (has_dependents && owners.contains(&OwnerState::Waiting)) {
        PropagationPolicy::Foreground
    } else {
        PropagationPolicy::Background
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use OwnerState::{Absent, Invalid, Unknown, Unwatched, Waiting, Watched};

    #[test]
    fn only_an_object_that_all_its_owners_released_is_deleted() {
        let cases: [(&[OwnerState], Decision); 10] = [
            (&[], Decision::Keep),
            (&[Watched], Decision::Keep),
            (&[Unknown], Decision::Keep),
            (&[Invalid], Decision::Keep),
            (&[Absent, Unknown], Decision::Keep),
            (&[Waiting, Invalid], Decision::Keep),
            (&[Watched, Absent, Waiting], Decision::RemoveReferences),
            (&[Unwatched, Absent, Unknown], Decision::RemoveReferences),
            (&[Absent], Decision::Delete),
            (&[Absent, Waiting], Decision::Delete),
        ];
        for (owners, expected) in cases {
            assert_eq!(decide(owners), expected, "{owners:?}");
        }
    }

    #[test]
    fn foreground_deletion_is_passed_down_but_does_not_override_orphaning() {
        let plain = ObjectMeta::default();
        let orphan = ObjectMeta { finalizers: Some(vec![ORPHAN.into()]), ..Default::default() };
        assert_eq!(propagation(&plain, &[Absent], true), PropagationPolicy::Background);
        assert_eq!(propagation(&plain, &[Waiting], false), PropagationPolicy::Background);
        assert_eq!(propagation(&plain, &[Absent, Waiting], true), PropagationPolicy::Foreground);
        assert_eq!(propagation(&orphan, &[Waiting], true), PropagationPolicy::Orphan);
    }
}
