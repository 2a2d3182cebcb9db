//! Applies topology spread constraints: `DoNotSchedule` as a filter, and `ScheduleAnyway` as a score.

mod defaults;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use kube::core::SelectorExt;
use tricorn_client::scheduling::{find_untolerated_taint, matches_node_affinity};

use self::defaults::Defaults;
use crate::cache::{Cache, NodeInfo, PodInfo, SpreadConstraint};
use crate::framework::args::{Args, decode};
use crate::framework::{ClusterEvent, Filter, MAX_SCORE, Plugin, PreFilterResult, Rejection, Scorer};

const HOSTNAME: &str = "kubernetes.io/hostname";
/// The raw score of a node that lacks a topology key. Other raw scores are not negative.
const IGNORED: i64 = -1;

#[derive(Default)]
pub(super) struct PodTopologySpread(Defaults);

impl PodTopologySpread {
    /// The pod's hard or soft constraints. If it has neither, they are the profile's.
    fn constraints(&self, pod: &PodInfo, cache: &Cache, hard: bool) -> Vec<SpreadConstraint> {
        if pod.spread.is_empty() {
            return self.0.constraints(pod, cache, hard);
        }
        pod.spread.iter().filter(|constraint| constraint.hard == hard).cloned().collect()
    }
}

impl Plugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        "PodTopologySpread"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let defaults: Defaults = decode(args)?;
        defaults.check()?;
        Ok(Arc::new(Self(defaults)))
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        use ClusterEvent::{NodeLabels, NodeRemoved, NodeTaints, PodAssigned, PodRemoved};
        matches!(event, NodeLabels | NodeTaints | NodeRemoved | PodAssigned | PodRemoved)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let hard = self.constraints(pod, cache, true).into_iter();
        let mut spread_counts = SpreadCounts { pod, all: hard.map(|constraint| DomainCounts::new(constraint, pod)).collect() };
        if spread_counts.all.is_empty() {
            return Ok(None);
        }
        cache.nodes().for_each(|node| spread_counts.add(node, |constraint| matching_pods(constraint, pod, node)));
        Ok(Some(Box::new(spread_counts)))
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, cache: &'a Cache, feasible: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        // The built-in constraints must work in a cluster whose nodes have no zone.
        let is_default = pod.spread.is_empty() && self.0.is_built_in();
        let constraints = self.constraints(pod, cache, false);
        if constraints.is_empty() {
            return None;
        }
        let is_ignored = move |node: &NodeInfo, constraints: &[SpreadConstraint]| {
            !is_default && !constraints.iter().all(|constraint| node.labels().contains_key(&constraint.topology_key))
        };
        let scored: Vec<&NodeInfo> = feasible.iter().copied().filter(|node| !is_ignored(node, &constraints)).collect();
        let counts: Vec<_> = constraints.iter().map(|constraint| count_by_domain(constraint, pod, cache, &scored)).collect();
        // A key with many domains has few pods in each, so one pod weighs more there.
        let weights: Vec<f64> = counts.iter().map(|counts| (counts.len() as f64 + 2.0).ln()).collect();
        let score = move |node: &NodeInfo| {
            if is_ignored(node, &constraints) {
                return IGNORED;
            }
            let terms = constraints.iter().zip(&counts).zip(&weights).filter_map(|((constraint, counts), weight)| {
                Some(*counts.get(domain(constraint, node)?)? as f64 * weight + (constraint.max_skew - 1) as f64)
            });
            terms.sum::<f64>().round() as i64
        };
        Some(Scorer::new(score).normalized_by(normalize))
    }
}

fn domain<'a>(constraint: &SpreadConstraint, node: &'a NodeInfo) -> Option<&'a str> {
    node.labels().get(&constraint.topology_key).map(String::as_str)
}

/// Whether the constraint's node inclusion policies let the node's pods count.
fn includes_node(constraint: &SpreadConstraint, pod: &PodInfo, node: &NodeInfo) -> bool {
    (!constraint.honors_affinity || matches_node_affinity(&pod.pod, &node.node))
        && (!constraint.honors_taints || find_untolerated_taint(&node.node, &pod.pod, &["NoSchedule", "NoExecute"]).is_none())
}

/// Whether a constraint of `pod` counts `other`.
fn selects(constraint: &SpreadConstraint, pod: &PodInfo, other: &PodInfo) -> bool {
    let matches_labels = || constraint.selector.as_ref().is_some_and(|selector| selector.matches(other.labels()));
    other.key.namespace == pod.key.namespace && !other.is_terminating() && matches_labels()
}

