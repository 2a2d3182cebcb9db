//! The prober: runs a container's startup, liveness and readiness probes, and applies their thresholds.

pub mod action;
pub mod http;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Probe};
use k8s_openapi::jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tricorn_client::EventKind::Warning;
use tricorn_client::Recorder;

use crate::cri::Cri;
use crate::metrics::{self, Event};
use crate::pod::spec;
use action::{Action, Outcome};

/// The pauses between the first attempts of a startup or readiness probe, whose failures do not count. A process is seldom listening the
/// moment that it starts, and would otherwise wait a whole period to become ready.
const EARLY_RETRIES_MILLISECONDS: [u64; 5] = [50, 100, 250, 600, 1000];

/// The type of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Whether the container has started. The other probes wait for it.
    Startup,
    /// Whether the container needs a restart.
    Liveness,
    /// Whether the container should receive traffic.
    Readiness,
}

impl Kind {
    /// The name that events use.
    pub fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }
}

/// Applies a probe's success and failure thresholds to its consecutive outcomes. Pure.
#[derive(Debug, Clone)]
pub struct Tracker {
    success_threshold: i32,
    failure_threshold: i32,
    last: Option<bool>,
    streak: i32,
    decided: Option<bool>,
}

impl Tracker {
    /// A tracker with a probe's thresholds.
    pub fn new(probe: &Probe) -> Self {
        Self {
            success_threshold: probe.success_threshold.unwrap_or(1).max(1),
            failure_threshold: probe.failure_threshold.unwrap_or(3).max(1),
            last: None,
            streak: 0,
            decided: None,
        }
    }

    /// Records an outcome, and returns the probe's result if that changed.
    pub fn observe(&mut self, outcome: bool) -> Option<bool> {
        self.streak = if self.last == Some(outcome) { self.streak.saturating_add(1) } else { 1 };
        self.last = Some(outcome);
        let threshold = if outcome { self.success_threshold } else { self.failure_threshold };
        if self.streak < threshold || self.decided == Some(outcome) {
            return None;
        }
        self.decided = Some(outcome);
        Some(outcome)
    }
}

/// A probe's new result, for its pod worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The runtime's id of the container.
    pub container_id: String,
    /// Which probe.
    pub kind: Kind,
    /// Whether it has succeeded.
    pub is_success: bool,
}

/// One probe of one running container.
pub struct Prober {
    /// The runtime.
    pub cri: Cri,
    /// Gets the failures and warnings.
    pub recorder: Recorder,
    /// The pod.
    pub pod: Arc<Pod>,
    /// The container's name.
    pub container: String,
    /// The runtime's id of the container.
    pub container_id: String,
    /// Which probe.
    pub kind: Kind,
    /// Its settings.
    pub probe: Probe,
    /// What it does, or why it cannot run.
    pub action: Result<Action, String>,
    /// When the container started.
    pub started: Timestamp,
    /// Its result from before the agent restarted.
    pub known: Option<bool>,
    /// The channel to the pod worker.
    pub decisions: mpsc::Sender<Decision>,
}

fn seconds(value: Option<i32>, otherwise: u64) -> Duration {
    Duration::from_secs(value.filter(|value| *value > 0).map_or(otherwise, |value| value as u64))
}

impl Prober {
    /// Probes until the task is aborted. A startup probe ends with its result, and a liveness probe with its failure.
    pub async fn run(self) {
        // A container is alive until its probe says otherwise.
        let decided = if self.kind == Kind::Liveness { Some(true) } else { self.known };
        let mut tracker = Tracker { decided, ..Tracker::new(&self.probe) };
        let period = seconds(self.probe.period_seconds, 10);
        let mut delay = seconds(self.probe.initial_delay_seconds, 0);
        if self.kind == Kind::Liveness && delay.is_zero() {
            delay = period;
        }
        let age = Duration::try_from(Timestamp::now().duration_since(self.started)).unwrap_or_default();
        let mut next = Instant::now() + delay.saturating_sub(age);
        let mut early_retries = if decided.is_none() { &EARLY_RETRIES_MILLISECONDS[..] } else { &[] };
        let early_until = next + period;
        loop {
            tokio::time::sleep_until(next).await;
            let began = Instant::now();
            let outcome = self.attempt().await;
            if let (Ok(Err(_)), [pause, rest @ ..]) = (&outcome, early_retries) {
                (next, early_retries) = (Instant::now() + Duration::from_millis(*pause), rest);
                if next < early_until {
                    continue;
                }
            }
            (next, early_retries) = (began + period, &[]);
            let Some(is_success) = self.record(outcome, began.elapsed()).and_then(|outcome| tracker.observe(outcome)) else { continue };
            let decision = Decision { container_id: self.container_id.clone(), kind: self.kind, is_success };
            if self.decisions.send(decision).await.is_err() || self.kind != Kind::Readiness {
                return;
            }
        }
    }

