//! Executes the actions of a plan. Image pulls, postStart hooks and kills run as tasks, so that they do not block the pod's other containers.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{DeleteParams, Preconditions};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::EventKind::Normal;
use tricorn_proto::cri::Image;

use super::{Next, RETRY_DELAY, Worker};
use crate::error::{Error, Result};
use crate::pod::backoff::BackoffEntry;
use crate::pod::observed::{Failure, Waiting};
use crate::pod::plan::Action;
use crate::pod::spec::{self, PodContainer};
use crate::pod::{execute, image, start};

/// How long a sync waits for an image. After that the pull continues in the background.
const IMAGE_WAIT_TIMEOUT: Duration = Duration::from_millis(250);

/// An image pull in progress.
pub(super) struct Pull {
    name: Option<String>,
    image: oneshot::Receiver<Result<Image, Waiting>>,
    _task: AbortOnDropHandle<()>,
}

impl Worker {
    pub(super) async fn execute_actions(&mut self, pod: &Arc<Pod>, pod_containers: &[PodContainer], actions: &[Action]) -> Result<Next> {
        self.pulls.retain(|container, _| actions.iter().any(|action| matches!(action, Action::Start { name, .. } if name == container)));
        let (mut next, mut is_blocked) = (Next::Wait(Instant::now()), false);
        for action in actions {
            // Containers first start in the order of the spec. A restart, or a container whose pull has begun, does not wait for the others.
            if is_blocked && matches!(action, Action::Start { name, attempt: 0 } if !self.pulls.contains_key(name)) {
                continue;
            }
            tracing::debug!(pod = spec::display(pod), %action, "executing an action");
            match self.execute_action(pod, pod_containers, action).await? {
                Next::Done => return Ok(Next::Done),
                Next::Again => next = Next::Again,
                Next::Wait(_) => is_blocked |= matches!(action, Action::Start { attempt: 0, .. }),
            }
        }
        Ok(next)
    }

    async fn execute_action(&mut self, pod: &Arc<Pod>, pod_containers: &[PodContainer], action: &Action) -> Result<Next> {
        let context = self.context.clone();
        match action {
            Action::CreateSandbox { attempt } => {
                match start::create_sandbox(&context, pod, *attempt).await {
                    Ok(()) => {
                        self.sync_state.sandbox_failure = None;
                        self.volumes_refreshed_at = Some(Instant::now());
                    }
                    Err(failed) => {
                        if self.sync_state.sandbox_failure.is_none() && !self.is_being_deleted() {
                            tracing::warn!(
                                pod = spec::display(pod),
                                error = failed.message,
                                "failed to set up a pod's volumes or sandbox; retrying"
                            );
                        }
                        let retry_at = Timestamp::now().checked_add(RETRY_DELAY).unwrap_or(Timestamp::MAX);
                        self.sync_state.sandbox_failure = Some(Failure { waiting: failed, retry_at });
                    }
                }
                Ok(Next::Again)
            }
            Action::Start { name, attempt } => {
                let Some(pod_container) = pod_containers.iter().find(|pod_container| pod_container.container.name == *name) else {
                    return Ok(Next::Again);
                };
                match self.poll_image(pod, pod_container).await {
                    None => return Ok(Next::Wait(Instant::now())),
                    Some(Ok(image)) => self.start(pod, pod_container, *attempt, &image).await,
                    Some(Err(waiting)) => image::record_failure(&mut self.sync_state, &pod_container.container, waiting, Timestamp::now()),
                }
                Ok(Next::Again)
            }
            Action::Kill { id, name, grace, message } => {
                self.kill(pod, id, name, *grace, message);
                Ok(Next::Wait(Instant::now()))
            }
            Action::StopSandbox { id } => {
                let request = tricorn_proto::cri::StopPodSandboxRequest { pod_sandbox_id: id.clone() };
                context.cri.stop_pod_sandbox(id, request).await?;
                self.sync_state.stopped_sandboxes.insert(id.clone());
                Ok(Next::Again)
            }
            Action::RemoveContainer { id } => {
                if let Some(instance) = self.observed.containers.iter().find(|instance| instance.id == *id) {
                    execute::remove_container(&context, pod, instance).await?;
                }
                Ok(Next::Again)
            }
            Action::RemoveSandbox { id } => {
                let request = tricorn_proto::cri::RemovePodSandboxRequest { pod_sandbox_id: id.clone() };
                context.cri.remove_pod_sandbox(id, request).await?;
                Ok(Next::Again)
            }
            Action::Finish { deleted } => self.finish(pod, *deleted).await,
        }
    }

