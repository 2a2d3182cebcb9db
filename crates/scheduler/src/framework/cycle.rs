//! Runs the stages from PreFilter to Score for one pod.

use super::{Filter, FitError, Plugin, Rejection};
use crate::cache::{Cache, NodeInfo, PodInfo};

/// The search goes on until it has found at least this many feasible nodes.
const MIN_FEASIBLE_NODES: usize = 100;
/// In a very large cluster it goes on until it has found at least this percentage of all nodes.
const MIN_FEASIBLE_PERCENT: usize = 5;

/// The inputs that vary between cycles, so that a cycle itself is deterministic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TieBreak {
    /// The index of the node at which the search starts.
    pub(crate) start: usize,
    /// Picks one of the nodes with the highest score.
    pub(crate) random: usize,
}

/// The filters of all plugins for one pod.
pub(crate) struct Filters<'a>(Vec<(&'static str, Box<dyn Filter<'a> + 'a>)>);

impl<'a> Filters<'a> {
    /// Runs PreFilter.
    pub(crate) fn new(plugins: &[&dyn Plugin], pod: &'a PodInfo, cache: &'a Cache) -> Result<Self, Box<FitError>> {
        let mut filters = Vec::new();
        for plugin in plugins {
            let filter = plugin.pre_filter(pod, cache).map_err(|why| FitError::from_pre_filter(cache.node_count(), plugin.name(), why))?;
            filters.extend(filter.map(|filter| (plugin.name(), filter)));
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

/// Returns the name of the best node for `pod`.
pub(crate) fn select_node(plugins: &[&dyn Plugin], pod: &PodInfo, cache: &Cache, tie_break: TieBreak) -> Result<String, Box<FitError>> {
    let feasible = feasible_nodes(plugins, pod, cache, tie_break.start)?;
    let mut totals = vec![0; feasible.len()];
    if feasible.len() > 1 {
        for scorer in plugins.iter().filter_map(|plugin| plugin.pre_score(pod, cache, &feasible)) {
            scorer.add_to(&mut totals, &feasible);
        }
    }
    let best = totals.iter().max();
    let winners: Vec<&NodeInfo> = feasible.iter().zip(&totals).filter(|(_, total)| Some(*total) == best).map(|(node, _)| *node).collect();
    Ok(winners[tie_break.random % winners.len()].name().to_owned())
}

/// Returns at least one node.
fn feasible_nodes<'a>(
    plugins: &[&dyn Plugin],
    pod: &'a PodInfo,
    cache: &'a Cache,
    start: usize,
) -> Result<Vec<&'a NodeInfo>, Box<FitError>> {
    let mut error = FitError::new(cache.node_count());
    let Some(start) = start.checked_rem(cache.node_count()) else { return Err(error.into()) };
    let filters = Filters::new(plugins, pod, cache)?;
    let nodes = cache.nodes().skip(start).chain(cache.nodes().take(start));
    let passes = |node: &&NodeInfo| filters.filter(node).map_err(|(plugin, why)| error.record(node.name(), plugin, why)).is_ok();
    let feasible: Vec<&NodeInfo> = nodes.filter(passes).take(nodes_to_find(cache.node_count())).collect();
    error.filter_error =
        filters.0.iter().find_map(|(plugin, filter)| Some(format!("running {plugin:?} filter plugin: {}", filter.error()?)));
    if feasible.is_empty() || error.filter_error.is_some() { Err(error.into()) } else { Ok(feasible) }
}

/// Upstream's adaptive `percentageOfNodesToScore`.
fn nodes_to_find(node_count: usize) -> usize {
    let percent = 50_usize.saturating_sub(node_count / 125).max(MIN_FEASIBLE_PERCENT);
    (node_count * percent / 100).max(MIN_FEASIBLE_NODES)
}
