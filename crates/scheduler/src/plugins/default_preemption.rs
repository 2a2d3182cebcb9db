//! Finds the node where deleting pods of lower priority makes a pod fit at the least cost.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::core::{Selector, SelectorExt};

use super::PLUGINS;
use crate::cache::{Cache, NodeInfo, PodInfo, parse_selector};
use crate::framework::{Filters, FitError, Plugin, PostFilterResult, Preemption};

/// The search ends after this many candidate nodes, or a tenth of all nodes if that is more, unless they all violate a budget.
const MIN_CANDIDATE_NODES: usize = 100;

pub(super) struct DefaultPreemption;

impl Plugin for DefaultPreemption {
    fn name(&self) -> &'static str {
        "DefaultPreemption"
    }

    fn post_filter(&self, pod: &PodInfo, cache: &Cache, error: &FitError) -> Option<PostFilterResult> {
        let not_eligible = |why: &str| format!("preemption: not eligible due to {why}.");
        let spec = pod.pod.spec.as_ref()?;
        Some(if spec.preemption_policy.as_deref() == Some("Never") {
            PostFilterResult::Unschedulable(not_eligible("preemptionPolicy=Never"))
        } else if has_terminating_victims(pod, cache, error) {
            PostFilterResult::Wait(not_eligible("a terminating pod on the nominated node"))
        } else {
            find_preemption(pod, cache, error).map_or_else(PostFilterResult::Unschedulable, PostFilterResult::Preempt)
        })
    }
}

/// Whether pods of lower priority are terminating on the pod's nominated node, and that can still help it.
fn has_terminating_victims(pod: &PodInfo, cache: &Cache, error: &FitError) -> bool {
    let node = pod.nominated_node().filter(|name| error.is_resolvable_on(name)).and_then(|name| cache.node(name));
    node.is_some_and(|node| node.pods.iter().any(|other| other.priority < pod.priority && other.is_terminating()))
}

/// Returns the cheapest preemption, or upstream's message for why there is none.
fn find_preemption(pod: &PodInfo, cache: &Cache, error: &FitError) -> Result<Preemption, String> {
    let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
    let mut best: Option<(Cost, Preemption)> = None;
    let mut budgets = Budgets { cache, by_namespace: HashMap::new() };
    // PreFilter may visit every pod, and usually no pod has a lower priority, so it runs only when needed.
    let (mut candidates, mut filters) = (0, None);
    for node in cache.nodes() {
        if !error.is_resolvable_on(node.name()) {
            *reasons.entry("Preemption is not helpful for scheduling").or_insert(0) += 1;
            continue;
        }
        if candidates >= MIN_CANDIDATE_NODES.max(cache.node_count() / 10) && best.as_ref().is_some_and(|(cost, _)| cost.violations == 0) {
            break;
        }
        if node.pods.iter().any(|other| other.priority < pod.priority)
            && let Ok(filters) = filters.get_or_insert_with(|| Filters::new(PLUGINS, pod, cache))
            && let Some(victims) = select_victims(pod, filters, node, &mut budgets)
        {
            candidates += 1;
            let cost = Cost::of(&victims);
            if best.as_ref().is_none_or(|(lowest, _)| cost < *lowest) {
                let victims = victims.into_iter().map(|victim| victim.pod.clone()).collect();
                best = Some((cost, Preemption { node: node.name().to_owned(), victims }));
            }
        } else {
            *reasons.entry("No preemption victims found for incoming pod").or_insert(0) += 1;
        }
    }
    best.map(|(_, preemption)| preemption).ok_or_else(|| {
        let parts: Vec<String> = reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        format!("preemption: 0/{} nodes are available: {}.", cache.node_count(), parts.join(", "))
    })
}

struct Victim<'a> {
    pod: &'a Arc<PodInfo>,
    violates_budget: bool,
}

fn start_time(pod: &PodInfo) -> Timestamp {
    pod.pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map_or(Timestamp::MAX, |time| time.0)
}

/// A minimal set of lower-priority pods without which `pod` passes every filter on the node. `filters` is left as it was.
fn select_victims<'a>(pod: &PodInfo, filters: &mut Filters<'a>, node: &'a NodeInfo, budgets: &mut Budgets<'a>) -> Option<Vec<Victim<'a>>> {
    let lower = node.pods.iter().filter(|other| other.priority < pod.priority);
    let mut victims: Vec<Victim> = lower.map(|pod| Victim { pod, violates_budget: false }).collect();
    let mut simulated = node.with_only(|other| other.priority >= pod.priority);
    victims.iter().for_each(|victim| filters.count_pod(victim.pod, node, -1));
    let fits_without_all = filters.filter(&simulated).is_ok();
    if fits_without_all {
        // Pods are spared in this order: those that a budget protects, then by priority, then the oldest.
        victims.sort_by_key(|victim| (Reverse(victim.pod.priority), start_time(victim.pod)));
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
    (fits_without_all && !victims.is_empty()).then_some(victims)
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

/// Lower is better. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    violations: usize,
    highest_priority: i32,
    priority_sum: i64,
    victims: usize,
    /// The earliest start among the victims of the highest priority. Later is better.
    earliest_start: Reverse<Timestamp>,
}

impl Cost {
    fn of(victims: &[Victim]) -> Self {
        let pods = || victims.iter().map(|victim| victim.pod);
        let highest_priority = pods().map(|pod| pod.priority).max().unwrap_or(i32::MIN);
        let starts = pods().filter(|pod| pod.priority == highest_priority).map(|pod| start_time(pod));
        Self {
            violations: victims.iter().filter(|victim| victim.violates_budget).count(),
            highest_priority,
            // The offset keeps pods of negative priority from making more victims look cheaper.
            priority_sum: pods().map(|pod| i64::from(pod.priority) - i64::from(i32::MIN)).sum(),
            victims: victims.len(),
            earliest_start: Reverse(starts.min().unwrap_or(Timestamp::MAX)),
        }
    }
}
