//! Reserve, PreBind and Unreserve for ResourceClaims.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::resource_claims::{FINALIZER, allocated_devices, as_consumer, is_allocated};
use tricorn_client::{Key, Objects, RequestError};

use super::pod_claims::ClaimPlan;
use crate::cache::{AssumedAllocation, Cache, Claims, PodInfo, allocation_of, is_same_allocation, version_of};
use crate::framework::Reservation;

/// How many times an allocation is written while other clients keep changing its claim.
const WRITE_ATTEMPTS: usize = 5;

/// The claims of one pod, from Reserve to Bind.
pub(super) struct ClaimReservation {
    pod: Arc<Pod>,
    /// The error fails PreBind, since Reserve cannot fail.
    bindings: Result<Vec<ClaimBinding>, String>,
    timeout: Duration,
}

struct ClaimBinding {
    plan: ClaimPlan,
    /// Set if the claim is not allocated yet.
    assumed: Option<Arc<AssumedAllocation>>,
    /// The claim after PreBind's writes. Older versions in the cache say nothing about the outcome.
    written: OnceLock<ResourceClaim>,
}

impl ClaimReservation {
    pub(super) fn assume(pod: &PodInfo, plans: Result<Vec<ClaimPlan>, String>, timeout: Duration, claims: &mut Claims) -> Self {
        let bind = |plan: ClaimPlan| {
            let assumed = (!is_allocated(&plan.claim)).then(|| claims.assume(plan.claim.uid(), plan.allocation.clone()));
            ClaimBinding { plan, assumed, written: OnceLock::new() }
        };
        Self { pod: pod.pod.clone(), bindings: plans.map(|plans| plans.into_iter().map(bind).collect()), timeout }
    }
}

impl Reservation for ClaimReservation {
    fn pre_bind<'a>(&'a self, api: &'a Objects) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            for binding in self.bindings.as_ref().map_err(String::clone)? {
                binding.write(&self.pod, api).await?;
            }
            Ok(())
        })
    }

    fn is_ready(&self, cache: &Cache) -> Result<bool, String> {
        self.bindings.iter().flatten().try_fold(true, |all, binding| Ok(binding.is_ready(&cache.devices.claims)? && all))
    }

    fn timeout(&self) -> Duration {
        self.timeout
    }

    fn unreserve(&self, cache: &mut Cache) {
        let claims = &mut cache.devices.claims;
        for binding in self.bindings.iter().flatten() {
            binding.assumed.iter().for_each(|assumed| claims.close(assumed));
            if let Some(written) = binding.written.get().filter(|_| binding.is_ready(claims) == Ok(false)) {
                claims.mark_stalled(Key::of(written));
            }
        }
    }
}

impl ClaimBinding {
    async fn write(&self, pod: &Pod, api: &Objects) -> Result<(), String> {
        let claim = match self.plan.mappings {
            Some(_) => api.create(self.plan.claim.as_ref()).await.map_err(|error| error.to_string())?,
            None => ResourceClaim::clone(&self.plan.claim),
        };
        let claim = match &self.assumed {
            Some(assumed) => allocate(claim, assumed, pod, api).await?,
            None => reserve(&claim, pod, api).await?,
        };
        self.check(&claim)?;
        if let Some(mappings) = &self.plan.mappings {
            name_in_status(&claim, mappings, pod, api).await.map_err(|error| error.to_string())?;
        }
        self.written.get_or_init(|| claim);
        Ok(())
    }

    /// Fails unless the claim has the allocation that the node was chosen for.
    fn check(&self, claim: &ResourceClaim) -> Result<(), String> {
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("claim {} got deleted in the meantime", Key::of(claim)));
        }
        match allocation_of(claim) {
            Some(allocation) if is_same_allocation(allocation, &self.plan.allocation) => Ok(()),
            Some(_) => Err(format!("claim {} got allocated elsewhere in the meantime", Key::of(claim))),
            None => Err(format!("claim {} got deallocated in the meantime", Key::of(claim))),
        }
    }

    fn is_ready(&self, claims: &Claims) -> Result<bool, String> {
        let Some(written) = self.written.get().filter(|written| can_be_bound(written) != Ok(true)) else { return Ok(true) };
        match claims.get(&Key::of(written)) {
            Some(claim) if version_of(claim.as_ref()) >= version_of(written) => self.check(claim).and_then(|()| can_be_bound(claim)),
            // The watch may not have shown a claim that PreBind created.
            None if self.plan.mappings.is_none() => Err(format!("claim {} got deleted in the meantime", Key::of(written))),
            _ => Ok(false),
        }
    }
}

