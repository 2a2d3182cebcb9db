//! Plans the termination of a pod.

use super::{Action, Planner, grace_period};
use crate::pod::observed::{ContainerInstance, State};
use crate::pod::spec::{PodContainer, Role};

impl Planner<'_> {
    /// Stops the containers, then the sandboxes, and then finishes the pod.
    pub(super) fn terminate(&mut self, grace: i64, deleted: bool) {
        self.plan.terminating = true;
        let alive = || self.input.observed.containers.iter().filter(|container| container.alive());
        let is_of = |instance: &ContainerInstance, pod_container: &PodContainer| pod_container.container.name == instance.name;
        let mut next: Vec<&ContainerInstance> =
            alive().filter(|instance| !self.with_role(Role::Sidecar).any(|pod_container| is_of(instance, pod_container))).collect();
        let mut grace = grace;
        if next.is_empty() {
            // Sidecars stop after all other containers, in reverse order, within the rest of the grace period.
            next.extend(
                self.with_role(Role::Sidecar).filter_map(|pod_container| alive().find(|instance| is_of(instance, pod_container))).last(),
            );
            grace -= self.grace_seconds_used();
        }
        if !next.is_empty() {
            let grace = grace_period(grace);
            self.plan.actions =
                next.iter().map(|instance| self.kill_action(instance, grace, format!("Stopping container {}", instance.name))).collect();
            return;
        }
        self.plan.finished = true;
        if !self.stop_sandboxes() && (deleted || !self.input.sync_state.volumes_torn_down) {
            self.plan.actions = vec![Action::Finish { deleted }];
        }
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
