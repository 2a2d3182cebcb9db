//! The pod worker: one task for each pod. It repeats a sync (observe, plan, publish the status, execute) whenever something changes.
//!
//! A sync waits only for the runtime. Whatever may wait for the API, a registry, a volume or a container runs as a task beside it.

mod actions;
mod admission;
mod checkpoint;
mod handle;
mod network;
mod probes;
mod reporting;
mod resizing;
mod starting;
mod status_writer;
mod stopping;
mod task;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::EventKind::{self, Normal};

use super::observe::observe;
use super::observed::{Observed, SyncState, Waiting};
use super::plan::{self, Action, Plan};
use super::spec::{self, PodContainer};
use super::{execute, phase, status};
use crate::context::Context;
use crate::error::Result;
use crate::metrics::{self, Event};
use crate::prober::{Decision, Kind};
use checkpoint::Checkpoint;
use handle::{Shared, Stage};
use network::Attachment;
use starting::Preparation;
use stopping::Stop;
use task::Task;

pub use super::observed::Termination;
pub use handle::WorkerHandle;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often the pod is synced without any event. The pod manager's relist finds lost events sooner.
const RESYNC_INTERVAL: Duration = Duration::from_mins(5);
/// CRI lags behind containerd's exit events. After one, CRI is polled at this interval until it agrees.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(25);
const EXIT_POLL_TIMEOUT: Duration = Duration::from_secs(5);
const DECISION_QUEUE_LENGTH: usize = 16;
/// Syncs that may follow each other without a pause.
const MAX_CONSECUTIVE_SYNCS: usize = 32;

struct Worker {
    context: Arc<Context>,
    shared: Arc<Shared>,
    pods: watch::Receiver<Arc<Pod>>,
    pod_cidr: watch::Receiver<Option<IpNet>>,
    /// The pod with its allocated resources.
    pod: Arc<Pod>,
    /// The status that was last computed. Before that, the last one that an earlier worker is known to have computed.
    status: Arc<PodStatus>,
    sync_state: SyncState,
    checkpoint: Checkpoint,
    observed: Arc<Observed>,
    /// `None` before the first sync.
    observed_at: Option<Instant>,
    /// Whether the runtime may have changed since. A new version of the pod or a probe's result alone does not change it.
    must_observe: bool,
    /// When the kubelet first saw the pod, until its containers all run. `None` if an earlier kubelet has started it.
    starting_since: Option<Instant>,
    /// Whether this worker has started a container.
    has_launched: bool,
    attachment: Attachment,
    probes: HashMap<(String, Kind), AbortOnDropHandle<()>>,
    decisions: (mpsc::Sender<Decision>, mpsc::Receiver<Decision>),
    /// The containers that are being stopped, by ID.
    stops: HashMap<String, Stop>,
    post_starts: JoinSet<(String, bool)>,
    /// The starts that are being prepared, by container name.
    preparations: HashMap<String, Preparation>,
    /// Sets up the volumes and the ResourceClaims for a new sandbox.
    mounting: Option<Task<Result<(), Waiting>>>,
    /// Has the drivers unprepare the ResourceClaims of a pod that has stopped.
    unpreparing: Option<Task<()>>,
    refresher: Option<AbortOnDropHandle<()>>,
    resize_retry_at: Option<Instant>,
    /// The message of each container's last BackOff event.
    backoff_messages: HashMap<String, String>,
    /// Whether the current run of failed syncs has been logged.
    warned_sync: bool,
    /// The same for failures to attach the pod to the network.
    warned_attach: bool,
}

/// What to do after a sync or an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Sync again at once.
    Again,
    /// Wait for a change.
    Wait,
    /// The pod is gone, and the worker ends.
    Done,
}

