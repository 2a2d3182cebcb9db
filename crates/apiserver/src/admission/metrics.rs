//! Admission metrics, with kube-apiserver's names and labels.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;
use tricorn_admission::{Operation, Phase};

/// Upper bounds of the buckets, in seconds.
const PLUGIN_BUCKETS: [f64; 6] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5];
const WEBHOOK_BUCKETS: [f64; 8] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
const MATCH_CONDITION_BUCKETS: [f64; 7] = [0.001, 0.005, 0.01, 0.025, 0.1, 0.2, 0.25];
/// Higher status codes are reported as this one, which bounds the number of series.
const MAX_CODE: u16 = 600;

/// Labels that need no allocation, for the series that every write updates.
type FixedLabels<const N: usize> = [(&'static str, &'static str); N];
type Labels = Vec<(&'static str, String)>;

/// How a call of a webhook ended, with its status code.
#[derive(Clone, Copy)]
pub(super) enum CallOutcome {
    Allowed,
    Denied(u16),
    FailedOpen(u16),
    FailedClosed(u16),
    InternalError,
}

pub(crate) struct AdmissionMetrics {
    steps: Family<FixedLabels<3>, Histogram>,
    plugins: Family<FixedLabels<4>, Histogram>,
    webhook_durations: Family<Labels, Histogram>,
    webhook_requests: Family<Labels, Counter>,
    /// Gauges, because the name of a counter would get a `_total` that upstream's lack.
    webhook_rejections: Family<Labels, Gauge>,
    webhook_failures_open: Family<Labels, Gauge>,
    condition_durations: Family<Labels, Histogram>,
    condition_errors: Family<Labels, Counter>,
    condition_exclusions: Family<Labels, Counter>,
}

fn step_type(phase: Phase) -> &'static str {
    match phase {
        Phase::Mutating => "admit",
        Phase::Validating => "validate",
    }
}

fn boolean(value: bool) -> &'static str {
    if value { "true" } else { "false" }
}

fn owned(labels: &[(&'static str, &str)]) -> Labels {
    labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

impl AdmissionMetrics {
    pub(crate) fn new() -> Self {
        Self {
            steps: Family::new_with_constructor(|| Histogram::new(PLUGIN_BUCKETS)),
            plugins: Family::new_with_constructor(|| Histogram::new(PLUGIN_BUCKETS)),
            webhook_durations: Family::new_with_constructor(|| Histogram::new(WEBHOOK_BUCKETS)),
            webhook_requests: Family::default(),
            webhook_rejections: Family::default(),
            webhook_failures_open: Family::default(),
            condition_durations: Family::new_with_constructor(|| Histogram::new(MATCH_CONDITION_BUCKETS)),
            condition_errors: Family::default(),
            condition_exclusions: Family::default(),
        }
    }

    /// Records a whole phase.
    pub(crate) fn step(&self, phase: Phase, operation: Operation, is_rejected: bool, took: Duration) {
        let labels = [("operation", operation.as_str()), ("rejected", boolean(is_rejected)), ("type", step_type(phase))];
        self.steps.get_or_create(&labels).observe(took.as_secs_f64());
    }

    /// Records a run of one plugin.
    pub(crate) fn plugin(&self, name: &'static str, phase: Phase, operation: Operation, is_rejected: bool, took: Duration) {
        let labels = [("name", name), ("operation", operation.as_str()), ("rejected", boolean(is_rejected)), ("type", step_type(phase))];
        self.plugins.get_or_create(&labels).observe(took.as_secs_f64());
    }

    /// Records a call of a webhook.
    pub(super) fn webhook(&self, name: &str, phase: Phase, operation: Operation, outcome: CallOutcome, took: Duration) {
        let (code, error_type) = match outcome {
            CallOutcome::Allowed => (200, None),
            CallOutcome::FailedOpen(code) => (code, None),
            CallOutcome::Denied(code) => (code, Some("no_error")),
            CallOutcome::FailedClosed(code) => (code, Some("calling_webhook_error")),
            CallOutcome::InternalError => (0, Some("apiserver_internal_error")),
        };
        let code = code.min(MAX_CODE).to_string();
        let (name, operation) = (("name", name), ("operation", operation.as_str()));
        let rejected = ("rejected", boolean(error_type.is_some()));
        // Upstream's webhook metrics, unlike its others, say "validating".
        let kind = ("type", if phase == Phase::Validating { "validating" } else { step_type(phase) });
        self.webhook_durations.get_or_create(&owned(&[name, operation, rejected, kind])).observe(took.as_secs_f64());
        self.webhook_requests.get_or_create(&owned(&[("code", &code), name, operation, rejected, kind])).inc();
        if let Some(error_type) = error_type {
            let labels = owned(&[("error_type", error_type), name, operation, ("rejection_code", &code), kind]);
            self.webhook_rejections.get_or_create(&labels).inc();
        } else if matches!(outcome, CallOutcome::FailedOpen(_)) {
            self.webhook_failures_open.get_or_create(&owned(&[name, kind])).inc();
        }
    }

    /// Records an evaluation of the match conditions of a `webhook` or `policy`, which `kind` says. `matches` is `None` after an error.
    pub(crate) fn match_conditions(
        &self,
        kind: &str,
        name: &str,
        phase: Phase,
        operation: Operation,
        matches: Option<bool>,
        took: Duration,
    ) {
        let labels = owned(&[("kind", kind), ("name", name), ("operation", operation.as_str()), ("type", step_type(phase))]);
        self.condition_durations.get_or_create(&labels).observe(took.as_secs_f64());
        if matches != Some(true) {
            let counters = if matches.is_some() { &self.condition_exclusions } else { &self.condition_errors };
            counters.get_or_create(&labels).inc();
        }
    }

    pub(super) fn register(&self, all: &mut Registry) {
        let all = all.sub_registry_with_prefix("apiserver_admission");
        all.register("step_admission_duration_seconds", "Duration of the mutating and the validating phase", self.steps.clone());
        all.register("controller_admission_duration_seconds", "Duration of each admission plugin", self.plugins.clone());
        all.register("webhook_admission_duration_seconds", "Duration of calls of admission webhooks", self.webhook_durations.clone());
        all.register("webhook_request", "Calls of admission webhooks", self.webhook_requests.clone());
        all.register("webhook_rejection_count", "Requests that a webhook or its failure rejected", self.webhook_rejections.clone());
        all.register("webhook_fail_open_count", "Failed calls of webhooks that were ignored", self.webhook_failures_open.clone());
        all.register("match_condition_evaluation_seconds", "Duration of evaluating match conditions", self.condition_durations.clone());
        all.register("match_condition_evaluation_errors", "Failed evaluations of match conditions", self.condition_errors.clone());
        all.register("match_condition_exclusions", "Requests that match conditions excluded", self.condition_exclusions.clone());
    }
}
