//! The metrics of admission policies, with kube-apiserver's names and labels.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;
use tricorn_admission::policy::{Action, Binding};

/// Upper bounds of the buckets of evaluation times, in seconds.
const BUCKETS: [f64; 5] = [0.000_000_5, 0.001, 0.01, 0.1, 1.0];

type Labels = Vec<(&'static str, String)>;

/// The checks of one kind of policy.
pub(super) struct CheckMetrics {
    checks: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
}

impl CheckMetrics {
    pub(super) fn new() -> Self {
        Self { checks: Family::default(), durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)) }
    }

    /// Records one check. Only those of validating policies have an `action`.
    pub(super) fn observe(&self, binding: &Binding, error_type: &str, action: Option<Action>, elapsed: Duration) {
        let mut labels =
            vec![("policy", binding.policy.clone()), ("policy_binding", binding.name.clone()), ("error_type", error_type.to_owned())];
        labels.extend(action.map(|action| ("enforcement_action", action.as_str().to_ascii_lowercase())));
        self.checks.get_or_create(&labels).inc();
        self.durations.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }

    pub(super) fn register(&self, prefix: &str, all: &mut Registry) {
        let all = all.sub_registry_with_prefix(prefix);
        all.register("check", "Checks by admission policies", self.checks.clone());
        all.register("check_duration_seconds", "Time that checks by admission policies took", self.durations.clone());
    }
}