impl Worker {
    fn new(context: Arc<Context>, shared: Arc<Shared>, pods: watch::Receiver<Arc<Pod>>) -> Self {
        let pod = pods.borrow().clone();
        let (checkpoint, mut sync_state) = Checkpoint::load(&context.config, &pod);
        sync_state.completed |= shared.stage() >= Stage::Finished;
        let in_api = || pod.status.clone().filter(|status| spec::is_terminal(&pod) || !phase::is_terminal(status));
        let status = shared.status().unwrap_or_else(|| Arc::new(sync_state.final_status.clone().or_else(in_api).unwrap_or_default()));
        sync_state.start_time = status.start_time.clone().or(sync_state.start_time).or_else(|| Some(Time(Timestamp::now())));
        Self {
            pod_cidr: context.pod_cidr.subscribe(),
            context,
            shared,
            pods,
            pod,
            status,
            sync_state,
            checkpoint,
            observed: Arc::default(),
            observed_at: None,
            must_observe: true,
            starting_since: Some(Instant::now()),
            has_launched: false,
            attachment: Attachment::default(),
            probes: HashMap::new(),
            decisions: mpsc::channel(DECISION_QUEUE_LENGTH),
            stops: HashMap::new(),
            post_starts: JoinSet::new(),
            preparations: HashMap::new(),
            mounting: None,
            unpreparing: None,
            refresher: None,
            resize_retry_at: None,
            backoff_messages: HashMap::new(),
            warned_sync: false,
            warned_attach: false,
        }
    }

    async fn run(mut self) {
        let mut syncs = 0;
        loop {
            let result = Box::pin(self.sync()).await;
            self.log_sync_result(result.as_ref().err());
            let until = match result {
                Ok((Next::Done, _)) => break,
                Ok((Next::Wait, until)) => until,
                Ok((Next::Again, _)) if syncs < MAX_CONSECUTIVE_SYNCS => {
                    (syncs, self.must_observe) = (syncs + 1, true);
                    continue;
                }
                Ok((Next::Again, _)) | Err(_) => {
                    self.must_observe = true;
                    Instant::now() + RETRY_DELAY
                }
            };
            syncs = 0;
            self.wait(until).await;
        }
        self.checkpoint.remove();
        metrics::record(Event::PodRemoved(spec::uid(&self.pod)));
    }

    /// Logs the first of consecutive failures, and the recovery. An API outage is logged by the client instead.
    fn log_sync_result(&mut self, error: Option<&crate::Error>) {
        let pod = &self.pod;
        match error {
            None if std::mem::take(&mut self.warned_sync) => tracing::info!(pod = spec::display(pod), "the pod is in sync again"),
            None => {}
            Some(error) if error.is_api_unavailable() || std::mem::replace(&mut self.warned_sync, true) => {
                tracing::debug!(pod = spec::display(pod), %error, "failed to sync a pod; retrying");
            }
            Some(error) => tracing::warn!(pod = spec::display(pod), %error, "failed to sync a pod; retrying"),
        }
    }

    /// Waits for the next event that needs a sync, or until `until`.
    async fn wait(&mut self, until: Instant) {
        tokio::select! {
            // A closed channel means that the pod manager is shutting down, and will cancel this task.
            Ok(()) = self.pods.changed() => {}
            () = self.shared.removed_from_api.cancelled(), if !self.sync_state.removed_from_api => {}
            () = self.shared.wake.notified() => self.must_observe = true,
            () = self.shared.retry.notified(), if self.is_missing_an_object() => self.retry_now(),
            Ok(()) = self.pod_cidr.changed() => {}
            Some(decision) = self.decisions.1.recv() => self.accept_decision(decision),
            Some(hook) = self.post_starts.join_next() => {
                if let Ok((id, succeeded)) = hook {
                    self.sync_state.post_start_running.remove(&id);
                    self.sync_state.post_start_done.extend(succeeded.then_some(id));
                }
            }
            () = tokio::time::sleep_until(until) => self.must_observe = true,
        }
    }

    /// Observes the pod, plans, publishes its status and executes the plan. Also returns when to sync again without an event.
    async fn sync(&mut self) -> Result<(Next, Instant)> {
        let began = Instant::now();
        // Read before the pod, because the handle sets the pod's grace period before it cancels the token.
        self.sync_state.removed_from_api = self.shared.removed_from_api.is_cancelled();
        self.sync_state.pod_cidr = *self.pod_cidr.borrow_and_update();
        let desired = self.pods.borrow_and_update().clone();
        let (is_first, is_update) = (self.observed_at.is_none(), !self.must_observe);
        while let Ok(decision) = self.decisions.1.try_recv() {
            self.accept_decision(decision);
        }
        self.observe().await?;
        self.admit(&desired).await;
        let inputs_changed = self.allocate(&desired);
        let pod_containers = spec::all_containers(&self.pod);
        let observed = self.observed_and_removed(&pod_containers);
        self.sync_state.retain(&observed);
        self.track_resize(&pod_containers);
        let mut plan = self.plan(&pod_containers, &observed);
        self.unprepare_claims(&mut plan).await;
        if plan.finished {
            self.release();
        }
        self.sync_probes(&pod_containers, plan.terminating);
        self.publish(&pod_containers, &observed, &plan);
        self.sync_refresher(&plan, inputs_changed);
        self.save_checkpoint();
        let resized = self.resize(&pod_containers, &plan).await;
        self.sync_network().await;
        let executed = self.execute(&pod_containers, &observed, &plan).await;
        let kind = match (plan.terminating, is_first, is_update) {
            (true, ..) => "kill",
            (_, true, _) => "create",
            (.., true) => "update",
            _ => "sync",
        };
        metrics::record(Event::PodSync(kind, began.elapsed()));
        let next = match executed? {
            Next::Wait => resized,
            next => next,
        };
        Ok((next, self.next_sync_time(&plan)))
    }

