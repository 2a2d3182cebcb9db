//! What the server counts, with kube-apiserver's names, labels and buckets: dashboards and alerts select by all three.

mod labels;

pub(crate) use labels::Asked;

use crate::endpoint::Endpoint;
use crate::server::Server;
use labels::{About, Answered};
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;
use tricorn_meta::Status;

/// Upper bounds of the buckets of times, in seconds.
const SECONDS: [f64; 23] =
    [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0];
/// The same of sizes, in bytes.
const BYTES: [f64; 7] = [1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];

/// Answers that anybody can get, for every verb and resource. They are only counted: with histograms they would come to tens of megabytes.
const TURNED_AWAY: [u16; 4] = [400, 401, 403, 429];

/// Labels whose values are the server's own words.
type Words<const N: usize> = [(&'static str, &'static str); N];

/// What the server counts.
pub(crate) struct Metrics {
    requests: Family<Answered, Counter>,
    durations: Family<Asked, Histogram>,
    durations_at_work: Family<Asked, Histogram>,
    sizes: Family<About, Histogram>,
    in_flight: Family<Words<1>, Gauge>,
    long_running: Family<About, Gauge>,
    deprecated: Family<[(&'static str, String); 5], Gauge>,
    health: Family<Words<2>, Gauge>,
    health_checks: Family<Words<3>, Counter>,
}

/// Counts as one until it is dropped.
pub(crate) struct Counted(Gauge);

impl Counted {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(SECONDS)),
            durations_at_work: Family::new_with_constructor(|| Histogram::new(SECONDS)),
            sizes: Family::new_with_constructor(|| Histogram::new(BYTES)),
            in_flight: Family::default(),
            long_running: Family::default(),
            deprecated: Family::default(),
            health: Family::default(),
            health_checks: Family::default(),
        }
    }

    /// A request is being worked on.
    pub(crate) fn in_flight(&self, is_mutating: bool) -> Counted {
        Counted::new(&self.in_flight.get_or_create(&[("request_kind", if is_mutating { "mutating" } else { "readOnly" })]))
    }

    /// It has its answer, of so many bytes if that is known beforehand. Part of the time it has `waited` in a queue.
    pub(crate) fn done(&self, mut asked: Asked, code: u16, took: Duration, waited: Duration, bytes: Option<u64>) {
        if TURNED_AWAY.contains(&code) {
            asked.dry_run = "";
        } else {
            self.durations.get_or_create(&asked).observe(took.as_secs_f64());
            self.durations_at_work.get_or_create(&asked).observe(took.saturating_sub(waited).as_secs_f64());
            if let Some(bytes) = bytes.filter(|_| asked.is_read()) {
                self.sizes.get_or_create(&asked.about).observe(bytes as f64);
            }
        }
        self.requests.get_or_create(&Answered { code, asked }).inc();
    }

    /// The answer to a watch or stream begins. It is not timed.
    pub(crate) fn begun(&self, asked: Asked, code: u16) -> Counted {
        let running = Counted::new(&self.long_running.get_or_create(&asked.about));
        self.requests.get_or_create(&Answered { code, asked }).inc();
        running
    }

    /// Somebody still uses a kind that is going away. None of those has a release in which it goes.
    pub(crate) fn deprecated(&self, endpoint: &Endpoint, subresource: &str) {
        let (group, resource, version) = (endpoint.group.as_str(), endpoint.plural.as_str(), endpoint.version.as_str());
        if subresource.is_empty() || endpoint.has_subresource(subresource) {
            let labels =
                [("group", group), ("removed_release", ""), ("resource", resource), ("subresource", subresource), ("version", version)];
            self.deprecated.get_or_create(&labels.map(|(name, value)| (name, value.to_owned()))).set(1);
        }
    }

    /// A check of `/healthz`, `/livez` or `/readyz` has been made.
    pub(crate) fn checked(&self, endpoint: &'static str, name: &'static str, passes: bool) {
        self.health.get_or_create(&[("name", name), ("type", endpoint)]).set(passes.into());
        let status = if passes { "success" } else { "error" };
        self.health_checks.get_or_create(&[("name", name), ("status", status), ("type", endpoint)]).inc();
    }
}

