//! Plans `RestartAllContainers`: the pod's containers stop, and start over in the same sandbox with the same volumes.

use super::{Action, Planner, grace_period};
use crate::pod::observed::ContainerInstance;
use crate::pod::spec::{self, PodContainer, Role};

impl<'a> Planner<'a> {
    /// Whether a container has exited by itself with the code of such a rule.
    pub(super) fn must_restart_all(&self) -> bool {
        self.input.pod_containers.iter().any(|pod_container| {
            let instance = self.current(pod_container).filter(|instance| !self.was_interrupted(pod_container, instance));
            instance.and_then(ContainerInstance::exit_code).is_some_and(|code| spec::restarts_all(&pod_container.container, code))
        })
    }

    /// Kills all containers but the ephemeral ones, with the shortest grace period and no preStop hooks, and then starts over.
    pub(super) fn restart_all(&mut self) {
        self.plan.restarting_all = true;
        let observed = self.input.observed;
        for instance in observed.containers.iter().filter(|instance| instance.alive()) {
            if self.spec_of(instance).is_none_or(|pod_container| pod_container.role != Role::Ephemeral) {
                self.kill(instance, grace_period(0), format!("Stopping container {} to restart all containers", instance.name), false);
            }
        }
        if self.plan.actions.is_empty() {
            self.plan.actions.push(Action::StartOver);
        }
    }

    pub(super) fn is_superseded(&self, instance: &ContainerInstance) -> bool {
        self.input.sync_state.superseded.contains(&instance.id)
    }

    /// A container's newest instance since the pod last started over.
    pub(super) fn current(&self, pod_container: &PodContainer) -> Option<&'a ContainerInstance> {
        self.input.observed.latest(&pod_container.container.name).filter(|instance| !self.is_superseded(instance))
    }

    /// Like [`Self::current`], in one sandbox.
    pub(super) fn current_in(&self, pod_container: &PodContainer, sandbox: &str) -> Option<&'a ContainerInstance> {
        self.input.observed.latest_in(&pod_container.container.name, sandbox).filter(|instance| !self.is_superseded(instance))
    }
}