    async fn observe(&mut self) -> Result<()> {
        // This observation also covers the events that arrived during the last sync.
        self.must_observe |= self.shared.wake.notified().now_or_never().is_some();
        if !self.must_observe {
            return Ok(());
        }
        let now = Instant::now();
        self.observed = Arc::new(observe(&self.context, spec::uid(&self.pod), &self.observed).await?);
        self.must_observe = false;
        if self.observed_at.replace(now).is_none() && !self.observed.sandboxes.is_empty() {
            self.starting_since = None;
            self.restore_running_containers();
        }
        Ok(())
    }

    /// What the runtime has, and the containers that only the status still knows.
    fn observed_and_removed(&self, pod_containers: &[PodContainer]) -> Arc<Observed> {
        let (mut observed, removed) = (self.observed.clone(), status::removed_instances(pod_containers, &self.observed, &self.status));
        if !removed.is_empty() {
            Arc::make_mut(&mut observed).containers.extend(removed);
        }
        observed
    }

    /// Plans, and keeps the decisions that must hold for later plans.
    fn plan(&mut self, pod_containers: &[PodContainer], observed: &Observed) -> Plan {
        let now = Timestamp::now();
        let mut plan = plan::plan(plan::Input { pod: &self.pod, pod_containers, observed, sync_state: &self.sync_state, now });
        if let Some(termination) = plan.termination.take() {
            self.event(None, Normal, &termination.reason, termination.message.clone());
            self.accept_termination(termination);
        }
        let sync_state = &mut self.sync_state;
        sync_state.completed |= plan.completed || plan.finished;
        sync_state.terminating_since = plan.terminating.then(|| sync_state.terminating_since.unwrap_or(now));
        for action in &plan.actions {
            if let Action::Kill { id, restart: true, .. } = action {
                sync_state.killed.insert(id.clone());
            }
        }
        plan
    }

    fn next_sync_time(&self, plan: &Plan) -> Instant {
        let now = Instant::now();
        let left = |wake: Timestamp| Duration::try_from(wake.duration_since(Timestamp::now())).unwrap_or_default();
        let planned = plan.wake.map(|wake| now + left(wake).min(RESYNC_INTERVAL) + Duration::from_millis(5));
        let exit_poll = self.has_unconfirmed_exit(now).then(|| now + EXIT_POLL_INTERVAL);
        [planned, exit_poll, self.resize_retry_at, self.attachment.retry_at()]
            .into_iter()
            .flatten()
            .fold(now + RESYNC_INTERVAL, Instant::min)
    }

    /// Whether CRI has yet to confirm an exit event.
    fn has_unconfirmed_exit(&self, now: Instant) -> bool {
        let mut pending_exits = self.shared.pending_exits.lock();
        let observed = &self.observed;
        let runs = |id: &String| {
            observed.containers.iter().any(|instance| instance.id == *id && instance.running())
                || observed.sandboxes.iter().any(|sandbox| sandbox.id == *id && sandbox.ready)
        };
        // An event that arrived after the last observation may be for a container that was not observed yet.
        pending_exits
            .retain(|id, received| now.duration_since(*received) < EXIT_POLL_TIMEOUT && (Some(*received) > self.observed_at || runs(id)));
        !pending_exits.is_empty()
    }

    fn address(&self) -> Option<IpAddr> {
        execute::pod_address(&self.context, &self.pod, &self.observed)
    }

    fn event(&self, container: Option<&str>, kind: EventKind, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(&self.pod, container), kind, reason, message);
    }
}
