//! All that the scheduler knows, and what one attempt at a pod makes of it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use kube::core::Selector;
use tricorn_client::Key;

use crate::cluster::Cluster;
use crate::fit_error::FitError;
use crate::place::{Chance, place};
use crate::pod_info::PodInfo;
use crate::preempt::{Preemption, awaits_room, preempt};
use crate::queue::{Event, Queue};

#[derive(Default)]
pub(crate) struct State {
    pub(crate) cluster: Cluster,
    pub(crate) queue: Queue,
    /// Pods for which others were displaced, and the nodes that were cleared for them.
    nominated: HashMap<Key, (String, Arc<PodInfo>)>,
}

/// What is to be done for a pod after an attempt.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// It counts as being on this node, and is to be bound.
    Placed(String),
    /// Others are to go for it.
    Displaces(FitError, Preemption),
    /// Those who go for it are not gone yet.
    AwaitsRoom(FitError),
    /// Nothing helps, and no room is kept for it.
    Unschedulable(FitError),
}

impl State {
    /// Finds a node for a pod of the queue, or parks it. Room that was cleared for pods at least as important is not to be had, also not by
    /// displacing the same pods once more.
    pub(crate) fn attempt(
        &mut self,
        key: &Key,
        pod: &Arc<PodInfo>,
        of_service: Option<&Selector>,
        chance: Chance,
        now: Instant,
    ) -> Outcome {
        let others = self.nominated.iter().filter(|(other, (_, info))| *other != key && info.priority >= pod.priority);
        let mut reserved = others.map(|(_, (node, info))| (node, info)).peekable();
        let with_reserved = reserved.peek().is_some().then(|| self.cluster.with_pods(reserved));
        let cluster = with_reserved.as_ref().unwrap_or(&self.cluster);
        let no_fit = match place(pod, cluster, of_service, chance) {
            Ok(node) => {
                self.release(key, now);
                self.cluster.place(pod.clone(), &node);
                return Outcome::Placed(node);
            }
            Err(no_fit) => no_fit,
        };
        let room = (!awaits_room(pod, cluster, &no_fit)).then(|| preempt(pod, cluster, &no_fit));
        let error = no_fit.error;
        self.queue.no_fit(key, error.checks.clone(), now);
        match room {
            None => {
                let preemption = "preemption: not eligible due to a terminating pod on the nominated node.".to_owned();
                Outcome::AwaitsRoom(FitError { preemption, ..error })
            }
            Some(Ok(room)) => {
                self.nominated.insert(key.clone(), (room.node.clone(), pod.clone()));
                Outcome::Displaces(error, room)
            }
            Some(Err(preemption)) => {
                self.release(key, now);
                Outcome::Unschedulable(FitError { preemption, ..error })
            }
        }
    }

    /// No room can be made for `pod`. Another one may have its name by now, and a nomination of its own.
    pub(crate) fn give_up(&mut self, key: &Key, pod: &PodInfo, now: Instant) {
        if self.nominated.get(key).is_some_and(|(_, nominee)| nominee.pod.metadata.uid == pod.pod.metadata.uid) {
            self.release(key, now);
        }
    }

    /// Others may have the room that was kept for a pod.
    pub(crate) fn release(&mut self, key: &Key, now: Instant) {
        if self.nominated.remove(key).is_some() {
            self.queue.wake(Event::PodGone, now);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::preempt::tests::{cluster, pod};

    /// Both nodes are full, and `victim` alone can be displaced.
    fn full() -> State {
        State { cluster: cluster(&[("victim", "w1", 0, "4"), ("fixture", "w2", 99, "4")]), ..State::default() }
    }

    fn attempt(state: &mut State, name: &str, priority: i32) -> Outcome {
        state.attempt(&Key::new("default", name), &Arc::new(pod(name, priority, "3")), None, Chance::default(), Instant::now())
    }

    #[test]
    fn two_equals_are_not_promised_the_room_of_one() {
        let mut state = full();
        assert!(matches!(attempt(&mut state, "first", 10), Outcome::Displaces(..)));
        assert!(matches!(attempt(&mut state, "second", 10), Outcome::Unschedulable(_)));
        state.cluster.remove_pod(&Key::new("default", "victim"));
        assert!(matches!(attempt(&mut state, "second", 10), Outcome::Unschedulable(_)));
        assert!(matches!(attempt(&mut state, "first", 10), Outcome::Placed(node) if node == "w1"));
    }

    #[test]
    fn no_room_is_kept_for_a_pod_that_cannot_have_it_any_more() {
        let mut state = full();
        assert!(matches!(attempt(&mut state, "first", 10), Outcome::Displaces(..)));
        state.cluster.remove_pod(&Key::new("default", "victim"));
        state.cluster.place(Arc::new(pod("greater", 20, "2")), "w1");
        assert!(matches!(attempt(&mut state, "first", 10), Outcome::Unschedulable(_)));
        let small = state.attempt(&Key::new("default", "small"), &Arc::new(pod("small", 0, "1")), None, Chance::default(), Instant::now());
        assert!(matches!(small, Outcome::Placed(_)), "{small:?}");
    }

    #[test]
    fn a_pod_gives_up_no_room_of_a_later_one_of_its_name() {
        let (mut state, key) = (full(), Key::new("default", "first"));
        assert!(matches!(attempt(&mut state, "first", 10), Outcome::Displaces(..)));
        let mut earlier = pod("first", 10, "3");
        Arc::make_mut(&mut earlier.pod).metadata.uid = Some("earlier".into());
        state.give_up(&key, &earlier, Instant::now());
        assert!(state.nominated.contains_key(&key));
        state.give_up(&key, &pod("first", 10, "3"), Instant::now());
        assert!(state.nominated.is_empty());
    }
}
