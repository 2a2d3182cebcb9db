//! The plugins that compare a pod's requests with what is left on a node.

use crate::cache::{Cache, NodeInfo, PodInfo, Resources};
use crate::framework::{ClusterEvent, MAX_SCORE, Plugin, PreFilterResult, Rejection, Scorer, filter_with};

const WEIGHT: i64 = 1;

/// Rejects nodes without capacity for the pod, and prefers those with more left (upstream's `LeastAllocated`).
pub(super) struct NodeResourcesFit;

impl Plugin for NodeResourcesFit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        matches!(event, ClusterEvent::NodeAllocatable | ClusterEvent::PodRemoved | ClusterEvent::PodResized | ClusterEvent::DeviceClass)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        filter_with(|info| fits(pod, info, cache))
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        Some(Scorer::new(WEIGHT, |info| least_allocated(pod, info)))
    }
}

/// Prefers nodes whose CPU and memory would be used in equal shares.
pub(super) struct NodeResourcesBalancedAllocation;

impl Plugin for NodeResourcesBalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        Some(Scorer::new(WEIGHT, |info| balance(pod, info)))
    }
}

fn fits(pod: &PodInfo, info: &NodeInfo, cache: &Cache) -> Result<(), Rejection> {
    let mut rejection = Rejection { reasons: Vec::new(), resolvable: true };
    if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= info.allowed_pods {
        rejection.reasons.push("Too many pods".into());
    }
    let mut compare = |name: &str, request: i64, allocatable: i64, requested: i64| {
        if request > 0 && request > allocatable - requested {
            rejection.reasons.push(format!("Insufficient {name}").into());
            rejection.resolvable &= request <= allocatable;
        }
    };
    let (requests, allocatable, requested) = (&pod.requests, &info.allocatable, &info.requested);
    compare("cpu", requests.milli_cpu, allocatable.milli_cpu, requested.milli_cpu);
    compare("memory", requests.memory, allocatable.memory, requested.memory);
    compare("ephemeral-storage", requests.ephemeral, allocatable.ephemeral, requested.ephemeral);
    for (name, request) in &requests.others {
        let amount = |resources: &Resources| resources.others.get(name).copied().unwrap_or(0);
        // DynamicResources provides a resource from a DeviceClass on nodes that have none of it.
        if amount(allocatable) > 0 || cache.devices.class_for_resource(name).is_none() {
            compare(name, *request, amount(allocatable), amount(requested));
        }
    }
    rejection.reasons.is_empty().ok_or(rejection)
}

/// The average percentage of CPU and memory that would be left with the pod on the node.
fn least_allocated(pod: &PodInfo, info: &NodeInfo) -> i64 {
    let left = |capacity: i64, used: i64| {
        if capacity == 0 || used > capacity { 0 } else { (capacity - used).saturating_mul(MAX_SCORE) / capacity }
    };
    let (used, added) = (&info.non_zero_requested, &pod.non_zero_requests);
    let cpu = left(info.allocatable.milli_cpu, used.milli_cpu.saturating_add(added.milli_cpu));
    let memory = left(info.allocatable.memory / 1024, used.memory.saturating_add(added.memory) / 1024);
    (cpu + memory) / 2
}

/// 100 minus the standard deviation, in percent, of the shares of CPU and memory that would be used.
fn balance(pod: &PodInfo, info: &NodeInfo) -> i64 {
    let share = |capacity: i64, used: i64| if capacity == 0 { 1.0 } else { (used as f64 / capacity as f64).min(1.0) };
    let cpu = share(info.allocatable.milli_cpu, info.requested.milli_cpu.saturating_add(pod.requests.milli_cpu));
    let memory = share(info.allocatable.memory, info.requested.memory.saturating_add(pod.requests.memory));
    let deviation: f64 = (cpu - memory).abs() / 2.0;
    ((1.0 - deviation) * MAX_SCORE as f64) as i64
}
