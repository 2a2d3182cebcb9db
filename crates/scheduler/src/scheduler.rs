//! The scheduler's state and decisions, without I/O: updates and the results of writes go in, actions come out.

#[cfg(test)]
mod tests;
mod updates;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use tricorn_client::Key;

pub(crate) use self::updates::Update;
use crate::cache::{Cache, PodInfo};
use crate::framework::{ClusterEvent, FitError, PostFilterResult, Preemption, QueueingHint, Release, Reservation, TieBreak, select_node};
use crate::plugins::PLUGINS;
use crate::queue::{Nominator, Queue};

/// Reservations with the names of their plugins.
pub(crate) type Reservations = Vec<(&'static str, Arc<dyn Reservation>)>;

/// Writes to the API on behalf of one pod. A pod has at most one action at a time, so a late report cannot overwrite its binding.
pub(crate) enum Action {
    PreBind(Reservations),
    Bind {
        node: String,
    },
    /// Deletes the victims, then reports the pod as unschedulable with its nominated node.
    Preempt {
        message: String,
        preemption: Preemption,
    },
    Release {
        message: String,
        release: Arc<dyn Release>,
    },
    ReportUnschedulable {
        message: String,
        nominated_node: Option<String>,
    },
    ReportError {
        message: String,
    },
}

/// How an [`Action`] ended.
pub(crate) enum Outcome {
    PreBindWritten,
    PreBindFailed {
        plugin: &'static str,
        error: String,
    },
    Bound,
    /// The pod now waits for an event.
    Unschedulable,
    /// The pod gives up whatever it holds, and is tried again after its back-off.
    Failed,
}

/// An assumed pod between Reserve and Bind.
struct PreBinding {
    pod: Arc<PodInfo>,
    node: String,
    reservations: Reservations,
    /// Set once PreBind's writes are done. From then on the pod waits without occupying a task.
    deadline: Option<Instant>,
}

impl PreBinding {
    fn timeout(&self) -> std::time::Duration {
        self.reservations.iter().map(|(_, reservation)| reservation.timeout()).max().unwrap_or_default()
    }
}

#[derive(Default)]
pub(crate) struct Scheduler {
    cache: Cache,
    queue: Queue,
    nominator: Nominator,
    pre_binding: HashMap<Key, PreBinding>,
    /// When the pods in `pre_binding` must be checked: at their first deadline, or at once after a change.
    next_pre_bind_check: Option<Instant>,
    actions: VecDeque<(Arc<PodInfo>, Action)>,
}

impl Scheduler {
    /// Returns the next action to start. If none is pending, it schedules the next pod of the queue.
    pub(crate) fn next_action(&mut self, tie_break: TieBreak, now: Instant) -> Option<(Arc<PodInfo>, Action)> {
        if self.next_pre_bind_check.is_some_and(|at| at <= now) {
            self.check_pre_binds(now);
        }
        self.actions.pop_front().or_else(|| {
            let pod = self.queue.pop(now)?;
            let action = self.schedule(&pod, tie_break, now);
            Some((pod, action))
        })
    }

    pub(crate) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// When [`Scheduler::next_action`] may have something to do without any further input.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.queue.next_timer().into_iter().chain(self.next_pre_bind_check).min()
    }

    /// Takes the result of an action. The pod may have been deleted, or replaced by another with its name, in the meantime.
    pub(crate) fn finish(&mut self, pod: &Arc<PodInfo>, outcome: Outcome, now: Instant) {
        let pre_binding = self.pre_binding.get_mut(&pod.key).filter(|waiting| waiting.pod.is_same_pod(pod));
        match (outcome, pre_binding) {
            (Outcome::PreBindWritten, Some(waiting)) => {
                waiting.deadline = Some(now + waiting.timeout());
                self.next_pre_bind_check = Some(now);
            }
            (Outcome::PreBindFailed { plugin, error }, Some(_)) => self.fail_pre_bind(pod, plugin, &error, now),
            (Outcome::PreBindWritten | Outcome::PreBindFailed { .. } | Outcome::Bound, _) => {}
            (Outcome::Unschedulable, _) => self.queue.done(pod, QueueingHint::Skip, now),
            (Outcome::Failed, waiting) => {
                if waiting.is_some() {
                    self.cancel_pre_bind(&pod.key, now);
                }
                self.forget_assumed(pod, now);
                self.remove_nomination(pod, now);
                self.queue.done(pod, QueueingHint::AfterBackoff, now);
            }
        }
    }

    /// One scheduling cycle. Capacity that is kept for nominated pods of at least the same priority is not available, not even by
    /// preempting the same victims again.
    fn schedule(&mut self, pod: &Arc<PodInfo>, tie_break: TieBreak, now: Instant) -> Action {
        self.cache.devices.claims.expire(now);
        let result = self.cache.with_nominated(&self.nominator.ahead_of(pod), |cache| {
            select_node(PLUGINS, pod, cache, tie_break).map_err(|error| {
                let post_filter = PLUGINS.iter().find_map(|plugin| plugin.post_filter(pod, cache, &error));
                (error, post_filter)
            })
        });
        match result {
            Ok(node) => self.assume(pod, node, now),
            Err((error, _)) if error.filter_error.is_some() => Action::ReportError { message: error.to_string() },
            Err((error, post_filter)) => self.reject(pod, *error, post_filter, now),
        }
    }

    /// Counts the pod on its node from now on, and runs Reserve.
    fn assume(&mut self, pod: &Arc<PodInfo>, node: String, now: Instant) -> Action {
        self.remove_nomination(pod, now);
        self.cache.set_pod(pod.clone(), &node);
        let reservations: Reservations =
            PLUGINS.iter().filter_map(|plugin| Some((plugin.name(), plugin.reserve(pod, &node, &mut self.cache)?))).collect();
        if reservations.is_empty() {
            return Action::Bind { node };
        }
        self.pre_binding.insert(pod.key.clone(), PreBinding { pod: pod.clone(), node, reservations: reservations.clone(), deadline: None });
        Action::PreBind(reservations)
    }

    fn reject(&mut self, pod: &Arc<PodInfo>, mut error: FitError, post_filter: Option<PostFilterResult>, now: Instant) -> Action {
        let (nominated_node, preemption);
        (nominated_node, preemption, error.post_filter) = match post_filter {
            Some(PostFilterResult::Preempt(preemption)) => (Some(preemption.node.clone()), Some(preemption), None),
            Some(PostFilterResult::Wait(reason)) => (pod.nominated_node().map(str::to_owned), None, Some(reason)),
            Some(PostFilterResult::Unschedulable(reason)) => (None, None, Some(reason)),
            Some(PostFilterResult::Release { reason, release }) => {
                return Action::Release { message: format!("{error} {reason}"), release };
            }
            None => (None, None, None),
        };
        match &nominated_node {
            Some(node) if self.nominator.nominate(pod, node) => self.queue.on_event(&ClusterEvent::PodRemoved, now),
            Some(_) => {}
            None => self.remove_nomination(pod, now),
        }
        self.queue.reject(&pod.key, &error.plugins);
        let message = error.to_string();
        match preemption {
            Some(preemption) => Action::Preempt { message, preemption },
            None => Action::ReportUnschedulable { message, nominated_node },
        }
    }

    /// Binds the waiting pods whose reservations are ready, and fails those whose reservations never will be.
    fn check_pre_binds(&mut self, now: Instant) {
        let mut ended = Vec::new();
        for waiting in self.pre_binding.values() {
            let Some(deadline) = waiting.deadline else { continue };
            let ready = waiting.reservations.iter().try_fold(true, |all, (plugin, reservation)| match reservation.is_ready(&self.cache) {
                Ok(false) if deadline <= now => Err((*plugin, format!("timed out after {} seconds", waiting.timeout().as_secs()))),
                Ok(ready) => Ok(all && ready),
                Err(error) => Err((*plugin, error)),
            });
            if ready != Ok(false) {
                ended.push((waiting.pod.clone(), ready));
            }
        }
        for (pod, ready) in ended {
            if let Err((plugin, error)) = ready {
                self.fail_pre_bind(&pod, plugin, &error, now);
            } else if let Some(node) = self.unreserve(&pod.key) {
                self.actions.push_back((pod, Action::Bind { node }));
            }
        }
        self.next_pre_bind_check = self.pre_binding.values().filter_map(|waiting| waiting.deadline).min();
    }

    fn fail_pre_bind(&mut self, pod: &Arc<PodInfo>, plugin: &str, error: &str, now: Instant) {
        self.cancel_pre_bind(&pod.key, now);
        self.forget_assumed(pod, now);
        self.actions.push_back((pod.clone(), Action::ReportError { message: format!("running PreBind plugin {plugin:?}: {error}") }));
    }

    fn cancel_pre_bind(&mut self, key: &Key, now: Instant) {
        if self.unreserve(key).is_some() {
            self.queue.on_event(&ClusterEvent::VolumeAvailable, now);
            self.queue.on_event(&ClusterEvent::DevicesAvailable, now);
        }
    }

    /// Runs Unreserve if the pod has reservations, and returns its node.
    fn unreserve(&mut self, key: &Key) -> Option<String> {
        let waiting = self.pre_binding.remove(key)?;
        waiting.reservations.iter().rev().for_each(|(_, reservation)| reservation.unreserve(&mut self.cache));
        Some(waiting.node)
    }

    /// Takes an assumed pod off its node. Does nothing if the watch has shown it bound in the meantime.
    fn forget_assumed(&mut self, pod: &PodInfo, now: Instant) {
        if self.cache.pod(&pod.key).is_some_and(|cached| cached.node_name().is_none() && cached.is_same_pod(pod)) {
            self.cache.remove_pod(&pod.key);
            self.queue.on_event(&ClusterEvent::PodRemoved, now);
        }
    }

    fn remove_nomination(&mut self, pod: &PodInfo, now: Instant) {
        if self.nominator.remove(pod) {
            self.queue.on_event(&ClusterEvent::PodRemoved, now);
        }
    }
}
