//! Scores a node by how much of its resources would be in use.

use std::cell::RefCell;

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

/// A resource whose name has been looked at once, and not for each node.
#[derive(Clone, Copy)]
enum Resource<'a> {
    Cpu,
    Memory,
    Ephemeral,
    Other(&'a str),
}

impl<'a> Resource<'a> {
    fn named(name: &'a str) -> Self {
        match name {
            "cpu" => Self::Cpu,
            "memory" => Self::Memory,
            "ephemeral-storage" => Self::Ephemeral,
            other => Self::Other(other),
        }
    }

    fn amount(self, resources: &Resources) -> Option<i64> {
        match self {
            Self::Cpu => Some(resources.milli_cpu),
            Self::Memory => Some(resources.memory),
            Self::Ephemeral => Some(resources.ephemeral),
            Self::Other(name) => resources.others.get(name).copied().filter(|amount| *amount > 0),
        }
    }
}

/// One resource of a pod.
struct Request<'a> {
    resource: Resource<'a>,
    weight: i64,
    amount: i64,
}

impl Request<'_> {
    /// Returns `None` if the node lacks the resource.
    fn usage(&self, used: &Resources, capacity: &Resources) -> Option<Usage> {
        let (capacity, without_pod) =
            (self.resource.amount(capacity).filter(|amount| *amount > 0)?, self.resource.amount(used).unwrap_or(0));
        Some(Usage { weight: self.weight, capacity, without_pod, with_pod: without_pod.saturating_add(self.amount) })
    }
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

    /// Leaves out extended resources that the pod does not request.
    fn requests(&self, added: &Resources) -> Vec<Request<'_>> {
        let defaults: &[(&str, i64)] = if self.0.is_empty() { &[("cpu", 1), ("memory", 1)] } else { &[] };
        let listed = self.0.iter().map(|resource| (resource.name.as_str(), resource.weight.max(1)));
        let all = listed.chain(defaults.iter().copied()).map(|(name, weight)| (Resource::named(name), weight));
        all.filter_map(|(resource, weight)| Some(Request { resource, weight, amount: resource.amount(added)? })).collect()
    }

    /// Scores 75 if the pod leaves the balance as it is, and up to 25 more or less if it improves or worsens it.
    pub(super) fn balance_scorer(&self, pod: &PodInfo) -> impl Fn(&NodeInfo) -> i64 + use<'_> {
        let (requests, buffer) = (self.requests(&pod.requests), RefCell::new(Vec::<[f64; 2]>::new()));
        move |node| {
            let mut shares = buffer.borrow_mut();
            shares.clear();
            for usage in requests.iter().filter_map(|request| request.usage(&node.requested, &node.allocatable)) {
                shares.push([usage.with_pod, usage.without_pod].map(|used| (used as f64 / usage.capacity as f64).min(1.0)));
            }
            // 100 minus the standard deviation of the shares, in percent.
            let [with_pod, without_pod] = [0, 1].map(|at| {
                let count = shares.len().max(1) as f64;
                let mean = shares.iter().map(|share| share[at]).sum::<f64>() / count;
                let deviation = (shares.iter().map(|share| (share[at] - mean).powi(2)).sum::<f64>() / count).sqrt();
                ((1.0 - deviation) * MAX_SCORE as f64) as i64
            });
            MAX_SCORE / 2 + (MAX_SCORE / 2 + with_pod - without_pod) / 2
        }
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

    pub(super) fn scorer(&self, pod: &PodInfo) -> impl Fn(&NodeInfo) -> i64 + use<'_> {
        let requests = self.resources.requests(&pod.non_zero_requests);
        move |node| self.score(&requests, node)
    }

    /// The weighted average of the scores of the resources.
    fn score(&self, requests: &[Request], node: &NodeInfo) -> i64 {
        let (mut sum, mut weights) = (0, 0);
        for usage in requests.iter().filter_map(|request| request.usage(&node.non_zero_requested, &node.allocatable)) {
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
