//! kube-apiserver's metrics for authentication, authorization and the reloading of their configurations.

use crate::object_meta;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};
use std::sync::atomic::AtomicU64;

const AUTHENTICATION_RESULTS: [&str; 3] = ["success", "failure", "error"];
const JWT_BUCKETS: [f64; 12] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const WEBHOOK_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const MATCH_CONDITION_BUCKETS: [f64; 7] = [0.001, 0.005, 0.01, 0.025, 0.1, 0.2, 0.25];

type Labels<const N: usize> = [(&'static str, String); N];

pub(super) fn labels<const N: usize>(pairs: [(&'static str, &str); N]) -> Labels<N> {
    pairs.map(|(name, value)| (name, value.to_owned()))
}

/// Stands for `text` in a label.
pub(super) fn hash(text: &str) -> String {
    format!("sha256:{}", tricorn_pki::sha256_hex(text.as_bytes()))
}

pub(super) fn success_label(is_success: bool) -> &'static str {
    if is_success { "success" } else { "failure" }
}

/// The part of `all` whose metrics name the server that has this ID.
fn of_server<'a>(all: &'a mut Registry, server_id: &str) -> &'a mut Registry {
    all.sub_registry_with_label(("apiserver_id_hash".into(), hash(server_id).into()))
}

/// Counters for a fixed list of results. They are looked up once, because every request increments one.
pub(super) struct Attempts<const N: usize> {
    family: Family<Labels<1>, Counter>,
    pub by_result: [Counter; N],
}

impl<const N: usize> Attempts<N> {
    fn new(results: [&str; N]) -> Self {
        let family = Family::<Labels<1>, Counter>::default();
        Self { by_result: results.map(|result| family.get_or_create_owned(&labels([("result", result)]))), family }
    }
}

pub(super) struct AuthenticationMetrics {
    /// Success, failure and error.
    pub attempts: Attempts<3>,
    pub jwt_latency: Family<Labels<2>, Histogram>,
    pub key_fetches: Family<Labels<2>, Gauge>,
}

impl Default for AuthenticationMetrics {
    fn default() -> Self {
        Self {
            attempts: Attempts::new(AUTHENTICATION_RESULTS),
            jwt_latency: Family::new_with_constructor(|| Histogram::new(JWT_BUCKETS)),
            key_fetches: Family::default(),
        }
    }
}

impl AuthenticationMetrics {
    pub(super) fn register(&self, all: &mut Registry, server_id: &str) {
        // Upstream's name lacks the suffix that the encoder gives to counters.
        let attempts = Family::<Labels<1>, Gauge<u64, AtomicU64>>::default();
        for (result, counter) in AUTHENTICATION_RESULTS.into_iter().zip(&self.attempts.by_result) {
            attempts.get_or_create(&labels([("result", result)])).set(counter.get());
        }
        all.register("authentication_attempts", "Requests over the network, by the result of authentication", attempts);
        let all = all.sub_registry_with_prefix("apiserver_authentication_jwt_authenticator");
        all.register("latency_seconds", "Time to authenticate a JWT of a configured issuer", self.jwt_latency.clone());
        let help = "When an issuer's keys were last fetched, by result";
        of_server(all, server_id).register("jwks_fetch_last_timestamp_seconds", help, self.key_fetches.clone());
    }
}

pub(super) struct AuthorizationMetrics {
    /// Allowed, denied, no opinion and error.
    pub attempts: Attempts<4>,
    pub decisions: Family<Labels<3>, Counter>,
    pub evaluations: Family<Labels<2>, Counter>,
    pub durations: Family<Labels<2>, Histogram>,
    pub failed_open: Family<Labels<2>, Counter>,
    pub condition_durations: Family<Labels<2>, Histogram>,
    pub condition_errors: Family<Labels<2>, Counter>,
    pub exclusions: Family<Labels<2>, Counter>,
}

impl Default for AuthorizationMetrics {
    fn default() -> Self {
        Self {
            attempts: Attempts::new(["allowed", "denied", "no-opinion", "error"]),
            decisions: Family::default(),
            evaluations: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(WEBHOOK_BUCKETS)),
            failed_open: Family::default(),
            condition_durations: Family::new_with_constructor(|| Histogram::new(MATCH_CONDITION_BUCKETS)),
            condition_errors: Family::default(),
            exclusions: Family::default(),
        }
    }
}

