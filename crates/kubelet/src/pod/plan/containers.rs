//! Plans the starts, restarts and kills of containers in a ready sandbox.

use k8s_openapi::jiff::SignedDuration;

use super::{Action, Planner, grace_period};
use crate::pod::backoff::go_duration;
use crate::pod::observed::{ContainerInstance, State, SyncState, Waiting};
use crate::pod::spec::{self, PodContainer, Role};

/// The pause before a container starts over with all others. They have no back-off, and must not restart in a tight loop.
const START_OVER_DELAY: SignedDuration = SignedDuration::from_secs(1);

impl<'a> Planner<'a> {
    /// Runs the init containers in order in the ready `sandbox`, and then all other containers.
    pub(super) fn run_containers(&mut self, sandbox: &str) {
        let initialized = self.with_role(Role::Main).any(|pod_container| self.current_in(pod_container, sandbox).is_some());
        let (mut blocked, mut is_in_post_start) = (false, false);
        for pod_container in self.input.pod_containers {
            match pod_container.role {
                Role::Init if !initialized && !blocked => blocked = !self.run_init_container(pod_container, sandbox),
                Role::Sidecar if !blocked => {
                    self.keep_running(pod_container, sandbox);
                    blocked = !initialized && !self.has_started(pod_container, sandbox);
                }
                // Service meshes rely on this: the proxy's postStart hook returns once it serves, and only then the application starts.
                Role::Main if is_in_post_start && self.current_in(pod_container, sandbox).is_none() => {}
                // It may be there to debug an init container.
                Role::Ephemeral => self.keep_running(pod_container, sandbox),
                Role::Main if !blocked => {
                    self.keep_running(pod_container, sandbox);
                    is_in_post_start |= self.is_in_post_start(pod_container);
                }
                _ => {}
            }
        }
    }

    /// Whether a container's postStart hook is running or about to run.
    fn is_in_post_start(&self, pod_container: &PodContainer) -> bool {
        let own = &pod_container.container.name;
        let is_starting = self.plan.actions.iter().any(|action| matches!(action, Action::Start { name, .. } if name == own));
        let latest = self.input.observed.latest(own);
        pod_container.post_start().is_some()
            && (is_starting || latest.is_some_and(|instance| self.input.sync_state.post_start_running.contains(&instance.id)))
    }

    fn has_started(&self, pod_container: &PodContainer, sandbox: &str) -> bool {
        let Some(instance) = self.current_in(pod_container, sandbox) else { return false };
        is_started(self.input.sync_state, pod_container, instance)
    }

    /// Runs one init container. Returns whether it has completed.
    fn run_init_container(&mut self, pod_container: &'a PodContainer, sandbox: &str) -> bool {
        match self.current_in(pod_container, sandbox) {
            None => self.start(pod_container),
            Some(instance) => match self.exit_code_or_killed(instance) {
                Some(0) => return true,
                Some(code) if spec::should_restart(self.input.pod, pod_container, code) => self.start(pod_container),
                _ if matches!(instance.state, State::Created) => self.remove_unstarted(instance),
                _ => {}
            },
        }
        false
    }

    /// Keeps a container running as its restart policy says. One that will not be restarted does not run again in a new sandbox either.
    fn keep_running(&mut self, pod_container: &'a PodContainer, sandbox: &str) {
        if self.final_exit_code(pod_container).is_some() {
            return;
        }
        let Some(instance) = self.current_in(pod_container, sandbox) else {
            return self.start(pod_container);
        };
        match &instance.state {
            State::Running { .. } => self.kill_if_unhealthy(pod_container, instance),
            State::Created => self.remove_unstarted(instance),
            State::Exited { .. } | State::Unknown => self.start(pod_container),
        }
    }

    /// Removes a container that was created but never started, which a failed or interrupted start leaves behind.
    fn remove_unstarted(&mut self, instance: &ContainerInstance) {
        self.plan.actions.push(Action::RemoveContainer { id: instance.id.clone() });
    }

