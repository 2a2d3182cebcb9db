use serde_json::json;

use super::*;
use crate::testing::{self, info, with};

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
    info(testing::pod(name, priority, "1"))
}

fn state(queue: &Queue) -> Option<State> {
    queue.entries.values().next().map(|entry| entry.state)
}

/// A queue whose only pod is in flight and has been rejected by `plugin`.
fn rejected_by(plugin: &'static str) -> (Queue, Arc<PodInfo>, Instant) {
    let (mut queue, now) = (Queue::default(), Instant::now());
    queue.upsert(pod("a", 0));
    let pod = queue.pop(true, now).unwrap();
    queue.reject(&pod.key, &[plugin].into());
    (queue, pod, now)
}

#[test]
fn pods_are_ordered_by_priority_then_age() {
    let (mut queue, now) = (Queue::default(), Instant::now());
    for (name, priority) in [("old", 0), ("young", 0), ("important", 10)] {
        queue.upsert(pod(name, priority));
    }
    let order: Vec<String> = std::iter::from_fn(|| queue.pop(true, now).map(|pod| pod.key.name.clone())).collect();
    assert_eq!(order, ["important", "old", "young"]);
}

#[test]
fn a_gated_pod_is_not_scheduled() {
    let (mut queue, now) = (Queue::default(), Instant::now());
    queue.upsert(info(with(testing::pod("a", 0, "1"), "/spec/schedulingGates", json!([{"name": "example.com/wait"}]))));
    queue.on_event(&ClusterEvent::NodeAdded, now);
    assert!(queue.pop(true, now).is_none());
    queue.upsert(pod("a", 0));
    assert!(queue.pop(true, now).is_some());
}

#[test]
fn only_events_of_the_rejecting_plugin_requeue_a_pod() {
    let (mut queue, pod, now) = rejected_by("NodeResourcesFit");
    queue.done(&pod, QueueingHint::Skip, now);
    queue.on_event(&ClusterEvent::NodeLabels, now);
    assert_eq!(state(&queue), Some(State::Unschedulable { since: now }));
    queue.on_event(&ClusterEvent::NodeAllocatable, now);
    assert!(queue.pop(true, now).is_none());
    assert!(queue.pop(true, now + INITIAL_BACKOFF).is_some());
    queue.done(&pod, QueueingHint::Skip, now);
    queue.on_event(&ClusterEvent::NodeAdded, now + MAX_BACKOFF);
    assert_eq!(state(&queue), Some(State::Active), "the back-off is over by then");
}

#[test]
fn an_event_during_an_attempt_is_not_missed() {
    let (mut queue, pod, now) = rejected_by("NodeResourcesFit");
    queue.on_event(&ClusterEvent::NodeAllocatable, now);
    assert!(queue.pop(true, now + MAX_BACKOFF).is_none(), "its report is still being written");
    queue.done(&pod, QueueingHint::Skip, now);
    assert_eq!(state(&queue), Some(State::Backoff { until: now + INITIAL_BACKOFF }));
}

#[test]
fn a_pod_skips_its_back_off_a_limited_number_of_times() {
    let (mut queue, pod, now) = rejected_by("VolumeBinding");
    let mut skipped = 0;
    loop {
        queue.done(&pod, QueueingHint::Skip, now);
        queue.on_event(&ClusterEvent::VolumeAvailable, now);
        let Some(pod) = queue.pop(true, now) else { break };
        queue.reject(&pod.key, &["VolumeBinding"].into());
        skipped += 1;
        assert!(skipped <= MAX_SKIPPED_BACKOFFS);
    }
    assert_eq!(skipped, MAX_SKIPPED_BACKOFFS);
    assert_eq!(queue.next_timer(), Some(now + INITIAL_BACKOFF), "skipped attempts do not lengthen the back-off");
}

#[test]
fn an_idle_scheduler_cuts_a_back_off_short_unless_it_follows_an_error() {
    let (mut queue, pod, now) = rejected_by("NodePorts");
    queue.done(&pod, QueueingHint::Skip, now);
    assert!(!queue.end_one_backoff(), "nothing has changed");
    for _ in 0..MAX_SKIPPED_BACKOFFS {
        queue.on_event(&ClusterEvent::NodeAdded, now);
        assert!(queue.end_one_backoff() && queue.pop(true, now).is_some());
        queue.done(&pod, QueueingHint::Skip, now);
    }
    queue.on_event(&ClusterEvent::NodeAdded, now);
    assert!(!queue.end_one_backoff());

    let (mut queue, pod, now) = rejected_by("NodePorts");
    queue.done(&pod, QueueingHint::AfterBackoff, now);
    assert!(!queue.end_one_backoff());
}

#[test]
fn a_pod_that_keeps_failing_does_not_stay_ahead_of_later_pods() {
    let (mut queue, failing, now) = rejected_by("NodePorts");
    queue.upsert(pod("later", 0));
    queue.done(&failing, QueueingHint::AfterBackoff, now);
    assert_eq!(queue.pop(true, now + MAX_BACKOFF).unwrap().key.name, "later");
}

#[test]
fn a_deleted_pod_leaves_nothing_behind() {
    let (mut queue, pod, now) = rejected_by("NodePorts");
    queue.remove(&pod.key);
    queue.done(&pod, QueueingHint::AfterBackoff, now);
    assert_eq!((state(&queue), queue.next_timer()), (None, None));
    assert!(queue.rejected.is_empty());
}

#[test]
fn unschedulable_pods_are_tried_again_after_a_while() {
    let (mut queue, pod, now) = rejected_by("NodePorts");
    queue.done(&pod, QueueingHint::Skip, now);
    assert!(queue.pop(true, now + MAX_UNSCHEDULABLE_DURATION - Duration::from_secs(1)).is_none());
    assert!(queue.pop(true, now + MAX_UNSCHEDULABLE_DURATION).is_some());
}

#[test]
fn pending_pods_and_attempts_are_counted_through_every_state() {
    let (mut queue, a, first) = rejected_by("NodeResourcesFit");
    assert_eq!(queue.pending(), Pending::default());
    queue.upsert(info(with(testing::pod("b", 0, "1"), "/spec/schedulingGates", json!([{"name": "example.com/wait"}]))));
    let gated = Pending { gated: 1, ..Pending::default() };
    queue.done(&a, QueueingHint::Skip, first);
    assert_eq!(queue.pending(), Pending { unschedulable: 1, ..gated });
    queue.on_event(&ClusterEvent::NodeAdded, first);
    assert_eq!(queue.pending(), Pending { backoff: 1, ..gated });
    let second = first + INITIAL_BACKOFF;
    queue.pop(true, second).unwrap();
    assert_eq!(queue.last_attempt(&a.key), Some(Attempt { number: 2, started: second, first_started: first }));
    queue.upsert(pod("b", 0));
    assert_eq!(queue.pending(), Pending { active: 1, ..Pending::default() });
    ["a", "b", "unknown"].into_iter().for_each(|name| queue.remove(&pod(name, 0).key));
    assert_eq!(queue.pending(), Pending::default());
}
