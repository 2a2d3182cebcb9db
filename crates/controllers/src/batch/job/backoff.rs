//! Delays a Job's next pod after pod failures.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tricorn_net::Backoff;

use crate::framework::pods;

/// The delay after consecutive pod failures, as upstream.
const POD_FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_mins(10));
/// This many consecutive failures reach the longest delay, so no more are remembered.
const MAX_RECORDED_FAILURES: usize = 7;

/// When the next pod may be created after `failures` consecutive failures, the latest of them at `last`.
pub(super) fn until(failures: usize, last: Timestamp) -> Timestamp {
    let doublings = u32::try_from(failures.saturating_sub(1)).unwrap_or(u32::MAX);
    last.checked_add(POD_FAILURE_BACKOFF.delay(doublings)).unwrap_or(Timestamp::MAX)
}

/// The pod failures since the last success. They are kept in memory because the pods may be deleted.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct BackoffRecord {
    success: Option<Timestamp>,
    /// The times of the last [`MAX_RECORDED_FAILURES`] failures, by pod UID.
    failures: BTreeMap<String, Timestamp>,
}

impl BackoffRecord {
    /// Records succeeded and failed pods. Recording a pod twice has no effect.
    pub(super) fn extend<'a>(&mut self, succeeded: impl Iterator<Item = &'a Pod>, failed: impl Iterator<Item = &'a Pod>) {
        self.success = succeeded.map(finish_time).max().max(self.success);
        for pod in failed {
            self.failures.entry(pods::uid(pod).to_owned()).or_insert_with(|| finish_time(pod));
        }
        self.failures.retain(|_, at| self.success.is_none_or(|success| *at > success));
        while self.failures.len() > MAX_RECORDED_FAILURES
            && let Some(oldest) = self.failures.iter().min_by_key(|(_, at)| **at).map(|(uid, _)| uid.clone())
        {
            self.failures.remove(&oldest);
        }
    }

    /// When the next pod may be created; `None` if no pod has failed.
    pub(super) fn until(&self) -> Option<Timestamp> {
        self.failures.values().max().map(|last| until(self.failures.len(), *last))
    }
}

/// When a pod finished: the end of its last container, or else when it became unready, was deleted or was created.
pub(super) fn finish_time(pod: &Pod) -> Timestamp {
    let unready = || {
        let ready = pods::condition(pod, "Ready").filter(|ready| ready.status == "False")?;
        ready.last_transition_time.as_ref().map(|time| time.0)
    };
    let deleted = || {
        let grace = SignedDuration::from_secs(pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
        pod.metadata.deletion_timestamp.as_ref()?.0.checked_sub(grace).ok()
    };
    let created = || pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    last_container_finish_time(pod).or_else(unready).or_else(deleted).or_else(created).unwrap_or_default()
}

/// When the last container or sidecar terminated; `None` if one of them has not.
fn last_container_finish_time(pod: &Pod) -> Option<Timestamp> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let sidecar_names = spec.init_containers.iter().flatten().filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let sidecar_names: Vec<&str> = sidecar_names.map(|container| container.name.as_str()).collect();
    let sidecars = status.init_container_statuses.iter().flatten().filter(|container| sidecar_names.contains(&container.name.as_str()));
    let containers = status.container_statuses.iter().flatten().chain(sidecars);
    let ends = containers.map(|container| Some(container.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?.0));
    ends.collect::<Option<Vec<_>>>()?.into_iter().max()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::{Value, json};

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn ended(uid: usize, seconds: i64) -> Pod {
        let mut pod = pods::build::pod(&uid.to_string(), "Failed");
        pod.metadata.creation_timestamp = Some(at(seconds).into());
        pod
    }

    #[test]
    fn delays_double_up_to_the_maximum() {
        let delays = [0, 1, 2, 3, 6, 7, 8, 1_000_000].map(|failures| until(failures, at(0)).as_second());
        assert_eq!(delays, [10, 10, 20, 40, 320, 600, 600, 600]);
    }

    #[test]
    fn each_failure_since_the_last_success_counts_once() {
        let mut backoff_record = BackoffRecord::default();
        assert_eq!(backoff_record.until(), None);
        let failed = [ended(1, 10), ended(2, 20)];
        for _ in 0..2 {
            backoff_record.extend([].iter(), failed.iter());
            assert_eq!(backoff_record.until(), Some(at(20 + 20)));
        }
        backoff_record.extend([ended(3, 15)].iter(), [].iter());
        assert_eq!(backoff_record.until(), Some(at(20 + 10)), "one came after the success");
        backoff_record.extend([ended(4, 20)].iter(), failed.iter());
        assert_eq!(backoff_record.until(), None);
        let many: Vec<Pod> = (10..30).map(|uid| ended(uid, i64::try_from(uid).unwrap() * 10)).collect();
        backoff_record.extend([].iter(), many.iter());
        assert_eq!((backoff_record.failures.len(), backoff_record.until()), (MAX_RECORDED_FAILURES, Some(at(290 + 600))));
    }

    #[test]
    fn the_finish_time_falls_back_to_unready_deletion_and_creation_times() {
        let time = |seconds: i64| at(seconds).to_string();
        let container = |name: &str, seconds: i64| {
            let terminated = json!({"exitCode": 1, "finishedAt": time(seconds)});
            json!({"name": name, "state": {"terminated": terminated}})
        };
        let unready = json!([{"type": "Ready", "status": "False", "lastTransitionTime": time(30)}]);
        let spec = json!({"containers": [], "initContainers": [{"name": "first"}, {"name": "sidecar", "restartPolicy": "Always"}]});
        let pod = |metadata: Value, status: Value| -> Pod {
            serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
        };
        let created = json!({"creationTimestamp": time(1)});
        let deleted = json!({"creationTimestamp": time(1), "deletionTimestamp": time(50), "deletionGracePeriodSeconds": 30});
        let all = json!({
            "conditions": unready,
            "containerStatuses": [container("a", 5), container("b", 4)],
            "initContainerStatuses": [container("first", 9), container("sidecar", 7)],
        });
        let running = json!({"conditions": unready, "containerStatuses": [container("a", 5), {"name": "b", "state": {}}]});
        for (metadata, status, expected) in
            [(&deleted, all, 7), (&deleted, running, 30), (&deleted, json!({}), 20), (&created, json!({}), 1), (&json!({}), json!({}), 0)]
        {
            assert_eq!(finish_time(&pod(metadata.clone(), status.clone())), at(expected), "{metadata} {status}");
        }
    }
}
