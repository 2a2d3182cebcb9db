//! Computes the status of a PodDisruptionBudget.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::framework::{conditions, pods};

/// How long a pod whose eviction was granted counts as disrupted before it is seen to be deleted.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// A budget's status, and what follows from it.
pub(super) struct Plan<'a> {
    pub(super) status: PodDisruptionBudgetStatus,
    /// Pods whose eviction was granted and that were not deleted in time.
    pub(super) not_deleted: Vec<&'a Pod>,
    /// When the next entry of `disruptedPods` expires.
    pub(super) recheck: Option<Timestamp>,
}

/// Whether the budget is relative to the number of replicas that the pods' owners want.
pub(super) fn needs_scale(budget: &PodDisruptionBudget) -> bool {
    budget.spec.as_ref().is_some_and(|spec| spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_))))
}

/// A number of pods, or a percentage of `total` that is rounded up.
fn amount(value: &IntOrString, total: i32) -> Result<i32, String> {
    match value {
        IntOrString::Int(number) => Ok(*number),
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%').and_then(|digits| digits.parse::<i32>().ok());
            let percent = percent.ok_or_else(|| format!("{text:?} is not a percentage"))?;
            Ok(i32::try_from((i64::from(percent) * i64::from(total) + 99) / 100).unwrap_or(i32::MAX))
        }
    }
}

/// Counts the budget's `pods`. `scale` is the sum of their owners' replicas, and matters only if the budget [`needs_scale`].
pub(super) fn plan<'a>(budget: &PodDisruptionBudget, pods: &'a [Arc<Pod>], scale: i32, now: Timestamp) -> Result<Plan<'a>, String> {
    let spec = budget.spec.as_ref();
    let (expected, desired) = match (spec.and_then(|spec| spec.max_unavailable.as_ref()), spec.and_then(|spec| spec.min_available.as_ref()))
    {
        (Some(max), _) => (scale, scale.saturating_sub(amount(max, scale)?).max(0)),
        (None, Some(IntOrString::Int(min))) => (i32::try_from(pods.len()).unwrap_or(i32::MAX), *min),
        (None, Some(min)) => (scale, amount(min, scale)?),
        (None, None) => (0, 0),
    };
    let old = budget.status.clone().unwrap_or_default();
    let expiry = |evicted: &Time| evicted.0.checked_add(DELETION_TIMEOUT).unwrap_or(Timestamp::MAX);
    let (mut disrupted, mut not_deleted, mut healthy) = (BTreeMap::new(), Vec::new(), 0);
    for pod in pods.iter().map(Arc::as_ref).filter(|pod| !pods::is_deleting(pod)) {
        // An entry that is older than the pod is about an earlier pod of the same name, as a StatefulSet makes them.
        let evicted = old.disrupted_pods.as_ref().and_then(|evicted| evicted.get(pods::name(pod)));
        match evicted.filter(|evicted| Some(*evicted) >= pod.metadata.creation_timestamp.as_ref()) {
            Some(evicted) if expiry(evicted) > now => {
                disrupted.insert(pods::name(pod).to_owned(), evicted.clone());
                continue;
            }
            Some(_) => not_deleted.push(pod),
            None => {}
        }
        healthy += i32::from(pods::is_ready(pod));
    }
    let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };
    let recheck = disrupted.values().map(expiry).min();
    let mut status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        expected_pods: Some(expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: Some(disrupted).filter(|disrupted| !disrupted.is_empty()),
        observed_generation: budget.metadata.generation,
        conditions: old.conditions,
    };
    set_condition(&mut status, if allowed > 0 { "SufficientPods" } else { "InsufficientPods" }, String::new(), now);
    Ok(Plan { status, not_deleted, recheck })
}

/// The status of a budget that cannot be computed: it allows no disruption, and says why.
pub(super) fn failed(budget: &PodDisruptionBudget, cause: String, now: Timestamp) -> PodDisruptionBudgetStatus {
    let mut status = PodDisruptionBudgetStatus { disruptions_allowed: Some(0), ..budget.status.clone().unwrap_or_default() };
    set_condition(&mut status, "SyncFailed", cause, now);
    status
}

fn set_condition(status: &mut PodDisruptionBudgetStatus, reason: &str, message: String, now: Timestamp) {
    let new = Condition {
        type_: "DisruptionAllowed".to_owned(),
        status: if status.disruptions_allowed > Some(0) { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message,
        observed_generation: status.observed_generation,
        last_transition_time: Time(now),
    };
    conditions::set(status.conditions.get_or_insert_default(), new);
}
