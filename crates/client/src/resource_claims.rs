//! Which ResourceClaims a pod uses. The scheduler, the controllers and the kubelet must agree on that.

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference};

/// Keeps an allocated claim until it is deallocated. The scheduler adds it, and the claim controller removes it.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The most consumers that a claim can be reserved for.
pub const RESERVED_FOR_MAX: usize = 256;

/// What an entry of a pod's `spec.resourceClaims` refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimRef<'a> {
    /// A claim that the pod names, which other pods may use too.
    Named(&'a str),
    /// A claim that was generated for the pod. It counts only if [`is_created_for`] holds.
    Generated(&'a str),
    /// The claim has yet to be generated from its template.
    Pending,
    /// The pod's status says that no claim is needed.
    NotNeeded,
}

impl<'a> ClaimRef<'a> {
    /// The name of the ResourceClaim, if there is one.
    pub fn name(self) -> Option<&'a str> {
        match self {
            Self::Named(name) | Self::Generated(name) => Some(name),
            Self::Pending | Self::NotNeeded => None,
        }
    }

    /// Whether `pod` may use `claim`, which has this name.
    pub fn admits(self, claim: &ResourceClaim, pod: &Pod) -> bool {
        matches!(self, Self::Named(_)) || is_created_for(claim, pod)
    }
}

/// The entries of the pod's `spec.resourceClaims`.
pub fn entries(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default()
}

/// The claim behind one of the pod's [`entries`].
pub fn resolve<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> ClaimRef<'a> {
    if let Some(name) = &entry.resource_claim_name {
        return ClaimRef::Named(name);
    }
    let mut statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    match statuses.find(|status| status.name == entry.name) {
        Some(status) => status.resource_claim_name.as_deref().map_or(ClaimRef::NotNeeded, ClaimRef::Generated),
        None => ClaimRef::Pending,
    }
}

/// The claims of all of the pod's entries, and then the one that the scheduler generated for its extended resources.
pub fn of_pod(pod: &Pod) -> impl Iterator<Item = ClaimRef<'_>> {
    let extended = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    entries(pod).iter().map(|entry| resolve(pod, entry)).chain(extended.map(|status| ClaimRef::Generated(&status.resource_claim_name)))
}

/// Whether the pod is the claim's controller.
pub fn is_created_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && pod.metadata.uid.as_ref() == Some(&owner.uid))
}

/// The consumers that the claim is reserved for.
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Whether the claim is reserved for the pod.
pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    consumers(claim).iter().any(|consumer| pod.metadata.uid.as_ref() == Some(&consumer.uid))
}

/// The pod as an entry of a claim's `status.reservedFor`.
pub fn as_consumer(pod: &Pod) -> ResourceClaimConsumerReference {
    let (name, uid) = (pod.metadata.name.clone().unwrap_or_default(), pod.metadata.uid.clone().unwrap_or_default());
    ResourceClaimConsumerReference { api_group: None, resource: "pods".to_owned(), name, uid }
}

/// Whether the claim has an allocation, which may hold no device.
pub fn is_allocated(claim: &ResourceClaim) -> bool {
    claim.status.as_ref().is_some_and(|status| status.allocation.is_some())
}

/// The devices that are allocated to the claim.
pub fn allocated_devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_deref()).unwrap_or_default()
}
