//! Scores a node by how much of its resources would be in use.

use serde::Deserialize;

use crate::cache::{NodeInfo, PodInfo, Resources};
use crate::framework::MAX_SCORE;
use crate::framework::args::{check_each, check_name, ensure};
use crate::plugins::shape::{Shape, percentage};

const MAX_RESOURCE_WEIGHT: i64 = 100;

/// The resources that count. An empty list stands for CPU and memory.
#[derive(Default, Deserialize)]
pub(super) struct Weights(Vec<Weight>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Weight {
    name: String,
    /// 0 stands for 1.
    #[serde(default)]
    weight: i64,
}

/// One resource of a node.
struct Usage {
    weight: i64,
    capacity: i64,
    without_pod: i64,
    with_pod: i64,
}

impl Weights {
    pub(super) fn check(&self, max_weight: i64) -> Result<(), String> {
        check_each(&self.0, "resources", |at, Weight { name, weight }| {
            check_name(name, "name")?;
            let is_known = ["cpu", "memory", "ephemeral-storage"].contains(&name.as_str()) || name.starts_with("hugepages-");
            ensure(is_known || name.contains('/'), "name", format!("{name:?} is not a resource that pods request"))?;
            ensure(self.0[..at].iter().all(|other| other.name != *name), "name", "is listed twice")?;
            ensure((0..=max_weight).contains(weight), "weight", format!("must be positive and at most {max_weight}"))
        })
    }

    /// Leaves out what the node lacks, and extended resources that the pod does not request.
    fn usage<'a>(&'a self, added: &'a Resources, used: &'a Resources, capacity: &'a Resources) -> impl Iterator<Item = Usage> + 'a {
        let defaults: &[(&str, i64)] = if self.0.is_empty() { &[("cpu", 1), ("memory", 1)] } else { &[] };
        let listed = self.0.iter().map(|resource| (resource.name.as_str(), resource.weight.max(1)));
        listed.chain(defaults.iter().copied()).filter_map(move |(name, weight)| {
            let amount = |resources: &Resources| match name {
                "cpu" => Some(resources.milli_cpu),
                "memory" => Some(resources.memory),
                "ephemeral-storage" => Some(resources.ephemeral),
                _ => resources.others.get(name).copied().filter(|amount| *amount > 0),
            };
            let (capacity, without_pod) = (amount(capacity).filter(|amount| *amount > 0)?, amount(used).unwrap_or(0));
            Some(Usage { weight, capacity, without_pod, with_pod: without_pod.saturating_add(amount(added)?) })
        })
    }

    /// 75 if the pod leaves the balance as it is, and up to 25 more or less if it improves or worsens it.
    pub(super) fn balance_score(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        // 100 minus the standard deviation of the shares, in percent.
        let balance = |used: fn(&Usage) -> i64| {
            let usage = || self.usage(&pod.requests, &node.requested, &node.allocatable);
            let shares = || usage().map(|usage| (used(&usage) as f64 / usage.capacity as f64).min(1.0));
            let count = shares().count().max(1) as f64;
            let mean = shares().sum::<f64>() / count;
            let deviation = (shares().map(|share| (share - mean).powi(2)).sum::<f64>() / count).sqrt();
            ((1.0 - deviation) * MAX_SCORE as f64) as i64
        };
        MAX_SCORE / 2 + (MAX_SCORE / 2 + balance(|usage| usage.with_pod) - balance(|usage| usage.without_pod)) / 2
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ScoringStrategy {
    r#type: Strategy,
    #[serde(default)]
    resources: Weights,
    requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Default, Deserialize, PartialEq)]
enum Strategy {
    #[default]
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ratio {
    shape: Shape,
}

impl ScoringStrategy {
    pub(super) fn check(&self) -> Result<(), String> {
        self.resources.check(MAX_RESOURCE_WEIGHT)?;
        let (ratio, needs_ratio) = (&self.requested_to_capacity_ratio, self.r#type == Strategy::RequestedToCapacityRatio);
        ensure(ratio.is_some() == needs_ratio, "requestedToCapacityRatio", "must be set if and only if type is RequestedToCapacityRatio")?;
        ratio.iter().try_for_each(|ratio| ratio.shape.check("requestedToCapacityRatio.shape"))
    }

    /// The weighted average of the scores of the resources.
    pub(super) fn score(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        let (mut sum, mut weights) = (0, 0);
        for usage in self.resources.usage(&pod.non_zero_requests, &node.non_zero_requested, &node.allocatable) {
            let score = match &self.requested_to_capacity_ratio {
                Some(ratio) => match ratio.shape.score(usage.with_pod, usage.capacity) {
                    // As upstream, this strategy leaves out a resource that scores nothing.
                    0 => continue,
                    score => score,
                },
                None if self.r#type == Strategy::MostAllocated => percentage(usage.with_pod, usage.capacity),
                None => percentage(usage.capacity.saturating_sub(usage.with_pod), usage.capacity),
            };
            sum += score * usage.weight;
            weights += usage.weight;
        }
        let rounding = if self.requested_to_capacity_ratio.is_some() { weights / 2 } else { 0 };
        (sum + rounding).checked_div(weights).unwrap_or(0)
    }
}