impl AuthorizationMetrics {
    pub(super) fn register(&self, all: &mut Registry) {
        all.register("authorization_attempts", "Authorized requests, by result", self.attempts.family.clone());
        let all = all.sub_registry_with_prefix("apiserver_authorization");
        all.register("decisions", "Requests that an authorizer allowed or denied", self.decisions.clone());
        all.register("webhook_evaluations", "Calls of authorization webhooks", self.evaluations.clone());
        all.register("webhook_duration_seconds", "Latency of authorization webhooks", self.durations.clone());
        all.register("webhook_evaluations_fail_open", "Failed calls that counted as no opinion", self.failed_open.clone());
        all.register("match_condition_evaluation_seconds", "Time to evaluate match conditions", self.condition_durations.clone());
        all.register("match_condition_evaluation_errors", "Evaluations of match conditions that failed", self.condition_errors.clone());
        all.register("match_condition_exclusions", "Requests that match conditions kept from a webhook", self.exclusions.clone());
    }
}

pub(crate) struct ReloadMetrics {
    reloads: Family<Labels<1>, Counter>,
    timestamps: Family<Labels<1>, Gauge>,
    /// Of the text that is in effect.
    hash: Mutex<String>,
}

impl ReloadMetrics {
    pub(super) fn new(text: &str) -> Self {
        Self { reloads: Family::default(), timestamps: Family::default(), hash: Mutex::new(hash(text)) }
    }

    /// Records a reload that applied `text`, or that failed.
    pub(crate) fn record(&self, text: Option<&str>) {
        let status = labels([("status", success_label(text.is_some()))]);
        self.reloads.get_or_create(&status).inc();
        self.timestamps.get_or_create(&status).set(object_meta::now().seconds());
        if let Some(text) = text {
            *self.hash.lock() = hash(text);
        }
    }

    /// `subject` is `authentication` or `authorization`.
    pub(super) fn register(&self, all: &mut Registry, subject: &str, server_id: &str) {
        let info = Family::<Labels<1>, Gauge>::default();
        info.get_or_create(&labels([("hash", &self.hash.lock())])).set(1);
        register_reloads(all, subject, server_id, self.reloads.clone(), self.timestamps.clone(), info);
    }

    /// Registers the metrics of several files as one family each, with the label `plugin`.
    pub(crate) fn register_by_plugin<'a>(
        each: impl Iterator<Item = (&'a str, &'a Self)>,
        all: &mut Registry,
        subject: &str,
        server_id: &str,
    ) {
        let reloads = Family::<Labels<2>, Counter>::default();
        let (timestamps, info) = (Family::<Labels<2>, Gauge>::default(), Family::<Labels<2>, Gauge>::default());
        for (plugin, metrics) in each {
            for status in [true, false].map(success_label) {
                let (own, merged) = (labels([("status", status)]), labels([("plugin", plugin), ("status", status)]));
                reloads.get_or_create(&merged).inc_by(metrics.reloads.get_or_create(&own).get());
                timestamps.get_or_create(&merged).set(metrics.timestamps.get_or_create(&own).get());
            }
            info.get_or_create(&labels([("plugin", plugin), ("hash", &metrics.hash.lock())])).set(1);
        }
        register_reloads(all, subject, server_id, reloads, timestamps, info);
    }
}

fn register_reloads(all: &mut Registry, subject: &str, server_id: &str, reloads: impl Metric, timestamps: impl Metric, info: impl Metric) {
    let all = of_server(all.sub_registry_with_prefix(format!("apiserver_{subject}_config_controller")), server_id);
    all.register("automatic_reloads", "Reloads of the configuration file", reloads);
    all.register("automatic_reload_last_timestamp_seconds", "When the configuration file was last reloaded", timestamps);
    all.register("last_config_info", "The hash of the configuration that is in effect", info);
}
