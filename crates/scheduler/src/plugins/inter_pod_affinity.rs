//! Applies pod affinity and anti-affinity: the terms of the incoming pod, and those of existing pods that select it.

use std::collections::HashMap;
use std::sync::Arc;

use serde::Deserialize;

use crate::cache::{AffinityTerm, Cache, Counts, NodeInfo, PodInfo};
use crate::framework::args::{Args, decode, ensure};
use crate::framework::{ClusterEvent, Filter, MAX_SCORE, Plugin, PreFilterResult, Rejection, Scorer};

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
        use ClusterEvent::{NamespaceLabels, NodeLabels, NodeRemoved, PodAssigned, PodRemoved};
        matches!(event, NodeLabels | NodeRemoved | NamespaceLabels | PodAssigned | PodRemoved)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let has_required_terms = !pod.affinity.is_empty() || !pod.anti_affinity.is_empty();
        if !has_required_terms && !cache.has_pods_with_affinity() {
            return Ok(None);
        }
        let matches_itself = pod.affinity.iter().all(|term| term.matches(&pod.pod, &cache.namespaces));
        let (affinity, anti_affinity, existing_anti_affinity) = Default::default();
        let mut matches = AffinityCounts { pod, cache, affinity, anti_affinity, existing_anti_affinity, matches_itself };
        for node in cache.nodes() {
            for other in if has_required_terms { &node.pods } else { &node.pods_with_affinity } {
                matches.count_pod(other, node, 1);
            }
        }
        Ok(Some(Box::new(matches)))
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, cache: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        if pod.preferred.is_empty() && (self.ignore_preferred_terms_of_existing_pods || !cache.has_pods_with_affinity()) {
            return None;
        }
        // By topology key, then by value.
        let mut weights: HashMap<&str, HashMap<&str, i64>> = HashMap::new();
        for node in cache.nodes() {
            let mut add = |term: &AffinityTerm, target: &PodInfo, weight: i64| {
                if term.matches(&target.pod, &cache.namespaces)
                    && let Some((key, value)) = domain(node, term)
                {
                    *weights.entry(key).or_default().entry(value).or_insert(0) += weight;
                }
            };
            for (weight, term) in &pod.preferred {
                node.pods.iter().for_each(|other| add(term, other, *weight));
            }
            for other in &node.pods_with_affinity {
                other.preferred.iter().for_each(|(weight, term)| add(term, pod, *weight));
                other.affinity.iter().for_each(|term| add(term, pod, self.hard_pod_affinity_weight));
            }
        }
        let score = move |node: &NodeInfo| weights.iter().filter_map(|(key, values)| values.get(node.labels().get(*key)?.as_str())).sum();
        Some(Scorer::new(score).normalized_by(normalize))
    }
}

/// Maps the lowest score to 0 and the highest to [`MAX_SCORE`].
fn normalize(scores: &mut [i64]) {
    let lowest = scores.iter().copied().min().unwrap_or(0);
    let range = scores.iter().copied().max().unwrap_or(0) - lowest;
    scores.iter_mut().for_each(|score| *score = (MAX_SCORE * (*score - lowest)).checked_div(range).unwrap_or(0));
}

/// A topology domain: the key and value of a node label.
type Domain<'a> = (&'a str, &'a str);

fn domain<'a>(node: &'a NodeInfo, term: &AffinityTerm) -> Option<Domain<'a>> {
    node.labels().get_key_value(&term.topology_key).map(|(key, value)| (key.as_str(), value.as_str()))
}

/// The Filter state: per topology domain, the number of existing pods that affect the incoming pod.
struct AffinityCounts<'a> {
    pod: &'a PodInfo,
    cache: &'a Cache,
    /// Pods that match all of its required affinity terms.
    affinity: Counts<Domain<'a>>,
    /// Pods that match one of its required anti-affinity terms.
    anti_affinity: Counts<Domain<'a>>,
    /// Pods whose required anti-affinity selects it.
    existing_anti_affinity: Counts<Domain<'a>>,
    /// Whether the incoming pod matches its own affinity terms, and so may be the first pod of its group.
    matches_itself: bool,
}

fn count_terms<'a, 't>(counts: &mut Counts<Domain<'a>>, node: &'a NodeInfo, terms: impl Iterator<Item = &'t AffinityTerm>, delta: i64) {
    terms.filter_map(|term| domain(node, term)).for_each(|domain| counts.add(&domain, delta));
}

impl<'a> Filter<'a> for AffinityCounts<'a> {
    fn count_pod(&mut self, other: &PodInfo, node: &'a NodeInfo, delta: i64) {
        let (pod, namespaces) = (self.pod, &self.cache.namespaces);
        let selecting_pod = other.anti_affinity.iter().filter(|term| term.matches(&pod.pod, namespaces));
        count_terms(&mut self.existing_anti_affinity, node, selecting_pod, delta);
        count_terms(&mut self.anti_affinity, node, pod.anti_affinity.iter().filter(|term| term.matches(&other.pod, namespaces)), delta);
        // A pod that is only nominated may never arrive, so it satisfies no affinity.
        if !pod.affinity.is_empty()
            && pod.affinity.iter().all(|term| term.matches(&other.pod, namespaces))
            && self.cache.pod(&other.key).is_some()
        {
            count_terms(&mut self.affinity, node, pod.affinity.iter(), delta);
        }
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let has_match = |counts: &Counts<Domain>, term: &AffinityTerm| domain(node, term).is_some_and(|domain| counts.get(&domain) > 0);
        if !self.pod.affinity.iter().all(|term| has_match(&self.affinity, term)) {
            let has_keys = self.pod.affinity.iter().all(|term| domain(node, term).is_some());
            if !(self.affinity.is_empty() && self.matches_itself && has_keys) {
                return Err(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
            }
        }
        if self.pod.anti_affinity.iter().any(|term| has_match(&self.anti_affinity, term)) {
            return Err(Rejection::unschedulable("node(s) didn't match pod anti-affinity rules"));
        }
        let existing = &self.existing_anti_affinity;
        if !existing.is_empty() && node.labels().iter().any(|(key, value)| existing.get(&(key.as_str(), value.as_str())) > 0) {
            return Err(Rejection::unschedulable("node(s) didn't satisfy existing pods anti-affinity rules"));
        }
        Ok(())
    }
}
