//! Runs the stages from PreFilter to Score for one pod.

use std::collections::HashMap;

use super::{Filter, FitError, Profile, Rejection, Stage};
use crate::cache::{Cache, NodeInfo, PodInfo};

/// The search goes on until it has found at least this many feasible nodes.
const MIN_FEASIBLE_NODES: usize = 100;
/// In a very large cluster it goes on until it has found at least this percentage of all nodes.
const MIN_FEASIBLE_PERCENT: usize = 5;
/// Stands among [`FitError::plugins`] if an extender rejected a node.
pub(crate) const EXTENDER: &str = "Extender";
/// Stands there if a node passed all plugins, but is not among those that the extenders were asked about.
pub(crate) const EXTENDER_NOT_ASKED: &str = "ExtenderNotAsked";

/// The inputs that vary between cycles, so that a cycle itself is deterministic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TieBreak {
    /// The index of the node at which the search starts.
    pub(crate) start: usize,
    /// Picks one of the nodes with the highest score.
    pub(crate) random: usize,
}

/// What the extenders said about each node that they were asked about: its weighted score, or why the pod cannot run there.
pub(crate) type Verdicts = HashMap<String, Result<i64, Rejection>>;

/// The filters of all plugins for one pod.
pub(crate) struct Filters<'a>(Vec<(&'static str, Box<dyn Filter<'a> + 'a>)>);

impl<'a> Filters<'a> {
    /// Runs PreFilter.
    pub(crate) fn new(profile: &'a Profile, pod: &'a PodInfo, cache: &'a Cache) -> Result<Self, Box<FitError>> {
        let without_filter = profile.plugins(Stage::PreFilter).filter(|plugin| !profile.runs(Stage::Filter, plugin.name()));
        let plugins = profile.plugins(Stage::Filter).map(|plugin| (plugin, true)).chain(without_filter.map(|plugin| (plugin, false)));
        let mut filters = Vec::new();
        for (plugin, has_filter) in plugins {
            let filter = plugin.pre_filter(pod, cache).map_err(|why| FitError::from_pre_filter(cache.node_count(), plugin.name(), why))?;
            filters.extend(filter.filter(|_| has_filter).map(|filter| (plugin.name(), filter)));
        }
        Ok(Self(filters))
    }

    /// Runs Filter. The error comes from the first plugin that rejects the node.
    pub(crate) fn filter(&self, node: &NodeInfo) -> Result<(), (&'static str, Rejection)> {
        self.0.iter().try_for_each(|(plugin, filter)| filter.filter(node).map_err(|rejection| (*plugin, rejection)))
    }

    /// See [`Filter::count_pod`].
    pub(crate) fn count_pod(&mut self, other: &PodInfo, node: &'a NodeInfo, delta: i64) {
        self.0.iter_mut().for_each(|(_, filter)| filter.count_pod(other, node, delta));
    }
}

/// Returns the name of the best node for `pod`. That is its nominated node if it fits there.
pub(crate) fn select_node(
    profile: &Profile,
    pod: &PodInfo,
    cache: &Cache,
    tie_break: TieBreak,
    verdicts: Option<&Verdicts>,
) -> Result<String, Box<FitError>> {
    let feasible = feasible_nodes(profile, pod, cache, tie_break.start, verdicts)?;
    if feasible.len() == 1 || pod.nominated_node() == Some(feasible[0].name()) {
        return Ok(feasible[0].name().to_owned());
    }
    let extender_score = |node: &NodeInfo| verdicts?.get(node.name())?.as_ref().ok().copied();
    let mut totals: Vec<i64> = feasible.iter().map(|node| extender_score(node).unwrap_or(0)).collect();
    for (plugin, weight) in profile.weighted(Stage::Score) {
        if let Some(scorer) = plugin.pre_score(pod, cache, &feasible) {
            scorer.add_to(&mut totals, &feasible, *weight);
        }
    }
    let best = totals.iter().max();
    let winners: Vec<&NodeInfo> = feasible.iter().zip(&totals).filter(|(_, total)| Some(*total) == best).map(|(node, _)| *node).collect();
    Ok(winners[tie_break.random % winners.len()].name().to_owned())
}

/// Returns at least one node. The pod's nominated node is tried first.
pub(crate) fn feasible_nodes<'a>(
    profile: &'a Profile,
    pod: &'a PodInfo,
    cache: &'a Cache,
    start: usize,
    verdicts: Option<&Verdicts>,
) -> Result<Vec<&'a NodeInfo>, Box<FitError>> {
    let mut error = FitError::new(cache.node_count());
    let Some(start) = start.checked_rem(cache.node_count()) else { return Err(error.into()) };
    let filters = Filters::new(profile, pod, cache)?;
    let filter = |node: &NodeInfo| {
        filters.filter(node)?;
        match verdicts.map(|verdicts| verdicts.get(node.name())) {
            None | Some(Some(Ok(_))) => Ok(()),
            Some(Some(Err(rejection))) => Err((EXTENDER, rejection.clone())),
            Some(None) => Err((EXTENDER_NOT_ASKED, Rejection::unresolvable("node(s) have not been checked by the extenders yet"))),
        }
    };
    let nominated = pod.nominated_node().and_then(|name| cache.node(name));
    let (before, after) = cache.nodes.ids().split_at(start);
    let others = after.iter().chain(before).filter(|id| nominated.is_none_or(|node| node.id != **id));
    let nodes = nominated.into_iter().chain(others.map(|id| cache.nodes.at(*id)));
    let passes = |node: &&NodeInfo| filter(node).map_err(|(plugin, why)| error.record(node.id, plugin, why)).is_ok();
    let wanted = nodes_to_find(cache.node_count(), profile.percentage_of_nodes_to_score);
    let feasible: Vec<&NodeInfo> = nodes.filter(passes).take(wanted).collect();
    error.filter_error =
        filters.0.iter().find_map(|(plugin, filter)| Some(format!("running {plugin:?} filter plugin: {}", filter.error()?)));
    if feasible.is_empty() || error.filter_error.is_some() { Err(error.into()) } else { Ok(feasible) }
}

/// Applies `percentageOfNodesToScore`. For 0, the percentage falls as the cluster grows.
fn nodes_to_find(node_count: usize, percent: usize) -> usize {
    let percent = if percent == 0 { 50_usize.saturating_sub(node_count / 125).max(MIN_FEASIBLE_PERCENT) } else { percent };
    (node_count * percent / 100).max(MIN_FEASIBLE_NODES)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_search_ends_at_a_percentage_of_the_nodes() {
        for (nodes, percent, expected) in [(50, 10, 100), (1000, 0, 420), (10_000, 0, 500), (1000, 1, 100), (1000, 100, 1000)] {
            assert_eq!(super::nodes_to_find(nodes, percent), expected, "{percent}% of {nodes}");
        }
    }
}
