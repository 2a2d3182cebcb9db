//! The proxy's metrics, with the names, labels and buckets of kube-proxy, which dashboards and alerts select by.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets, linear_buckets};
use prometheus_client::registry::{Metric, Registry};
use tricorn_meta::IpFamily;

use crate::endpoints::NoLocalEndpoints;

type Label = (&'static str, &'static str);
type ByFamily<M> = Family<[Label; 1], M>;
type Seconds = Gauge<f64, AtomicU64>;

/// The changes of one kind of object.
#[derive(Clone)]
pub(crate) struct ChangeCounts {
    total: Counter,
    pending: Gauge,
}

impl ChangeCounts {
    fn register(registry: &mut Registry, kind: &str) -> Self {
        let name = format!("sync_proxy_rules_{kind}_changes");
        Self {
            total: add(registry, &name, "Changes that the proxy has seen", Counter::default()),
            pending: add(registry, &format!("{name}_pending"), "Changes that wait for a sync", Gauge::default()),
        }
    }

    pub(crate) fn add(&self) {
        self.total.inc();
        self.pending.inc();
    }

    pub(crate) fn taken(&self) {
        self.pending.set(0);
    }
}

/// All series. Clones share them.
#[derive(Clone)]
pub(crate) struct Metrics {
    families: Arc<[IpFamily]>,
    pub(crate) service_changes: ChangeCounts,
    pub(crate) endpoint_changes: ChangeCounts,
    sync_duration: ByFamily<Histogram>,
    full_sync_duration: ByFamily<Histogram>,
    partial_sync_duration: ByFamily<Histogram>,
    programming_duration: ByFamily<Histogram>,
    last_synced: ByFamily<Seconds>,
    last_queued: ByFamily<Seconds>,
    restore_failures: ByFamily<Counter>,
    partial_restore_failures: ByFamily<Counter>,
    rules: Family<[Label; 2], Gauge>,
    rules_written: Family<[Label; 2], Gauge>,
    no_local_endpoints: Family<[Label; 2], Gauge>,
    healthz: Family<[(&'static str, u16); 1], Counter>,
    livez: Family<[(&'static str, u16); 1], Counter>,
    conntrack_duration: ByFamily<Histogram>,
    conntrack_deleted: ByFamily<Counter>,
}

fn add<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

fn durations() -> ByFamily<Histogram> {
    Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 15)))
}

fn programming_durations() -> ByFamily<Histogram> {
    Family::new_with_constructor(|| {
        let runs = [(0.25, 0.25, 2), (1.0, 1.0, 59), (60.0, 5.0, 12), (120.0, 30.0, 7)];
        Histogram::new(runs.into_iter().flat_map(|(start, width, count)| linear_buckets(start, width, count)))
    })
}

fn label(family: IpFamily) -> Label {
    ("ip_family", family.as_str())
}

fn seconds(time: Timestamp) -> f64 {
    time.as_microsecond() as f64 / 1e6
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry, families: impl Iterator<Item = IpFamily>) -> Self {
        let r = registry.sub_registry_with_prefix("kubeproxy");
        let metrics = Self {
            families: families.collect(),
            service_changes: ChangeCounts::register(r, "service"),
            endpoint_changes: ChangeCounts::register(r, "endpoint"),
            sync_duration: add(r, "sync_proxy_rules_duration_seconds", "Time a sync took", durations()),
            full_sync_duration: add(r, "sync_full_proxy_rules_duration_seconds", "Time a sync of all rules took", durations()),
            partial_sync_duration: add(r, "sync_partial_proxy_rules_duration_seconds", "Time a sync of changes took", durations()),
            programming_duration: add(
                r,
                "network_programming_duration_seconds",
                "Time from a change to its rules",
                programming_durations(),
            ),
            last_synced: add(r, "sync_proxy_rules_last_timestamp_seconds", "When the last sync succeeded", Family::default()),
            last_queued: add(r, "sync_proxy_rules_last_queued_timestamp_seconds", "When the last change arrived", Family::default()),
            restore_failures: add(r, "sync_proxy_rules_iptables_restore_failures", "Failed syncs", Family::default()),
            partial_restore_failures: add(
                r,
                "sync_proxy_rules_iptables_partial_restore_failures",
                "Failed partial syncs",
                Family::default(),
            ),
            rules: add(r, "sync_proxy_rules_iptables_total", "Rules that the proxy owns", Family::default()),
            rules_written: add(r, "sync_proxy_rules_iptables_last", "Rules in the last write", Family::default()),
            no_local_endpoints: add(
                r,
                "sync_proxy_rules_no_local_endpoints_total",
                "Local ports with only remote endpoints",
                Family::default(),
            ),
            healthz: add(r, "proxy_healthz", "Responses of /healthz", Family::default()),
            livez: add(r, "proxy_livez", "Responses of /livez", Family::default()),
            conntrack_duration: add(r, "conntrack_reconciler_sync_duration_seconds", "Time a search for stale flows took", durations()),
            conntrack_deleted: add(r, "conntrack_reconciler_deleted_entries", "Stale UDP flows that were deleted", Family::default()),
        };
        // An alert on the increase of a counter misses the first step if the series starts with it.
        for counter in [&metrics.restore_failures, &metrics.partial_restore_failures, &metrics.conntrack_deleted] {
            for family in metrics.families.iter() {
                counter.get_or_create(&[label(*family)]).inc_by(0);
            }
        }
        metrics
    }

