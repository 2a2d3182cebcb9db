//! Finds the nodes where deleting pods of lower priority makes a pod fit.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::{Selector, SelectorExt};
use serde::Deserialize;

use crate::cache::{Cache, NodeId, NodeInfo, PodInfo, parse_selector};
use crate::framework::args::{Args, decode, ensure};
use crate::framework::{Filters, FitError, Plugin, PostFilterResult, Preemption, Profile, Rejection};

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// The search ends once it has both this percentage and this number of candidate nodes, unless they all violate a budget.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct DefaultPreemption {
    min_candidate_nodes_percentage: usize,
    min_candidate_nodes_absolute: usize,
}

impl Default for DefaultPreemption {
    fn default() -> Self {
        Self { min_candidate_nodes_percentage: 10, min_candidate_nodes_absolute: 100 }
    }
}

impl Plugin for DefaultPreemption {
    fn name(&self) -> &'static str {
        "DefaultPreemption"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        let (percentage, absolute) = (plugin.min_candidate_nodes_percentage, plugin.min_candidate_nodes_absolute);
        ensure(percentage <= 100, "minCandidateNodesPercentage", "must be from 0 to 100")?;
        ensure(percentage > 0 || absolute > 0, "minCandidateNodesAbsolute", "cannot be 0 while minCandidateNodesPercentage is 0")?;
        Ok(Arc::new(plugin))
    }

    fn post_filter(&self, profile: &Profile, pod: &PodInfo, cache: &Cache, error: &FitError) -> Option<PostFilterResult> {
        let not_eligible = |why: &str| format!("preemption: not eligible due to {why}.");
        let spec = pod.pod.spec.as_ref()?;
        Some(if spec.preemption_policy.as_deref() == Some("Never") {
            PostFilterResult::Unschedulable(not_eligible("preemptionPolicy=Never"))
        } else if has_terminating_victims(pod, cache, error) {
            PostFilterResult::Wait(not_eligible("a terminating pod on the nominated node"))
        } else {
            let wanted = self.min_candidate_nodes_absolute.max(error.resolvable_nodes().len() * self.min_candidate_nodes_percentage / 100);
            find_candidates(profile, pod, cache, error, wanted).map_or_else(PostFilterResult::Unschedulable, PostFilterResult::Preempt)
        })
    }
}

/// Whether preempted pods of lower priority are terminating on the pod's nominated node, and that can still help it. A pod that was deleted
/// for another reason does not count, since it may be stuck and the pod would wait for ever.
fn has_terminating_victims(pod: &PodInfo, cache: &Cache, error: &FitError) -> bool {
    let was_preempted = |other: &PodInfo| {
        let mut conditions = other.pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|it| it.type_ == "DisruptionTarget" && it.status == "True" && it.reason.as_deref() == Some("PreemptionByScheduler"))
    };
    let node = pod.nominated_node().and_then(|name| cache.node(name)).filter(|node| error.resolvable_nodes().contains(&node.id));
    node.is_some_and(|node| node.pods.iter().any(|other| other.priority < pod.priority && other.is_terminating() && was_preempted(other)))
}

/// Returns at least one way to preempt, or upstream's message for why there is none.
fn find_candidates(profile: &Profile, pod: &PodInfo, cache: &Cache, error: &FitError, wanted: usize) -> Result<Vec<Preemption>, String> {
    let (mut candidates, mut failures): (Vec<Preemption>, _) = (Vec::new(), FitError::new(cache.node_count()));
    let mut budgets = Budgets { cache, by_namespace: HashMap::new() };
    let resolvable = error.resolvable_nodes();
    let mut with_victims: Vec<NodeId> = resolvable.iter().copied().filter(|id| cache.nodes.at(*id).has_pods_below(pod.priority)).collect();
    with_victims.sort_unstable();
    failures.count("Preemption is not helpful for scheduling".into(), cache.node_count() - resolvable.len());
    failures.count(NO_VICTIMS.into(), resolvable.len() - with_victims.len());
    // Usually no pod has a lower priority, so PreFilter runs only when needed.
    let (mut filters, mut has_harmless_candidate) = (None, false);
    for id in cache.nodes.ids().iter().filter(|id| with_victims.binary_search(id).is_ok()) {
        if candidates.len() >= wanted && has_harmless_candidate {
            break;
        }
        let node = cache.nodes.at(*id);
        let victims = match filters.get_or_insert_with(|| Filters::new(profile, pod, cache)) {
            Ok(filters) => select_victims(pod, filters, node, &mut budgets),
            Err(_) => Err(Rejection::unresolvable(NO_VICTIMS)),
        };
        has_harmless_candidate |= victims.as_ref().is_ok_and(|victims| !victims.iter().any(|victim| victim.violates_budget));
        match victims {
            Ok(victims) => candidates.push(Preemption {
                node: node.name().to_owned(),
                violations: victims.iter().filter(|victim| victim.violates_budget).count(),
                victims: victims.into_iter().map(|victim| victim.pod.clone()).collect(),
            }),
            Err(rejection) => failures.record(node.id, "DefaultPreemption", rejection),
        }
    }
    if candidates.is_empty() { Err(format!("preemption: {failures}")) } else { Ok(candidates) }
}