fn matching_pods(constraint: &SpreadConstraint, pod: &PodInfo, node: &NodeInfo) -> i64 {
    node.pods.iter().map(|other| i64::from(selects(constraint, pod, other))).sum()
}

/// The number of matching pods in each domain of one hard constraint.
struct DomainCounts<'a> {
    constraint: SpreadConstraint,
    counts: HashMap<&'a str, i64>,
    /// The same counts, ordered so that the emptiest domain comes first.
    by_count: BTreeSet<(i64, &'a str)>,
    /// 1 if the incoming pod matches the constraint itself.
    incoming: i64,
}

impl<'a> DomainCounts<'a> {
    fn new(constraint: SpreadConstraint, pod: &PodInfo) -> Self {
        Self { incoming: i64::from(selects(&constraint, pod, pod)), constraint, counts: HashMap::new(), by_count: BTreeSet::new() }
    }

    fn add(&mut self, domain: &'a str, pods: i64) {
        let count = self.counts.entry(domain).or_insert(0);
        self.by_count.remove(&(*count, domain));
        *count += pods;
        self.by_count.insert((*count, domain));
    }

    /// The count of the emptiest domain, or 0 while there are fewer domains than `minDomains`.
    fn global_minimum(&self) -> i64 {
        let has_enough_domains = self.constraint.min_domains.is_none_or(|least| self.counts.len() >= least);
        self.by_count.first().filter(|_| has_enough_domains).map_or(0, |(count, _)| *count)
    }
}

/// The Filter state: the counts of all hard constraints of one pod.
struct SpreadCounts<'a> {
    pod: &'a PodInfo,
    all: Vec<DomainCounts<'a>>,
}

impl<'a> SpreadCounts<'a> {
    /// Adds pods to the node's domains, if it has the topology keys of all constraints.
    fn add(&mut self, node: &'a NodeInfo, pods: impl Fn(&SpreadConstraint) -> i64) {
        if self.all.iter().any(|skew| domain(&skew.constraint, node).is_none()) {
            return;
        }
        for skew in self.all.iter_mut().filter(|skew| includes_node(&skew.constraint, self.pod, node)) {
            if let Some(domain) = domain(&skew.constraint, node) {
                skew.add(domain, pods(&skew.constraint));
            }
        }
    }
}

impl<'a> Filter<'a> for SpreadCounts<'a> {
    fn count_pod(&mut self, other: &PodInfo, node: &'a NodeInfo, delta: i64) {
        let pod = self.pod;
        self.add(node, |constraint| if selects(constraint, pod, other) { delta } else { 0 });
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        for skew in &self.all {
            let Some(domain) = domain(&skew.constraint, node) else {
                return Err(Rejection::unresolvable("node(s) didn't match pod topology spread constraints (missing required label)"));
            };
            if skew.counts.get(domain).unwrap_or(&0) + skew.incoming - skew.global_minimum() > skew.constraint.max_skew {
                return Err(Rejection::unschedulable("node(s) didn't match pod topology spread constraints"));
            }
        }
        Ok(())
    }
}

/// The number of matching pods in each domain that has one of the `scored` nodes.
fn count_by_domain<'a>(constraint: &SpreadConstraint, pod: &PodInfo, cache: &'a Cache, scored: &[&'a NodeInfo]) -> HashMap<&'a str, i64> {
    let mut counts: HashMap<&str, i64> = scored.iter().filter_map(|node| Some((domain(constraint, node)?, 0))).collect();
    let mut count = |node: &NodeInfo| {
        if let Some(count) = domain(constraint, node).and_then(|domain| counts.get_mut(domain))
            && includes_node(constraint, pod, node)
        {
            *count += matching_pods(constraint, pod, node);
        }
    };
    // Each hostname is one node, so the other nodes need not be visited.
    if constraint.topology_key == HOSTNAME {
        scored.iter().for_each(|node| count(node));
    } else {
        cache.nodes().for_each(count);
    }
    counts
}

/// Gives [`MAX_SCORE`] to the nodes with the fewest matching pods, and 0 to ignored nodes.
fn normalize(scores: &mut [i64]) {
    let valid = || scores.iter().copied().filter(|score| *score != IGNORED);
    let (lowest, highest) = (valid().min().unwrap_or(0), valid().max().unwrap_or(0));
    for score in scores {
        *score = if *score == IGNORED { 0 } else { (MAX_SCORE * (highest + lowest - *score)).checked_div(highest).unwrap_or(MAX_SCORE) };
    }
}
