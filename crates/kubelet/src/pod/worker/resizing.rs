//! Allocates a changed spec, and applies its resources to the pod's cgroup and its running containers.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri;

use super::handle::Stage;
use super::{Next, Worker};
use crate::error::{Error, Result};
use crate::pod::plan::Plan;
use crate::pod::resize::{self, Progress, Update};
use crate::pod::resources::containers;
use crate::pod::spec::PodContainer;

/// How long a failed resize waits, mostly for the memory usage to fall.
const RESIZE_RETRY_DELAY: Duration = Duration::from_secs(5);

impl Worker {
    /// Takes a new version of the pod, with the resources that the node has for it. Returns whether the downward API's values have changed.
    pub(super) fn allocate(&mut self, desired: &Arc<Pod>) -> bool {
        let mut pod = desired.clone();
        if self.shared.stage() == Stage::Admitted {
            let allocation = self.context.resources.allocate(&self.context, desired);
            let known = self.sync_state.resize.pending.as_ref().filter(|_| self.pod.metadata.generation == desired.metadata.generation);
            if let Some(pending) = allocation.pending.as_ref().filter(|new| known.is_none_or(|known| known.reason != new.reason)) {
                let message = resize::event_message(&pending.reason, desired, desired.metadata.generation, Some(&pending.message));
                self.event(None, Warning, &format!("Resize{}", pending.reason), message);
            }
            (pod, self.sync_state.resize.pending) = (allocation.pod, allocation.pending);
        }
        let before = std::mem::replace(&mut self.pod, pod.clone());
        if Arc::ptr_eq(&before, &pod) {
            return false;
        }
        let mut is_resized = before.spec.as_ref().map(|spec| &spec.resources) != pod.spec.as_ref().map(|spec| &spec.resources);
        for (old, new) in containers(&before).zip(containers(&pod)) {
            is_resized |= old.resources != new.resources;
            // The change may be the cure for a crash loop, so the back-off starts over.
            if (&old.image, &old.resources) != (&new.image, &new.resources) {
                self.sync_state.restart_backoff.remove(&new.name);
                self.sync_state.failures.remove(&new.name);
            }
        }
        // A new allocation replaces the resize in progress. The first one of a restarted worker continues it.
        if is_resized && self.sync_state.resize.in_progress.is_some() && self.shared.snapshot().is_some() {
            self.begin_resize();
        }
        is_resized || (&before.metadata.labels, &before.metadata.annotations) != (&pod.metadata.labels, &pod.metadata.annotations)
    }

    /// Notices allocated resources that are not in force.
    pub(super) fn track_resize(&mut self, pod_containers: &[PodContainer]) {
        if self.shared.stage() == Stage::Admitted
            && self.sync_state.resize.track(&self.pod, pod_containers, &self.observed)
            && self.sync_state.resize.in_progress.is_none()
        {
            self.begin_resize();
        }
    }

    fn begin_resize(&mut self) {
        let generation = self.pod.metadata.generation;
        (self.sync_state.resize.in_progress, self.resize_retry_at) = (Some(Progress { generation, error: None }), None);
        self.event(None, Normal, "ResizeStarted", resize::event_message("started", &self.pod, generation, None));
    }

    /// Applies the resize in progress, if there is one and it is due.
    pub(super) async fn resize(&mut self, pod_containers: &[PodContainer], plan: &Plan) -> Next {
        self.resize_retry_at.take_if(|at| *at <= Instant::now());
        let is_due = !plan.terminating && self.resize_retry_at.is_none();
        let Some(Progress { generation, error: known }) = self.sync_state.resize.in_progress.clone().filter(|_| is_due) else {
            return Next::Wait;
        };
        match self.apply_resize(pod_containers).await {
            Ok(false) => return Next::Wait,
            Ok(true) => {
                self.sync_state.resize.in_progress = None;
                self.event(None, Normal, "ResizeCompleted", resize::event_message("completed", &self.pod, generation, None));
            }
            Err(error) => {
                let error = error.to_string();
                self.resize_retry_at = Some(Instant::now() + RESIZE_RETRY_DELAY);
                // The numbers in the message change with each attempt, and are not worth a status update or an event.
                let words = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
                if known.is_some_and(|known| words(&known) == words(&error)) {
                    return Next::Wait;
                }
                self.event(None, Warning, "ResizeError", resize::event_message("error", &self.pod, generation, Some(&error)));
                self.sync_state.resize.in_progress = Some(Progress { generation, error: Some(error) });
            }
        }
        Next::Again
    }