/// Allocates the claim and reserves it for the pod, unless it turns out to be allocated or deleted. Returns its latest version.
async fn allocate(mut claim: ResourceClaim, assumed: &AssumedAllocation, pod: &Pod, api: &Objects) -> Result<ResourceClaim, String> {
    let (key, uid) = (Key::of(&claim), claim.uid());
    for _ in 0..WRITE_ATTEMPTS {
        if claim.metadata.deletion_timestamp.is_some() {
            return Ok(claim);
        }
        if is_allocated(&claim) {
            return reserve(&claim, pod, api).await;
        }
        match write_allocation(claim, assumed, pod, api).await {
            Ok(written) => return Ok(written),
            Err(error) if error.is_conflict() => {}
            Err(error) => return Err(error.to_string()),
        }
        let latest = api.get::<ResourceClaim>(key.namespace(), &key.name).await.map_err(|error| error.to_string())?;
        claim = latest.filter(|latest| latest.uid() == uid).ok_or_else(|| format!("claim {key} got deleted in the meantime"))?;
    }
    Err(format!("failed to allocate claim {key}: it keeps being changed by another client"))
}

/// Returns the claim without an allocation if the assumption has ended.
async fn write_allocation(
    mut claim: ResourceClaim,
    assumed: &AssumedAllocation,
    pod: &Pod,
    api: &Objects,
) -> Result<ResourceClaim, RequestError> {
    if !claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER) {
        claim.finalizers_mut().push(FINALIZER.to_owned());
        claim = api.update(&claim).await?;
    }
    if !assumed.begin_write(&claim) {
        return Ok(claim);
    }
    let status = claim.status.get_or_insert_default();
    status.allocation = Some(AllocationResult { allocation_timestamp: Some(Time(Timestamp::now())), ..assumed.allocation.clone() });
    status.reserved_for = Some(vec![as_consumer(pod)]);
    // A conflict is not counted as a refusal: a request that was sent twice conflicts with itself. The claim has a later version either way.
    let is_refusal = |error: &RequestError| error.is_not_found() || error.is_invalid() || error.is_forbidden();
    api.update_status(&claim).await.inspect_err(|error| {
        if is_refusal(error) {
            assumed.write_was_refused();
        }
    })
}

/// Adds the pod to `reservedFor`. The patch has no resource version, so that the pods that share a claim do not conflict. The API server
/// refuses it if the claim is not allocated or is full.
async fn reserve(claim: &ResourceClaim, pod: &Pod, api: &Objects) -> Result<ResourceClaim, String> {
    let patch = json!({"metadata": {"uid": claim.metadata.uid}, "status": {"reservedFor": [as_consumer(pod)]}});
    api.strategic_status(claim.metadata.namespace.as_deref(), &claim.name_any(), patch).await.map_err(|error| error.to_string())
}

async fn name_in_status(
    claim: &ResourceClaim,
    mappings: &[ContainerExtendedResourceRequest],
    pod: &Pod,
    api: &Objects,
) -> Result<(), RequestError> {
    let status = json!({"extendedResourceClaimStatus": {"resourceClaimName": claim.metadata.name, "requestMappings": mappings}});
    let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": status});
    api.merge_status::<Pod>(pod.metadata.namespace.as_deref(), &pod.name_any(), patch).await.map(drop)
}

/// Whether every binding condition of the claim's devices is true. Fails if a failure condition is.
pub(super) fn can_be_bound(claim: &ResourceClaim) -> Result<bool, String> {
    let statuses = claim.status.as_ref().and_then(|status| status.devices.as_deref()).unwrap_or_default();
    let mut is_ready = true;
    for result in allocated_devices(claim) {
        let status = statuses.iter().find(|status| {
            (&status.driver, &status.pool, &status.device) == (&result.driver, &result.pool, &result.device)
                && (status.share_id.is_none() || status.share_id == result.share_id)
        });
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let if_true = |name: &String| conditions.iter().find(|condition| condition.type_ == *name && condition.status == "True");
        if let Some(failed) = result.binding_failure_conditions.iter().flatten().find_map(if_true) {
            return Err(format!(
                "device binding failed: claim={}, reason={}, message={:?}",
                claim.name_any(),
                failed.reason,
                failed.message
            ));
        }
        is_ready &= result.binding_conditions.iter().flatten().all(|name| if_true(name).is_some());
    }
    Ok(is_ready)
}
