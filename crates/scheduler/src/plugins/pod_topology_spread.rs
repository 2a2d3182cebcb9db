//! Applies topology spread constraints: `DoNotSchedule` as a filter, and `ScheduleAnyway` as a score.

mod defaults;

use std::sync::Arc;

use tricorn_client::scheduling::find_untolerated_taint;

use self::defaults::Defaults;
use crate::cache::{Cache, DomainSums, NodeId, NodeInfo, NodeMatcher, PodInfo, SpreadConstraint, Template};
use crate::framework::args::{Args, decode};
use crate::framework::{ClusterEvent, Filter, MAX_SCORE, Plugin, PodChange, PreFilterResult, Rejection, Scorer};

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
        matches!(event, ClusterEvent::NodeLabels | ClusterEvent::NodeTaints | ClusterEvent::NodeRemoved)
    }

    fn requeues_on_pod(&self, change: &PodChange, rejected: &Template) -> bool {
        let counts_it = |constraint: &SpreadConstraint| change.versions().any(|pod| change.cache.selects(&constraint.selector, pod));
        // The selector of the profile's constraints is not part of the template.
        rejected.spread.is_empty()
            || rejected.spread.iter().any(|constraint| constraint.hard && counts_it(constraint))
            || change.may_allow_preemption(rejected)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let constraints = self.constraints(pod, cache, true);
        if constraints.is_empty() {
            return Ok(None);
        }
        let inclusion = NodeInclusion::new(pod, cache);
        let topologies: Vec<_> = constraints.iter().map(|constraint| cache.nodes.topology(&constraint.topology_key)).collect();
        let count = |(constraint, topology): (SpreadConstraint, &Arc<_>)| {
            // Only nodes that have the topology keys of all constraints count.
            let has_keys = |node: NodeId| topologies.iter().all(|topology| topology.domain(node).is_some());
            let nodes = cache.nodes.ids().iter().copied().filter(|node| has_keys(*node) && inclusion.includes(&constraint, *node));
            let nodes: Vec<NodeId> = nodes.collect();
            DomainCounts::new(constraint, DomainSums::new(Arc::clone(topology)), &nodes, pod, cache)
        };
        Ok(Some(Box::new(SpreadCounts { cache, all: constraints.into_iter().zip(&topologies).map(count).collect() })))
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, cache: &'a Cache, feasible: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        // The built-in constraints must work in a cluster whose nodes have no zone.
        let is_default = pod.spread.is_empty() && self.0.is_built_in();
        let constraints = self.constraints(pod, cache, false);
        if constraints.is_empty() {
            return None;
        }
        let mut counts: Vec<_> =
            constraints.iter().map(|constraint| DomainSums::new(cache.nodes.topology(&constraint.topology_key))).collect();
        let is_ignored = move |node: NodeId, counts: &[DomainSums]| !is_default && counts.iter().any(|counts| counts.get(node).is_none());
        let scored: Vec<NodeId> = feasible.iter().map(|node| node.id).filter(|node| !is_ignored(*node, &counts)).collect();
        let (inclusion, is_scored) = (NodeInclusion::new(pod, cache), Flags::of(scored.iter().map(|node| *node as usize)));
        let mut weights = Vec::new();
        for (constraint, counts) in constraints.iter().zip(&mut counts) {
            // Each hostname is one node, so other nodes do not matter.
            let is_by_node = constraint.topology_key == HOSTNAME;
            cache.count_pods(&constraint.selector, |node, pods| {
                if (!is_by_node || is_scored.has(node as usize)) && inclusion.includes(constraint, node) {
                    counts.add(node, pods);
                }
            });
            // A key with many domains has few pods in each, so one pod weighs more there.
            let domains = Flags::of(scored.iter().filter_map(|node| counts.topology.domain(*node)));
            weights.push(((domains.count as f64 + 2.0).ln(), (constraint.max_skew - 1) as f64));
        }
        let score = move |node: &NodeInfo| {
            if is_ignored(node.id, &counts) {
                return IGNORED;
            }
            let terms =
                counts.iter().zip(&weights).filter_map(|(counts, (weight, skew))| Some(counts.get(node.id)? as f64 * weight + skew));
            terms.sum::<f64>().round() as i64
        };
        Some(Scorer::new(score).normalized_by(normalize))
    }
}

/// A set of small integers.
struct Flags {
    flags: Vec<bool>,
    count: usize,
}

impl Flags {
    fn of(members: impl Iterator<Item = usize> + Clone) -> Self {
        let mut flags = vec![false; members.clone().max().map_or(0, |last| last + 1)];
        let count = members.filter(|member| !std::mem::replace(&mut flags[*member], true)).count();
        Self { flags, count }
    }

    fn has(&self, member: usize) -> bool {
        self.flags.get(member) == Some(&true)
    }
}

