//! Starts a pod worker, and passes it events from the API and the runtime.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{PendingExits, Worker};
use crate::context::Context;
use crate::pod::spec;

/// Why the kubelet stops a pod that was not deleted. The pod ends as Failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Termination {
    /// The status reason, such as `Evicted`.
    pub reason: String,
    /// The status message.
    pub message: String,
    /// The longest grace period, if the pod's own is not to apply.
    pub max_grace_period: Option<std::time::Duration>,
    /// Whether the pod gets the condition DisruptionTarget, with the reason TerminationByKubelet.
    pub is_disruption: bool,
}

/// The pod manager's handle to a pod worker.
pub struct WorkerHandle {
    pods: watch::Sender<Arc<Pod>>,
    wake: Arc<Notify>,
    pending_exits: PendingExits,
    removed_from_api: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl WorkerHandle {
    /// Starts a worker.
    pub fn start(context: Arc<Context>, pod: Arc<Pod>, stop: CancellationToken) -> Self {
        let task_name = format!("pod {}", spec::display(&pod));
        let (pods, receiver) = watch::channel(pod);
        let (wake, pending_exits) = (Arc::new(Notify::new()), PendingExits::default());
        let removed_from_api = CancellationToken::new();
        let signals = (wake.clone(), pending_exits.clone(), removed_from_api.clone());
        let work = move || Worker::new(context.clone(), receiver.clone(), signals.clone()).run();
        // Restarted after a panic: a pod without a worker would be taken for an orphan and terminated.
        let task = tokio::spawn(async move {
            stop.run_until_cancelled(tricorn_client::restart_on_panic(task_name, stop.clone(), work)).await;
        });
        Self { pods, wake, pending_exits, removed_from_api, task }
    }

    /// Passes on a new version of the pod from the API.
    pub fn update(&self, pod: Arc<Pod>) {
        self.pods.send_replace(pod);
    }

    /// The pod as last seen.
    pub fn pod(&self) -> Arc<Pod> {
        self.pods.borrow().clone()
    }

    /// The pod was removed from the API without waiting for the kubelet. It is terminated without a grace period.
    pub fn mark_deleted(&self) {
        self.pods.send_modify(|pod| Arc::make_mut(pod).metadata.deletion_grace_period_seconds = Some(0));
        self.mark_missing();
    }

    /// The pod is missing from a list, as after a restore. It is terminated with its normal grace period.
    pub fn mark_missing(&self) {
        self.removed_from_api.cancel();
    }

    /// Stops the pod for good. The caller records the event.
    pub fn terminate(&self, _termination: Termination) {} // SKELETON

    /// Whether the pod was admitted, and may still run containers.
    pub fn is_active(&self) -> bool {
        !self.is_finished() // SKELETON
    }

    /// Waits until all containers have stopped for good and the volumes are torn down. It does not wait for the API.
    pub async fn stopped(&self) {} // SKELETON

    /// The pod with its allocated resources and the status that the worker last computed, which may be newer than the API's.
    pub fn local_pod(&self) -> Arc<Pod> {
        self.pod() // SKELETON
    }

    /// The pod's sandboxes and containers at the last sync.
    pub fn observed(&self) -> Arc<crate::pod::observed::Observed> {
        Arc::default() // SKELETON
    }

    /// Waits until the API has the status that the worker last computed.
    pub async fn status_written(&self) {} // SKELETON

    /// Sets up the pod's volumes again now, because something that they are made from has changed.
    pub fn refresh_volumes(&self) {} // SKELETON

    /// Triggers a sync, because something changed in the runtime.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// One of the pod's containers or sandboxes has exited.
    pub fn container_exited(&self, id: &str) {
        self.pending_exits.lock().insert(id.to_owned(), Instant::now());
        self.wake.notify_one();
    }

    /// Whether the worker has ended.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Whether the pod has been removed from the API, or its worker has ended.
    pub fn is_removed(&self) -> bool {
        self.removed_from_api.is_cancelled() || self.is_finished()
    }

    /// Waits for the worker's end.
    pub async fn join(self) {
        let _ = self.task.await;
    }
}
