//! Computes a pod's status and hands it on, with the events and metrics that follow from it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus};
use k8s_openapi::jiff::Timestamp;
use tokio::time::Instant;
use tricorn_client::EventKind::{Normal, Warning};

use super::Worker;
use super::handle::Snapshot;
use super::status_writer::Report;
use crate::metrics::{self, Event};
use crate::pod::observed::Observed;
use crate::pod::plan::{Action, Plan};
use crate::pod::spec::{self, PodContainer, Role};
use crate::pod::{container, image, status};

/// How long the status may hide that a changed container has stopped and its replacement does not run yet. As upstream, a quick replacement
/// does not make the pod unready.
pub(super) const REPLACEMENT_DELAY: Duration = Duration::from_secs(3);

/// Whether the plan starts a container in place of an instance with another definition.
fn is_replacing(pod_containers: &[PodContainer], observed: &Observed, plan: &Plan) -> bool {
    pod_containers.iter().any(|PodContainer { container, .. }| {
        plan.actions.iter().any(|action| matches!(action, Action::Start { name, .. } if *name == container.name))
            && observed.latest(&container.name).is_some_and(|last| last.hash != spec::container_hash(container))
    })
}

impl Worker {
    /// Computes the status, and passes it to the handle and the status writer. It does not wait for the API.
    pub(super) fn publish(&mut self, pod_containers: &[PodContainer], observed: &Observed, plan: &Plan) {
        let (context, pod) = (&self.context, &self.pod);
        let mut current = status::status(status::Input {
            pod,
            pod_containers,
            observed,
            sync_state: &self.sync_state,
            plan,
            previous: &self.status,
            node_ips: &context.config.node_ips(),
            runtime_name: &context.runtime.name,
            is_recursive_read_only: &|mount| container::is_recursive_read_only(context, pod, mount),
            now: Timestamp::now(),
        });
        for status in current.init_container_statuses.iter_mut().chain(&mut current.container_statuses).flatten() {
            context.resources.add_device_health(pod, status);
        }
        if current != *self.status {
            self.record_metrics(pod_containers, &current);
            self.status = Arc::new(current);
        }
        if plan.finished {
            self.sync_state.final_status = Some(PodStatus::clone(&self.status));
        }
        let (pod, status) = (self.pod.clone(), self.status.clone());
        let api_uid = self.context.sources.api_uid(&pod);
        let snapshot = Snapshot { pod, status: status.clone(), observed: self.observed.clone(), local_pod: OnceLock::new() };
        *self.shared.snapshot.lock() = Some(Arc::new(snapshot));
        self.context.pod_changes.send_replace(());
        let is_replacing = is_replacing(pod_containers, observed, plan);
        self.shared.report.send_if_modified(|report| {
            let is_new = !Arc::ptr_eq(&report.status, &status) || report.api_uid != api_uid;
            let not_before = is_replacing.then(|| report.not_before.unwrap_or_else(|| Instant::now() + REPLACEMENT_DELAY));
            let is_changed = is_new || not_before != report.not_before;
            *report = Report { version: report.version + u64::from(is_new), api_uid, status, not_before };
            is_changed
        });
        self.record_backoff_events(plan);
    }

    fn record_metrics(&mut self, pod_containers: &[PodContainer], current: &PodStatus) {
        let has_ended = |status: &ContainerStatus| status.state.as_ref().is_some_and(|state| state.running.is_none());
        let mut has_started = true;
        for PodContainer { container, role } in pod_containers {
            let Some(now) = status::find_container(current, &container.name) else { continue };
            has_started &= *role != Role::Main || now.container_id.is_some();
            let before = status::find_container(&self.status, &container.name);
            let is_counted = before.is_some_and(|before| before.container_id == now.container_id && has_ended(before));
            let ended = now.state.iter().chain(&now.last_state).find_map(|state| state.terminated.as_ref());
            if let Some(ended) = ended.filter(|_| has_ended(now) && !is_counted) {
                let kind = match role {
                    Role::Main => "container",
                    Role::Init | Role::Sidecar => "init_container",
                    Role::Ephemeral => "ephemeral_container",
                };
                metrics::record(Event::ContainerTerminated(kind, ended.exit_code, ended.reason.as_deref().unwrap_or_default()));
            }
        }
        if let Some(since) = self.starting_since.take_if(|_| has_started && !self.observed.containers.is_empty()) {
            metrics::record(Event::PodStarted(since.elapsed()));
        }
    }

    /// Records a BackOff event whenever a container's back-off message changes.
    fn record_backoff_events(&mut self, plan: &Plan) {
        for (name, waiting) in &plan.waiting {
            let (kind, message) = match waiting.reason.as_str() {
                "CrashLoopBackOff" => (Warning, format!("Back-off restarting failed container {name} in pod {}", spec::display(&self.pod))),
                image::IMAGE_PULL_BACK_OFF => (Normal, waiting.message.split(": ").next().unwrap_or_default().to_owned()),
                _ => continue,
            };
            if self.backoff_messages.insert(name.clone(), waiting.message.clone()).as_ref() != Some(&waiting.message) {
                self.event(Some(name), kind, "BackOff", message);
            }
        }
        // A container that crashes at the longest back-off has the same message each time.
        self.backoff_messages.retain(|name, _| plan.waiting.iter().any(|(waiting, _)| waiting == name));
    }
}
