//! Writes a pod's status to the API beside its worker. Of the statuses that the worker computes during a write, only the last is written.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;
use tricorn_net::Backoff;

use super::handle::Shared;
use crate::error::{Error, Result};
use crate::pod::{phase, spec, status};

const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
/// How long the first status waits for the one with the pod's address, which usually saves a write.
const FIRST_STATUS_DELAY: Duration = Duration::from_millis(500);
/// The minimum time between two repairs of an overwritten status. Without it, two kubelets with the same node name would overwrite each
/// other in a tight loop.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// How long the watch may deliver versions of the pod from before the last write. After that, an older version means a restore.
const MAX_WATCH_LAG: Duration = Duration::from_secs(10);

/// A status for the API.
#[derive(Debug, Clone, Default)]
pub(super) struct Report {
    /// Counts the changes of the other fields.
    pub version: u64,
    /// The UID of the API object. A static pod has none until it has a mirror pod.
    pub api_uid: Option<String>,
    pub status: Arc<PodStatus>,
    /// Set if a newer status is expected soon: this one is written only if none has come by then.
    pub not_before: Option<Instant>,
}

/// The last status that the API is known to have had.
struct Written {
    version: u64,
    at: Instant,
    resource_version: Option<u64>,
    /// A hash of the kubelet's fields as the API stored them.
    fields: u64,
}

pub(super) struct StatusWriter {
    client: kube::Client,
    shared: Arc<Shared>,
    pods: watch::Receiver<Arc<Pod>>,
    written: Option<Written>,
    /// The status of the last write that succeeded, and that of a later one that failed, but may have been stored.
    sent: [Option<Arc<PodStatus>>; 2],
    /// When the status was last repaired, and which resource version of the pod made that necessary.
    repaired: Option<(Instant, Option<u64>)>,
    /// Whether the current run of failed writes has been logged.
    warned: bool,
}

impl StatusWriter {
    pub(super) fn new(client: kube::Client, shared: Arc<Shared>, pods: watch::Receiver<Arc<Pod>>) -> Self {
        Self { client, shared, pods, written: None, sent: [None, None], repaired: None, warned: false }
    }

    /// Runs until it is dropped.
    pub(super) async fn run(mut self) {
        let mut reports = self.shared.report.subscribe();
        drop(reports.wait_for(|report| report.version > 0).await);
        let is_telling = |report: &Report| report.status.pod_ip.is_some() || phase::is_terminal(&report.status);
        drop(tokio::time::timeout(FIRST_STATUS_DELAY, reports.wait_for(is_telling)).await);
        let mut failures = 0_u32;
        loop {
            let (report, pod) = (reports.borrow_and_update().clone(), self.pods.borrow_and_update().clone());
            let due = self.due(&report, &pod).map(|due| due.max(report.not_before.unwrap_or(due)));
            if due.is_some_and(|due| due <= Instant::now()) {
                if let Err(error) = Box::pin(self.write(&report, &pod)).await {
                    self.warn(&pod, &error);
                    tokio::time::sleep(RETRY_DELAYS.delay(failures)).await;
                    failures = failures.saturating_add(1);
                } else {
                    failures = 0;
                }
                continue;
            }
            tokio::select! {
                _ = reports.changed() => {}
                Ok(()) = self.pods.changed() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    /// When the status must be written: at once if it has changed, and again if someone else has overwritten it. The node lifecycle
    /// controller also writes `Ready`, and a restore brings back an old status.
    fn due(&self, report: &Report, pod: &Pod) -> Option<Instant> {
        // Someone else has ended the pod, which the worker has yet to see.
        let is_outdated = spec::is_terminal(pod) && !phase::is_terminal(&report.status);
        if is_outdated || report.api_uid.is_none() || self.shared.removed_from_api.is_cancelled() {
            return None;
        }
        let Some(written) = self.written.as_ref().filter(|written| written.version == report.version) else { return Some(Instant::now()) };
        let version = resource_version(pod);
        let is_handled = self.repaired.is_some_and(|(_, cause)| cause == version);
        if version.is_none() || is_handled || fingerprint(pod.status.as_ref()) == written.fields {
            return None;
        }
        let earliest = if version < written.resource_version { written.at + MAX_WATCH_LAG } else { written.at };
        Some(self.repaired.map_or(earliest, |(at, _)| earliest.max(at + MIN_REPAIR_INTERVAL)))
    }

    async fn write(&mut self, report: &Report, pod: &Pod) -> Result<()> {
        // A restarted kubelet seldom has anything new to say.
        let is_stored =
            self.sent == [None, None] && self.written.is_none() && fingerprint(pod.status.as_ref()) == fingerprint(Some(&report.status));
        let stored = if is_stored { None } else { self.patch(report, pod).await? };
        if self.written.as_ref().is_some_and(|written| written.version == report.version) {
            self.repaired = Some((Instant::now(), resource_version(pod)));
        }
        let stored = stored.as_ref().unwrap_or(pod);
        let (resource_version, fields) = (resource_version(stored), fingerprint(stored.status.as_ref()));
        self.written = Some(Written { version: report.version, at: Instant::now(), resource_version, fields });
        self.shared.written.send_replace(report.version);
        Ok(())
    }

    /// Returns the stored pod, or `None` if the API will never take this status.
    async fn patch(&mut self, report: &Report, pod: &Pod) -> Result<Option<Pod>> {
        let object = format!("status of pod {}", spec::display(pod));
        let fields = status::patch(&report.status, pod.status.iter().chain(self.sent.iter().flatten().map(Arc::as_ref)));
        let fields = fields.map_err(|error| Error::Invalid(format!("encode {object}: {error}")))?;
        let patch = Patch::Strategic(json!({"metadata": {"uid": report.api_uid}, "status": fields}));
        let api: Api<Pod> = Api::namespaced(self.client.clone(), spec::namespace(pod));
        self.sent[1] = Some(report.status.clone());
        match api.patch_status(spec::name(pod), &PatchParams::default(), &patch).await {
            Ok(stored) => {
                (self.sent, self.warned) = ([Some(report.status.clone()), None], false);
                Ok(Some(stored))
            }
            // The pod was deleted or replaced, which the watch will report.
            Err(kube::Error::Api(status)) if status.code == 409 || tricorn_client::is_gone(&status) => Ok(None),
            // An invalid status must not keep the pod from being deleted.
            Err(kube::Error::Api(status)) if status.code == 422 => {
                self.warn(pod, &Error::api("patch", object)(kube::Error::Api(status)));
                Ok(None)
            }
            Err(error) => Err(Error::api("patch", object)(error)),
        }
    }

    /// Logs the first of consecutive failures. An API outage is logged by the client instead.
    fn warn(&mut self, pod: &Pod, error: &Error) {
        if !error.is_api_unavailable() && !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(pod = spec::display(pod), %error, "failed to write a pod's status");
        }
    }
}

fn resource_version(pod: &Pod) -> Option<u64> {
    pod.metadata.resource_version.as_ref()?.parse().ok()
}

fn fingerprint(status: Option<&PodStatus>) -> u64 {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one(status.map(status::owned_fields))
}
