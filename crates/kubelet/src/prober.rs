//! The prober: runs a container's startup, liveness and readiness probes, and applies their thresholds.

pub mod action;
pub mod http;

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Probe};
use k8s_openapi::jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::cri::Cri;
use action::Action;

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

/// A prober's message to its pod worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The runtime's id of the container.
    pub container_id: String,
    /// Its name.
    pub container: String,
    /// Which probe.
    pub kind: Kind,
    /// The probe's new result, if this outcome reached a threshold.
    pub decision: Option<bool>,
    /// "failed: CAUSE" or "errored: CAUSE", if this attempt did not succeed.
    pub failure: Option<String>,
    /// The warning that came with a success.
    pub warning: Option<String>,
}

/// One probe of one running container.
pub struct Prober {
    /// The runtime.
    pub cri: Cri,
    /// The container's id.
    pub container_id: String,
    /// Its specification.
    pub container: Container,
    /// Which probe.
    pub kind: Kind,
    /// Its settings.
    pub probe: Probe,
    /// The pod's address.
    pub address: IpAddr,
    /// When the container started.
    pub started: Timestamp,
    /// The channel to the pod worker.
    pub reports: mpsc::Sender<Report>,
}

fn seconds(value: Option<i32>, otherwise: u64) -> Duration {
    Duration::from_secs(value.filter(|value| *value > 0).map_or(otherwise, |value| value as u64))
}

impl Prober {
    /// Probes until the task is aborted. A startup probe ends when it has a result.
    pub async fn run(self) {
        let mut tracker = Tracker::new(&self.probe);
        let period = seconds(self.probe.period_seconds, 10);
        let timeout = seconds(self.probe.timeout_seconds, 1);
        let age = Duration::try_from(Timestamp::now().duration_since(self.started)).unwrap_or_default();
        let mut next = Instant::now() + seconds(self.probe.initial_delay_seconds, 0).saturating_sub(age);
        let action = Action::of_probe(&self.probe, &self.container, self.address);
        loop {
            tokio::time::sleep_until(next).await;
            next = (next + period).max(Instant::now());
            let outcome = match &action {
                Ok(action) => action.try_run(&self.cri, &self.container_id, timeout).await,
                Err(error) => Ok(Err(error.clone())),
            };
            let warning = outcome.as_ref().ok().and_then(|outcome| outcome.clone().ok()).flatten();
            let (decision, failure) = match outcome {
                Ok(outcome) => (tracker.observe(outcome.is_ok()), outcome.err().map(|why| format!("failed: {why}"))),
                // A runtime error is no probe failure. Otherwise a restart of containerd would get healthy containers killed.
                Err(error) => (None, Some(format!("errored: {error}"))),
            };
            let report = Report {
                container_id: self.container_id.clone(),
                container: self.container.name.clone(),
                kind: self.kind,
                decision,
                failure,
                warning,
            };
            let silent = report.decision.is_none() && report.failure.is_none() && report.warning.is_none();
            if !silent && self.reports.send(report).await.is_err() {
                return;
            }
            if self.kind == Kind::Startup && decision.is_some() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_decision_takes_as_many_outcomes_in_a_row_as_the_thresholds_say() {
        let probe = Probe { success_threshold: Some(2), failure_threshold: Some(3), ..Default::default() };
        let mut tracker = Tracker::new(&probe);
        let outcomes = [true, false, true, true, true, false, false, true, false, false, false, false];
        let decisions: Vec<Option<bool>> = outcomes.iter().map(|outcome| tracker.observe(*outcome)).collect();
        assert_eq!(decisions, [None, None, None, Some(true), None, None, None, None, None, None, Some(false), None]);
    }

    #[tokio::test]
    async fn a_runtime_error_is_not_a_probe_failure() {
        let probe = serde_json::json!({"exec": {"command": ["test", "$(A)"]}, "failureThreshold": 1});
        let container = serde_json::json!({"name": "c", "env": [{"name": "A", "value": "a"}]});
        let (probe, container) = (serde_json::from_value(probe).unwrap(), serde_json::from_value(container).unwrap());
        let (address, (reports, mut received)) = (IpAddr::from([127, 0, 0, 1]), mpsc::channel(1));
        assert_eq!(Action::of_probe(&probe, &container, address), Ok(Action::Exec(vec!["test".into(), "a".into()])));
        let (cri, started) = (Cri::new("/nonexistent".as_ref()), Timestamp::now());
        let prober = Prober { cri, container_id: "id".into(), container, kind: Kind::Liveness, probe, address, started, reports };
        let _probing = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(prober.run()));
        let report = received.recv().await.unwrap();
        assert!(report.decision.is_none() && report.failure.as_ref().unwrap().starts_with("errored"), "{report:?}");
    }
}
