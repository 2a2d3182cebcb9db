//! The server's metrics. Names, labels and buckets are kube-apiserver's, because dashboards and alerts select by all three.

mod labels;

pub(crate) use labels::RequestLabels;

use crate::discovery::version::git_version;
use crate::handlers::ResourceHandler;
use crate::storage::Storage;
use labels::{ResourceLabels, ResponseLabels, TerminationLabels};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};
use tricorn_meta::Status;

/// The bucket bounds of latencies, in seconds.
const DURATION_BUCKETS: [f64; 23] =
    [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0];
/// The bucket bounds of sizes, in bytes.
const SIZE_BUCKETS: [f64; 7] = [1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
/// The bucket bounds of the remaining lifetime of client certificates, in hours.
const CERTIFICATE_BUCKET_HOURS: [f64; 14] = [0.0, 0.5, 1.0, 2.0, 6.0, 12.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 4320.0, 8640.0];

/// Status codes that any client can provoke for every verb and resource. They are only counted: histograms for all those label sets would
/// take tens of megabytes.
const REJECTION_CODES: [u16; 4] = [400, 401, 403, 429];

/// Labels with a fixed set of values.
type StaticLabels<const N: usize> = [(&'static str, &'static str); N];

/// Other components in the API server's process, whose metrics it serves after its own.
#[async_trait::async_trait]
pub trait MetricsSource: Send + Sync {
    /// Returns the metrics in Prometheus' text format. No name may be one that the API server exports.
    async fn render(&self) -> Result<String, std::fmt::Error>;
}

/// The request and health check metrics.
pub(crate) struct Metrics {
    requests: Family<ResponseLabels, Counter>,
    durations: Family<RequestLabels, Histogram>,
    sli_durations: Family<RequestLabels, Histogram>,
    sizes: Family<ResourceLabels, Histogram>,
    in_flight: Family<StaticLabels<1>, Gauge>,
    long_running: Family<ResourceLabels, Gauge>,
    deprecated: Family<[(&'static str, String); 5], Gauge>,
    health: Family<StaticLabels<2>, Gauge>,
    health_checks: Family<StaticLabels<3>, Counter>,
    terminations: Family<TerminationLabels, Counter>,
    client_certificates: Histogram,
    /// Weak, because a source may hold the API server.
    source: Mutex<Option<Weak<dyn MetricsSource>>>,
}

/// Increments a gauge, and decrements it on drop.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
            sli_durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
            sizes: Family::new_with_constructor(|| Histogram::new(SIZE_BUCKETS)),
            in_flight: Family::default(),
            long_running: Family::default(),
            deprecated: Family::default(),
            health: Family::default(),
            health_checks: Family::default(),
            terminations: Family::default(),
            client_certificates: Histogram::new(CERTIFICATE_BUCKET_HOURS.map(|hours| hours * 3600.0)),
            source: Mutex::default(),
        }
    }

    pub(crate) fn set_source(&self, source: &Arc<dyn MetricsSource>) {
        *self.source.lock() = Some(Arc::downgrade(source));
    }

    /// Appends the metrics of the [`MetricsSource`] to `text`.
    pub(crate) async fn extended(&self, text: String) -> Result<String, Status> {
        let Some(source) = self.source.lock().as_ref().and_then(Weak::upgrade) else { return Ok(text) };
        Ok(text + &source.render().await.map_err(Status::internal)?)
    }

    /// Records a request with a client certificate that expires at `until`.
    pub(crate) fn client_certificate(&self, until: SystemTime) {
        self.client_certificates.observe(until.duration_since(SystemTime::now()).unwrap_or_default().as_secs_f64());
    }

    /// Counts a request as in flight until the guard is dropped.
    pub(crate) fn in_flight(&self, is_mutating: bool) -> GaugeGuard {
        GaugeGuard::new(&self.in_flight.get_or_create(&[("request_kind", if is_mutating { "mutating" } else { "readOnly" })]))
    }

    /// Records a completed request. `waited` is the part of `took` spent in a queue, and `bytes` the response size if it is known.
    pub(crate) fn done(&self, mut labels: RequestLabels, code: u16, took: Duration, waited: Duration, bytes: Option<u64>) {
        if labels.is_termination(code) {
            self.terminations.get_or_create(&TerminationLabels { code, resource_labels: labels.resource_labels.clone() }).inc();
        }
        if REJECTION_CODES.contains(&code) {
            labels.dry_run = "";
        } else {
            self.durations.get_or_create(&labels).observe(took.as_secs_f64());
            self.sli_durations.get_or_create(&labels).observe(took.saturating_sub(waited).as_secs_f64());
            if let Some(bytes) = bytes.filter(|_| labels.is_read()) {
                self.sizes.get_or_create(&labels.resource_labels).observe(bytes as f64);
            }
        }
        self.requests.get_or_create(&ResponseLabels { code, labels }).inc();
    }

    /// Records the start of a watch or stream, and counts it as open until the guard is dropped. It has no latency.
    pub(crate) fn stream_started(&self, labels: RequestLabels, code: u16) -> GaugeGuard {
        let running = GaugeGuard::new(&self.long_running.get_or_create(&labels.resource_labels));
        self.requests.get_or_create(&ResponseLabels { code, labels }).inc();
        running
    }

    /// Records the use of a deprecated API.
    pub(crate) fn deprecated(&self, handler: &ResourceHandler, subresource: &str) {
        let (group, resource, version) = (handler.group.as_str(), handler.plural.as_str(), handler.version.as_str());
        if subresource.is_empty() || handler.has_subresource(subresource) {
            let removed = handler.removed_release().unwrap_or_default();
            let labels = [
                ("group", group),
                ("removed_release", &*removed),
                ("resource", resource),
                ("subresource", subresource),
                ("version", version),
            ];
            self.deprecated.get_or_create(&labels.map(|(name, value)| (name, value.to_owned()))).set(1);
        }
    }

    /// Records the result of a health check.
    pub(crate) fn checked(&self, probe: &'static str, name: &'static str, passes: bool) {
        self.health.get_or_create(&[("name", name), ("type", probe)]).set(passes.into());
        let status = if passes { "success" } else { "error" };
        self.health_checks.get_or_create(&[("name", name), ("status", status), ("type", probe)]).inc();
    }

    /// Registers the request metrics.
    pub(crate) fn register(&self, all: &mut Registry) {
        let Self { requests, durations, sli_durations, sizes, in_flight, long_running, deprecated, .. } = self;
        all.register("apiserver_request", "Completed requests", requests.clone());
        all.register(
            "apiserver_request_duration_seconds",
            "Latency until the response headers, excluding watches and streams",
            durations.clone(),
        );
        all.register(
            "apiserver_request_sli_duration_seconds",
            "Request latency excluding time in a flow control queue",
            sli_durations.clone(),
        );
        all.register(
            "apiserver_response_sizes",
            "Response sizes in bytes of gets and lists whose length is known in advance",
            sizes.clone(),
        );
        all.register("apiserver_current_inflight_requests", "Requests in flight", in_flight.clone());
        all.register("apiserver_longrunning_requests", "Open watches and streams", long_running.clone());
        all.register("apiserver_requested_deprecated_apis", "1 for each deprecated API that has been requested", deprecated.clone());
        all.register("apiserver_request_terminations", "Requests that were refused for overload or timed out", self.terminations.clone());
        all.register(
            "apiserver_client_certificate_expiration_seconds",
            "Remaining lifetime of the client certificate of each request that had one",
            self.client_certificates.clone(),
        );
    }

    /// Renders `/metrics/slis`.
    pub(crate) fn render_slis(&self) -> Result<String, Status> {
        let mut all = Registry::default();
        all.register("kubernetes_healthcheck", "1 if the health check passed the last time it ran", self.health.clone());
        all.register("kubernetes_healthchecks", "Health checks run, by result", self.health_checks.clone());
        render(all)
    }
}

