//! One scheduling cycle: from taking a pod off the queue to assuming it on a node, or rejecting it.
//!
//! A cycle that needs the extenders ends with a question to them, and runs again with their answer. The plugins then see the cache as it is
//! by that time, so pods that need no extender can be scheduled in between.

use std::sync::Arc;
use std::time::Instant;

use super::{Action, PreBinding, Reservations, Scheduler};
use crate::cache::{Cache, PodInfo};
use crate::extender::{Answer, Question};
use crate::framework::{
    EXTENDER_NOT_ASKED, FitError, PodChange, PostFilterResult, Preemption, Profile, QueueingHint, Stage, TieBreak, feasible_nodes,
    select_node,
};

enum Choice {
    Node(String),
    Ask(Question),
}

impl Scheduler {
    /// Starts a cycle, or goes on with one that the extenders have answered. Capacity that is kept for nominated pods of at least the same
    /// priority is not available, not even by preempting the same victims again.
    pub(super) fn schedule(
        &mut self,
        profile: &Profile,
        pod: &Arc<PodInfo>,
        answer: Option<Answer>,
        tie_break: TieBreak,
        now: Instant,
    ) -> Action {
        let verdicts = match answer {
            Some(Answer::Victims { candidates, error }) => {
                return self.reject(pod, *error, Some(PostFilterResult::Preempt(candidates)), now);
            }
            Some(Answer::Nodes(verdicts)) => Some(verdicts),
            None => None,
        };
        self.cache.devices.claims.expire(now);
        let must_ask = verdicts.is_none() && self.config.extenders.checks_nodes(pod);
        let result = self.cache.with_nominated(&self.nominator.ahead_of(pod), |cache| {
            let choice = if must_ask {
                let nodes = feasible_nodes(profile, pod, cache, tie_break.start, None);
                nodes.map(|nodes| Choice::Ask(Question::Nodes(nodes.iter().map(|info| info.node.clone()).collect())))
            } else {
                select_node(profile, pod, cache, tie_break, verdicts.as_ref()).map(Choice::Node)
            };
            choice.map_err(|error| (post_filter(profile, pod, cache, &error), error))
        });
        match result {
            Ok(Choice::Node(node)) => self.assume(profile, pod, node, now),
            Ok(Choice::Ask(question)) => self.ask(pod, question),
            Err((_, error)) if error.filter_error.is_some() => Action::ReportError { message: error.to_string() },
            Err((Some(PostFilterResult::Preempt(candidates)), error)) if self.config.extenders.checks_victims(pod) => {
                let pods_on = |node: &str| self.cache.node(node).map(|info| info.pods.clone()).unwrap_or_default();
                let pods = candidates.iter().map(|candidate| (candidate.node.clone(), pods_on(&candidate.node))).collect();
                self.ask(pod, Question::Victims { candidates, pods, error })
            }
            Err((post_filter, error)) => self.reject(pod, *error, post_filter, now),
        }
    }

    fn ask(&mut self, pod: &Arc<PodInfo>, question: Question) -> Action {
        self.asking = Some(pod.clone());
        Action::Ask(question)
    }

    /// Counts the pod on its node from now on, and runs Reserve.
    fn assume(&mut self, profile: &Profile, pod: &Arc<PodInfo>, node: String, now: Instant) -> Action {
        self.remove_nomination(pod, now);
        self.cache.set_pod(pod.clone(), &node);
        let plugins = profile.plugins(Stage::Reserve);
        let reservations: Reservations =
            plugins.filter_map(|plugin| Some((plugin.name(), plugin.reserve(pod, &node, &mut self.cache)?))).collect();
        if reservations.is_empty() {
            return Action::Bind { node };
        }
        let waiting = PreBinding { pod: pod.clone(), node: node.clone(), reservations: reservations.clone(), written: None };
        self.pre_binding.insert(pod.key.clone(), waiting);
        Action::PreBind { node, reservations }
    }

    fn reject(&mut self, pod: &Arc<PodInfo>, mut error: FitError, post_filter: Option<PostFilterResult>, now: Instant) -> Action {
        let (nominated_node, preemption);
        (nominated_node, preemption, error.post_filter) = match post_filter {
            Some(PostFilterResult::Preempt(candidates)) => match Preemption::cheapest(candidates) {
                Some(best) => {
                    let (node, count) = (best.node.clone(), best.victims.len());
                    let message = format!("preemption: found a potential placement for pod on node {node}, preempting {count} victims");
                    (Some(node), Some(best), Some(message))
                }
                None => (None, None, Some("preemption: the extenders accepted no candidate node".to_owned())),
            },
            Some(PostFilterResult::Wait(reason)) => (pod.nominated_node().map(str::to_owned), None, Some(reason)),
            Some(PostFilterResult::Unschedulable(reason)) => (None, None, Some(reason)),
            Some(PostFilterResult::Release { reason, release }) => {
                return Action::Release { message: format!("{error} {reason}"), release };
            }
            None => (None, None, None),
        };
        self.set_nomination(pod, nominated_node.as_deref(), now);
        self.queue.reject(&pod.key, &error.plugins);
        if error.plugins.contains(EXTENDER_NOT_ASKED) {
            self.queue.requeue(&pod.key, QueueingHint::AfterBackoff, now);
        }
        let message = error.to_string();
        match preemption {
            Some(preemption) => self.preempt(pod, message, preemption, now),
            None => {
                Action::ReportUnschedulable { occurrences: self.queue.events_to_write(&pod.key, &message, now), message, nominated_node }
            }
        }
    }

    fn preempt(&mut self, pod: &PodInfo, message: String, mut preemption: Preemption, now: Instant) -> Action {
        // A victim that still waits for its PreBind only loses the node.
        preemption.victims.retain(|victim| {
            let is_waiting = self.pre_binding.get(&victim.key).is_some_and(|waiting| waiting.written.is_some());
            if is_waiting {
                self.fail_pre_bind(victim, format!("preempted by pod {}", pod.uid()), now);
            }
            !is_waiting
        });
        let displaced = self.nominator.remove_below(pod.priority, &preemption.node);
        for other in &displaced {
            let change = PodChange { old: Some(other), new: None, node: self.cache.node(&preemption.node), cache: &self.cache };
            self.queue.on_pod_change(&change, now);
            self.queue.requeue(&other.key, QueueingHint::AfterBackoff, now);
        }
        Action::Preempt { message, preemption, displaced }
    }
}

fn post_filter(profile: &Profile, pod: &PodInfo, cache: &Cache, error: &FitError) -> Option<PostFilterResult> {
    // Nothing is preempted while the pod may still fit as things are.
    if error.plugins.contains(EXTENDER_NOT_ASKED) {
        return None;
    }
    profile.plugins(Stage::PostFilter).find_map(|plugin| plugin.post_filter(profile, pod, cache, error))
}
