//! The pod state machine. From a pod's spec, its state in the runtime and the worker's state, it decides what to do next. Pure.

mod containers;
mod restart_all;
mod sandbox;
mod termination;
#[cfg(test)]
mod tests;

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;

use super::backoff::go_duration;
use super::observed::{ContainerInstance, Observed, State, SyncState, Termination, UNKNOWN_EXIT_CODE, Waiting};
use super::spec::{self, PodContainer, RestartPolicy, Role};

pub use containers::{has_passed_post_start, is_ready, is_started};
pub use sandbox::is_outside_pod_cidr;
pub use termination::stopping;

/// The shortest time between SIGTERM and SIGKILL.
pub const MIN_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// One action of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Create the pod's directories, volumes and cgroup, and run a sandbox.
    CreateSandbox {
        /// Its number among the pod's sandboxes.
        attempt: u32,
    },
    /// Create and start a container.
    Start {
        /// Its name.
        name: String,
        /// The restart count.
        attempt: u32,
    },
    /// Stop a container.
    Kill {
        /// The runtime's id.
        id: String,
        /// Its name.
        name: String,
        /// The time until SIGKILL, including the preStop hook. Zero means SIGKILL at once.
        grace: Duration,
        /// For the Killing event.
        message: String,
        /// Whether it is to be restarted, whatever its exit code.
        restart: bool,
    },
    /// Run the preStop hook of a sidecar whose turn to stop has not come yet.
    PreStop {
        /// The runtime's id.
        id: String,
        /// Its name.
        name: String,
        /// The time that the hook may take.
        grace: Duration,
    },
    /// Put the exited containers aside, so that the pod starts over with its first init container.
    StartOver,
    /// Stop a sandbox.
    StopSandbox {
        /// The runtime's id.
        id: String,
    },
    /// Remove an exited container that is no longer needed for the status or the logs.
    RemoveContainer {
        /// The runtime's id.
        id: String,
    },
    /// Remove a sandbox that was replaced.
    RemoveSandbox {
        /// The runtime's id.
        id: String,
    },
    /// All containers have stopped: tear down the volumes. If the pod is being deleted, remove the rest too and delete it from the API.
    Finish {
        /// Whether the pod is being deleted.
        deleted: bool,
    },
}

impl std::fmt::Display for Action {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::CreateSandbox { attempt } => write!(formatter, "create sandbox {attempt}"),
            Self::Start { name, attempt } => write!(formatter, "start {name} ({attempt})"),
            Self::Kill { name, grace, .. } => write!(formatter, "kill {name} within {}", go_duration(*grace)),
            Self::PreStop { name, .. } => write!(formatter, "run preStop of {name}"),
            Self::StartOver => formatter.write_str("start over"),
            Self::StopSandbox { .. } => formatter.write_str("stop sandbox"),
            Self::RemoveContainer { id } => write!(formatter, "remove container {id}"),
            Self::RemoveSandbox { id } => write!(formatter, "remove sandbox {id}"),
            Self::Finish { deleted: true } => formatter.write_str("finish and delete"),
            Self::Finish { deleted: false } => formatter.write_str("finish"),
        }
    }
}

/// The actions to execute now, the waiting reasons to report, and when to plan again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The actions, in order.
    pub actions: Vec<Action>,
    /// The waiting reasons of containers, by name.
    pub waiting: Vec<(String, Waiting)>,
    /// When the plan will change even without an event, such as at the end of a back-off.
    pub wake: Option<Timestamp>,
    /// No container will be started again.
    pub terminating: bool,
    /// No container runs and none will be started again.
    pub finished: bool,
    /// The reason and message with which the kubelet must terminate the pod.
    pub termination: Option<Termination>,
    /// The pod terminates because its containers cannot run again. Their exit codes decide its phase.
    pub completed: bool,
    /// The containers are being stopped for a `RestartAllContainers` rule.
    pub restarting_all: bool,
}

/// The inputs of [`plan`].
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// The pod, with its allocated resources.
    pub pod: &'a Pod,
    /// Its containers.
    pub pod_containers: &'a [PodContainer],
    /// Its state in the runtime.
    pub observed: &'a Observed,
    /// The worker's state.
    pub sync_state: &'a SyncState,
    /// The time.
    pub now: Timestamp,
}

/// Plans the pod's next actions.
pub fn plan(input: Input<'_>) -> Plan {
    let mut planner = Planner { input, plan: Plan::default() };
    planner.decide();
    planner.hide_interruptions();
    planner.plan
}