    /// Kills a running container if a change of its spec needs that, or its postStart hook, startup probe or liveness probe has failed.
    fn kill_if_unhealthy(&mut self, pod_container: &PodContainer, instance: &ContainerInstance) {
        let (container, sync_state) = (&pod_container.container, self.input.sync_state);
        let name = &container.name;
        let probes = sync_state.probes.get(&instance.id).copied().unwrap_or_default();
        let restart = self.restarts_on_failure(pod_container);
        let failed = |probe: &str| format!("Container {name} failed {probe} probe{}", if restart { ", will be restarted" } else { "" });
        let (message, probe, restart) = if pod_container.role != Role::Ephemeral && instance.hash != spec::container_hash(container) {
            (format!("Container {name} definition changed, will be restarted"), None, true)
        } else if !has_passed_post_start(sync_state, pod_container, instance) && !sync_state.post_start_running.contains(&instance.id) {
            ("FailedPostStartHook".to_owned(), None, restart)
        } else if probes.startup == Some(false) {
            (failed("startup"), container.startup_probe.as_ref(), restart)
        } else if probes.liveness == Some(false) {
            (failed("liveness"), container.liveness_probe.as_ref(), restart)
        } else if sync_state.resize.needs_restart(self.input.pod, pod_container) {
            (format!("Container {name} resize requires restart"), None, true)
        } else {
            return;
        };
        let grace = probe.and_then(|probe| probe.termination_grace_period_seconds).unwrap_or(self.spec_grace_seconds());
        self.kill(instance, grace_period(grace), message, restart);
    }

    /// Starts a container unless a back-off says to wait.
    fn start(&mut self, pod_container: &'a PodContainer) {
        let name = &pod_container.container.name;
        let now = self.input.now;
        // From any sandbox, so that a container which crashes its sandbox is backed off too.
        let last = self.input.observed.latest(name);
        // A container in an unknown state may still be running, on the same volumes.
        if let Some(lost) = last.filter(|instance| instance.state == State::Unknown) {
            let message = format!("Container {name} is in an unknown state, will be restarted");
            return self.kill(lost, grace_period(0), message, true);
        }
        if let Some(instance) = last
            && let State::Exited { finished, .. } = instance.state
        {
            if self.is_superseded(instance) {
                if (SignedDuration::ZERO..START_OVER_DELAY).contains(&now.duration_since(finished)) {
                    return self.wake_at(finished.checked_add(START_OVER_DELAY).unwrap_or(now));
                }
            } else if let Some(backoff) = self.input.sync_state.restart_backoff.get(name)
                && let Some(until) = backoff.until(finished, now)
            {
                let message = format!(
                    "back-off {} restarting failed container={name} pod={}",
                    go_duration(backoff.delay()),
                    spec::display(self.input.pod)
                );
                self.plan.waiting.push((name.clone(), Waiting { reason: "CrashLoopBackOff".into(), message }));
                return self.wake_at(until);
            }
        }
        if let Some(failure) = self.input.sync_state.failures.get(name) {
            self.plan.waiting.push((name.clone(), failure.waiting.clone()));
            if now < failure.retry_at {
                let at = failure.retry_at;
                return self.wake_at(at);
            }
        }
        let attempt = last.map_or(0, |instance| instance.attempt + 1);
        self.plan.actions.push(Action::Start { name: name.clone(), attempt });
    }
}

/// Whether a container has passed its postStart hook, or has none.
pub fn has_passed_post_start(sync_state: &SyncState, pod_container: &PodContainer, instance: &ContainerInstance) -> bool {
    pod_container.post_start().is_none() || sync_state.post_start_done.contains(&instance.id)
}

/// Whether a container has passed its postStart hook and its startup probe.
pub fn is_started(sync_state: &SyncState, pod_container: &PodContainer, instance: &ContainerInstance) -> bool {
    instance.running()
        && has_passed_post_start(sync_state, pod_container, instance)
        && (pod_container.container.startup_probe.is_none()
            || sync_state.probes.get(&instance.id).is_some_and(|probes| probes.startup == Some(true)))
}

/// Whether a container counts as ready.
pub fn is_ready(sync_state: &SyncState, pod_container: &PodContainer, instance: &ContainerInstance) -> bool {
    is_started(sync_state, pod_container, instance)
        && (pod_container.container.readiness_probe.is_none()
            || sync_state.probes.get(&instance.id).is_some_and(|probes| probes.readiness == Some(true)))
}
