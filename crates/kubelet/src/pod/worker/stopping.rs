//! Stops a pod's containers and sandboxes, and removes what a finished pod has on the node.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{DeleteParams, Preconditions};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_client::EventKind::Normal;
use tricorn_proto::cri;

use super::handle::Stage;
use super::task::Task;
use super::{Next, RETRY_DELAY, Termination, Worker};
use crate::error::{Error, Result, ignore_not_found};
use crate::pod::execute::{self, HookTarget};
use crate::pod::plan::{Action, Plan};
use crate::pod::spec::{self, PodContainer};

/// The stop of one container. It is dropped, and its tasks with it, once the container has exited.
pub(super) struct Stop {
    /// Cancelled when the preStop hook has ended.
    hook_ended: CancellationToken,
    /// The shortest grace period that it was killed with. A sidecar has none while it waits for its turn.
    grace: Option<Duration>,
    tasks: JoinSet<()>,
}

impl Worker {
    /// Records the event, and begins the preStop hook of `pod_container`. Does nothing for a container that is already being stopped.
    pub(super) fn begin_stop(&mut self, id: &str, name: &str, pod_container: Option<&PodContainer>, grace: Duration, message: &str) {
        if self.stops.contains_key(id) {
            return;
        }
        self.event(Some(name), Normal, "Killing", message.to_owned());
        let mut stop = Stop { hook_ended: CancellationToken::new(), grace: None, tasks: JoinSet::new() };
        let end = stop.hook_ended.clone().drop_guard();
        if let Some(pod_container) = pod_container.filter(|one| one.pre_stop().is_some() && !grace.is_zero()).cloned() {
            let (context, pod, id, address) = (self.context.clone(), self.pod.clone(), id.to_owned(), self.address());
            stop.tasks.spawn(async move {
                let _end = end;
                HookTarget { context: &context, pod: &pod, pod_container: &pod_container, id: &id, address }.pre_stop(grace).await;
            });
        }
        self.stops.insert(id.to_owned(), stop);
    }

    /// Signals a container once its preStop hook has ended. A later call counts only if it has a shorter grace period.
    pub(super) fn kill(&mut self, id: &str, grace: Duration) {
        let Some(stop) = self.stops.get_mut(id).filter(|stop| stop.grace.is_none_or(|before| grace < before)) else { return };
        stop.grace = Some(grace);
        let (context, shared, hook_ended) = (self.context.clone(), self.shared.clone(), stop.hook_ended.clone());
        let (pod, id, began) = (spec::display(&self.pod), id.to_owned(), Instant::now());
        stop.tasks.spawn(async move {
            let _ = tokio::time::timeout(grace, hook_ended.cancelled()).await;
            let mut warned = false;
            loop {
                if let Err(error) = execute::stop(&context, &id, grace, began).await
                    && !std::mem::replace(&mut warned, true)
                {
                    tracing::warn!(pod, %error, "failed to stop a container; retrying");
                }
                shared.wake.notify_one();
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }

    pub(super) async fn stop_sandbox(&mut self, id: &str) -> Result<Next> {
        let request = cri::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(self.context.cri.stop_pod_sandbox(id, request).await)?;
        self.sync_state.stopped_sandboxes.insert(id.to_owned());
        Ok(Next::Again)
    }

    /// Has the pod's ResourceClaims unprepared once its sandbox has stopped, and keeps it from finishing until then: upon its final status,
    /// the devices go to other pods.
    pub(super) async fn unprepare_claims(&mut self, plan: &mut Plan) {
        if !plan.finished || !self.context.resources.claims.is_held_by(spec::uid(&self.pod)) {
            self.unpreparing = None;
            return;
        }
        if plan.actions.iter().all(|action| matches!(action, Action::Finish { .. })) {
            let task = self.unpreparing.get_or_insert_with(|| {
                let (context, pod) = (self.context.clone(), self.pod.clone());
                Task::spawn(&self.shared, async move { context.resources.claims.release(&context, &pod).await })
            });
            if task.result().await.is_some() {
                self.unpreparing = None;
                return;
            }
            plan.actions.clear();
        }
        // A call to prepare can outlast a pod that never started. Its final status is not taken back.
        plan.finished = self.shared.stage() >= Stage::Finished;
    }

    /// Removes a finished pod's cgroup and volumes. A deleted or evicted pod loses its containers and logs too, and a deleted one is then
    /// deleted from the API. After an error, all of it is repeated.
    pub(super) async fn finish(&mut self, deleted: bool) -> Result<Next> {
        let (context, uid) = (&self.context, spec::uid(&self.pod));
        // First, since the volumes of a CSI driver can take long.
        if deleted || self.sync_state.termination.as_ref().is_some_and(Termination::is_eviction) {
            execute::remove_containers_and_logs(context, &self.pod, &self.observed).await?;
        }
        context.resources.remove_pod_cgroup(uid).await;
        let volumes = self.shared.volume_lock.lock().await;
        if deleted {
            context.volumes.remove_pod(uid).await?;
        } else {
            context.volumes.tear_down(uid).await?;
        }
        drop(volumes);
        context.user_namespaces.release(uid);
        self.sync_state.volumes_torn_down = true;
        self.shared.advance(Stage::Stopped);
        if deleted { self.delete_from_api().await.map(|()| Next::Done) } else { Ok(Next::Again) }
    }

    async fn delete_from_api(&self) -> Result<()> {
        let pod = &self.pod;
        if crate::sources::is_static(pod) {
            return Ok(());
        }
        // Controllers count a pod by its final status.
        self.shared.status_written().await;
        if self.shared.removed_from_api.is_cancelled() {
            return Ok(());
        }
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), spec::namespace(pod));
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions { uid: Some(spec::uid(pod).to_owned()), resource_version: None }),
            ..Default::default()
        };
        match api.delete(spec::name(pod), &params).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
            Err(error) => Err(Error::api("delete", format!("pod {}", spec::display(pod)))(error)),
        }
    }
}
