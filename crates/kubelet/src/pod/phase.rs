//! The pod's phase from its containers, by upstream's rules.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

/// Whether the phase is Succeeded or Failed.
pub fn is_terminal(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some(names::SUCCEEDED | names::FAILED))
}

/// Whether an earlier instance of the container has terminated. The API shows an empty `lastState` if there was none.
pub fn has_terminated_before(status: &ContainerStatus) -> bool {
    status.last_state.as_ref().is_some_and(|last| last.terminated.is_some())
}

/// Phase names.
pub mod names {
    /// Not all containers were started yet.
    pub const PENDING: &str = "Pending";
    /// Running, or about to be restarted.
    pub const RUNNING: &str = "Running";
    /// All containers exited with 0.
    pub const SUCCEEDED: &str = "Succeeded";
    /// All containers exited, and at least one failed.
    pub const FAILED: &str = "Failed";
}

/// How many containers are in which state.
#[derive(Debug, Default, Clone, Copy)]
struct Count {
    unknown: usize,
    waiting: usize,
    running: usize,
    stopped: usize,
    succeeded: usize,
}

impl Count {
    fn add(&mut self, status: Option<&ContainerStatus>) {
        let Some(state) = status.and_then(|status| status.state.as_ref()) else {
            self.unknown += 1;
            return;
        };
        if state.running.is_some() {
            self.running += 1;
        } else if let Some(terminated) = &state.terminated {
            self.stopped += 1;
            self.succeeded += usize::from(terminated.exit_code == 0);
        } else if status.is_some_and(has_terminated_before) {
            self.stopped += 1;
        } else {
            self.waiting += 1;
        }
    }
}

/// The pod's phase. It is terminal, and so irreversible, only if `finished`: no container runs or will be restarted.
pub fn phase(pod: &Pod, init: &[ContainerStatus], main: &[ContainerStatus], finished: bool) -> &'static str {
    let find = |statuses: &[ContainerStatus], name: &str| statuses.iter().find(|status| status.name == name).cloned();
    let Some(pod_spec) = &pod.spec else { return names::PENDING };
    let mut pending_init = false;
    let mut failed_init = false;
    for container in pod_spec.init_containers.iter().flatten() {
        let status = find(init, &container.name);
        let sidecar = container.restart_policy.as_deref() == Some("Always");
        let state = status.as_ref().and_then(|status| status.state.as_ref());
        let terminated = state.and_then(|state| state.terminated.as_ref());
        match (sidecar, terminated) {
            (true, _) => {
                pending_init |= !status
                    .as_ref()
                    .is_some_and(|status| status.started == Some(true) || has_terminated_before(status) || terminated.is_some())
            }
            (false, Some(terminated)) if terminated.exit_code == 0 => {}
            (false, Some(_)) => failed_init = true,
            (false, None) => pending_init = true,
        }
    }
    let mut count = Count::default();
    for container in &pod_spec.containers {
        count.add(find(main, &container.name).as_ref());
    }
    let has_started = count.running + count.stopped > 0;
    if (pending_init || failed_init) && !has_started && !finished {
        return names::PENDING;
    }
    if finished && count.running == 0 && count.waiting + count.unknown == 0 {
        return if count.stopped == count.succeeded { names::SUCCEEDED } else { names::FAILED };
    }
    if finished && count.running == 0 && count.waiting + count.unknown > 0 {
        return names::FAILED;
    }
    if has_started && count.waiting + count.unknown == 0 { names::RUNNING } else { names::PENDING }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    /// A container may restart by its own rules, and sidecars may still be terminating.
    #[test]
    fn the_phase_is_not_terminal_before_the_pod_has_finished() {
        let spec = json!({"restartPolicy": "Never", "initContainers": [{"name": "c"}], "containers": [{"name": "c"}]});
        let pod: Pod = from_value(json!({"spec": spec})).unwrap();
        let ended = |code: Option<i32>| {
            let state = code.map_or(json!({"waiting": {}}), |code| json!({"terminated": {"exitCode": code}}));
            [ContainerStatus { name: "c".into(), state: from_value(state).unwrap(), ..ContainerStatus::default() }]
        };
        for (init, main, phases) in
            [(42, None, ["Pending", "Failed"]), (0, Some(42), ["Running", "Failed"]), (0, Some(0), ["Running", "Succeeded"])]
        {
            assert_eq!([false, true].map(|finished| phase(&pod, &ended(Some(init)), &ended(main), finished)), phases);
        }
    }
}