/// `/metrics`.
pub(crate) fn all(server: &Server) -> Result<String, Status> {
    let Metrics { requests, durations, durations_at_work, sizes, in_flight, long_running, deprecated, .. } = &server.metrics;
    let mut all = Registry::default();
    all.register("apiserver_request", "Requests that have been answered", requests.clone());
    all.register("apiserver_request_duration_seconds", "Time until the answer began, without watches and streams", durations.clone());
    all.register("apiserver_request_sli_duration_seconds", "The same without the time in a queue", durations_at_work.clone());
    all.register("apiserver_response_sizes", "Bytes of answers to gets and lists, where they are known beforehand", sizes.clone());
    all.register("apiserver_current_inflight_requests", "Requests that are being worked on", in_flight.clone());
    all.register("apiserver_longrunning_requests", "Watches and logs that are being sent", long_running.clone());
    all.register("apiserver_requested_deprecated_apis", "1 for each deprecated kind that was asked for", deprecated.clone());
    server.limits.flow.iter().for_each(|flow| flow.register(&mut all));
    server.config.audit.iter().for_each(|audit| audit.register(&mut all));
    tricorn_client::register_metrics(&mut all);
    let objects = Family::<[(&str, String); 1], Gauge>::default();
    for endpoint in server.endpoints.load().all() {
        if let Some(count) = server.registry.count(&endpoint.stored) {
            let resource = tricorn_meta::gvk::qualify(&endpoint.plural, endpoint.stored_group());
            objects.get_or_create(&[("resource", resource)]).set(count.try_into().unwrap_or(i64::MAX));
        }
    }
    all.register("apiserver_storage_objects", "Objects of each resource that this server has been asked about", objects);
    let size = ConstGauge::new(server.registry.store().status().db_size as f64);
    let store = all.sub_registry_with_label(("storage_cluster_id".into(), "etcd-0".into()));
    store.register("apiserver_storage_size_bytes", "What this server's store takes", size);
    let build = all.sub_registry_with_label(("git_version".into(), crate::git_version().into()));
    build.register("kubernetes_build_info", "Always 1", ConstGauge::new(1_i64));
    text(&all)
}

/// `/metrics/slis`.
pub(crate) fn of_health(server: &Server) -> Result<String, Status> {
    let mut all = Registry::default();
    all.register("kubernetes_healthcheck", "Whether a check passed when it was last made", server.metrics.health.clone());
    all.register("kubernetes_healthchecks", "Checks that have been made", server.metrics.health_checks.clone());
    text(&all)
}

fn text(all: &Registry) -> Result<String, Status> {
    let mut text = tricorn_store::process_metrics();
    encode(&mut text, all).map_err(Status::internal)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::World;
    use http::Request;

    /// The value of the one series that has all these words.
    fn value(text: &str, words: &[&str]) -> f64 {
        let mut lines = text.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        let (Some(line), None) = (lines.next(), lines.next()) else { panic!("not one line has {words:?}: {text}") };
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn watches_count_while_they_last_and_objects_while_they_are_there() {
        let world = World::start().await;
        let now = |words: &[&str]| value(&super::all(&world.server).unwrap(), words);
        let watches = ["apiserver_longrunning_requests{", "verb=\"WATCH\"", "scope=\"cluster\""];
        let watch = world.request(Request::get("/api/v1/namespaces?watch=1&resourceVersion=0"), "").await;
        assert_eq!(now(&watches), 1.0);
        drop(watch);
        assert_eq!(now(&watches), 0.0);
        world.get("/api/v1/namespaces", "").await;
        assert_eq!(now(&["apiserver_storage_objects{resource=\"namespaces\"}"]), 1.0);
        world.stop().await;
    }

    #[tokio::test]
    async fn who_may_do_nothing_makes_no_histograms() {
        let world = World::start().await;
        for query in ["", "dryRun=All", "dryRun=a", "timeout=a"] {
            world.eve(Request::get(format!("/api/v1/secrets?{query}")), "").await;
        }
        let text = super::all(&world.server).unwrap();
        assert_eq!((text.matches("secrets").count(), value(&text, &["secrets", "403"])), (2, 3.0), "{text}");
        world.stop().await;
    }

    #[tokio::test]
    async fn health_checks_are_counted_unless_they_were_excluded() {
        let world = World::start().await;
        for path in ["/readyz", "/readyz?exclude=ping"] {
            world.request(Request::get(path), "").await;
        }
        let text = super::of_health(&world.server).unwrap();
        assert_eq!(value(&text, &[r#"kubernetes_healthchecks_total{name="ping",status="success",type="readyz"}"#]), 1.0);
        assert_eq!(value(&text, &["bootstrap-roles", "status=\"error\""]), 2.0);
        assert_eq!(value(&text, &[r#"kubernetes_healthcheck{name="etcd",type="readyz"}"#]), 1.0);
        assert!(
            text.contains("# TYPE kubernetes_healthchecks_total counter\n"),
            "a type names its series, as in the classic format: {text}"
        );
        world.stop().await;
    }
}
