//! The scheduler's state and decisions, without I/O: updates and the results of writes go in, actions come out.

mod cycle;
#[cfg(test)]
mod tests;
mod updates;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use tricorn_client::Key;

pub(crate) use self::updates::Update;
use crate::cache::{Cache, PodInfo, Templates};
use crate::config::Config;
use crate::extender::{Answer, Question};
use crate::framework::{ClusterEvent, PodChange, Preemption, QueueingHint, Release, Reservation, TieBreak};
use crate::queue::{Nominator, Queue};

/// Reservations with the names of their plugins.
pub(crate) type Reservations = Vec<(&'static str, Arc<dyn Reservation>)>;

/// Requests on behalf of one pod. A pod has at most one action at a time, so a late report cannot overwrite its binding.
pub(crate) enum Action {
    Ask(Question),
    /// Nominates the node, so that others know where the pod will run, and makes PreBind's writes.
    PreBind {
        node: String,
        reservations: Reservations,
    },
    Bind {
        node: String,
    },
    /// Deletes the victims, then reports the pod as unschedulable with its nominated node.
    Preempt {
        message: String,
        preemption: Preemption,
        /// Pods of lower priority that were nominated for the same node.
        displaced: Vec<Arc<PodInfo>>,
    },
    Release {
        message: String,
        release: Arc<dyn Release>,
    },
    ReportUnschedulable {
        message: String,
        nominated_node: Option<String>,
        /// How many rejections the event stands for. With 0, none is written.
        occurrences: u32,
    },
    ReportError {
        message: String,
    },
}

/// How an [`Action`] ended.
pub(crate) enum Outcome {
    Answered(Answer),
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
    written: Option<Instant>,
}

pub(crate) struct Scheduler {
    config: Arc<Config>,
    cache: Cache,
    templates: Templates,
    queue: Queue,
    nominator: Nominator,
    pre_binding: HashMap<Key, PreBinding>,
    /// When the pods in `pre_binding` must be checked: at their first deadline, or at once after a change.
    next_pre_bind_check: Option<Instant>,
    actions: VecDeque<(Arc<PodInfo>, Action)>,
    /// The pod about which the extenders are being asked. They are asked about one at a time, as kube-scheduler does.
    asking: Option<Arc<PodInfo>>,
    answered: Option<(Arc<PodInfo>, Answer)>,
}

impl Scheduler {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        let (cache, templates, nominator, pre_binding, actions) = Default::default();
        let queue = Queue::new(config.clone());
        Self { config, cache, templates, queue, nominator, pre_binding, next_pre_bind_check: None, actions, asking: None, answered: None }
    }

    /// Returns the next action to start. If none is pending, it schedules the next pod of the queue.
    pub(crate) fn next_action(&mut self, tie_break: TieBreak, now: Instant) -> Option<(Arc<PodInfo>, Action)> {
        if self.next_pre_bind_check.is_some_and(|at| at <= now) {
            self.check_pre_binds(now);
        }
        self.actions.pop_front().or_else(|| {
            // The pod may have been deleted or bound while the extenders were asked.
            let answered = self.answered.take().and_then(|(asked, answer)| {
                Some((self.queue.get(&asked.key).filter(|pod| pod.is_same_pod(&asked))?.clone(), Some(answer)))
            });
            let (pod, answer) = answered.or_else(|| Some((self.queue.pop(self.asking.is_none(), now)?, None)))?;
            let config = self.config.clone();
            let action = self.schedule(config.profile(&pod)?, &pod, answer, tie_break, now);
            Some((pod, action))
        })
    }

    /// See [`Queue::end_one_backoff`].
    pub(crate) fn end_one_backoff(&mut self) -> bool {
        self.queue.end_one_backoff()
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
        self.asking.take_if(|asked| Arc::ptr_eq(asked, pod));
        let pre_binding = self.pre_binding.get_mut(&pod.key).filter(|waiting| waiting.pod.is_same_pod(pod));
        match (outcome, pre_binding) {
            (Outcome::Answered(answer), _) => self.answered = Some((pod.clone(), answer)),
            (Outcome::PreBindWritten, Some(waiting)) => {
                waiting.written = Some(now);
                self.next_pre_bind_check = Some(now);
            }
            (Outcome::PreBindFailed { plugin, error }, Some(_)) => self.fail_pre_bind(pod, pre_bind_error(plugin, &error), now),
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

    /// Binds the waiting pods whose reservations are ready, and fails those whose reservations never will be.
    fn check_pre_binds(&mut self, now: Instant) {
        let (mut ended, mut deadlines) = (Vec::new(), Vec::new());
        for waiting in self.pre_binding.values() {
            let Some(written) = waiting.written else { continue };
            let ready = waiting.reservations.iter().try_fold(true, |all, (plugin, reservation)| match reservation.is_ready(&self.cache) {
                Ok(true) => Ok(all),
                Ok(false) if now < written + reservation.timeout() => {
                    deadlines.push(written + reservation.timeout());
                    Ok(false)
                }
                Ok(false) => Err(pre_bind_error(plugin, &format!("timed out after {} seconds", reservation.timeout().as_secs()))),
                Err(error) => Err(pre_bind_error(plugin, &error)),
            });
            if ready != Ok(false) {
                ended.push((waiting.pod.clone(), ready));
            }
        }
        for (pod, ready) in ended {
            if let Err(message) = ready {
                self.fail_pre_bind(&pod, message, now);
            } else if let Some(node) = self.unreserve(&pod.key) {
                self.actions.push_back((pod, Action::Bind { node }));
            }
        }
        self.next_pre_bind_check = deadlines.into_iter().min();
    }

    fn fail_pre_bind(&mut self, pod: &Arc<PodInfo>, message: String, now: Instant) {
        self.cancel_pre_bind(&pod.key, now);
        self.forget_assumed(pod, now);
        self.actions.push_back((pod.clone(), Action::ReportError { message }));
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
            self.remove_pod(&pod.key, now);
        }
    }

    fn remove_pod(&mut self, key: &Key, now: Instant) {
        if let Some((old, node)) = self.cache.remove_pod(key) {
            self.pod_changed(Some(&old), None, &node, now);
        }
    }

    fn set_nomination(&mut self, pod: &Arc<PodInfo>, node: Option<&str>, now: Instant) {
        let Some(node) = node else { return self.remove_nomination(pod, now) };
        if let Some(earlier) = self.nominator.nominate(pod, node) {
            self.pod_changed(Some(pod), None, &earlier, now);
        }
    }

    fn remove_nomination(&mut self, pod: &PodInfo, now: Instant) {
        if let Some(node) = self.nominator.remove(pod) {
            self.pod_changed(Some(pod), None, &node, now);
        }
    }

    /// Requeues the pods that a change, which the cache shows already, may help. See [`PodChange`].
    fn pod_changed(&mut self, old: Option<&PodInfo>, new: Option<&PodInfo>, node: &str, now: Instant) {
        self.queue.on_pod_change(&PodChange { old, new, node: self.cache.node(node), cache: &self.cache }, now);
        if new.is_none() {
            // Even one that can no longer fit is tried, since that ends its nomination.
            self.nominator.on_node(node).for_each(|key| self.queue.requeue(key, QueueingHint::AfterBackoff, now));
        }
    }
}

fn pre_bind_error(plugin: &str, error: &str) -> String {
    format!("running PreBind plugin {plugin:?}: {error}")
}
