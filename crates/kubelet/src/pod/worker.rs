//! The pod worker: one task for each pod. It repeats a sync (observe, plan, report the status, execute) whenever something changes.

mod actions;
mod handle;
mod network;
mod probes;
mod reporting;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::EventKind::{Normal, Warning};

use super::observe::observe;
use super::observed::{Observed, SyncState, Waiting};
use super::plan::{self, Action, Plan};
use super::spec::{self, PodContainer};
use super::{admission, start};
use crate::context::Context;
use crate::error::Result;
use crate::prober::{Kind, Report};
use actions::Pull;
use network::Attachment;

pub use handle::{Termination, WorkerHandle};

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often the volumes that are made from API objects are refreshed.
const VOLUME_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How often the pod is synced without any event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// CRI lags behind containerd's exit events. After one, CRI is polled at this interval until it agrees.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(25);
const EXIT_POLL_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_REPORT_QUEUE_LENGTH: usize = 64;
/// Syncs that may follow each other without a pause.
const MAX_CONSECUTIVE_SYNCS: usize = 32;

/// The containers whose exit event has arrived, and when. An entry stays until CRI reports the exit too.
type PendingExits = Arc<Mutex<HashMap<String, Instant>>>;

struct Worker {
    context: Arc<Context>,
    pods: watch::Receiver<Arc<Pod>>,
    wake: Arc<Notify>,
    pending_exits: PendingExits,
    removed_from_api: CancellationToken,
    pod_cidr: watch::Receiver<Option<IpNet>>,
    sync_state: SyncState,
    observed: Observed,
    observed_at: Instant,
    is_first_sync: bool,
    attachment: Attachment,
    /// Whether admission has accepted or rejected the pod.
    admission_checked: bool,
    probes: HashMap<(String, Kind), AbortOnDropHandle<()>>,
    reports: (mpsc::Sender<Report>, mpsc::Receiver<Report>),
    kills: JoinSet<String>,
    /// The grace period of each container that is being killed, by ID.
    kill_grace_periods: HashMap<String, Duration>,
    hooks: JoinSet<(String, bool)>,
    /// Image pulls in progress, by container name.
    pulls: HashMap<String, Pull>,
    /// The status that was last written to the API.
    last_status: Option<PodStatus>,
    /// The pod's resource version before that write, until the watch delivers another version.
    status_base_version: Option<String>,
    status_written_at: Instant,
    /// The message of each container's last BackOff event.
    backoff_messages: HashMap<String, String>,
    volumes_refreshed_at: Option<Instant>,
    /// Whether the current run of failed syncs has been logged.
    warned_sync: bool,
    /// Whether the current run of failed volume refreshes has been logged.
    warned_refresh: bool,
}

/// What to do after a sync.
enum Next {
    /// Sync again at once.
    Again,
    /// Wait for a change, or until then.
    Wait(Instant),
    /// The pod is gone, and the worker ends.
    Done,
}

impl Worker {
    fn new(
        context: Arc<Context>,
        pods: watch::Receiver<Arc<Pod>>,
        (wake, pending_exits, removed_from_api): (Arc<Notify>, PendingExits, CancellationToken),
    ) -> Self {
        Self {
            pod_cidr: context.pod_cidr.subscribe(),
            context,
            pods,
            wake,
            pending_exits,
            removed_from_api,
            sync_state: SyncState::default(),
            observed: Observed::default(),
            observed_at: Instant::now(),
            is_first_sync: true,
            attachment: Attachment::default(),
            admission_checked: false,
            probes: HashMap::new(),
            reports: mpsc::channel(PROBE_REPORT_QUEUE_LENGTH),
            kills: JoinSet::new(),
            kill_grace_periods: HashMap::new(),
            hooks: JoinSet::new(),
            pulls: HashMap::new(),
            last_status: None,
            status_base_version: None,
            status_written_at: Instant::now(),
            backoff_messages: HashMap::new(),
            volumes_refreshed_at: None,
            warned_sync: false,
            warned_refresh: false,
        }
    }