    /// Returns whether the resize is complete, and not waiting for a container's restart. Each step can be repeated.
    ///
    /// The pod's cgroup grows first and shrinks last, since it must allow what its containers have at any moment.
    async fn apply_resize(&mut self, pod_containers: &[PodContainer]) -> Result<bool> {
        let (context, pod, observed) = (self.context.clone(), self.pod.clone(), self.observed.clone());
        context.resources.grow_pod_cgroup(&pod).await?;
        if pod_containers.iter().any(|pod_container| self.sync_state.resize.needs_restart(&pod, pod_container)) {
            return Ok(false);
        }
        let (updates, totals) = (self.sync_state.resize.updates(&pod, pod_containers, &observed), resize::pod_totals(&pod));
        self.check_memory_usage(&updates, self.sync_state.resize.lowered_pod_memory_limit(&totals)).await?;
        for Update { container, id, .. } in updates {
            self.sync_state.resize.updating = Some(container.name.clone());
            self.save_checkpoint();
            let linux = Some(context.resources.container_resources(&pod, container));
            let request = cri::UpdateContainerResourcesRequest { container_id: id.to_owned(), linux, ..Default::default() };
            context.cri.update_container_resources(&container.name, request).await?;
            self.sync_state.resize.set_applied(&pod, container);
        }
        if let Some(sandbox) = observed.sandbox().filter(|sandbox| sandbox.ready) {
            let mut linux = cri::LinuxPodSandboxConfig::default();
            context.resources.configure_sandbox(&pod, &mut linux);
            let (overhead, resources) = (linux.overhead, linux.resources);
            let request = cri::UpdatePodSandboxResourcesRequest { pod_sandbox_id: sandbox.id.clone(), overhead, resources };
            context.cri.update_pod_sandbox_resources(&sandbox.id, request).await?;
        }
        context.resources.ensure_pod_cgroup(&pod).await?;
        self.sync_state.resize.pod = Some(totals);
        Ok(true)
    }

    /// Refuses a memory limit that the kernel would enforce by killing.
    async fn check_memory_usage(&self, updates: &[Update<'_>], pod_limit: Option<i64>) -> Result<()> {
        let too_low = |what: &str, limit: i64, usage: u64| {
            Error::Invalid(format!(
                "cannot decrease memory limits: attempting to set {what} memory limit ({limit}) below current usage ({usage})"
            ))
        };
        let mut pod_usage = 0;
        for instance in self.observed.containers.iter().filter(|instance| instance.running()) {
            let limit = updates.iter().find(|update| update.id == instance.id).and_then(|update| update.lowered_memory_limit);
            if limit.is_none() && pod_limit.is_none() {
                continue;
            }
            let request = cri::ContainerStatsRequest { container_id: instance.id.clone() };
            let memory = self.context.cri.container_stats(&instance.name, request).await?.stats.and_then(|stats| stats.memory);
            let usage = memory.and_then(|memory| memory.usage_bytes.or(memory.working_set_bytes));
            let missing = || Error::Invalid(format!("cannot decrease memory limits: missing container {:?} memory usage", instance.name));
            let usage = usage.ok_or_else(missing)?.value;
            if let Some(limit) = limit.filter(|limit| usage >= limit.unsigned_abs()) {
                return Err(too_low(&format!("container {:?}", instance.name), limit, usage));
            }
            pod_usage += usage;
        }
        pod_limit.filter(|limit| pod_usage >= limit.unsigned_abs()).map_or(Ok(()), |limit| Err(too_low("pod", limit, pod_usage)))
    }
}
