//! The scheduler's metrics, with the names, labels and buckets of kube-scheduler.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::SCHEDULER_NAME;
use crate::queue::{Attempt, Pending};
use crate::scheduler::{Action, Outcome};

const RESULTS: [&str; 3] = ["scheduled", "unschedulable", "error"];
const QUEUES: [&str; 4] = ["active", "backoff", "unschedulable", "gated"];
/// The values of the label `attempts`, from one attempt up.
const ATTEMPTS: [&str; 15] = ["1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15+"];

type Labelled<M> = Family<[(&'static str, &'static str); 1], M>;
type ByResult<M> = Family<[(&'static str, String); 2], M>;

struct Metrics {
    attempts: ByResult<Counter>,
    attempt_duration: ByResult<Histogram>,
    algorithm_duration: Histogram,
    pod_duration: Labelled<Histogram>,
    pod_attempts: Histogram,
    preemption_attempts: Counter,
    preemption_victims: Histogram,
    pending: Labelled<Gauge>,
}

/// One set for the process, so that counters outlive a term of leadership.
static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let metrics = Metrics {
        attempts: Family::default(),
        attempt_duration: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 15))),
        algorithm_duration: Histogram::new(exponential_buckets(0.001, 2.0, 15)),
        pod_duration: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.01, 2.0, 20))),
        pod_attempts: Histogram::new(exponential_buckets(1.0, 2.0, 5)),
        preemption_attempts: Counter::default(),
        preemption_victims: Histogram::new(exponential_buckets(1.0, 2.0, 7)),
        pending: Family::default(),
    };
    // A counter that starts at zero shows its first increase as a rate.
    for result in RESULTS {
        metrics.attempts.get_or_create_owned(&result_labels(SCHEDULER_NAME, result));
    }
    metrics
});

fn result_labels(profile: &str, result: &str) -> [(&'static str, String); 2] {
    [("profile", profile.to_owned()), ("result", result.to_owned())]
}

/// Adds the `scheduler_*` metrics of this process to `registry`.
pub fn register_metrics(registry: &mut Registry) {
    let all = &*METRICS;
    registry.register("scheduler_schedule_attempts", "Attempts to schedule a pod, by result", all.attempts.clone());
    let help = "Time from taking a pod off the queue until it was bound or its failure was written";
    registry.register("scheduler_scheduling_attempt_duration_seconds", help, all.attempt_duration.clone());
    registry.register("scheduler_scheduling_algorithm_duration_seconds", "Time that choosing a node took", all.algorithm_duration.clone());
    let help = "Time from the first attempt for a pod until it was bound";
    registry.register("scheduler_pod_scheduling_sli_duration_seconds", help, all.pod_duration.clone());
    registry.register("scheduler_pod_scheduling_attempts", "Attempts that a bound pod needed", all.pod_attempts.clone());
    registry.register("scheduler_preemption_attempts", "Searches for pods to preempt", all.preemption_attempts.clone());
    registry.register("scheduler_preemption_victims", "Pods chosen by one preemption", all.preemption_victims.clone());
    registry.register("scheduler_pending_pods", "Pods that wait for a node, by queue", all.pending.clone());
}

/// Records an action, and how long the scheduling cycle took if the action is its first.
pub(crate) fn record_action(action: &Action, took: Option<Duration>) {
    took.iter().for_each(|took| METRICS.algorithm_duration.observe(took.as_secs_f64()));
    if matches!(action, Action::Preempt { .. } | Action::ReportUnschedulable { .. }) {
        METRICS.preemption_attempts.inc();
    }
    if let Action::Preempt { preemption, .. } = action {
        METRICS.preemption_victims.observe(preemption.victims.len() as f64);
    }
}

/// Records the end of `attempt`, unless another action follows `outcome`.
pub(crate) fn record_outcome(profile: &str, attempt: Attempt, outcome: &Outcome, now: Instant) {
    let [scheduled, unschedulable, error] = RESULTS;
    let labels = result_labels(
        profile,
        match outcome {
            Outcome::Bound => scheduled,
            Outcome::Unschedulable => unschedulable,
            Outcome::Failed => error,
            Outcome::Answered(_) | Outcome::PreBindWritten | Outcome::PreBindFailed { .. } => return,
        },
    );
    METRICS.attempts.get_or_create(&labels).inc();
    METRICS.attempt_duration.get_or_create(&labels).observe((now - attempt.started).as_secs_f64());
    if matches!(outcome, Outcome::Bound) {
        let attempts = ATTEMPTS[(attempt.number as usize).clamp(1, ATTEMPTS.len()) - 1];
        METRICS.pod_duration.get_or_create(&[("attempts", attempts)]).observe((now - attempt.first_started).as_secs_f64());
        METRICS.pod_attempts.observe(attempt.number.into());
    }
}

/// The series of `scheduler_pending_pods`.
pub(crate) struct PendingGauges([Gauge; 4]);

impl PendingGauges {
    pub(crate) fn new() -> Self {
        Self(QUEUES.map(|queue| METRICS.pending.get_or_create_owned(&[("queue", queue)])))
    }

    pub(crate) fn set(&self, Pending { active, backoff, unschedulable, gated }: Pending) {
        for (gauge, count) in self.0.iter().zip([active, backoff, unschedulable, gated]) {
            gauge.set(count.try_into().unwrap_or(i64::MAX));
        }
    }
}

impl Drop for PendingGauges {
    /// A server that has lost leadership must not keep reporting a backlog.
    fn drop(&mut self) {
        self.set(Pending::default());
    }
}
