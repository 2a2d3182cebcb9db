//! Conversion webhook metrics, with kube-apiserver's names and labels.

use super::review::FailureKind;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::time::Duration;
use tricorn_meta::gvk;

/// Upper bounds of the buckets of `apiserver_conversion_webhook_duration_seconds`.
const DURATION_BUCKETS: [f64; 15] = [0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 45.0, 60.0];

type ResultLabels = [(&'static str, &'static str); 2];

pub(super) struct Metrics {
    requests: Family<ResultLabels, Counter>,
    durations: Family<ResultLabels, Histogram>,
    durations_by_crd: Family<[(&'static str, String); 4], Histogram>,
}

impl Metrics {
    pub(super) fn new() -> Self {
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
            durations_by_crd: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 15))),
        }
    }

    /// Records one call, which converted from one `apiVersion` to another.
    pub(super) fn observe(&self, crd: &str, (from, to): (&str, &str), failure: Option<FailureKind>, elapsed: Duration) {
        let failure_type = match failure {
            None => "",
            Some(FailureKind::Call) => "conversion_webhook_call_failure",
            Some(FailureKind::MalformedResponse) => "conversion_webhook_malformed_response_failure",
            Some(FailureKind::PartialResponse) => "conversion_webhook_partial_response_failure",
            Some(FailureKind::InvalidObject) => "conversion_webhook_invalid_converted_object_failure",
        };
        let result = [("failure_type", failure_type), ("result", if failure.is_some() { "failure" } else { "success" })];
        self.requests.get_or_create(&result).inc();
        self.durations.get_or_create(&result).observe(elapsed.as_secs_f64());
        let version = |api_version| gvk::split_api_version(api_version).1.to_owned();
        let succeeded = failure.is_none().to_string();
        let labels = [("crd_name", crd.to_owned()), ("from_version", version(from)), ("succeeded", succeeded), ("to_version", version(to))];
        self.durations_by_crd.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }

    pub(super) fn register(&self, all: &mut Registry) {
        let all = all.sub_registry_with_prefix("apiserver");
        all.register("conversion_webhook_request", "Calls of conversion webhooks, by result", self.requests.clone());
        all.register("conversion_webhook_duration_seconds", "Duration of conversion webhook calls, by result", self.durations.clone());
        all.register(
            "crd_conversion_webhook_duration_seconds",
            "Duration of conversion webhook calls, by CRD",
            self.durations_by_crd.clone(),
        );
    }
}
