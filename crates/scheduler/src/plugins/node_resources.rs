//! The plugins that compare a pod's requests with what is left on a node.

mod scoring;

use std::borrow::Cow;
use std::sync::Arc;

use serde::Deserialize;
use tricorn_client::pod_resources::is_extended;

use self::scoring::{ScoringStrategy, Weights};
use crate::cache::{Cache, NodeInfo, PodInfo, Resources, Template};
use crate::framework::args::{Args, check_name, decode, ensure};
use crate::framework::{ClusterEvent, Plugin, PodChange, PreFilterResult, Rejection, Scorer, filter_with};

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
        matches!(event, ClusterEvent::NodeAllocatable | ClusterEvent::DeviceClass)
    }

    fn requeues_on_pod(&self, change: &PodChange, rejected: &Template) -> bool {
        let Some(old) = change.old else { return false };
        if change.may_allow_preemption_elsewhere(rejected) {
            return true;
        }
        let Some(node) = change.node.filter(|_| change.new.is_none_or(|new| new.requests != old.requests)) else { return false };
        let after_preemption = node.has_pods_below(rejected.priority).then(|| node.with_only(|other| other.priority >= rejected.priority));
        self.demand(rejected, change.cache).fits(after_preemption.as_ref().unwrap_or(node)).is_ok()
    }

    fn pre_filter<'a>(&'a self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let demand = self.demand(pod, cache);
        filter_with(move |info| demand.fits(info))
    }

    fn pre_score<'a>(&'a self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        Some(Scorer::new(self.scoring_strategy.scorer(pod)))
    }
}

/// The requests of one pod that Filter checks.
struct Demand<'a> {
    requests: &'a Resources,
    /// Other resources by name, and whether a DeviceClass provides them.
    others: Vec<(&'a str, i64, bool)>,
}

impl Demand<'_> {
    fn fits(&self, info: &NodeInfo) -> Result<(), Rejection> {
        let mut result = Ok(());
        if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= info.allowed_pods {
            Rejection::unschedulable("Too many pods").add_to(&mut result);
        }
        let mut compare = |reason: &dyn Fn() -> Cow<'static, str>, request: i64, allocatable: i64, requested: i64| {
            if request > 0 && request > allocatable - requested {
                let rejection = if request <= allocatable { Rejection::unschedulable(reason()) } else { Rejection::unresolvable(reason()) };
                rejection.add_to(&mut result);
            }
        };
        let (requests, allocatable, requested) = (self.requests, &info.allocatable, &info.requested);
        compare(&|| "Insufficient cpu".into(), requests.milli_cpu, allocatable.milli_cpu, requested.milli_cpu);
        compare(&|| "Insufficient memory".into(), requests.memory, allocatable.memory, requested.memory);
        compare(&|| "Insufficient ephemeral-storage".into(), requests.ephemeral, allocatable.ephemeral, requested.ephemeral);
        for &(name, request, has_class) in &self.others {
            let amount = |resources: &Resources| resources.others.get(name).copied().unwrap_or(0);
            // DynamicResources provides a resource from a DeviceClass on nodes that have none of it.
            if !has_class || amount(allocatable) > 0 {
                compare(&|| format!("Insufficient {name}").into(), request, amount(allocatable), amount(requested));
            }
        }
        result
    }
}

impl NodeResourcesFit {
    fn demand<'a>(&self, pod: &'a Template, cache: &Cache) -> Demand<'a> {
        let checked = pod.requests.others.iter().filter(|(name, _)| !self.ignores(name));
        let others = checked.map(|(name, request)| (name.as_str(), *request, cache.devices.class_for_resource(name).is_some()));
        Demand { requests: &pod.requests, others: others.collect() }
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
        Some(Scorer::new(self.resources.balance_scorer(pod)))
    }
}
