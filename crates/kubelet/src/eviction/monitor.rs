//! Watches the signals of one pressure condition, and evicts one pod at a time while a resource is short.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::Instant;
use tricorn_client::EventKind;

use super::signal::{self, Condition};
use super::tracker::{Assessment, Shortage, Tracker};
use super::{REASON, ranking};
use crate::context::Context;
use crate::pod::worker::{Termination, WorkerHandle};
use crate::pod::{resources, spec};
use crate::{images, stats};

/// After the kubelet's start, no pod is evicted for this long: the pod that causes a shortage may not have its worker yet.
const STARTUP_DELAY: Duration = Duration::from_secs(5);
/// How long an evicted pod may take to stop, beyond its grace period, before the next one is chosen.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The runtime deletes the layers of removed containers and images in the background. No pod is evicted for disk space meanwhile.
const DISK_RELEASE_TIME: Duration = Duration::from_secs(5);
/// The time between two attempts to free disk space while there is no pod to evict.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often a lasting shortage is recorded as an event of the Node.
const EVENT_INTERVAL: Duration = Duration::from_mins(1);

/// A pod that was evicted and has not stopped yet.
struct Stopping {
    worker: Arc<WorkerHandle>,
    is_hard: bool,
    deadline: Instant,
}

struct Monitor {
    context: Arc<Context>,
    condition: Condition,
    tracker: Tracker,
    stopping: Option<Stopping>,
    /// The UIDs of evicted pods that did not stop in time. Choosing one again would free nothing.
    stuck: HashSet<String>,
    paused_until: Instant,
    last_event: Option<Instant>,
}

/// Runs forever, unless the condition has no thresholds.
pub(super) async fn run(context: Arc<Context>, condition: Condition) {
    let Some(tracker) = Tracker::new(&context.config.eviction, condition) else { return };
    let paused_until = Instant::now() + STARTUP_DELAY;
    let mut monitor = Monitor { context, condition, tracker, stopping: None, stuck: HashSet::new(), paused_until, last_event: None };
    loop {
        let Assessment { shortage, interval, .. } = monitor.assess().await;
        if let Some(shortage) = shortage.filter(|shortage| monitor.may_act_on(shortage)) {
            monitor.relieve(shortage).await;
        }
        monitor.wait(interval).await;
    }
}

impl Monitor {
    /// Measures, and updates the Node's condition.
    async fn assess(&mut self) -> Assessment {
        let observations = signal::observe(&self.context, self.condition).await;
        let assessment = self.tracker.assess(&observations, Instant::now());
        if self.context.eviction.set(self.condition, assessment.is_under_pressure) {
            tracing::info!(condition = ?self.condition, under_pressure = assessment.is_under_pressure, "a pressure condition changed");
            self.context.node_status_changed.notify_one();
        }
        assessment
    }

    /// A hard threshold does not wait for a pod that is using the grace period of a soft one.
    fn may_act_on(&self, shortage: &Shortage) -> bool {
        Instant::now() >= self.paused_until && self.stopping.as_ref().is_none_or(|stopping| shortage.is_hard() && !stopping.is_hard)
    }

    /// Waits for the next measurement, which is due at once when the evicted pod has stopped.
    async fn wait(&mut self, interval: Duration) {
        let Some(stopping) = &self.stopping else { return tokio::time::sleep(interval).await };
        if tokio::time::timeout(interval, stopping.worker.stopped()).await.is_ok() {
            self.stopping = None;
            self.pause_for_disk(DISK_RELEASE_TIME);
        } else if Instant::now() >= stopping.deadline {
            let pod = stopping.worker.pod();
            tracing::warn!(pod = spec::display(&pod), "an evicted pod has not stopped in time");
            self.stuck.insert(spec::uid(&pod).to_owned());
            self.stopping = None;
        }
    }

    fn pause_for_disk(&mut self, duration: Duration) {
        if self.condition == Condition::Disk {
            self.paused_until = Instant::now() + duration;
        }
    }

    async fn relieve(&mut self, mut shortage: Shortage) {
        self.record_event(&shortage);
        if self.condition == Condition::Disk {
            let Some(remaining) = self.collect_garbage().await else { return };
            shortage = remaining;
        }
        if !self.evict_one(&shortage).await {
            self.pause_for_disk(DISK_RETRY_INTERVAL);
        }
    }

    fn record_event(&mut self, shortage: &Shortage) {
        if self.last_event.is_some_and(|last| last.elapsed() < EVENT_INTERVAL) {
            return;
        }
        self.last_event = Some(Instant::now());
        let name = Some(self.context.config.node_name.clone());
        let node = ObjectReference { kind: Some("Node".into()), uid: name.clone(), name, ..Default::default() };
        let message = format!("Attempting to reclaim {}", shortage.threshold.signal.resource());
        self.context.recorder.event_about(node, EventKind::Warning, "EvictionThresholdMet", message);
    }

    /// Removes dead containers and unused images, and returns the shortage that remains.
    async fn collect_garbage(&mut self) -> Option<Shortage> {
        let freed_bytes = images::gc::reclaim(&self.context).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to remove unused images and containers under disk pressure");
            0
        });
        let remaining = self.assess().await.shortage?;
        if freed_bytes == 0 {
            return Some(remaining);
        }
        tokio::time::sleep(DISK_RELEASE_TIME).await;
        self.assess().await.shortage
    }

    /// Returns whether there was a pod to evict.
    async fn evict_one(&mut self, shortage: &Shortage) -> bool {
        let (context, signal) = (&self.context, shortage.threshold.signal);
        self.stuck.retain(|uid| context.pods.lock().contains_key(uid));
        let mut candidates: Vec<_> = stats::active_workers(context).into_iter().map(|worker| (worker.local_pod(), worker)).collect();
        candidates.retain(|(pod, _)| !resources::is_critical(pod) && !self.stuck.contains(spec::uid(pod)));
        let pods = candidates.iter().map(|(pod, worker)| (pod.clone(), worker.observed())).collect();
        let measured = candidates.into_iter().zip(ranking::measure(context, signal, pods).await);
        let Some(((pod, worker), consumption)) = measured.min_by_key(|((pod, _), consumption)| ranking::rank(signal, pod, consumption))
        else {
            return false;
        };
        let is_hard = shortage.is_hard();
        let grace_period = if is_hard { Duration::ZERO } else { context.config.eviction.max_pod_grace_period };
        let message = ranking::message(shortage, &pod, &consumption);
        let termination = Termination { reason: REASON.into(), message, max_grace_period: Some(grace_period), is_disruption: true };
        super::evict(context, &worker, signal.name(), termination);
        self.stopping = Some(Stopping { worker, is_hard, deadline: Instant::now() + grace_period + STOP_TIMEOUT });
        true
    }
}
