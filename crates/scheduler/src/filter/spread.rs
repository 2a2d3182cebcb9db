//! Hard topology spread constraints: no domain may be ahead of the emptiest one by more than the skew.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::Node;
use kube::core::SelectorExt;

use crate::cluster::{Cluster, NodeInfo};
use crate::fit_error::{Check, Rejection};
use crate::pod_info::{PodInfo, Spread};
use crate::terms::{labels, matches_demands, untolerated};

/// How many matching pods each domain of one constraint has.
struct Skew<'a> {
    constraint: &'a Spread,
    counts: HashMap<&'a str, i64>,
    /// The same, the emptiest domain first.
    by_count: BTreeSet<(i64, &'a str)>,
    /// 1 if the pod itself counts, once placed.
    own: i64,
}

impl<'a> Skew<'a> {
    fn add(&mut self, domain: &'a str, pods: i64) {
        let count = self.counts.entry(domain).or_insert(0);
        self.by_count.remove(&(*count, domain));
        *count += pods;
        self.by_count.insert((*count, domain));
    }

    fn fewest(&self) -> i64 {
        let are_enough = self.constraint.min_domains.is_none_or(|least| self.counts.len() >= least);
        self.by_count.first().filter(|_| are_enough).map_or(0, |(count, _)| *count)
    }
}

/// All hard constraints of one pod.
pub(super) struct Skews<'a> {
    pod: &'a PodInfo,
    all: Vec<Skew<'a>>,
}

/// Whether a node's pods count for a constraint of `pod`.
pub(crate) fn is_counted(constraint: &Spread, pod: &PodInfo, node: &Node) -> bool {
    (!constraint.honors_affinity || matches_demands(&pod.pod, node))
        && (!constraint.honors_taints || untolerated(node, &pod.pod, &["NoSchedule", "NoExecute"]).is_none())
}

/// Whether a constraint of `pod` is about `other`.
fn is_about(constraint: &Spread, pod: &PodInfo, other: &PodInfo) -> bool {
    let is_selected = || constraint.selector.as_ref().is_some_and(|selector| selector.matches(other.labels()));
    other.namespace() == pod.namespace() && other.pod.metadata.deletion_timestamp.is_none() && is_selected()
}

/// Pods on a node that a constraint of `pod` counts.
pub(crate) fn counts_for(constraint: &Spread, pod: &PodInfo, info: &NodeInfo) -> i64 {
    info.pods.iter().map(|other| i64::from(is_about(constraint, pod, other))).sum()
}

impl<'a> Skews<'a> {
    pub(super) fn new(pod: &'a PodInfo, cluster: &'a Cluster) -> Self {
        let skew = |constraint: &'a Spread| {
            let own = constraint.selector.as_ref().is_some_and(|selector| selector.matches(pod.labels()));
            Skew { constraint, counts: HashMap::new(), by_count: BTreeSet::new(), own: i64::from(own) }
        };
        let mut skews = Self { pod, all: pod.spread.iter().filter(|constraint| constraint.hard).map(skew).collect() };
        if !skews.all.is_empty() {
            for info in cluster.nodes() {
                let Some(node) = &info.node else { continue };
                skews.add(node, |constraint| counts_for(constraint, pod, info));
            }
        }
        skews
    }

    /// See [`super::Filters::count`].
    pub(super) fn count(&mut self, other: &PodInfo, node: &'a Node, by: i64) {
        let pod = self.pod;
        self.add(node, |constraint| if is_about(constraint, pod, other) { by } else { 0 });
    }

    /// Adds pods to the domains of a node, if it is in one of every constraint.
    fn add(&mut self, node: &'a Node, pods: impl Fn(&Spread) -> i64) {
        if !self.all.iter().all(|skew| labels(node).contains_key(&skew.constraint.topology_key)) {
            return;
        }
        for skew in self.all.iter_mut().filter(|skew| is_counted(skew.constraint, self.pod, node)) {
            if let Some(domain) = labels(node).get(&skew.constraint.topology_key) {
                skew.add(domain, pods(skew.constraint));
            }
        }
    }

    pub(super) fn check(&self, node: &Node) -> Result<(), Rejection> {
        for skew in &self.all {
            let Some(domain) = labels(node).get(&skew.constraint.topology_key) else {
                let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
                return Err(Rejection::new(Check::PodTopologySpread, reason, false));
            };
            let present = skew.counts.get(domain.as_str()).copied().unwrap_or(0);
            if present + skew.own - skew.fewest() > skew.constraint.max_skew {
                let reason = "node(s) didn't match pod topology spread constraints";
                return Err(Rejection::new(Check::PodTopologySpread, reason, true));
            }
        }
        Ok(())
    }
}
