//! How long the next pod waits after pods that have failed.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::framework::pods;

/// Pause after one failure, in seconds; each that follows doubles it.
const FIRST_SECONDS: i64 = 10;
/// Longest pause, in seconds.
const MAX_SECONDS: i64 = 600;
/// After so many failures in a row the pause is the longest.
const FAILURES_MAX: usize = 7;

/// When the next pod may start, if `failures` have come one after the other, the last at `last`.
pub(super) fn until(failures: usize, last: Timestamp) -> Timestamp {
    let doublings = failures.clamp(1, FAILURES_MAX) - 1;
    let pause = (FIRST_SECONDS << doublings).min(MAX_SECONDS);
    last.checked_add(SignedDuration::from_secs(pause)).unwrap_or(Timestamp::MAX)
}

/// The failures since the last success. It outlives the pods, which may be deleted.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Streak {
    success: Option<Timestamp>,
    /// The last [`FAILURES_MAX`] failures, by the pods' uids.
    failures: BTreeMap<String, Timestamp>,
}

impl Streak {
    /// Takes in pods that have succeeded or failed. Any of them may come again.
    pub(super) fn extend<'a>(&mut self, succeeded: impl Iterator<Item = &'a Pod>, failed: impl Iterator<Item = &'a Pod>) {
        self.success = succeeded.map(finish_time).max().max(self.success);
        for pod in failed {
            self.failures.entry(pods::uid(pod).to_owned()).or_insert_with(|| finish_time(pod));
        }
        self.failures.retain(|_, at| self.success.is_none_or(|success| *at > success));
        while self.failures.len() > FAILURES_MAX
            && let Some(oldest) = self.failures.iter().min_by_key(|(_, at)| **at).map(|(uid, _)| uid.clone())
        {
            self.failures.remove(&oldest);
        }
    }

    /// When the next pod may start; none if nothing has failed.
    pub(super) fn until(&self) -> Option<Timestamp> {
        self.failures.values().max().map(|last| until(self.failures.len(), *last))
    }
}

/// When a pod ended, as well as that is known.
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
    last_end(pod).or_else(unready).or_else(deleted).or_else(created).unwrap_or_default()
}

/// When the last of the containers ended, sidecars among them; none if one has not.
fn last_end(pod: &Pod) -> Option<Timestamp> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let lasting = spec.init_containers.iter().flatten().filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let lasting: Vec<&str> = lasting.map(|container| container.name.as_str()).collect();
    let sidecars = status.init_container_statuses.iter().flatten().filter(|container| lasting.contains(&container.name.as_str()));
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
    fn pauses_double_up_to_the_longest() {
        let pauses = [0, 1, 2, 3, 6, 7, 8, 1_000_000].map(|failures| until(failures, at(0)).as_second());
        assert_eq!(pauses, [10, 10, 20, 40, 320, 600, 600, 600]);
    }

    #[test]
    fn failures_count_from_the_last_success_and_once() {
        let mut streak = Streak::default();
        assert_eq!(streak.until(), None);
        let failed = [ended(1, 10), ended(2, 20)];
        for _ in 0..2 {
            streak.extend([].iter(), failed.iter());
            assert_eq!(streak.until(), Some(at(20 + 20)));
        }
        streak.extend([ended(3, 15)].iter(), [].iter());
        assert_eq!(streak.until(), Some(at(20 + 10)), "one came after the success");
        streak.extend([ended(4, 20)].iter(), failed.iter());
        assert_eq!(streak.until(), None);
        let many: Vec<Pod> = (10..30).map(|uid| ended(uid, i64::try_from(uid).unwrap() * 10)).collect();
        streak.extend([].iter(), many.iter());
        assert_eq!((streak.failures.len(), streak.until()), (FAILURES_MAX, Some(at(290 + 600))));
    }

    #[test]
    fn the_end_of_a_pod_is_known_from_many_signs() {
        let time = |seconds: i64| at(seconds).to_string();
        let container = |name: &str, seconds: i64| {
            let terminated = json!({"exitCode": 1, "finishedAt": time(seconds)});
            json!({"name": name, "state": {"terminated": terminated}})
        };
        let unready = json!([{"type": "Ready", "status": "False", "lastTransitionTime": time(30)}]);
        let spec = json!({"containers": [], "initContainers": [{"name": "first"}, {"name": "beside", "restartPolicy": "Always"}]});
        let pod = |metadata: Value, status: Value| -> Pod {
            serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
        };
        let created = json!({"creationTimestamp": time(1)});
        let deleted = json!({"creationTimestamp": time(1), "deletionTimestamp": time(50), "deletionGracePeriodSeconds": 30});
        let all = json!({
            "conditions": unready,
            "containerStatuses": [container("a", 5), container("b", 4)],
            "initContainerStatuses": [container("first", 9), container("beside", 7)],
        });
        let running = json!({"conditions": unready, "containerStatuses": [container("a", 5), {"name": "b", "state": {}}]});
        for (metadata, status, expected) in
            [(&deleted, all, 7), (&deleted, running, 30), (&deleted, json!({}), 20), (&created, json!({}), 1), (&json!({}), json!({}), 0)]
        {
            assert_eq!(finish_time(&pod(metadata.clone(), status.clone())), at(expected), "{metadata} {status}");
        }
    }
}
