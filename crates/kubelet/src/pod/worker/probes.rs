//! Starts and stops a pod's probers, and collects their results.

use std::collections::HashSet;

use tokio_util::task::AbortOnDropHandle;

use super::Worker;
use crate::pod::observed::{ProbeResults, State};
use crate::pod::spec::{PodContainer, Role};
use crate::pod::{plan, status};
use crate::prober::action::Action;
use crate::prober::{Decision, Kind, Prober};

impl Worker {
    /// Starts the probers that running containers need, and stops all others. A terminating pod keeps only its readiness probes.
    pub(super) fn sync_probes(&mut self, pod_containers: &[PodContainer], is_terminating: bool) {
        let (mut wanted, address) = (HashSet::new(), self.address());
        for pod_container in pod_containers.iter().filter(|pod_container| matches!(pod_container.role, Role::Main | Role::Sidecar)) {
            let container = &pod_container.container;
            let Some(instance) = self.observed.latest(&container.name) else { continue };
            let State::Running { started } = instance.state else { continue };
            let has_started = plan::is_started(&self.sync_state, pod_container, instance);
            let is_starting = plan::has_passed_post_start(&self.sync_state, pod_container, instance) && !is_terminating;
            let results = self.sync_state.probes.get(&instance.id).copied().unwrap_or_default();
            for (kind, probe, known, is_needed) in [
                (Kind::Startup, &container.startup_probe, results.startup, is_starting && results.startup.is_none()),
                (Kind::Liveness, &container.liveness_probe, results.liveness, has_started && !is_terminating && results.liveness.is_none()),
                (Kind::Readiness, &container.readiness_probe, results.readiness, has_started),
            ] {
                let (Some(probe), true, Some(address)) = (probe, is_needed, address) else { continue };
                let key = (instance.id.clone(), kind);
                wanted.insert(key.clone());
                self.probes.entry(key).or_insert_with(|| {
                    let prober = Prober {
                        cri: self.context.cri.clone(),
                        recorder: self.context.recorder.clone(),
                        pod: self.pod.clone(),
                        container: container.name.clone(),
                        container_id: instance.id.clone(),
                        kind,
                        probe: probe.clone(),
                        action: Action::of_probe(probe, container, address),
                        started,
                        known,
                        decisions: self.decisions.0.clone(),
                    };
                    AbortOnDropHandle::new(tokio::spawn(prober.run()))
                });
            }
        }
        self.probes.retain(|key, _| wanted.contains(key));
    }

    /// Records a probe's new result.
    pub(super) fn accept_decision(&mut self, Decision { container_id, kind, is_success }: Decision) {
        let results = self.sync_state.probes.entry(container_id).or_default();
        match kind {
            Kind::Startup => results.startup = Some(is_success),
            Kind::Liveness => results.liveness = Some(is_success),
            Kind::Readiness => results.readiness = Some(is_success),
        }
    }

    /// Restores the state of containers that were started before this worker. Their hooks count as done. Probe results that the checkpoint
    /// lacks come from the pod's status, so that a restart of the agent makes no pod unready.
    pub(super) fn restore_running_containers(&mut self) {
        for instance in self.observed.containers.iter().filter(|instance| instance.running()) {
            self.sync_state.post_start_done.insert(instance.id.clone());
            let before = status::find_container(&self.status, &instance.name);
            if let Some(before) = before.filter(|before| before.container_id.as_ref().is_some_and(|id| id.ends_with(&instance.id))) {
                let (startup, readiness) = (before.started.filter(|started| *started), before.ready.then_some(true));
                self.sync_state.probes.entry(instance.id.clone()).or_insert(ProbeResults { startup, readiness, liveness: None });
            }
        }
    }
}
