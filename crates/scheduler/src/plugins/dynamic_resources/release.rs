//! PostFilter: gives up what an earlier attempt left in a claim, since it may be what keeps the pod from every node.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimStatus};
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::resource_claims::{self, FINALIZER, consumers, is_reserved_for};
use tricorn_client::{Deletion, Key, Objects, RequestError};

use super::extended_resources::leftover_claim;
use super::pod_claims::is_available_on;
use crate::cache::{Cache, PodInfo, Templates, allocation_of};
use crate::framework::Release;

#[derive(Debug)]
pub(super) enum ClaimRelease {
    /// No other pod uses the claim.
    Deallocate(Arc<ResourceClaim>),
    /// The pod leaves `reservedFor`, so that the last one to do so can deallocate the claim.
    Unreserve(Arc<ResourceClaim>),
    /// It was created for the pod's extended resources.
    Delete(Arc<ResourceClaim>),
}

impl ClaimRelease {
    /// `was_rejected` says whether this plugin rejected a node.
    pub(super) fn find(pod: &PodInfo, cache: &Cache, was_rejected: bool) -> Option<Self> {
        let devices = &cache.devices;
        if let Some(claim) = leftover_claim(pod, devices) {
            return Some(Self::Delete(claim.clone()));
        }
        resource_claims::entries(&pod.pod).iter().find_map(|entry| {
            let reference = resource_claims::resolve(&pod.pod, entry);
            let claim =
                devices.claims.get(&Key::new(&pod.key.namespace, reference.name()?)).filter(|claim| reference.admits(claim, &pod.pod))?;
            let allocation = allocation_of(claim)?;
            let is_in_the_way = || was_rejected && cache.nodes().any(|node| !is_available_on(&node.node, claim, allocation, devices));
            match (consumers(claim).len(), is_reserved_for(claim, &pod.pod)) {
                (0, _) if is_in_the_way() => Some(Self::Deallocate(claim.clone())),
                (1, true) => Some(Self::Deallocate(claim.clone())),
                (_, true) => Some(Self::Unreserve(claim.clone())),
                (_, false) => None,
            }
        })
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Self::Deallocate(claim) => format!("deallocating ResourceClaim {}", claim.name_any()),
            Self::Unreserve(claim) => format!("giving up the reservation of ResourceClaim {}", claim.name_any()),
            Self::Delete(claim) => format!("deleting ResourceClaim {}", claim.name_any()),
        }
    }

    /// Each change of the claim is made on condition that it is as the cache showed it.
    async fn write(&self, pod: &PodInfo, api: &Objects) -> Result<(), RequestError> {
        // A binding that seemed to fail may have succeeded, and then the pod needs its claims.
        let latest = api.get::<Pod>(pod.key.namespace(), &pod.key.name).await?;
        let Some(latest) = latest.map(|latest| PodInfo::new(Arc::new(latest), &mut Templates::default())) else { return Ok(()) };
        if !latest.is_same_pod(pod) || latest.node_name().is_some() {
            return Ok(());
        }
        let (Self::Deallocate(claim) | Self::Unreserve(claim) | Self::Delete(claim)) = self;
        let mut claim = ResourceClaim::clone(claim);
        match self {
            Self::Deallocate(_) => claim.status = Some(ResourceClaimStatus::default()),
            Self::Unreserve(_) => {
                let reserved_for = claim.status.get_or_insert_default().reserved_for.get_or_insert_default();
                reserved_for.retain(|consumer| pod.pod.metadata.uid.as_ref() != Some(&consumer.uid));
            }
            Self::Delete(_) => {
                let patch = json!({"metadata": {"uid": pod.pod.metadata.uid}, "status": {"extendedResourceClaimStatus": null}});
                api.merge_status::<Pod>(pod.key.namespace(), &pod.key.name, patch).await?;
                claim.finalizers_mut().retain(|finalizer| finalizer != FINALIZER);
                api.update(&claim).await?;
                let deletion = Deletion::of_uid(claim.uid().unwrap_or_default());
                return api.delete::<ResourceClaim>(pod.key.namespace(), &claim.name_any(), &deletion).await;
            }
        }
        api.update_status(&claim).await.map(drop)
    }
}

impl Release for ClaimRelease {
    fn release<'a>(&'a self, pod: &'a PodInfo, api: &'a Objects) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(self.write(pod, api))
    }
}
