//! The keys and certificates of the `podCertificate` projections of the node's pods. One task for each gets and refreshes them.
//!
//! They are not checkpointed. A restarted kubelet requests new ones, and a volume keeps its files until they are issued.

mod issuer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::{Clock, EventKind, Recorder};
use tricorn_net::Backoff;

use super::{FIRST_ANSWER_WAIT, Shared};
use crate::pod::spec;
use crate::volumes::payload::Credentials;
use issuer::{Issued, Issuer, Outcome};

const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));
/// A refresh begins up to this long after `beginRefreshAt`, so that pods that started together do not ask together.
const REFRESH_JITTER: Duration = Duration::from_mins(1);
/// A certificate is kept at least this long, or a node whose clock is ahead would ask without a pause.
const MIN_REFRESH_DELAY: Duration = Duration::from_mins(1);
/// A refresh that has not ended this long after `beginRefreshAt` is overdue.
const REFRESH_GRACE: Duration = Duration::from_mins(10);
/// How often a long wait looks at the wall clock. Timers stand still while the host is suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_mins(1);

const NOT_ISSUED: &str = "credential bundle is not issued yet";

/// What is known of one projection.
#[derive(Default)]
struct State {
    issued: Option<Issued>,
    /// Why the last request brought no certificate.
    error: Option<String>,
    /// `denied` or `failed`, once the signer has refused. No request follows that.
    refusal: Option<&'static str>,
}

impl State {
    /// The label `state` of the metric.
    fn label(&self, now: Timestamp) -> &'static str {
        self.refusal.unwrap_or(match &self.issued {
            None => "not_yet_issued",
            Some(issued) if now > issued.not_after => "expired",
            Some(issued) if now > later(issued.begin_refresh_at, REFRESH_GRACE) => "overdue_for_refresh",
            Some(_) => "fresh",
        })
    }
}

struct Entry {
    signer: String,
    state: watch::Receiver<State>,
    since: Instant,
    _task: AbortOnDropHandle<()>,
}

/// A volume's name, and the index of one of its sources.
type Position = (String, usize);

pub(super) struct Certificates {
    issuer: Arc<Issuer>,
    recorder: Recorder,
    clock: Clock,
    /// By the pod's UID.
    pods: Mutex<HashMap<String, HashMap<Position, Entry>>>,
}

impl Certificates {
    pub fn new(shared: Arc<Shared>, node_name: &str, recorder: Recorder) -> Self {
        Self { issuer: Arc::new(Issuer::new(shared, node_name)), recorder, clock: Clock::default(), pods: Mutex::default() }
    }

    /// The latest credentials of a projection, even if they have expired. The pod is told when there are newer ones.
    pub async fn get(&self, pod: &Pod, volume: &str, index: usize) -> Result<Credentials, String> {
        let (mut state, since) = {
            let mut pods = self.pods.lock();
            let entries = pods.entry(spec::uid(pod).to_owned()).or_default();
            // All at once, so that the pod waits only for the slowest.
            for (position, source) in projections(pod) {
                entries.entry(position).or_insert_with(|| self.start(pod, source));
            }
            let entry = entries.get(&(volume.to_owned(), index)).ok_or("the pod has no such podCertificate source")?;
            (entry.state.clone(), entry.since)
        };
        let answered = async { state.wait_for(|state| state.issued.is_some() || state.error.is_some()).await.is_ok() };
        let _ = tokio::time::timeout_at(since + FIRST_ANSWER_WAIT, answered).await;
        let state = state.borrow();
        let credentials = state.issued.as_ref().map(|issued| issued.credentials.clone());
        credentials.ok_or_else(|| state.error.clone().unwrap_or_else(|| NOT_ISSUED.to_owned()))
    }

    pub fn evict_unused(&self, is_user: impl Fn(&str) -> bool) {
        self.pods.lock().retain(|uid, _| is_user(uid));
    }

    /// The number of projections, by signer and state.
    pub fn counts(&self) -> BTreeMap<(String, &'static str), u64> {
        let mut counts = BTreeMap::new();
        for entry in self.pods.lock().values().flat_map(HashMap::values) {
            *counts.entry((entry.signer.clone(), entry.state.borrow().label(self.clock.now()))).or_default() += 1;
        }
        counts
    }

