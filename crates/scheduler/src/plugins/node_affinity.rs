//! Applies `nodeSelector` and node affinity.

use tricorn_client::scheduling::{matches_node_affinity, matches_term};

use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, Scorer, filter_with, normalize};

const WEIGHT: i64 = 2;

pub(super) struct NodeAffinity;

impl Plugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        *event == ClusterEvent::NodeLabels
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, _: &'a Cache) -> PreFilterResult<'a> {
        filter_with(|info| {
            matches_node_affinity(&pod.pod, &info.node)
                .ok_or_else(|| Rejection::unresolvable("node(s) didn't match Pod's node affinity/selector"))
        })
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        let affinity = pod.pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
        let terms = affinity.preferred_during_scheduling_ignored_during_execution.as_ref()?;
        let matching_weight = |info: &NodeInfo| {
            terms.iter().filter(|term| matches_term(&term.preference, &info.node)).map(|term| i64::from(term.weight)).sum()
        };
        Some(Scorer::new(WEIGHT, matching_weight).normalized_by(normalize))
    }
}