struct Victim<'a> {
    pod: &'a Arc<PodInfo>,
    violates_budget: bool,
}

/// A minimal set of lower-priority pods without which `pod` passes every filter on the node. `filters` is left as it was.
fn select_victims<'a>(
    pod: &PodInfo,
    filters: &mut Filters<'a>,
    node: &'a NodeInfo,
    budgets: &mut Budgets<'a>,
) -> Result<Vec<Victim<'a>>, Rejection> {
    let lower = node.pods.iter().filter(|other| other.priority < pod.priority);
    let mut victims: Vec<Victim> = lower.map(|pod| Victim { pod, violates_budget: false }).collect();
    let mut simulated = node.with_only(|other| other.priority >= pod.priority);
    victims.iter().for_each(|victim| filters.count_pod(victim.pod, node, -1));
    let without_all = filters.filter(&simulated);
    if without_all.is_ok() {
        // Pods are spared in this order: those that a budget protects, then by priority, then the oldest.
        victims.sort_by_key(|victim| (Reverse(victim.pod.priority), victim.pod.start_time()));
        budgets.mark_violations(&mut victims);
        victims.sort_by_key(|victim| !victim.violates_budget);
        victims.retain(|victim| {
            simulated.add_pod(victim.pod.clone());
            filters.count_pod(victim.pod, node, 1);
            let is_victim = filters.filter(&simulated).is_err();
            if is_victim {
                simulated.remove_pod(victim.pod);
                filters.count_pod(victim.pod, node, -1);
            }
            is_victim
        });
    }
    victims.iter().for_each(|victim| filters.count_pod(victim.pod, node, 1));
    without_all.map_err(|(_, rejection)| rejection)?;
    if victims.is_empty() { Err(Rejection::unresolvable(NO_VICTIMS)) } else { Ok(victims) }
}

/// PodDisruptionBudgets with their selectors, which are parsed when a namespace is first needed.
struct Budgets<'a> {
    cache: &'a Cache,
    by_namespace: HashMap<&'a str, Vec<(Selector, &'a PodDisruptionBudget)>>,
}

impl<'a> Budgets<'a> {
    /// Marks the pods whose deletion would exceed a budget, if all were deleted in this order.
    fn mark_violations(&mut self, victims: &mut [Victim<'a>]) {
        let mut disruptions: HashMap<(&str, usize), i32> = HashMap::new();
        for victim in victims {
            let (pod, namespace) = (victim.pod, victim.pod.key.namespace.as_str());
            let budgets = self.by_namespace.entry(namespace).or_insert_with(|| {
                let all = self.cache.budgets.in_namespace(namespace);
                all.filter_map(|budget| Some((parse_selector(budget.spec.as_ref()?.selector.as_ref())?, budget.as_ref()))).collect()
            });
            for (index, (_, budget)) in budgets.iter().enumerate().filter(|(_, (selector, _))| selector.matches(pod.labels())) {
                let status = budget.status.as_ref();
                // The budget has already counted a pod that is being evicted.
                if status.and_then(|status| status.disrupted_pods.as_ref()).is_some_and(|pods| pods.contains_key(&pod.key.name)) {
                    continue;
                }
                let used = disruptions.entry((namespace, index)).or_insert(0);
                *used += 1;
                victim.violates_budget |= *used > status.and_then(|status| status.disruptions_allowed).unwrap_or(0);
            }
        }
    }
}