    fn start(&self, pod: &Pod, source: &PodCertificateProjection) -> Entry {
        let (sender, state) = watch::channel(State::default());
        let refresher = Refresher {
            issuer: self.issuer.clone(),
            recorder: self.recorder.clone(),
            clock: self.clock.clone(),
            pod: Box::new(pod.clone()),
            source: source.clone(),
            state: sender,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(refresher.run()));
        Entry { signer: source.signer_name.clone(), state, since: Instant::now(), _task: task }
    }
}

fn projections(pod: &Pod) -> impl Iterator<Item = (Position, &PodCertificateProjection)> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).flat_map(|volume| {
        let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten()).enumerate();
        sources.filter_map(|(index, source)| Some(((volume.name.clone(), index), source.pod_certificate.as_ref()?)))
    })
}

fn later(time: Timestamp, by: Duration) -> Timestamp {
    time.checked_add(by).unwrap_or(Timestamp::MAX)
}

/// Keeps one projection's certificate current.
struct Refresher {
    issuer: Arc<Issuer>,
    recorder: Recorder,
    clock: Clock,
    pod: Box<Pod>,
    source: PodCertificateProjection,
    state: watch::Sender<State>,
}

impl Refresher {
    async fn run(self) {
        let mut issued = self.obtain().await;
        loop {
            let (begin_refresh_at, not_after) = (issued.begin_refresh_at, issued.not_after);
            let earliest = begin_refresh_at.max(later(self.clock.now(), MIN_REFRESH_DELAY));
            self.publish(State { issued: Some(issued), error: None, refusal: None });
            self.sleep_until(later(earliest, REFRESH_JITTER.mul_f64(rand::random()))).await;
            issued = tokio::select! {
                issued = self.obtain() => issued,
                never = self.warn_of_delay(begin_refresh_at, not_after) => match never {},
            };
        }
    }

    /// Makes requests until one is issued. After a refusal, which is permanent, it never returns.
    async fn obtain(&self) -> Issued {
        let (mut key, mut failures) = (None, 0_u32);
        loop {
            let (error, refusal) = match Box::pin(self.issuer.request(&self.pod, &self.source, &mut key)).await {
                Ok(Outcome::Issued(issued)) => return issued,
                Ok(Outcome::Refused { is_denied, message }) => {
                    self.warn(if is_denied { "Denied" } else { "Failed" }, message.clone());
                    (message, Some(if is_denied { "denied" } else { "failed" }))
                }
                Err(cause) => (format!("{NOT_ISSUED}: {cause}"), None),
            };
            if failures == 0 || refusal.is_some() {
                tracing::warn!(pod = spec::display(&self.pod), signer = self.source.signer_name, error, "failed to get a pod certificate");
            }
            self.state.send_modify(|state| (state.error, state.refusal) = (Some(error), refusal));
            if refusal.is_some() {
                return std::future::pending().await;
            }
            self.clock.sleep(RETRY_DELAYS.delay(failures)).await;
            failures = failures.saturating_add(1);
        }
    }

    async fn warn_of_delay(&self, begin_refresh_at: Timestamp, not_after: Timestamp) -> Infallible {
        self.sleep_until(later(begin_refresh_at, REFRESH_GRACE)).await;
        self.warn("CertificateOverdueForRefresh", "PodCertificate refresh overdue".to_owned());
        self.sleep_until(not_after).await;
        self.warn("CertificateExpired", "PodCertificate expired".to_owned());
        std::future::pending().await
    }

    async fn sleep_until(&self, time: Timestamp) {
        while self.clock.now() < time {
            self.clock.sleep(self.clock.until(time).min(CLOCK_CHECK_INTERVAL)).await;
        }
    }

    fn publish(&self, state: State) {
        self.state.send_replace(state);
        self.issuer.shared.report_change([spec::uid(&self.pod).to_owned()]);
    }

    fn warn(&self, reason: &str, message: String) {
        self.recorder.event_about(spec::reference(&self.pod, None), EventKind::Warning, reason, message);
    }
}
