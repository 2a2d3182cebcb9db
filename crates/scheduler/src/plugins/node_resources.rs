//! The plugins that compare a pod's requests with what is left on a node.

mod scoring;

use std::sync::Arc;

use serde::Deserialize;
use tricorn_client::pod_resources::is_extended;

use self::scoring::{ScoringStrategy, Weights};
use crate::cache::{Cache, NodeInfo, PodInfo, Resources};
use crate::framework::args::{Args, check_name, decode, ensure};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, Scorer, filter_with};

/// Rejects nodes without capacity for the pod, and by default prefers those with more left.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct NodeResourcesFit {
    /// Extended resources that Filter does not check, by name and by the part of the name before the slash.
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: ScoringStrategy,
}

impl Plugin for NodeResourcesFit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        for (at, name) in plugin.ignored_resources.iter().enumerate() {
            let path = format!("ignoredResources[{at}]");
            check_name(name, &path)?;
            ensure(is_extended(name), &path, "only an extended resource, such as example.com/gpu, can be ignored")?;
        }
        for (at, group) in plugin.ignored_resource_groups.iter().enumerate() {
            let path = format!("ignoredResourceGroups[{at}]");
            check_name(group, &path)?;
            ensure(!group.contains('/'), &path, "must be the part of a resource's name before the slash")?;
        }
        plugin.scoring_strategy.check().map_err(|error| format!("scoringStrategy.{error}"))?;
        Ok(Arc::new(plugin))
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        matches!(event, ClusterEvent::NodeAllocatable | ClusterEvent::PodRemoved | ClusterEvent::PodResized | ClusterEvent::DeviceClass)
    }

    fn pre_filter<'a>(&'a self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        filter_with(|info| self.fits(pod, info, cache))
    }

    fn pre_score<'a>(&'a self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        Some(Scorer::new(|info| self.scoring_strategy.score(pod, info)))
    }
}

impl NodeResourcesFit {
    fn fits(&self, pod: &PodInfo, info: &NodeInfo, cache: &Cache) -> Result<(), Rejection> {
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
        for (name, request) in requests.others.iter().filter(|(name, _)| !self.ignores(name)) {
            let amount = |resources: &Resources| resources.others.get(name).copied().unwrap_or(0);
            // DynamicResources provides a resource from a DeviceClass on nodes that have none of it.
            if amount(allocatable) > 0 || cache.devices.class_for_resource(name).is_none() {
                compare(name, *request, amount(allocatable), amount(requested));
            }
        }
        rejection.reasons.is_empty().ok_or(rejection)
    }

    fn ignores(&self, name: &str) -> bool {
        let is_in = |group: &String| name.split_once('/').is_some_and(|(own, _)| own == group) && is_extended(name);
        self.ignored_resources.iter().any(|ignored| ignored == name) || self.ignored_resource_groups.iter().any(is_in)
    }
}

/// Prefers nodes on which the pod evens out the shares of CPU and memory that are in use.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct NodeResourcesBalancedAllocation {
    resources: Weights,
}

impl Plugin for NodeResourcesBalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        plugin.resources.check(1)?;
        Ok(Arc::new(plugin))
    }

    fn pre_score<'a>(&'a self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        Some(Scorer::new(|info| self.resources.balance_score(pod, info)))
    }
}
