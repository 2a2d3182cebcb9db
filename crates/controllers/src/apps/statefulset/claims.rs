//! The PersistentVolumeClaims of a StatefulSet's pods.
//!
//! The controller never deletes a claim. It enforces `persistentVolumeClaimRetentionPolicy` by making the set, or a pod that
//! is scaled away, the claim's owner, and the garbage collector does the rest.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;

use super::plan::{ordinals, split_ordinal};
use crate::framework::owners::controller_reference;

/// Which events delete claims.
struct Retention {
    delete_with_set: bool,
    delete_when_scaled: bool,
}

impl Retention {
    fn of(set: &StatefulSet) -> Self {
        let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
        Self {
            delete_with_set: policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete")),
            delete_when_scaled: policy.is_some_and(|policy| policy.when_scaled.as_deref() == Some("Delete")),
        }
    }
}

pub(super) fn templates(set: &StatefulSet) -> &[PersistentVolumeClaim] {
    set.spec.volume_claim_templates.as_deref().unwrap_or_default()
}

/// The name of a template's claims, without the ordinal.
fn prefix(set: &StatefulSet, template: &PersistentVolumeClaim) -> String {
    format!("{}-{}", template.name_any(), set.name_any())
}

/// The name of the claim that pod `ordinal` has for `template`.
pub(super) fn name(set: &StatefulSet, template: &PersistentVolumeClaim, ordinal: i32) -> String {
    format!("{}-{ordinal}", prefix(set, template))
}

/// Index function: the values that [`index_value`] gives for the set's claims.
pub(super) fn by_prefix(set: &StatefulSet) -> Vec<String> {
    templates(set).iter().map(|template| format!("{}/{}", set.namespace().unwrap_or_default(), prefix(set, template))).collect()
}

/// The value under which [`by_prefix`] indexes the StatefulSets that a claim may belong to.
pub(super) fn index_value(claim: &PersistentVolumeClaim) -> Option<String> {
    Some(format!("{}/{}", claim.namespace()?, split_ordinal(&claim.name_any())?.0))
}

/// The claim that pod `ordinal` needs for `template`.
pub(super) fn new_claim(set: &StatefulSet, template: &PersistentVolumeClaim, ordinal: i32) -> PersistentVolumeClaim {
    let mut claim = PersistentVolumeClaim { metadata: template.metadata.clone(), spec: template.spec.clone(), status: None };
    claim.metadata.name = Some(name(set, template, ordinal));
    claim.metadata.namespace = set.namespace();
    claim.labels_mut().extend(set.spec.selector.match_labels.clone().unwrap_or_default());
    if let Some(owners) = ownership(set, ordinal, None, &claim).update {
        claim.metadata.owner_references = Some(owners);
    }
    claim
}

/// Whether the claim is still owned by the pod that had this ordinal before a scale-down, and so is about to be collected.
/// A new pod waits for that, and gets a new claim.
pub(super) fn awaits_collection(set: &StatefulSet, ordinal: i32, claim: &PersistentVolumeClaim) -> bool {
    Retention::of(set).delete_when_scaled && claim.owner_references().iter().any(|owner| names_pod(owner, set, ordinal))
}

fn names_set(owner: &OwnerReference, set: &StatefulSet) -> bool {
    owner.api_version == "apps/v1" && owner.kind == "StatefulSet" && Some(&owner.name) == set.metadata.name.as_ref()
}

fn names_pod(owner: &OwnerReference, set: &StatefulSet, ordinal: i32) -> bool {
    owner.api_version == "v1" && owner.kind == "Pod" && split_ordinal(&owner.name) == Some((&set.name_any(), ordinal))
}

/// What the retention policy requires of a claim.
#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// The owners that it must be given, if they differ from those it has.
    pub(super) update: Option<Vec<OwnerReference>>,
    /// The policy would delete claims, but something else controls this one.
    pub(super) is_conflicting: bool,
}

