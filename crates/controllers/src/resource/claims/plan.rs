//! The claims that the controller writes. Pure.

use std::hash::{DefaultHasher, Hash, Hasher};

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::ResourceExt;
use tricorn_client::resource_claims::{FINALIZER, RESERVED_FOR_MAX, as_consumer, consumers, is_allocated, is_reserved_for};

use crate::framework::{owners, pods};

/// On a generated claim, the name of its entry in the pod's `spec.resourceClaims`.
const ENTRY_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// How much of the pod's name and of the entry's goes into a generated name, so that it has at most 63 bytes.
const POD_NAME_BYTES: usize = 33;
const ENTRY_NAME_BYTES: usize = 20;

/// Whether the pod will never use its claims again. One that is being deleted from a node does until its kubelet reports its end.
pub(super) fn is_done(pod: &Pod) -> bool {
    pods::is_terminal(pod) || (pods::is_deleting(pod) && pods::node(pod).is_none())
}

pub(super) fn is_for_entry(claim: &ResourceClaim, entry: &PodResourceClaim) -> bool {
    claim.annotations().get(ENTRY_ANNOTATION) == Some(&entry.name)
}

/// The claim for an entry of the pod. Its name depends only on those two, so a retry with a stale cache cannot make a second one.
pub(super) fn new_claim(pod: &Pod, entry: &PodResourceClaim, template: &ResourceClaimTemplate) -> ResourceClaim {
    let shortened = |name: &str, bytes: usize| name.get(..bytes).unwrap_or(name).trim_end_matches(['.', '-']).to_owned();
    let mut hasher = DefaultHasher::new();
    (pods::uid(pod), &entry.name).hash(&mut hasher);
    let (of_pod, of_entry) = (shortened(pods::name(pod), POD_NAME_BYTES), shortened(&entry.name, ENTRY_NAME_BYTES));
    let template = template.spec.clone().unwrap_or_default();
    let ObjectMeta { labels, mut annotations, .. } = template.metadata.unwrap_or_default();
    annotations.get_or_insert_default().insert(ENTRY_ANNOTATION.to_owned(), entry.name.clone());
    let metadata = ObjectMeta {
        name: Some(format!("{of_pod}-{of_entry}-{:08x}", hasher.finish() >> 32)),
        namespace: pod.namespace(),
        labels,
        annotations,
        owner_references: Some(vec![OwnerReference { block_owner_deletion: None, ..owners::controller_reference(pod) }]),
        ..ObjectMeta::default()
    };
    ResourceClaim { metadata, spec: template.spec, status: None }
}

/// The claim with a reservation for the pod, if it lacks one and can take it.
pub(super) fn reserve(claim: &ResourceClaim, pod: &Pod) -> Option<ResourceClaim> {
    let is_open = is_allocated(claim) && claim.metadata.deletion_timestamp.is_none() && consumers(claim).len() < RESERVED_FOR_MAX;
    (is_open && !is_reserved_for(claim, pod)).then(|| {
        let mut claim = claim.clone();
        claim.status.get_or_insert_default().reserved_for.get_or_insert_default().push(as_consumer(pod));
        claim
    })
}

/// Whether the scheduler allocated the claim. An allocation that another component made is for that one to undo.
fn is_protected(claim: &ResourceClaim) -> bool {
    claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER)
}

/// The claim with only the `remaining` consumers, and deallocated if the last has left or it is deleted unused. `None` if nothing changes.
pub(super) fn release(claim: &ResourceClaim, remaining: Vec<ResourceClaimConsumerReference>) -> Option<ResourceClaim> {
    let has_lost_consumers = remaining.len() < consumers(claim).len();
    let is_over = remaining.is_empty() && (has_lost_consumers || claim.metadata.deletion_timestamp.is_some());
    let deallocates = is_over && is_protected(claim) && is_allocated(claim);
    (has_lost_consumers || deallocates).then(|| {
        let mut claim = claim.clone();
        let status = claim.status.get_or_insert_default();
        status.reserved_for = Some(remaining).filter(|remaining| !remaining.is_empty());
        status.allocation.take_if(|_| deallocates);
        claim
    })
}

/// The claim without its finalizer, if that may go. The scheduler adds it before it allocates, so it stays on an unallocated claim that was
/// neither just released nor deleted.
pub(super) fn unprotect(claim: &ResourceClaim, was_released: bool) -> Option<ResourceClaim> {
    (is_protected(claim) && !is_allocated(claim) && (was_released || claim.metadata.deletion_timestamp.is_some())).then(|| {
        let mut claim = claim.clone();
        claim.finalizers_mut().retain(|finalizer| finalizer != FINALIZER);
        claim
    })
}
