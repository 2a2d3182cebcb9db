//! The decisions of a graceful shutdown: which pods stop when, and which of them come back.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::pod::resources;
use crate::pod::spec::{self, RestartPolicy};

/// How long the last statuses may take.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest duration of each step, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Schedule {
    pub ordinary: Duration,
    pub critical: Duration,
    pub statuses: Duration,
}

impl Schedule {
    /// `critical` is a part of `grace_period`.
    pub fn new(grace_period: Duration, critical: Duration) -> Self {
        Self { ordinary: grace_period.saturating_sub(critical), critical: critical.min(grace_period), statuses: STATUS_TIMEOUT }
    }

    pub fn total(self) -> Duration {
        self.ordinary.saturating_add(self.critical).saturating_add(self.statuses)
    }

    /// Shortens all steps in proportion if the host waits only for `limit`, so that critical pods still get their turn.
    pub fn within(self, limit: Duration) -> Self {
        if limit >= self.total() {
            return self;
        }
        let share = limit.div_duration_f64(self.total());
        Self { ordinary: self.ordinary.mul_f64(share), critical: self.critical.mul_f64(share), statuses: self.statuses.mul_f64(share) }
    }
}

/// Whether a pod is stopped after the others, which may depend on it.
pub(super) fn is_critical(pod: &Pod) -> bool {
    resources::priority(pod) >= resources::CRITICAL_PRIORITY
}

/// Whether only a pod's containers are stopped. Failing a pod helps if a controller then replaces it on another node. A static pod, a
/// DaemonSet's pod and a pod without a controller would gain nothing, and the last would be lost.
pub(super) fn returns_after_reboot(pod: &Pod) -> bool {
    let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    spec::restart_policy(pod) == RestartPolicy::Always
        && pod.metadata.deletion_timestamp.is_none()
        && controller.is_none_or(|owner| owner.kind == "DaemonSet")
}

/// The pod's own grace period, up to `limit`.
pub(super) fn grace_period(pod: &Pod, limit: Duration) -> Duration {
    let seconds = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    seconds.map_or(limit, |seconds| Duration::from_secs(seconds.unsigned_abs()).min(limit))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn critical_pods_keep_their_share_of_the_time() {
        let seconds = |total, critical, limit| {
            let schedule = Schedule::new(Duration::from_secs(total), Duration::from_secs(critical)).within(Duration::from_secs(limit));
            [schedule.ordinary, schedule.critical, schedule.statuses].map(|step| step.as_secs_f64().round() as u64)
        };
        assert_eq!(seconds(30, 10, 60), [20, 10, 5]);
        assert_eq!(seconds(30, 10, 7), [4, 2, 1]);
        assert_eq!(seconds(5, 10, 60), [0, 5, 5]);
    }

    #[test]
    fn a_pod_returns_unless_a_controller_can_replace_it_elsewhere() {
        for (controller, policy, returns) in
            [(None, "Always", true), (Some("DaemonSet"), "Always", true), (Some("ReplicaSet"), "Always", false), (None, "Never", false)]
        {
            let owners = Vec::from_iter(controller.map(|kind| json!({"kind": kind, "controller": true})));
            let pod = serde_json::from_value(json!({"metadata": {"ownerReferences": owners}, "spec": {"restartPolicy": policy}})).unwrap();
            assert_eq!(returns_after_reboot(&pod), returns, "{controller:?} {policy}");
        }
    }
}