struct Planner<'a> {
    input: Input<'a>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    /// Reports a container as waiting if it runs again although its exit code says otherwise. Once the API has seen such an exit, it rejects
    /// a status in which the container runs, and a Job would count it.
    fn hide_interruptions(&mut self) {
        if self.plan.terminating {
            return;
        }
        for pod_container in self.input.pod_containers {
            let name = &pod_container.container.name;
            let Some(last) = self.input.observed.latest(name) else { continue };
            let Some(code) = self.exit_code_or_killed(last) else { continue };
            let looks_final = last.is_lost() || !spec::should_restart(self.input.pod, pod_container, code);
            let reason = if self.is_superseded(last) {
                "RestartingAllContainers"
            } else if looks_final && self.was_interrupted(pod_container, last) {
                "ContainerCreating"
            } else {
                continue;
            };
            if !self.plan.waiting.iter().any(|(waiting, _)| waiting == name) {
                self.plan.waiting.push((name.clone(), Waiting { reason: reason.into(), message: String::new() }));
            }
        }
    }

    fn decide(&mut self) {
        let Input { pod, sync_state, now, .. } = self.input;
        if self.is_deleted() || sync_state.termination.is_some() || sync_state.completed || spec::is_terminal(pod) {
            return self.terminate();
        }
        let must_restart_all = self.must_restart_all();
        if !must_restart_all && self.all_done() {
            return self.complete();
        }
        if let Some(deadline) = sync_state.start_time.as_ref().and_then(|start| spec::deadline(pod, start.0)) {
            if now >= deadline {
                return self.fail("DeadlineExceeded", "Pod was active on the node longer than the specified deadline");
            }
            self.wake_at(deadline);
        }
        if must_restart_all {
            return self.restart_all();
        }
        match self.input.observed.sandbox() {
            Some(sandbox) if is_outside_pod_cidr(pod, self.input.observed, self.input.sync_state) => self.relocate(sandbox),
            Some(sandbox) if sandbox.ready && (spec::host_network(pod) || !sandbox.addresses.is_empty()) => {
                let id = sandbox.id.clone();
                self.run_containers(&id);
                self.prune();
            }
            _ => self.new_sandbox(0),
        }
    }

    fn is_deleted(&self) -> bool {
        self.input.pod.metadata.deletion_timestamp.is_some() || self.input.sync_state.removed_from_api
    }

    fn spec_grace_seconds(&self) -> i64 {
        self.input.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30)
    }

    fn wake_at(&mut self, time: Timestamp) {
        self.plan.wake = Some(self.plan.wake.map_or(time, |earlier| earlier.min(time)));
    }

    /// Whether no container will ever run again: the pod has succeeded or failed.
    fn all_done(&self) -> bool {
        let failed_init = self.with_role(Role::Init).any(|pod_container| self.final_exit_code(pod_container).is_some_and(|code| code != 0));
        failed_init || self.with_role(Role::Main).all(|pod_container| self.final_exit_code(pod_container).is_some())
    }

    /// The exit code of a container that will not be restarted, in whichever sandbox it ran.
    fn final_exit_code(&self, pod_container: &PodContainer) -> Option<i32> {
        let instance = self.current(pod_container)?;
        self.exit_code_or_killed(instance)
            .filter(|code| !spec::should_restart(self.input.pod, pod_container, *code) && !self.was_interrupted(pod_container, instance))
    }

    /// Whether a container did not end by itself, and runs again whatever its exit code.
    fn was_interrupted(&self, pod_container: &PodContainer, instance: &ContainerInstance) -> bool {
        self.input.sync_state.killed.contains(&instance.id) || (instance.is_lost() && self.restarts_on_failure(pod_container))
    }

    /// Whether a container is restarted after the kubelet has killed it for a failure.
    fn restarts_on_failure(&self, pod_container: &PodContainer) -> bool {
        spec::container_restart_policy(self.input.pod, pod_container) != RestartPolicy::Never
    }

    fn with_role(&self, role: Role) -> impl Iterator<Item = &'a PodContainer> {
        self.input.pod_containers.iter().filter(move |pod_container| pod_container.role == role)
    }

    /// The exit code of a container that has exited. One in an unknown state counts as killed.
    fn exit_code_or_killed(&self, instance: &ContainerInstance) -> Option<i32> {
        match &instance.state {
            State::Exited { code, .. } => Some(*code),
            State::Unknown => Some(UNKNOWN_EXIT_CODE),
            _ => None,
        }
    }

    /// The spec of an instance. An orphaned pod has none.
    fn spec_of(&self, instance: &ContainerInstance) -> Option<&'a PodContainer> {
        self.input.pod_containers.iter().find(|pod_container| pod_container.container.name == instance.name)
    }

    fn kill(&mut self, instance: &ContainerInstance, grace: Duration, message: String, restart: bool) {
        self.plan.actions.push(Action::Kill { id: instance.id.clone(), name: instance.name.clone(), grace, message, restart });
    }

    /// Removes all but the two newest instances of each container, and the old sandboxes that have no container left.
    fn prune(&mut self) {
        let observed = self.input.observed;
        for pod_container in self.input.pod_containers {
            let dead = observed.containers.iter().filter(|instance| instance.name == pod_container.container.name).skip(2);
            for instance in dead.filter(|instance| !instance.running()) {
                self.plan.actions.push(Action::RemoveContainer { id: instance.id.clone() });
            }
        }
        for sandbox in observed.sandboxes.iter().skip(1).filter(|sandbox| !sandbox.ready) {
            if !observed.containers.iter().any(|instance| instance.sandbox == sandbox.id) {
                self.plan.actions.push(Action::RemoveSandbox { id: sandbox.id.clone() });
            }
        }
    }
}

/// A grace period of `seconds`, raised to the minimum.
fn grace_period(seconds: i64) -> Duration {
    Duration::from_secs(seconds.max(0).unsigned_abs()).max(MIN_GRACE_PERIOD)
}