    async fn run(mut self) {
        let mut syncs = 0;
        loop {
            // Read before the pod, because the handle sets the pod's grace period before it cancels the token.
            self.sync_state.removed_from_api = self.removed_from_api.is_cancelled();
            self.sync_state.pod_cidr = *self.pod_cidr.borrow_and_update();
            let pod = self.pods.borrow_and_update().clone();
            let result = Box::pin(self.sync(&pod)).await;
            self.log_sync_result(&pod, &result);
            let until = match result {
                Ok(Next::Done) => return self.detach(&pod),
                Ok(Next::Again) if syncs < MAX_CONSECUTIVE_SYNCS => {
                    syncs += 1;
                    continue;
                }
                Ok(Next::Again) => Instant::now() + RETRY_DELAY,
                Ok(Next::Wait(until)) => until,
                Err(_) => Instant::now() + RETRY_DELAY,
            };
            syncs = 0;
            self.wait(until).await;
        }
    }

    /// Logs the first of consecutive failures, and the recovery. An API outage is logged by the client instead.
    fn log_sync_result(&mut self, pod: &Pod, result: &Result<Next>) {
        match result {
            Ok(_) if std::mem::take(&mut self.warned_sync) => tracing::info!(pod = spec::display(pod), "the pod is in sync again"),
            Ok(_) => {}
            Err(error) if error.is_api_unavailable() || std::mem::replace(&mut self.warned_sync, true) => {
                tracing::debug!(pod = spec::display(pod), %error, "failed to sync a pod; retrying");
            }
            Err(error) => tracing::warn!(pod = spec::display(pod), %error, "failed to sync a pod; retrying"),
        }
    }

    /// Whether the latest version of the pod is being deleted, or is gone. The objects that it uses may be gone too, so failures are expected.
    fn is_being_deleted(&self) -> bool {
        self.pods.borrow().metadata.deletion_timestamp.is_some() || self.removed_from_api.is_cancelled()
    }

    /// Waits for the next event that needs a sync, or until `until`.
    async fn wait(&mut self, until: Instant) {
        tokio::select! {
            // A closed channel means that the pod manager is shutting down, and will cancel this task.
            changed = self.pods.changed() => if changed.is_err() { std::future::pending::<()>().await },
            () = self.removed_from_api.cancelled(), if !self.sync_state.removed_from_api => {}
            () = self.wake.notified() => {}
            Ok(()) = self.pod_cidr.changed() => {}
            Some(report) = self.reports.1.recv() => self.handle_probe_report(report),
            Some(killed) = self.kills.join_next() => {
                if let Ok(id) = killed {
                    self.kill_grace_periods.remove(&id);
                }
            }
            Some(hook) = self.hooks.join_next() => {
                if let Ok((id, succeeded)) = hook {
                    self.sync_state.post_start_running.remove(&id);
                    self.sync_state.post_start_done.extend(succeeded.then_some(id));
                }
            }
            () = tokio::time::sleep_until(until) => {}
        }
    }

    /// Observes the pod, plans, reports its status and executes the plan.
    async fn sync(&mut self, pod: &Arc<Pod>) -> Result<Next> {
        // While the API is unresponsive, a sync can take longer than a probe period.
        while let Ok(report) = self.reports.1.try_recv() {
            self.handle_probe_report(report);
        }
        self.observed_at = Instant::now();
        self.observed = observe(&self.context, spec::uid(pod), &self.observed).await?;
        let pod_containers = spec::all_containers(pod);
        if std::mem::take(&mut self.is_first_sync) {
            self.restore_running_containers(pod, &pod_containers);
        }
        self.admit(pod).await?;
        let mut plan = self.plan(pod, &pod_containers);
        if let Some(termination) = plan.termination.take() {
            if !termination.reason.is_empty() {
                self.context.recorder.event_about(spec::reference(pod, None), Normal, &termination.reason, termination.message.clone());
            }
            self.sync_state.termination = Some(termination);
            plan = self.plan(pod, &pod_containers);
        }
        if plan.terminating {
            self.sync_state.terminating_since.get_or_insert_with(Timestamp::now);
        }
        self.sync_probes(pod, &pod_containers);
        self.record_backoff_events(pod, &plan);
        let attached = self.sync_network(pod).await;
        plan.actions.retain(|action| attached.is_ok() || !matches!(action, Action::Start { .. }));
        let reported = if self.sync_state.removed_from_api { Ok(()) } else { self.report_status(pod, &pod_containers, &plan).await };
        // Containers are managed during an API outage too. Only Finish waits, since it removes the state that the final status is made from.
        plan.actions.retain(|action| reported.is_ok() || !matches!(action, Action::Finish { .. }));
        let executed = self.execute_actions(pod, &pod_containers, &plan.actions).await;
        if matches!(executed, Ok(Next::Done | Next::Again)) {
            return executed;
        }
        if reported.is_ok() {
            // Also after a failed action, such as the removal of an exited container.
            self.refresh_volumes(pod, &plan).await;
        }
        executed.and(reported).and(attached).map(|()| Next::Wait(self.next_sync_time(&plan)))
    }

