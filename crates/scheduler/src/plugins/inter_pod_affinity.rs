//! Applies pod affinity and anti-affinity: the terms of the incoming pod, and those of existing pods that select it.

use std::sync::Arc;

use serde::Deserialize;

use crate::cache::{AffinityTerm, Cache, DomainSums, NodeId, NodeInfo, PodInfo, PodSelector, Template, TermKind};
use crate::framework::args::{Args, decode, ensure};
use crate::framework::{ClusterEvent, Filter, MAX_SCORE, Plugin, PodChange, PreFilterResult, Rejection, Scorer};

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct InterPodAffinity {
    /// The weight that an existing pod's required affinity has in the score of a pod that it selects.
    hard_pod_affinity_weight: i64,
    /// A pod without preferred terms of its own is not scored.
    ignore_preferred_terms_of_existing_pods: bool,
}

impl Default for InterPodAffinity {
    fn default() -> Self {
        Self { hard_pod_affinity_weight: 1, ignore_preferred_terms_of_existing_pods: false }
    }
}

impl Plugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        "InterPodAffinity"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        ensure((0..=100).contains(&plugin.hard_pod_affinity_weight), "hardPodAffinityWeight", "must be from 0 to 100")?;
        Ok(Arc::new(plugin))
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        matches!(event, ClusterEvent::NodeLabels | ClusterEvent::NodeRemoved | ClusterEvent::NamespaceLabels)
    }

    fn requeues_on_pod(&self, change: &PodChange, rejected: &Template) -> bool {
        let is_selected = |pod: &PodInfo, terms: &[AffinityTerm]| terms.iter().any(|term| change.cache.selects(&term.selector, pod));
        change.versions().any(|pod| is_selected(pod, &rejected.affinity))
            || change.old.is_some_and(|old| is_selected(old, &rejected.anti_affinity))
            || change.removed().is_some_and(|gone| !gone.anti_affinity.is_empty())
            || change.may_allow_preemption(rejected)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let mut existing_anti_affinity = SumsByKey::new(cache);
        for term in cache.terms_selecting(pod).into_iter().filter(|term| term.kind == TermKind::AntiAffinity) {
            let sums = existing_anti_affinity.of(&term.topology_key);
            term.pods.iter().for_each(|(node, pods)| sums.add(*node, pods));
        }
        if pod.affinity.is_empty() && pod.anti_affinity.is_empty() && existing_anti_affinity.sums.is_empty() {
            return Ok(None);
        }
        let mut anti_affinity = SumsByKey::new(cache);
        for term in &pod.anti_affinity {
            let sums = anti_affinity.of(&term.topology_key);
            cache.count_pods(&term.selector, |node, pods| sums.add(node, pods));
        }
        let (mut affinity, all_terms) = (SumsByKey::new(cache), PodSelector::all_of(&pod.affinity));
        for term in &pod.affinity {
            let sums = affinity.of(&term.topology_key);
            cache.count_pods(&all_terms, |node, pods| sums.add(node, pods));
            // A pod that is only nominated may never arrive, so it satisfies no affinity.
            cache.nominated().filter(|(other, _)| cache.selects(&all_terms, other)).for_each(|(_, node)| sums.add(node, -1));
        }
        let matches_itself = cache.selects(&all_terms, pod);
        Ok(Some(Box::new(AffinityCounts { pod, cache, all_terms, affinity, anti_affinity, existing_anti_affinity, matches_itself })))
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, cache: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        if pod.preferred.is_empty() && self.ignore_preferred_terms_of_existing_pods {
            return None;
        }
        let mut weights = SumsByKey::new(cache);
        for (weight, term) in &pod.preferred {
            let sums = weights.of(&term.topology_key);
            cache.count_pods(&term.selector, |node, pods| sums.add(node, weight * pods));
        }
        for term in cache.terms_selecting(pod) {
            let weight = match term.kind {
                TermKind::Preferred(weight) => weight,
                TermKind::Affinity => self.hard_pod_affinity_weight,
                TermKind::AntiAffinity => continue,
            };
            let sums = weights.of(&term.topology_key);
            term.pods.iter().for_each(|(node, pods)| sums.add(*node, weight * pods));
        }
        (!weights.sums.is_empty()).then(|| Scorer::new(move |node| weights.at(node.id).flatten().sum()).normalized_by(normalize))
    }
}