    pub(crate) fn change_queued(&self) {
        let now = seconds(Timestamp::now());
        for family in self.families.iter() {
            self.last_queued.get_or_create(&[label(*family)]).set(now);
        }
    }

    pub(crate) fn sync_ended(&self, family: IpFamily, is_full: bool, succeeded: bool, duration: Duration) {
        let labels = [label(family)];
        for histogram in [&self.sync_duration, if is_full { &self.full_sync_duration } else { &self.partial_sync_duration }] {
            histogram.get_or_create(&labels).observe(duration.as_secs_f64());
        }
        if succeeded {
            self.last_synced.get_or_create(&labels).set(seconds(Timestamp::now()));
        }
    }

    pub(crate) fn restore_failed(&self, family: IpFamily, was_partial: bool) {
        self.restore_failures.get_or_create(&[label(family)]).inc();
        self.partial_restore_failures.get_or_create(&[label(family)]).inc_by(u64::from(was_partial));
    }

    /// A change that was made at `trigger_time` is now in the kernel.
    pub(crate) fn programmed(&self, family: IpFamily, trigger_time: Timestamp) {
        self.programming_duration.get_or_create(&[label(family)]).observe((seconds(Timestamp::now()) - seconds(trigger_time)).max(0.0));
    }

    pub(crate) fn set_rules(&self, family: IpFamily, table: &'static str, total: usize, written: usize) {
        let labels = [label(family), ("table", table)];
        self.rules.get_or_create(&labels).set(total as i64);
        self.rules_written.get_or_create(&labels).set(written as i64);
    }

    pub(crate) fn set_no_local_endpoints(&self, family: IpFamily, ports: NoLocalEndpoints) {
        for (policy, count) in [("internal", ports.internal), ("external", ports.external)] {
            self.no_local_endpoints.get_or_create(&[label(family), ("traffic_policy", policy)]).set(count as i64);
        }
    }

    pub(crate) fn flows_checked(&self, family: IpFamily, deleted: usize, duration: Duration) {
        self.conntrack_duration.get_or_create(&[label(family)]).observe(duration.as_secs_f64());
        self.conntrack_deleted.get_or_create(&[label(family)]).inc_by(deleted as u64);
    }

    pub(crate) fn health_checked(&self, is_healthz: bool, code: u16) {
        let responses = if is_healthz { &self.healthz } else { &self.livez };
        responses.get_or_create(&[("code", code)]).inc();
    }
}