/// Registers the object counts, the size of the store and the build information.
pub(crate) fn register_storage_and_build(storage: &Storage, all: &mut Registry) {
    let objects = Family::<[(&str, String); 1], Gauge>::default();
    for handler in storage.handlers.load().all() {
        if let Some(count) = storage.registry.count(&handler.stored) {
            let resource = tricorn_meta::gvk::qualify(&handler.plural, handler.stored_group());
            objects.get_or_create(&[("resource", resource)]).set(count.try_into().unwrap_or(i64::MAX));
        }
    }
    all.register("apiserver_storage_objects", "Stored objects of each resource that this server has cached", objects);
    let size = ConstGauge::new(storage.registry.store().status().db_size as f64);
    let store = all.sub_registry_with_label(("storage_cluster_id".into(), "etcd-0".into()));
    store.register("apiserver_storage_size_bytes", "Size of this server's store in bytes", size);
    let build = all.sub_registry_with_label(("git_version".into(), git_version().into()));
    build.register("kubernetes_build_info", "Always 1", ConstGauge::new(1_i64));
}

/// Renders `all` and the `process_*` metrics in Prometheus' text format.
pub(crate) fn render(mut all: Registry) -> Result<String, Status> {
    tricorn_metrics::register_process_metrics(&mut all);
    tricorn_metrics::encode(&all).map_err(Status::internal)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::TestApi;
    use http::Request;

    /// The value of the only series whose line contains all `words`.
    fn value(text: &str, words: &[&str]) -> f64 {
        let mut lines = text.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        let (Some(line), None) = (lines.next(), lines.next()) else { panic!("not one line has {words:?}: {text}") };
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn gauges_track_open_watches_and_stored_objects() {
        let api = TestApi::start().await;
        let now = |words: &[&str]| value(&api.server.render_metrics().unwrap(), words);
        let watches = ["apiserver_longrunning_requests{", "verb=\"WATCH\"", "scope=\"cluster\""];
        let watch = api.request(Request::get("/api/v1/namespaces?watch=1&resourceVersion=0"), "").await;
        assert_eq!(now(&watches), 1.0);
        drop(watch);
        assert_eq!(now(&watches), 0.0);
        api.get("/api/v1/namespaces", "").await;
        assert_eq!(now(&["apiserver_storage_objects{resource=\"namespaces\"}"]), 1.0);
        api.stop().await;
    }

    #[tokio::test]
    async fn rejected_requests_create_no_histograms() {
        let api = TestApi::start().await;
        for query in ["", "dryRun=All", "dryRun=a", "timeout=a"] {
            api.as_eve(Request::get(format!("/api/v1/secrets?{query}")), "").await;
        }
        let text = api.server.render_metrics().unwrap();
        assert_eq!((text.matches("secrets").count(), value(&text, &["secrets", "403"])), (2, 3.0), "{text}");
        api.stop().await;
    }

    #[tokio::test]
    async fn health_checks_are_counted_unless_they_were_excluded() {
        let api = TestApi::start().await;
        for path in ["/readyz", "/readyz?exclude=ping"] {
            api.request(Request::get(path), "").await;
        }
        let text = api.server.metrics.render_slis().unwrap();
        assert_eq!(value(&text, &[r#"kubernetes_healthchecks_total{name="ping",status="success",type="readyz"}"#]), 1.0);
        assert_eq!(value(&text, &["bootstrap-roles", "status=\"error\""]), 2.0);
        assert_eq!(value(&text, &[r#"kubernetes_healthcheck{name="etcd",type="readyz"}"#]), 1.0);
        assert!(
            text.contains("# TYPE kubernetes_healthchecks_total counter\n"),
            "a type names its series, as in the classic format: {text}"
        );
        api.stop().await;
    }
}