/// Decides who owns a claim of `ordinal`, whose pod is `pod`.
pub(super) fn ownership(set: &StatefulSet, ordinal: i32, pod: Option<&Pod>, claim: &PersistentVolumeClaim) -> Ownership {
    let is_ours = |owner: &OwnerReference| names_set(owner, set) || names_pod(owner, set, ordinal);
    let is_live = |owner: &OwnerReference| [set.uid(), pod.and_then(Pod::uid)].iter().flatten().any(|uid| *uid == owner.uid);
    let (ours, mut owners): (Vec<_>, Vec<_>) = claim.owner_references().iter().cloned().partition(is_ours);
    // The claim belongs to an earlier StatefulSet or pod of the same name, so the garbage collector handles it.
    if !ours.iter().all(is_live) {
        return Ownership::default();
    }
    let policy = Retention::of(set);
    let has_other_controller = owners.iter().any(|owner| owner.controller == Some(true));
    let desired = match pod {
        _ if has_other_controller => None,
        Some(pod) if policy.delete_when_scaled && !ordinals(set).contains(&ordinal) => Some(controller_reference(pod)),
        _ => policy.delete_with_set.then(|| controller_reference(set)),
    };
    let differs = ours != desired.as_slice();
    owners.extend(desired);
    Ownership {
        update: differs.then_some(owners),
        is_conflicting: has_other_controller && (policy.delete_with_set || policy.delete_when_scaled),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::framework::pods::build::pod;
    use serde_json::json;

    /// A set of one replica.
    fn set(when_deleted: &str, when_scaled: &str) -> StatefulSet {
        let policy = json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
        let spec = json!({"replicas": 1, "selector": {}, "template": {}, "persistentVolumeClaimRetentionPolicy": policy});
        serde_json::from_value(json!({"metadata": {"name": "db", "uid": "uid-db"}, "spec": spec})).unwrap()
    }

    fn owned_by(owners: Vec<OwnerReference>) -> PersistentVolumeClaim {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.owner_references = Some(owners);
        claim
    }

    #[test]
    fn the_retention_policy_decides_the_owner_regardless_of_the_previous_one() {
        for (when_deleted, when_scaled, owners) in [
            ("Retain", "Retain", ["", ""]),
            ("Delete", "Retain", ["db", "db"]),
            ("Retain", "Delete", ["", "db-1"]),
            ("Delete", "Delete", ["db", "db-1"]),
        ] {
            let set = set(when_deleted, when_scaled);
            for (ordinal, expected) in (0..).zip(owners) {
                let pod = pod(&format!("db-{ordinal}"), "Running");
                for before in [vec![], vec![controller_reference(&set)], vec![controller_reference(&pod)]] {
                    let after = ownership(&set, ordinal, Some(&pod), &owned_by(before.clone())).update.unwrap_or(before);
                    assert_eq!(after.iter().map(|owner| owner.name.as_str()).collect::<String>(), expected);
                    assert!(ownership(&set, ordinal, Some(&pod), &owned_by(after)).update.is_none());
                }
            }
        }
    }

    #[test]
    fn other_owners_are_respected() {
        let (set, pod) = (set("Delete", "Delete"), pod("db-0", "Running"));
        let decide = |owners| ownership(&set, 0, Some(&pod), &owned_by(owners));
        let ours = controller_reference(&set);
        let other = OwnerReference { kind: "Operator".into(), uid: "other".into(), ..ours.clone() };

        let conflict = decide(vec![OwnerReference { controller: None, ..ours.clone() }, other.clone()]);
        assert_eq!((conflict.update, conflict.is_conflicting), (Some(vec![other.clone()]), true));
        let plain = OwnerReference { controller: None, ..other };
        assert_eq!(decide(vec![plain.clone()]).update, Some(vec![plain, ours.clone()]));
        for earlier in [ours, controller_reference(&pod)] {
            assert_eq!(decide(vec![OwnerReference { uid: "earlier".into(), ..earlier }]).update, None);
        }
    }
}