/// Applies the node inclusion policies of one pod's constraints.
struct NodeInclusion<'a> {
    pod: &'a PodInfo,
    cache: &'a Cache,
    affinity: Option<Arc<NodeMatcher>>,
}

impl<'a> NodeInclusion<'a> {
    fn new(pod: &'a PodInfo, cache: &'a Cache) -> Self {
        Self { pod, cache, affinity: cache.node_affinity(pod) }
    }

    /// Whether the node's pods count.
    fn includes(&self, constraint: &SpreadConstraint, node: NodeId) -> bool {
        let node = self.cache.nodes.at(node);
        let is_tolerated = || !node.has_taints || find_untolerated_taint(&node.node, &self.pod.pod, &["NoSchedule", "NoExecute"]).is_none();
        (!constraint.honors_affinity || self.affinity.as_ref().is_none_or(|affinity| affinity.matches(node)))
            && (!constraint.honors_taints || is_tolerated())
    }
}

/// The number of matching pods in each domain of one hard constraint.
struct DomainCounts {
    constraint: SpreadConstraint,
    /// The nodes whose pods count.
    nodes: Flags,
    counts: DomainSums,
    /// By number of pods, how many of the domains of `nodes` have it.
    histogram: Vec<u32>,
    /// The count of the emptiest of those domains.
    minimum: usize,
    /// Whether there are at least `minDomains`.
    has_enough_domains: bool,
    /// 1 if the incoming pod matches the constraint itself.
    incoming: i64,
}

impl DomainCounts {
    fn new(constraint: SpreadConstraint, mut counts: DomainSums, included: &[NodeId], pod: &PodInfo, cache: &Cache) -> Self {
        let nodes = Flags::of(included.iter().map(|node| *node as usize));
        cache.count_pods(&constraint.selector, |node, pods| {
            if nodes.has(node as usize) {
                counts.add(node, pods);
            }
        });
        let domains = Flags::of(included.iter().filter_map(|node| counts.topology.domain(*node)));
        let mut histogram = vec![0; counts.sums.iter().max().map_or(0, |most| *most as usize) + 1];
        for (_, pods) in counts.sums.iter().enumerate().filter(|(domain, _)| domains.has(*domain)) {
            histogram[*pods as usize] += 1;
        }
        Self {
            minimum: histogram.iter().position(|domains| *domains > 0).unwrap_or(0),
            has_enough_domains: constraint.min_domains.is_none_or(|least| domains.count >= least),
            incoming: i64::from(cache.selects(&constraint.selector, pod)),
            constraint,
            nodes,
            counts,
            histogram,
        }
    }

    /// Adds or removes one pod.
    fn add(&mut self, node: NodeId, delta: i64) {
        let Some(old) = self.counts.get(node).filter(|_| self.nodes.has(node as usize)) else { return };
        let (old, new) = (old as usize, (old + delta) as usize);
        self.counts.add(node, delta);
        self.histogram.resize(self.histogram.len().max(new + 1), 0);
        self.histogram[old] -= 1;
        self.histogram[new] += 1;
        if new < self.minimum || self.histogram[self.minimum] == 0 {
            self.minimum = new;
        }
    }
}

/// The Filter state: the counts of all hard constraints of one pod.
struct SpreadCounts<'a> {
    cache: &'a Cache,
    all: Vec<DomainCounts>,
}

impl<'a> Filter<'a> for SpreadCounts<'a> {
    fn count_pod(&mut self, other: &PodInfo, node: &'a NodeInfo, delta: i64) {
        self.all.iter_mut().filter(|skew| self.cache.selects(&skew.constraint.selector, other)).for_each(|skew| skew.add(node.id, delta));
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        for skew in &self.all {
            let Some(pods) = skew.counts.get(node.id) else {
                return Err(Rejection::unresolvable("node(s) didn't match pod topology spread constraints (missing required label)"));
            };
            let global_minimum = if skew.has_enough_domains { skew.minimum as i64 } else { 0 };
            if pods + skew.incoming - global_minimum > skew.constraint.max_skew {
                return Err(Rejection::unschedulable("node(s) didn't match pod topology spread constraints"));
            }
        }
        Ok(())
    }
}

/// Gives [`MAX_SCORE`] to the nodes with the fewest matching pods, and 0 to ignored nodes.
fn normalize(scores: &mut [i64]) {
    let valid = || scores.iter().copied().filter(|score| *score != IGNORED);
    let (lowest, highest) = (valid().min().unwrap_or(0), valid().max().unwrap_or(0));
    for score in scores {
        *score = if *score == IGNORED { 0 } else { (MAX_SCORE * (highest + lowest - *score)).checked_div(highest).unwrap_or(MAX_SCORE) };
    }
}
