//! Whether a pod's requests fit into what is left.

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::pod_resources::{is_extended, pod_requests};

use super::{Amounts, claims};

/// The order in which upstream checks resources, and so the one that a rejection names. All others follow.
const ORDER: [&str; 4] = ["pods", "cpu", "memory", "ephemeral-storage"];

/// What a pod needs of the node, with one of `pods`. What it gets from a ResourceClaim is left out.
pub(super) fn requests(pod: &Pod) -> Amounts {
    let requests = pod_requests(pod);
    let own = ORDER.map(str::to_owned).into_iter().zip([1, requests.milli_cpu, requests.memory, requests.ephemeral]);
    own.chain(requests.others).filter(|(name, amount)| *amount > 0 && !claims::provides(pod, name)).collect()
}

/// The amount of one resource.
pub(super) fn amount(amounts: &Amounts, resource: &str) -> i64 {
    amounts.get(resource).copied().unwrap_or_default()
}

/// A resource of which the node has too little left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Shortage {
    pub(super) resource: String,
    pub(super) requested: i64,
    pub(super) used: i64,
    pub(super) capacity: i64,
}

impl Shortage {
    /// How much would have to be freed.
    pub(super) fn missing(&self) -> i64 {
        self.requested.saturating_add(self.used) - self.capacity
    }

    pub(super) fn message(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        format!("Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}")
    }
}

/// The resources for which `requests` do not fit beside those of `others`. An extended resource that the node does not list belongs to the
/// cluster, and is not checked.
pub(super) fn shortages<'a>(requests: &Amounts, others: impl Iterator<Item = &'a Amounts> + Clone, allocatable: &Amounts) -> Vec<Shortage> {
    let checked = requests.iter().filter(|(resource, _)| !is_extended(resource) || allocatable.contains_key(*resource));
    let all = checked.map(|(resource, requested)| Shortage {
        resource: resource.clone(),
        requested: *requested,
        used: others.clone().map(|other| amount(other, resource)).fold(0, i64::saturating_add),
        capacity: amount(allocatable, resource).max(0),
    });
    let mut shortages: Vec<Shortage> = all.filter(|shortage| shortage.missing() > 0).collect();
    shortages.sort_by_key(|shortage| ORDER.iter().position(|name| *name == shortage.resource).unwrap_or(ORDER.len()));
    shortages
}