    /// An error says nothing about the container's health. Otherwise a restart of the runtime would get healthy containers killed.
    async fn attempt(&self) -> Result<Outcome, String> {
        let action = self.action.as_ref().map_err(String::clone)?;
        let timeout = seconds(self.probe.timeout_seconds, 1);
        // Boxed, so that a prober holds no memory for it between attempts.
        Box::pin(action.try_run(&self.cri, &self.container_id, timeout)).await.map_err(|error| error.to_string())
    }

    /// Records an attempt's event and metrics, and returns whether it succeeded.
    fn record(&self, outcome: Result<Outcome, String>, took: Duration) -> Option<bool> {
        let title = self.kind.title();
        let (is_success, event) = match outcome {
            Ok(Ok(warning)) => (Some(true), warning.map(|warning| ("ProbeWarning", format!("{title} probe warning: {warning}")))),
            Ok(Err(cause)) => (Some(false), Some(("Unhealthy", format!("{title} probe failed: {cause}")))),
            Err(error) => (None, Some(("Unhealthy", format!("{title} probe errored and resulted in unknown state: {error}")))),
        };
        if let Some((reason, message)) = event {
            self.recorder.event_about(spec::reference(&self.pod, Some(&self.container)), Warning, reason, message);
        }
        is_success.inspect(|is_success| metrics::record(Event::Probe(&self.pod, &self.container, title, *is_success, took)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decision_takes_as_many_outcomes_in_a_row_as_the_thresholds_say() {
        let probe = Probe { success_threshold: Some(2), failure_threshold: Some(3), ..Default::default() };
        let mut tracker = Tracker::new(&probe);
        let outcomes = [true, false, true, true, true, false, false, true, false, false, false, false];
        let decisions: Vec<Option<bool>> = outcomes.iter().map(|outcome| tracker.observe(*outcome)).collect();
        assert_eq!(decisions, [None, None, None, Some(true), None, None, None, None, None, None, Some(false), None]);
    }

    fn prober(kind: Kind, action: Action) -> (Prober, mpsc::Receiver<Decision>) {
        let (decisions, received) = mpsc::channel(1);
        let prober = Prober {
            cri: Cri::new("/nonexistent".as_ref()),
            recorder: Recorder::silent(),
            pod: Arc::default(),
            container: "c".into(),
            container_id: "id".into(),
            kind,
            probe: Probe { failure_threshold: Some(1), ..Probe::default() },
            action: Ok(action),
            started: Timestamp::now(),
            known: None,
            decisions,
        };
        (prober, received)
    }

    #[tokio::test]
    async fn a_runtime_error_is_not_a_probe_failure() {
        let (prober, _) = prober(Kind::Liveness, Action::Exec(vec!["true".into()]));
        assert_eq!(prober.record(prober.attempt().await, Duration::ZERO), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_in_the_first_moments_does_not_count() {
        for (kind, expected_seconds) in [(Kind::Startup, 8), (Kind::Liveness, 11)] {
            let (prober, mut received) = prober(kind, Action::Sleep(Duration::from_secs(5)));
            let began = Instant::now();
            prober.run().await;
            assert!(!received.recv().await.unwrap().is_success);
            assert_eq!(began.elapsed().as_secs_f64().round(), f64::from(expected_seconds), "{kind:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_healthy_container_does_not_wake_its_worker() {
        let (prober, mut received) = prober(Kind::Liveness, Action::Sleep(Duration::ZERO));
        assert!(tokio::time::timeout(Duration::from_secs(100), prober.run()).await.is_err());
        assert_eq!(received.recv().await, None);
    }
}
