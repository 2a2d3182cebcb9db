//! Keeps a pod out of the queue while it has scheduling gates.

use crate::cache::PodInfo;
use crate::framework::Plugin;

pub(super) struct SchedulingGates;

impl Plugin for SchedulingGates {
    fn name(&self) -> &'static str {
        "SchedulingGates"
    }

    fn pre_enqueue(&self, pod: &PodInfo) -> bool {
        pod.pod.spec.as_ref().and_then(|spec| spec.scheduling_gates.as_ref()).is_none_or(Vec::is_empty)
    }
}
