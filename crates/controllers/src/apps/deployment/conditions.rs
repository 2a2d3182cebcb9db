//! The conditions of a Deployment.

use k8s_openapi::api::apps::v1::DeploymentCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

pub(super) const AVAILABLE: &str = "Available";
pub(super) const PROGRESSING: &str = "Progressing";
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";

/// A new condition whose update and transition times are `now`.
pub(super) fn condition(kind: &str, status: &str, reason: &str, message: String, now: Timestamp) -> DeploymentCondition {
    DeploymentCondition {
        type_: Some(kind.to_owned()),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: Some(Time(now)),
        last_update_time: Some(Time(now)),
    }
}

/// The condition of type `kind`.
pub(super) fn get<'a>(all: &'a [DeploymentCondition], kind: &str) -> Option<&'a DeploymentCondition> {
    all.iter().find(|condition| condition.type_.as_deref() == Some(kind))
}

/// Adds or replaces a condition. Does nothing if status and reason are unchanged, and keeps the transition time if the status is.
pub(super) fn set(all: &mut Vec<DeploymentCondition>, mut new: DeploymentCondition) {
    let kind = new.type_.clone().unwrap_or_default();
    if let Some(old) = get(all, &kind) {
        if old.status == new.status && old.reason == new.reason {
            return;
        }
        if old.status == new.status {
            new.last_transition_time.clone_from(&old.last_transition_time);
        }
    }
    remove(all, &kind);
    all.push(new);
}

/// Removes the condition of type `kind`.
pub(super) fn remove(all: &mut Vec<DeploymentCondition>, kind: &str) {
    all.retain(|condition| condition.type_.as_deref() != Some(kind));
}
