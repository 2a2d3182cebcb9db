//! Plans the termination of a pod.

use std::time::Duration;

use k8s_openapi::jiff::SignedDuration;

use super::{Action, Input, Planner, grace_period};
use crate::pod::observed::{ContainerInstance, State, Termination};
use crate::pod::spec::{self, Role};

impl Planner<'_> {
    /// Terminates a pod whose containers cannot run again.
    pub(super) fn complete(&mut self) {
        self.plan.completed = true;
        self.terminate();
    }

    /// Terminates the pod as Failed.
    pub(super) fn fail(&mut self, reason: &str, message: &str) {
        self.plan.termination = Some(Termination::new(reason, message));
        self.terminate();
    }

    /// Stops the containers, then the sandboxes, and then finishes the pod.
    pub(super) fn terminate(&mut self) {
        self.plan.terminating = true;
        self.stop_containers();
        if !self.plan.actions.is_empty() {
            return;
        }
        let deleted = self.is_deleted();
        self.plan.finished = true;
        if !self.stop_sandboxes() && (deleted || !self.input.sync_state.volumes_torn_down) {
            self.plan.actions = vec![Action::Finish { deleted }];
        }
    }

    /// Sidecars run their preStop hooks at once. They get their stop signal after all other containers, in reverse order, within the rest
    /// of the grace period, or all together when it is over.
    fn stop_containers(&mut self) {
        let Input { observed, sync_state, now, .. } = self.input;
        let alive = || observed.containers.iter().filter(|container| container.alive());
        let mut sidecars: Vec<&ContainerInstance> =
            self.with_role(Role::Sidecar).flat_map(|sidecar| alive().filter(|instance| instance.name == sidecar.container.name)).collect();
        let grace = self.termination_grace_seconds();
        for instance in alive().filter(|instance| !sidecars.contains(instance)) {
            self.stop(instance, grace);
        }
        if self.plan.actions.is_empty()
            && let Some(last) = sidecars.pop()
        {
            self.stop(last, grace.saturating_sub(self.grace_seconds_used()));
        }
        let end = sync_state.terminating_since.unwrap_or(now).checked_add(SignedDuration::from_secs(grace)).ok();
        for instance in sidecars {
            if end.is_some_and(|end| now >= end) {
                self.stop(instance, 0);
                continue;
            }
            if self.spec_of(instance).is_some_and(|sidecar| sidecar.pre_stop().is_some()) {
                self.plan.actions.push(Action::PreStop {
                    id: instance.id.clone(),
                    name: instance.name.clone(),
                    grace: grace_period(grace),
                });
            }
            if let Some(end) = end {
                self.wake_at(end);
            }
        }
    }

    fn stop(&mut self, instance: &ContainerInstance, grace_seconds: i64) {
        // A pod that uses up the node's memory or disk gets no time to use more.
        let grace = if self.max_grace_period() == Some(Duration::ZERO) { Duration::ZERO } else { grace_period(grace_seconds) };
        self.kill(instance, grace, stopping(&instance.name), false);
    }

    fn max_grace_period(&self) -> Option<Duration> {
        self.input.sync_state.termination.as_ref()?.max_grace_period
    }

    fn termination_grace_seconds(&self) -> i64 {
        let own = if self.is_deleted() { spec::deletion_grace_seconds(self.input.pod) } else { self.spec_grace_seconds() };
        self.max_grace_period().and_then(|longest| i64::try_from(longest.as_secs()).ok()).map_or(own, |longest| own.min(longest))
    }

    /// The part of the grace period that the exited containers used. It does not depend on the clock, so that the plan stays the same while
    /// a sidecar stops.
    fn grace_seconds_used(&self) -> i64 {
        let Some(since) = self.input.sync_state.terminating_since else { return 0 };
        let spent = self.input.observed.containers.iter().map(|instance| match instance.state {
            State::Exited { finished, .. } => finished.duration_since(since).as_secs(),
            _ => 0,
        });
        spent.fold(0, i64::max)
    }
}

/// The message of the Killing event when a pod terminates.
pub fn stopping(container: &str) -> String {
    format!("Stopping container {container}")
}
