//! Allocates devices for a pod's ResourceClaims, and keeps the pod to the nodes that can reach those that are allocated already.
//!
//! The allocator is deterministic, so Score and Reserve repeat the search of Filter instead of keeping its result for every node.

mod allocator;
mod extended_resources;
mod pod_claims;
mod release;
mod reservation;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tricorn_client::resource_claims::{self, ClaimRef};

use self::allocator::{Budget, Failure};
use self::pod_claims::PodClaims;
use self::release::ClaimRelease;
use self::reservation::ClaimReservation;
use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::args::{Args, decode, duration, ensure};
use crate::framework::{
    ClusterEvent, Filter, FitError, Plugin, PostFilterResult, PreFilterResult, Profile, QueueingHint, Rejection, Reservation, Scorer,
    normalize,
};

const NAME: &str = "DynamicResources";

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct DynamicResources {
    /// Sets the [`Budget`] of a search.
    #[serde(deserialize_with = "duration")]
    filter_timeout: Duration,
    /// How long a pod waits for the binding conditions of its devices.
    #[serde(deserialize_with = "duration")]
    binding_timeout: Duration,
}

impl Default for DynamicResources {
    fn default() -> Self {
        Self { filter_timeout: Duration::from_secs(10), binding_timeout: Duration::from_mins(10) }
    }
}

impl Plugin for DynamicResources {
    fn name(&self) -> &'static str {
        NAME
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        ensure(plugin.binding_timeout >= Duration::from_secs(1), "bindingTimeout", "must be at least 1s")?;
        Ok(Arc::new(plugin))
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        use ClusterEvent::{DeviceClass, DevicesAvailable, NodeAllocatable, NodeLabels, ResourceClaim};
        matches!(event, ResourceClaim(_) | DevicesAvailable | DeviceClass | NodeLabels | NodeAllocatable)
    }

    fn queueing_hint(&self, event: &ClusterEvent, pod: &PodInfo) -> QueueingHint {
        let ClusterEvent::ResourceClaim(claim) = event else { return QueueingHint::AfterBackoff };
        let uses_claim =
            claim.namespace == pod.key.namespace && resource_claims::of_pod(&pod.pod).any(|used| used.name() == Some(claim.name.as_str()));
        if uses_claim { QueueingHint::Immediately } else { QueueingHint::Skip }
    }

    fn pre_enqueue(&self, pod: &PodInfo) -> bool {
        resource_claims::of_pod(&pod.pod).all(|claim| claim != ClaimRef::Pending)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let Some(claims) = PodClaims::of(pod, &cache.devices)? else { return Ok(None) };
        Ok(Some(Box::new(DeviceFilter { claims, budget: Budget::new(self.filter_timeout), error: OnceCell::new() })))
    }

    fn post_filter(&self, _: &Profile, pod: &PodInfo, cache: &Cache, error: &FitError) -> Option<PostFilterResult> {
        let release = ClaimRelease::find(pod, cache, error.plugins.contains(NAME))?;
        Some(PostFilterResult::Release { reason: release.describe(), release: Arc::new(release) })
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, cache: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        let claims = PodClaims::of(pod, &cache.devices).ok()?.filter(PodClaims::has_alternatives)?;
        let budget = Budget::new(self.filter_timeout);
        Some(Scorer::new(move |node| claims.score(node, &budget)).normalized_by(normalize))
    }

    fn reserve(&self, pod: &PodInfo, node: &str, cache: &mut Cache) -> Option<Arc<dyn Reservation>> {
        let plan = PodClaims::of(pod, &cache.devices).transpose()?.and_then(|claims| {
            let node = cache.node(node).ok_or_else(|| format!("node {node:?} was deleted"))?;
            claims.plan(node, &Budget::new(self.filter_timeout)).map_err(|failure| match failure {
                Failure::Node(reason) => reason.into_owned(),
                Failure::Selector(error) => error,
            })
        });
        if plan.as_ref().is_ok_and(Vec::is_empty) {
            return None;
        }
        Some(Arc::new(ClaimReservation::assume(pod, plan, self.binding_timeout, &mut cache.devices.claims)))
    }
}

struct DeviceFilter<'a> {
    claims: PodClaims<'a>,
    budget: Budget,
    error: OnceCell<String>,
}

impl Filter<'_> for DeviceFilter<'_> {
    /// Preemption never helps: a victim's devices are freed only later, by the claim controller.
    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if let Some(error) = self.error.get() {
            return Err(Rejection::unresolvable(error.clone()));
        }
        self.claims.check(node, &self.budget).map_err(|failure| match failure {
            Failure::Node(reason) => Rejection::unresolvable(reason),
            Failure::Selector(error) => Rejection::unresolvable(self.error.get_or_init(|| error).clone()),
        })
    }

    fn error(&self) -> Option<&str> {
        self.error.get().map(String::as_str)
    }
}
