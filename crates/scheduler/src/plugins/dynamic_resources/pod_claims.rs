//! The claims of one pod: whether it may use them, and what they need of a node.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Node};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use kube::ResourceExt;
use tricorn_client::Key;
use tricorn_client::resource_claims::{self, ClaimRef, RESERVED_FOR_MAX};
use tricorn_client::scheduling::matches_selector;

use super::allocator::{Budget, Claim, Failure, Solution, allocate};
use super::extended_resources::{self, ExtendedClaim};
use super::reservation::can_be_bound;
use crate::cache::{Devices, NodeInfo, PodInfo, allocation_of};

/// What PreBind is to write to one claim.
pub(super) struct ClaimPlan {
    pub(super) claim: Arc<ResourceClaim>,
    pub(super) allocation: AllocationResult,
    /// Set for the claim of the pod's extended resources, which has yet to be created.
    pub(super) mappings: Option<Vec<ContainerExtendedResourceRequest>>,
}

pub(super) struct PodClaims<'a> {
    pod: &'a PodInfo,
    devices: &'a Devices,
    allocated: Vec<(&'a Arc<ResourceClaim>, &'a AllocationResult)>,
    unallocated: Vec<(&'a Arc<ResourceClaim>, Claim<'a>)>,
}

impl<'a> PodClaims<'a> {
    /// `None` if the pod needs no devices. The error says why it cannot be scheduled anywhere.
    pub(super) fn of(pod: &'a PodInfo, devices: &'a Devices) -> Result<Option<Self>, String> {
        if resource_claims::entries(&pod.pod).is_empty() && !extended_resources::may_need_claim(pod, devices) {
            return Ok(None);
        }
        if extended_resources::leftover_claim(pod, devices).is_some() {
            return Err("cannot schedule extended resource claim".to_owned());
        }
        let mut claims = Self { pod, devices, allocated: Vec::new(), unallocated: Vec::new() };
        for claim in usable_claims(pod, devices)? {
            match (allocation_of(claim), devices.claims.assumed(claim)) {
                (Some(allocation), _) => claims.allocated.push((claim, allocation)),
                // An earlier write of this allocation may still succeed, so the claim cannot get any other.
                (None, Some(assumed)) if assumed.is_closed() => claims.allocated.push((claim, &assumed.allocation)),
                (None, Some(_)) => return Err(format!("resource claim {} is in the process of being allocated", Key::of(claim.as_ref()))),
                (None, None) => claims.unallocated.push((claim, Claim::new(claim, devices)?)),
            }
        }
        Ok(Some(claims))
    }

    /// Whether a request that is still to be allocated has a prioritized list.
    pub(super) fn has_alternatives(&self) -> bool {
        self.unallocated.iter().any(|(_, claim)| claim.has_alternatives())
    }

    pub(super) fn check(&self, node: &NodeInfo, budget: &Budget) -> Result<(), Failure> {
        self.solve(node, budget, |_, _| ())
    }

    pub(super) fn score(&self, node: &NodeInfo, budget: &Budget) -> i64 {
        self.solve(node, budget, |solution, _| solution.score()).unwrap_or(0)
    }

    pub(super) fn plan(&self, node: &NodeInfo, budget: &Budget) -> Result<Vec<ClaimPlan>, Failure> {
        self.solve(node, budget, |solution, extended| {
            let claims = self.unallocated.iter().map(|(claim, _)| (Arc::clone(claim), None));
            let claims = claims.chain(extended.map(|extended| (Arc::new(extended.claim.clone()), Some(extended.mappings.clone()))));
            let new =
                claims.zip(solution.results(node.name())).map(|((claim, mappings), allocation)| ClaimPlan { claim, allocation, mappings });
            let kept =
                self.allocated.iter().map(|&(claim, kept)| ClaimPlan { claim: claim.clone(), allocation: kept.clone(), mappings: None });
            kept.chain(new).collect()
        })
    }

    /// Allocates on one node, and passes the outcome to `read`. The claim for extended resources is the last of the solution.
    fn solve<T>(
        &self,
        node: &NodeInfo,
        budget: &Budget,
        read: impl FnOnce(&Solution<'_>, Option<&ExtendedClaim>) -> T,
    ) -> Result<T, Failure> {
        if !self.allocated.iter().all(|(claim, allocation)| is_available_on(&node.node, claim, allocation, self.devices)) {
            return Err(Failure::Node("resourceclaim not available on the node".into()));
        }
        let extended = ExtendedClaim::on_node(self.pod, node, self.devices);
        let parsed = extended.as_ref().map(|extended| Claim::new(&extended.claim, self.devices)).transpose();
        let parsed = parsed.map_err(|reason| Failure::Node(reason.into()))?;
        let claims: Vec<&Claim<'_>> = self.unallocated.iter().map(|(_, claim)| claim).chain(&parsed).collect();
        let solution = allocate(&claims, &node.node, self.devices, budget)?;
        Ok(read(&solution, extended.as_ref()))
    }
}

/// Whether a pod on this node could use the allocation of a claim.
pub(super) fn is_available_on(node: &Node, claim: &ResourceClaim, allocation: &AllocationResult, devices: &Devices) -> bool {
    allocation.node_selector.as_ref().is_none_or(|selector| matches_selector(selector, node))
        && can_be_bound(claim).is_ok_and(|is_ready| is_ready || !devices.claims.is_stalled(claim))
}

/// The claims in the pod's spec, each once.
fn usable_claims<'a>(pod: &PodInfo, devices: &'a Devices) -> Result<Vec<&'a Arc<ResourceClaim>>, String> {
    let mut claims: Vec<&Arc<ResourceClaim>> = Vec::new();
    for entry in resource_claims::entries(&pod.pod) {
        let reference = resource_claims::resolve(&pod.pod, entry);
        if reference == ClaimRef::Pending {
            return Err(format!("pod \"{}\": ResourceClaim not created yet", pod.key));
        }
        let Some(name) = reference.name() else { continue };
        let key = Key::new(&pod.key.namespace, name);
        let claim = devices.claims.get(&key).ok_or_else(|| format!("could not find ResourceClaim \"{key}\""))?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {:?} is being deleted", claim.name_any()));
        }
        if !reference.admits(claim, &pod.pod) {
            return Err(format!("ResourceClaim {key} was not created for pod {} (pod is not owner)", pod.key));
        }
        if resource_claims::consumers(claim).len() >= RESERVED_FOR_MAX && !resource_claims::is_reserved_for(claim, &pod.pod) {
            return Err("resourceclaim in use".to_owned());
        }
        if !claims.iter().any(|other| Arc::ptr_eq(other, claim)) {
            claims.push(claim);
        }
    }
    Ok(claims)
}
