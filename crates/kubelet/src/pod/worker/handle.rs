//! Starts a pod worker, passes it events and requests, and shows its state to the kubelet's other parts.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::status_writer::{Report, StatusWriter};
use super::{Termination, Worker};
use crate::context::Context;
use crate::pod::observed::Observed;
use crate::pod::{spec, status};

/// How long a stopping agent waits for the start of a container.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How far a pod has come on this node. It only moves forward.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Not admitted.
    #[default]
    New,
    /// It holds resources, and may run containers.
    Admitted,
    /// No container runs or will run, and its resources are released.
    Finished,
    /// Its cgroup and volumes are gone.
    Stopped,
}

/// The pod at its last sync.
pub(super) struct Snapshot {
    /// With its allocated resources.
    pub pod: Arc<Pod>,
    pub status: Arc<PodStatus>,
    pub observed: Arc<Observed>,
    /// The pod with that status, made on demand.
    pub local_pod: OnceLock<Arc<Pod>>,
}

/// What a worker shares with its tasks and its handle. It outlives a restart of the worker after a panic.
#[derive(Default)]
pub(super) struct Shared {
    pub wake: Notify,
    /// The containers whose exit event has arrived, and when. An entry stays until CRI reports the exit too.
    pub pending_exits: Mutex<HashMap<String, Instant>>,
    pub removed_from_api: CancellationToken,
    pub termination: watch::Sender<Option<Termination>>,
    /// Asks for a refresh of the volumes.
    pub refresh: Notify,
    /// Ends the wait after a start that failed for a missing object.
    pub retry: Notify,
    /// Held while the pod's volumes are set up or torn down.
    pub volume_lock: tokio::sync::Mutex<()>,
    /// Held while the runtime creates and starts a container.
    pub launch_lock: tokio::sync::Mutex<()>,
    pub stage: watch::Sender<Stage>,
    pub snapshot: Mutex<Option<Arc<Snapshot>>>,
    /// The status that the API is to get.
    pub report: watch::Sender<Report>,
    /// The version of the last report that needs no more writing.
    pub written: watch::Sender<u64>,
}

impl Shared {
    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    pub fn advance(&self, stage: Stage) {
        self.stage.send_modify(|current| *current = stage.max(*current));
    }

    pub fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.snapshot.lock().clone()
    }

    pub fn status(&self) -> Option<Arc<PodStatus>> {
        self.snapshot().map(|snapshot| snapshot.status.clone())
    }

    /// Waits until the API has the latest status or a later one, or no longer has the pod.
    pub async fn status_written(&self) {
        let (version, mut written) = (self.report.borrow().version, self.written.subscribe());
        let is_written = async { drop(written.wait_for(|written| *written >= version).await) };
        self.removed_from_api.run_until_cancelled(is_written).await;
    }
}

/// The pod manager's handle to a pod worker.
pub struct WorkerHandle {
    pods: watch::Sender<Arc<Pod>>,
    shared: Arc<Shared>,
    ended: CancellationToken,
    pod_changes: watch::Sender<()>,
}

impl WorkerHandle {
    /// Starts a worker.
    pub fn start(context: Arc<Context>, pod: Arc<Pod>, stop: CancellationToken) -> Self {
        let task_name = format!("pod {}", spec::display(&pod));
        let pod_changes = context.pod_changes.clone();
        let (pods, receiver) = watch::channel(pod);
        let (shared, ended) = (Arc::new(Shared::default()), CancellationToken::new());
        let (worker_shared, end) = (shared.clone(), ended.clone().drop_guard());
        let work = move || {
            let (context, shared, pods) = (context.clone(), worker_shared.clone(), receiver.clone());
            async move {
                let writer = StatusWriter::new(context.client.clone(), shared.clone(), pods.clone());
                tokio::select! {
                    () = Worker::new(context, shared, pods).run() => {}
                    () = writer.run() => {}
                }
            }
        };
        let (launches, cancelled) = (shared.clone(), stop.clone());
        // The runtime fails a container whose start is cancelled, which ends a pod that does not restart.
        let stopped = async move {
            cancelled.cancelled().await;
            let _ = tokio::time::timeout(LAUNCH_TIMEOUT, launches.launch_lock.lock()).await;
        };
        // Restarted after a panic: a pod without a worker would be taken for an orphan and terminated.
        tokio::spawn(async move {
            let _end = end;
            tokio::select! {
                biased;
                () = stopped => {}
                () = tricorn_client::restart_on_panic(task_name, stop, work) => {}
            }
        });
        Self { pods, shared, ended, pod_changes }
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
        self.shared.removed_from_api.cancel();
        self.pod_changes.send_replace(());
    }

    /// Stops the pod for good, unless its containers have ended by themselves. The caller records the event.
    pub fn terminate(&self, termination: Termination) {
        self.shared.termination.send_modify(|current| termination.merge_into(current));
        self.wake();
    }

    /// Whether the pod was admitted, and may still run containers.
    pub fn is_active(&self) -> bool {
        self.shared.stage() == Stage::Admitted && !self.is_finished()
    }

    /// Waits until all containers have stopped for good and the volumes are torn down. It does not wait for the API.
    pub async fn stopped(&self) {
        let mut stage = self.shared.stage.subscribe();
        self.ended.run_until_cancelled(async { drop(stage.wait_for(|stage| *stage == Stage::Stopped).await) }).await;
    }

    /// The pod with its allocated resources and the status that the worker last computed, which may be newer than the API's.
    pub fn local_pod(&self) -> Arc<Pod> {
        let Some(snapshot) = self.shared.snapshot() else { return self.pod() };
        snapshot.local_pod.get_or_init(|| Arc::new(status::merged(&snapshot.pod, &snapshot.status))).clone()
    }

    /// Whether the worker has computed a status.
    pub fn has_status(&self) -> bool {
        self.shared.snapshot().is_some()
    }

    /// The pod's sandboxes and containers at the last sync.
    pub fn observed(&self) -> Arc<Observed> {
        self.shared.snapshot().map(|snapshot| snapshot.observed.clone()).unwrap_or_default()
    }

    /// Waits until the API has the status that the worker last computed.
    pub async fn status_written(&self) {
        self.ended.run_until_cancelled(self.shared.status_written()).await;
    }

    /// Sets up the pod's volumes again now, because something that they are made from has changed.
    pub fn refresh_volumes(&self) {
        self.shared.refresh.notify_one();
        self.shared.retry.notify_one();
    }

    /// Triggers a sync, because something changed in the runtime.
    pub fn wake(&self) {
        self.shared.wake.notify_one();
    }

    /// One of the pod's containers or sandboxes has exited.
    pub fn container_exited(&self, id: &str) {
        self.shared.pending_exits.lock().insert(id.to_owned(), Instant::now());
        self.wake();
    }

    /// Whether the worker has ended.
    pub fn is_finished(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Whether the pod has been removed from the API, or its worker has ended.
    pub fn is_removed(&self) -> bool {
        self.shared.removed_from_api.is_cancelled() || self.is_finished()
    }
}