/// Maps the lowest score to 0 and the highest to [`MAX_SCORE`].
fn normalize(scores: &mut [i64]) {
    let lowest = scores.iter().copied().min().unwrap_or(0);
    let range = scores.iter().copied().max().unwrap_or(0) - lowest;
    scores.iter_mut().for_each(|score| *score = (MAX_SCORE * (*score - lowest)).checked_div(range).unwrap_or(0));
}

/// Sums for the domains of a few topology keys.
struct SumsByKey<'a> {
    cache: &'a Cache,
    sums: Vec<(String, DomainSums)>,
}

impl<'a> SumsByKey<'a> {
    fn new(cache: &'a Cache) -> Self {
        Self { cache, sums: Vec::new() }
    }

    fn of(&mut self, key: &str) -> &mut DomainSums {
        let at = self.sums.iter().position(|(known, _)| known == key).unwrap_or_else(|| {
            self.sums.push((key.to_owned(), DomainSums::new(self.cache.nodes.topology(key))));
            self.sums.len() - 1
        });
        &mut self.sums[at].1
    }

    /// For each key, the sum of the node's domain, or `None` if the node lacks the key.
    fn at(&self, node: NodeId) -> impl Iterator<Item = Option<i64>> {
        self.sums.iter().map(move |(_, sums)| sums.get(node))
    }

    fn has_pods_near(&self, node: NodeId) -> bool {
        self.at(node).flatten().any(|pods| pods > 0)
    }
}

/// The Filter state: per topology domain, the number of existing pods that affect the incoming pod.
struct AffinityCounts<'a> {
    pod: &'a PodInfo,
    cache: &'a Cache,
    /// Selects the pods that match all of its required affinity terms.
    all_terms: PodSelector,
    /// Pods that `all_terms` selects.
    affinity: SumsByKey<'a>,
    /// Pods that match one of its required anti-affinity terms.
    anti_affinity: SumsByKey<'a>,
    /// Pods whose required anti-affinity selects it.
    existing_anti_affinity: SumsByKey<'a>,
    /// Whether the incoming pod matches its own affinity terms, and so may be the first pod of its group.
    matches_itself: bool,
}

impl<'a> Filter<'a> for AffinityCounts<'a> {
    fn count_pod(&mut self, other: &PodInfo, node: &'a NodeInfo, delta: i64) {
        let (pod, cache) = (self.pod, self.cache);
        for term in other.anti_affinity.iter().filter(|term| cache.selects(&term.selector, pod)) {
            self.existing_anti_affinity.of(&term.topology_key).add(node.id, delta);
        }
        for term in pod.anti_affinity.iter().filter(|term| cache.selects(&term.selector, other)) {
            self.anti_affinity.of(&term.topology_key).add(node.id, delta);
        }
        if !pod.affinity.is_empty() && cache.selects(&self.all_terms, other) && cache.pod(&other.key).is_some() {
            pod.affinity.iter().for_each(|term| self.affinity.of(&term.topology_key).add(node.id, delta));
        }
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let is_first = || self.matches_itself && self.affinity.sums.iter().all(|(_, sums)| sums.total == 0);
        if !self.affinity.at(node.id).all(|pods| pods.is_some_and(|pods| pods > 0 || is_first())) {
            return Err(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
        }
        if self.anti_affinity.has_pods_near(node.id) {
            return Err(Rejection::unschedulable("node(s) didn't match pod anti-affinity rules"));
        }
        if self.existing_anti_affinity.has_pods_near(node.id) {
            return Err(Rejection::unschedulable("node(s) didn't satisfy existing pods anti-affinity rules"));
        }
        Ok(())
    }
}