    /// Fails a new pod that admission rejects. A pod that already has a sandbox keeps running, whichever version of the kubelet started it.
    async fn admit(&mut self, pod: &Pod) -> Result<()> {
        let is_terminating = spec::is_terminal(pod) || pod.metadata.deletion_timestamp.is_some() || self.sync_state.removed_from_api;
        if self.admission_checked || is_terminating || !self.observed.sandboxes.is_empty() {
            return Ok(());
        }
        if let Err(Waiting { reason, message }) = admission::check(&self.context, pod).await? {
            self.context.recorder.event_about(spec::reference(pod, None), Warning, &reason, message.clone());
            self.sync_state.termination = Some(Waiting { reason, message: format!("{}{message}", admission::REJECTED) });
        }
        self.admission_checked = true;
        Ok(())
    }

    fn plan(&self, pod: &Pod, pod_containers: &[PodContainer]) -> Plan {
        plan::plan(plan::Input { pod, pod_containers, observed: &self.observed, sync_state: &self.sync_state, now: Timestamp::now() })
    }

    fn next_sync_time(&self, plan: &Plan) -> Instant {
        let now = Instant::now();
        let mut next = now + RESYNC_INTERVAL;
        if let Some(wake) = plan.wake {
            let left = Duration::try_from(wake.duration_since(Timestamp::now())).unwrap_or_default();
            next = next.min(now + left + Duration::from_millis(5));
        }
        if let Some(refreshed) = self.volumes_refreshed_at {
            next = next.min((refreshed + VOLUME_REFRESH_INTERVAL).max(now));
        }
        if self.has_unconfirmed_exit(now) { next.min(now + EXIT_POLL_INTERVAL) } else { next }
    }

    /// Whether CRI has yet to confirm an exit event.
    fn has_unconfirmed_exit(&self, now: Instant) -> bool {
        let mut pending_exits = self.pending_exits.lock();
        let running = |id: &String| self.observed.containers.iter().any(|instance| instance.id == *id && instance.running());
        // An event that arrived after the last observation may be for a container that was not observed yet.
        pending_exits
            .retain(|id, received| now.duration_since(*received) < EXIT_POLL_TIMEOUT && (*received > self.observed_at || running(id)));
        !pending_exits.is_empty()
    }

    /// The address that probes and hooks connect to.
    fn address(&self, pod: &Pod) -> Option<IpAddr> {
        if spec::host_network(pod) {
            return Some(self.context.config.node_ip);
        }
        self.observed.addresses().first().and_then(|address| address.parse().ok())
    }

    /// Refreshes the volumes that are made from API objects, if that is due.
    async fn refresh_volumes(&mut self, pod: &Pod, plan: &Plan) {
        if self.volumes_refreshed_at.is_some_and(|refreshed| refreshed.elapsed() < VOLUME_REFRESH_INTERVAL) {
            return;
        }
        let is_done = plan.finished || self.sync_state.removed_from_api;
        if is_done || !self.observed.containers.iter().any(super::observed::ContainerInstance::running) {
            // The refresh is due once a container runs again, and must not wake the worker before that.
            self.volumes_refreshed_at = None;
            return;
        }
        // A terminating pod may run for hours and still needs its token. Its ConfigMaps and Secrets may already be deleted.
        let tokens_only = pod.metadata.deletion_timestamp.is_some().then(|| crate::volumes::with_tokens_only(pod));
        match start::set_up_volumes(&self.context, tokens_only.as_ref().unwrap_or(pod), self.observed.addresses()).await {
            Ok(_) => self.warned_refresh = false,
            Err(_) if self.is_being_deleted() || std::mem::replace(&mut self.warned_refresh, true) => {}
            Err(failed) => tracing::warn!(pod = spec::display(pod), error = failed.message, "failed to refresh a pod's volumes; retrying"),
        }
        self.volumes_refreshed_at = Some(Instant::now());
    }
}
