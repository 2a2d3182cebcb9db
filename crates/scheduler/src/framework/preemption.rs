//! A way to make a pod fit, and what it costs.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;

use crate::cache::PodInfo;

#[derive(Clone, Debug)]
pub(crate) struct Preemption {
    pub(crate) node: String,
    pub(crate) victims: Vec<Arc<PodInfo>>,
    /// How many of the victims exceed a PodDisruptionBudget.
    pub(crate) violations: usize,
}

/// Lower is better. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    violations: usize,
    highest_priority: i32,
    priority_sum: i64,
    victims: usize,
    /// The earliest start among the victims of the highest priority. Later is better.
    earliest_start: Reverse<Timestamp>,
}

impl Preemption {
    pub(crate) fn cheapest(candidates: Vec<Self>) -> Option<Self> {
        candidates.into_iter().min_by_key(Self::cost)
    }

    fn cost(&self) -> Cost {
        let highest_priority = self.victims.iter().map(|pod| pod.priority).max().unwrap_or(i32::MIN);
        let starts = self.victims.iter().filter(|pod| pod.priority == highest_priority).map(|pod| pod.start_time());
        Cost {
            violations: self.violations,
            highest_priority,
            // The offset keeps pods of negative priority from making more victims look cheaper.
            priority_sum: self.victims.iter().map(|pod| i64::from(pod.priority) - i64::from(i32::MIN)).sum(),
            victims: self.victims.len(),
            earliest_start: Reverse(starts.min().unwrap_or(Timestamp::MAX)),
        }
    }
}