    /// The container's image, or why it has to wait. `None` while a pull is in progress, which wakes the worker when it ends.
    async fn poll_image(&mut self, pod: &Arc<Pod>, pod_container: &PodContainer) -> Option<Result<Image, Waiting>> {
        let container = &pod_container.container;
        let mut pull = self.pulls.remove(&container.name).filter(|pull| pull.name == container.image).unwrap_or_else(|| {
            let (context, pod, wanted, wake) = (self.context.clone(), pod.clone(), container.clone(), self.wake.clone());
            let failed = self.sync_state.pulls.get(&container.name).cloned();
            let (sender, image) = oneshot::channel();
            let task = tokio::spawn(async move {
                drop(sender.send(image::ensure(&context, &pod, &wanted, failed.as_ref()).await));
                wake.notify_one();
            });
            Pull { name: container.image.clone(), image, _task: AbortOnDropHandle::new(task) }
        });
        let Ok(result) = tokio::time::timeout(IMAGE_WAIT_TIMEOUT, &mut pull.image).await else {
            self.pulls.insert(container.name.clone(), pull);
            return None;
        };
        result.ok()
    }

    async fn start(&mut self, pod: &Arc<Pod>, pod_container: &PodContainer, attempt: u32, image: &Image) {
        let name = &pod_container.container.name;
        let now = Timestamp::now();
        if self.observed.latest(name).is_some_and(|last| last.exit_code().is_some()) {
            let next = BackoffEntry::next(self.sync_state.restart_backoff.get(name).copied(), now);
            self.sync_state.restart_backoff.insert(name.clone(), next);
        }
        let mut pods = self.pods.clone();
        let deleted = pods.wait_for(|pod| pod.metadata.deletion_timestamp.is_some());
        let start = start::ContainerStart { context: &self.context, pod, pod_container, attempt, observed: &self.observed };
        // Do not keep waiting for the volumes of a pod that is deleted meanwhile.
        let prepared = tokio::select! {
            biased;
            _ = deleted => return,
            () = self.removed_from_api.cancelled() => return,
            prepared = Box::pin(start.prepare(image)) => prepared,
        };
        match async { start.launch(prepared?).await }.await {
            Ok(id) => {
                self.sync_state.failures.remove(name);
                self.sync_state.pulls.remove(name);
                if pod_container.post_start().is_none() {
                    return;
                }
                self.sync_state.post_start_running.insert(id.clone());
                let (context, pod, pod_container, address) = (self.context.clone(), pod.clone(), pod_container.clone(), self.address(pod));
                self.hooks.spawn(async move {
                    let succeeded = execute::post_start(&context, &pod, &pod_container, &id, address).await;
                    (id, succeeded)
                });
            }
            Err(failed) => {
                tracing::info!(
                    pod = spec::display(pod),
                    container = name,
                    error = failed.message,
                    "failed to start a container; backing off"
                );
                execute::record_failure(&mut self.sync_state, name, failed, now);
            }
        }
    }

    fn kill(&mut self, pod: &Arc<Pod>, id: &str, name: &str, grace: Duration, message: &str) {
        let is_shortened = match self.kill_grace_periods.get(id) {
            Some(before) if *before <= grace => return,
            before => before.is_some(),
        };
        if !is_shortened {
            self.context.recorder.event_about(spec::reference(pod, Some(name)), Normal, "Killing", message);
        }
        self.kill_grace_periods.insert(id.to_owned(), grace);
        let is_first_attempt = self.sync_state.killed.insert(id.to_owned());
        // If the grace period was only shortened, the preStop hook is already running.
        let pod_container =
            spec::all_containers(pod).into_iter().find(|pod_container| pod_container.container.name == name && !is_shortened);
        let (context, pod, id, address) = (self.context.clone(), pod.clone(), id.to_owned(), self.address(pod));
        self.kills.spawn(async move {
            if let Err(error) = execute::kill(&context, &pod, pod_container.as_ref(), &id, grace, address).await {
                if is_first_attempt {
                    tracing::warn!(pod = spec::display(&pod), %error, "failed to stop a container; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            id
        });
    }

    async fn finish(&mut self, pod: &Arc<Pod>, deleted: bool) -> Result<Next> {
        if !deleted {
            self.context.volumes.tear_down(spec::uid(pod)).await?;
            self.sync_state.volumes_torn_down = true;
            self.volumes_refreshed_at = None;
            return Ok(Next::Wait(Instant::now()));
        }
        execute::remove(&self.context, pod, &self.observed).await?;
        if self.sync_state.removed_from_api {
            return Ok(Next::Done);
        }
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), spec::namespace(pod));
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions { uid: Some(spec::uid(pod).to_owned()), resource_version: None }),
            ..Default::default()
        };
        match api.delete(spec::name(pod), &params).await {
            Ok(_) => Ok(Next::Done),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(Next::Done),
            Err(error) => Err(Error::api("delete", format!("pod {}", spec::display(pod)))(error)),
        }
    }
}
