//! Creates a pod's sandbox and starts its containers. What can be slow is prepared in a task that can be cancelled. The calls to the
//! runtime cannot, and are made by the worker itself.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, ResourceRequirements};
use k8s_openapi::jiff::Timestamp;
use tricorn_client::EventKind::Normal;
use tricorn_proto::cri::CreateContainerRequest;

use super::handle::Stage;
use super::task::Task;
use super::{Next, RETRY_DELAY, Worker};
use crate::metrics::{self, Event};
use crate::pod::backoff::BackoffEntry;
use crate::pod::execute::HookTarget;
use crate::pod::image;
use crate::pod::observed::{Failure, State, Waiting};
use crate::pod::plan::{Action, Plan};
use crate::pod::spec::{self, PodContainer};
use crate::pod::start::{self, CONFIG_ERROR, ContainerStart};

/// How long a container waits after its start has failed. One that ran and exited has its back-off instead.
const START_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The pull of a container's image, and the making of its request to the runtime.
pub(super) struct Preparation {
    /// What the request is made from. It is dropped when that changes.
    container: Container,
    pod_resources: Option<ResourceRequirements>,
    task: Task<Result<CreateContainerRequest, Unprepared>>,
}

enum Unprepared {
    Image(Waiting),
    Request(Waiting),
}

fn failure(waiting: Waiting, delay: Duration) -> Failure {
    Failure { waiting, retry_at: Timestamp::now().checked_add(delay).unwrap_or(Timestamp::MAX) }
}

impl Worker {
    /// Cancels the tasks that the plan has no more use for.
    pub(super) fn cancel_needless_tasks(&mut self, pod_containers: &[PodContainer], plan: &Plan) {
        let pod_resources = self.pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
        self.preparations.retain(|container, preparation| {
            plan.actions.iter().any(|action| matches!(action, Action::Start { name, .. } if name == container))
                && pod_containers.iter().any(|pod_container| pod_container.container == preparation.container)
                && preparation.pod_resources.as_ref() == pod_resources
        });
        self.mounting.take_if(|_| !plan.actions.iter().any(|action| matches!(action, Action::CreateSandbox { .. })));
        self.stops.retain(|id, _| self.observed.containers.iter().any(|instance| instance.id == *id && instance.alive()));
    }

    /// Whether a start waits after a failure that a new or changed API object may cure.
    pub(super) fn is_missing_an_object(&self) -> bool {
        self.sync_state.sandbox_failure.is_some() || self.sync_state.failures.values().any(|failed| failed.waiting.reason == CONFIG_ERROR)
    }

    /// Ends that wait.
    pub(super) fn retry_now(&mut self) {
        let failures = self.sync_state.failures.values_mut().filter(|failed| failed.waiting.reason == CONFIG_ERROR);
        for failed in failures.chain(&mut self.sync_state.sandbox_failure) {
            failed.retry_at = Timestamp::MIN;
        }
    }

    /// Whether anything may be started now. A change of this wakes the worker.
    fn may_start(&self) -> bool {
        self.shared.stage() == Stage::Admitted && !self.is_ending() && !self.context.shutdown.is_shutting_down()
    }

    /// Sets up the volumes and the ResourceClaims, and then creates the sandbox.
    pub(super) async fn create_sandbox(&mut self, attempt: u32) -> Next {
        if !self.may_start() || self.context.sources.is_unconfirmed(&self.pod) {
            self.mounting = None;
            return Next::Wait;
        }
        let mounting = self.mounting.get_or_insert_with(|| {
            let (context, shared, pod) = (self.context.clone(), self.shared.clone(), self.pod.clone());
            Task::spawn(&self.shared, async move {
                let volumes = shared.volume_lock.lock().await;
                start::set_up_volumes(&context, &pod, &[]).await?;
                drop(volumes);
                start::prepare_claims(&context, &pod).await
            })
        });
        let Some(mut result) = mounting.result().await else { return Next::Wait };
        self.mounting = None;
        if !self.may_start() {
            return Next::Again;
        }
        if result.is_ok() {
            if attempt > 0 {
                self.event(None, Normal, "SandboxChanged", "Pod sandbox changed, it will be killed and re-created.".into());
            }
            result = Box::pin(start::create_sandbox(&self.context, &self.pod, attempt)).await;
            metrics::record(Event::SandboxStarted(&self.pod, result.is_ok()));
        }
        if let Err(failed) = &result
            && self.sync_state.sandbox_failure.is_none()
        {
            tracing::warn!(
                pod = spec::display(&self.pod),
                error = failed.message,
                "failed to set up a pod's volumes, claims or sandbox; retrying"
            );
        }
        self.sync_state.sandbox_failure = result.err().map(|failed| failure(failed, RETRY_DELAY));
        Next::Again
    }

