//! The garbage collector deletes an object only when all its owners have released it, and then it does.
//!
//! An owner releases its dependents when it is gone or is deleted in the foreground. An owner in another namespace counts as gone. A
//! cluster-scoped object that names a namespaced owner is never collected. Only ConfigMaps and ClusterRoles are checked for early
//! deletion, because no other controller deletes them.

use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object, State};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use std::collections::HashSet;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

#[derive(Default)]
pub(super) struct Garbage {
    /// Owners that were deleted in the foreground. A later request may change the policy, but the collector may have acted already.
    waiting: HashSet<String>,
}

/// Whether the collector cannot look this owner up.
fn is_unresolvable(dependent: &Object, reference: &OwnerReference) -> bool {
    Kind::of_owner(reference).is_none_or(|kind| kind.is_namespaced() && !dependent.kind.is_namespaced())
}

fn is_elsewhere(dependent: &Object, owner: &Object) -> bool {
    owner.kind.is_namespaced() && dependent.kind.is_namespaced() && owner.namespace() != dependent.namespace()
}

/// The owner, if it exists where the dependent may have one.
fn owner<'a>(state: &'a State, dependent: &Object, reference: &OwnerReference) -> Option<&'a Object> {
    state.get(&reference.uid).filter(|owner| !is_elsewhere(dependent, owner))
}

impl Garbage {
    fn check_collection(&self, dependent: &Object, state: &State, findings: &mut Findings<'_>) {
        findings.count("collected");
        let mut holding = dependent.owners().iter().filter(|reference| !self.waiting.contains(&reference.uid));
        if dependent.owners().is_empty() {
            findings.anomaly(format!("{dependent} was collected, but has no owners"));
        } else if let Some(owner) = holding.find_map(|reference| owner(state, dependent, reference)) {
            findings.anomaly(format!("{dependent} was collected while its owner {owner} lives"));
        } else if dependent.owners().iter().any(|reference| is_unresolvable(dependent, reference)) {
            findings.anomaly(format!("{dependent} was collected, but its owner cannot be looked up from the cluster scope"));
        }
    }
}

impl Invariant for Garbage {
    fn required(&self) -> &'static [&'static str] {
        &["collected", "cluster-scoped-owner", "namespaced-owner-of-cluster-scoped", "owner-in-other-namespace"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let object = step.object;
        if !matches!(object.kind, Kind::ConfigMap | Kind::ClusterRole) {
            return;
        }
        if object.is_terminating() && object.has_finalizer(FOREGROUND) {
            self.waiting.insert(object.uid().to_owned());
        }
        let Some(before) = step.before else {
            for owner in object.owners().iter().filter_map(|reference| step.state.get(&reference.uid)) {
                findings.count(match (owner.kind.is_namespaced(), object.kind.is_namespaced()) {
                    (false, _) => "cluster-scoped-owner",
                    (true, false) => "namespaced-owner-of-cluster-scoped",
                    (true, true) if is_elsewhere(object, owner) => "owner-in-other-namespace",
                    (true, true) => "owner-in-same-namespace",
                });
            }
            return;
        };
        if step.begins_deletion() && !step.is_deleted_by_client {
            self.check_collection(before, step.state, findings);
        }
        let dropped = before.owners().iter().filter(|old| object.owners().iter().all(|kept| kept.uid != old.uid));
        for owner in dropped.filter_map(|reference| owner(step.state, object, reference)).filter(|owner| !owner.is_terminating()) {
            findings.anomaly(format!("{object} lost its reference to {owner}, which lives"));
        }
    }

    fn unfinished(&self, state: &State) -> Vec<String> {
        let work = |object: &Object| {
            let is_gone = |reference| !is_unresolvable(object, reference) && owner(state, object, reference).is_none();
            if object.is_terminating() {
                let finalizer = [FOREGROUND, ORPHAN].into_iter().find(|finalizer| object.has_finalizer(finalizer))?;
                return Some(format!("{object} still has the finalizer {finalizer}"));
            }
            (!object.owners().is_empty() && object.owners().iter().all(is_gone)).then(|| format!("{object} outlives its owners"))
        };
        state.all().filter_map(work).collect()
    }
}
