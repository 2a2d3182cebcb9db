//! Starts and stops a pod's probers, and collects their results.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::EventKind::Warning;

use super::Worker;
use crate::pod::observed::{ProbeResults, State};
use crate::pod::plan;
use crate::pod::spec::{self, PodContainer, Role};
use crate::prober::{Kind, Prober, Report};

impl Worker {
    /// Starts the probers that running containers need, stops all others, and drops the state of removed containers and sandboxes.
    pub(super) fn sync_probes(&mut self, pod: &Pod, pod_containers: &[PodContainer]) {
        let is_terminating =
            pod.metadata.deletion_timestamp.is_some() || self.sync_state.removed_from_api || self.sync_state.termination.is_some();
        let mut wanted = HashSet::new();
        for pod_container in pod_containers.iter().filter(|pod_container| matches!(pod_container.role, Role::Main | Role::Sidecar)) {
            let Some(instance) = self.observed.latest(&pod_container.container.name) else { continue };
            let State::Running { started } = instance.state else { continue };
            let has_started = plan::is_started(&self.sync_state, pod_container, instance);
            let undecided = self.sync_state.probes.get(&instance.id).is_none_or(|results| results.startup.is_none());
            let container = &pod_container.container;
            for (kind, probe, is_needed) in [
                (
                    Kind::Startup,
                    &container.startup_probe,
                    !is_terminating && undecided && plan::has_passed_post_start(&self.sync_state, pod_container, instance),
                ),
                (Kind::Liveness, &container.liveness_probe, !is_terminating && has_started),
                (Kind::Readiness, &container.readiness_probe, has_started),
            ] {
                let (Some(probe), true, Some(address)) = (probe, is_needed, self.address(pod)) else { continue };
                let key = (instance.id.clone(), kind);
                wanted.insert(key.clone());
                self.probes.entry(key).or_insert_with(|| {
                    let prober = Prober {
                        cri: self.context.cri.clone(),
                        container_id: instance.id.clone(),
                        container: container.clone(),
                        kind,
                        probe: probe.clone(),
                        address,
                        started,
                        reports: self.reports.0.clone(),
                    };
                    AbortOnDropHandle::new(tokio::spawn(prober.run()))
                });
            }
        }
        self.probes.retain(|key, _| wanted.contains(key));
        let exists = |id: &String| self.observed.containers.iter().any(|instance| instance.id == *id);
        self.sync_state.probes.retain(|id, _| exists(id));
        self.sync_state.post_start_done.retain(exists);
        self.sync_state.killed.retain(exists);
        self.sync_state.stopped_sandboxes.retain(|id| self.observed.sandboxes.iter().any(|sandbox| sandbox.id == *id));
    }

    /// Records a probe's events and its new result.
    pub(super) fn handle_probe_report(&mut self, report: Report) {
        let pod = self.pods.borrow().clone();
        if let Some(failure) = &report.failure {
            let message = format!("{} probe {failure}", report.kind.title());
            self.context.recorder.event_about(spec::reference(&pod, Some(&report.container)), Warning, "Unhealthy", message);
        }
        if let Some(warning) = &report.warning {
            let message = format!("{} probe warning: {warning}", report.kind.title());
            self.context.recorder.event_about(spec::reference(&pod, Some(&report.container)), Warning, "ProbeWarning", message);
        }
        if let Some(decision) = report.decision {
            let results = self.sync_state.probes.entry(report.container_id).or_default();
            match report.kind {
                Kind::Startup => results.startup = Some(decision),
                Kind::Liveness => results.liveness = Some(decision && results.liveness != Some(false)),
                Kind::Readiness => results.readiness = Some(decision),
            }
        }
    }

    /// Restores the state of containers that were started before this worker. Their hooks count as done, and their probe results come
    /// from the pod's status.
    pub(super) fn restore_running_containers(&mut self, pod: &Pod, pod_containers: &[PodContainer]) {
        let status = pod.status.clone().unwrap_or_default();
        let known = || status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        for instance in self.observed.containers.iter().filter(|instance| instance.running()) {
            self.sync_state.post_start_done.insert(instance.id.clone());
            let Some(pod_container) = pod_containers.iter().find(|pod_container| pod_container.container.name == instance.name) else {
                continue;
            };
            let id = format!("containerd://{}", instance.id);
            let Some(before) = known().find(|status| status.container_id.as_deref() == Some(&id)) else { continue };
            let results = ProbeResults {
                startup: (pod_container.container.startup_probe.is_some() && before.started == Some(true)).then_some(true),
                readiness: pod_container.container.readiness_probe.is_some().then_some(before.ready),
                liveness: None,
            };
            self.sync_state.probes.insert(instance.id.clone(), results);
        }
        self.last_status = pod.status.clone();
    }
}