    /// Starts a container once it is prepared.
    pub(super) async fn start(&mut self, pod_container: &PodContainer, attempt: u32) -> Next {
        if !self.may_start() || !self.is_network_ready() {
            return Next::Wait;
        }
        let name = &pod_container.container.name;
        let mut preparation = self.preparations.remove(name).unwrap_or_else(|| self.prepare(pod_container, attempt));
        let failed = match preparation.task.result().await {
            None => {
                self.preparations.insert(name.clone(), preparation);
                return Next::Wait;
            }
            Some(_) if !self.may_start() => None,
            Some(Ok(request)) => Box::pin(self.launch(pod_container, attempt, request)).await.err(),
            Some(Err(Unprepared::Request(waiting))) => Some(waiting),
            Some(Err(Unprepared::Image(waiting))) => {
                image::record_failure(&mut self.sync_state, &pod_container.container, waiting, Timestamp::now());
                None
            }
        };
        if let Some(failed) = failed {
            if self.sync_state.failures.get(name).is_none_or(|known| known.waiting.reason != failed.reason) {
                tracing::info!(
                    pod = spec::display(&self.pod),
                    container = name,
                    error = failed.message,
                    "failed to start a container; retrying"
                );
            }
            self.sync_state.failures.insert(name.clone(), failure(failed, START_RETRY_DELAY));
        }
        Next::Again
    }

    fn prepare(&self, pod_container: &PodContainer, attempt: u32) -> Preparation {
        let (context, shared, pod, observed) = (self.context.clone(), self.shared.clone(), self.pod.clone(), self.observed.clone());
        let (container, pod_container) = (pod_container.container.clone(), pod_container.clone());
        let failed = self.sync_state.pulls.get(&container.name).cloned();
        let task = Task::spawn(&self.shared, async move {
            let image = image::ensure(&context, &pod, &pod_container.container, failed.as_ref()).await.map_err(Unprepared::Image)?;
            let _volumes = shared.volume_lock.lock().await;
            // The pod's labels may have changed during the pull, and must not be set back in its volumes.
            let (pod, observed) = shared.snapshot().map_or((pod, observed), |latest| (latest.pod.clone(), latest.observed.clone()));
            let start = ContainerStart { context: &context, pod: &pod, pod_container: &pod_container, attempt, observed: &observed };
            Box::pin(start.prepare(&image)).await.map_err(Unprepared::Request)
        });
        Preparation { container, pod_resources: self.pod.spec.as_ref().and_then(|spec| spec.resources.clone()), task }
    }

    async fn launch(&mut self, pod_container: &PodContainer, attempt: u32, request: CreateContainerRequest) -> Result<(), Waiting> {
        let name = &pod_container.container.name;
        if let Some(last) = self.observed.latest(name).filter(|last| !self.sync_state.superseded.contains(&last.id))
            && let State::Exited { finished, .. } = last.state
        {
            let backoff = BackoffEntry::after_exit(self.sync_state.restart_backoff.get(name).copied(), finished, Timestamp::now());
            self.sync_state.restart_backoff.insert(name.clone(), backoff);
        }
        let start = ContainerStart { context: &self.context, pod: &self.pod, pod_container, attempt, observed: &self.observed };
        let launching = self.shared.launch_lock.lock().await;
        let id = start.launch(request).await?;
        drop(launching);
        self.has_launched = true;
        self.sync_state.failures.remove(name);
        self.sync_state.pulls.remove(name);
        if pod_container.post_start().is_some() {
            self.sync_state.post_start_running.insert(id.clone());
            let (context, pod, pod_container, address) = (self.context.clone(), self.pod.clone(), pod_container.clone(), self.address());
            self.post_starts.spawn(async move {
                let target = HookTarget { context: &context, pod: &pod, pod_container: &pod_container, id: &id, address };
                let succeeded = target.post_start().await;
                (id, succeeded)
            });
        }
        Ok(())
    }
}
