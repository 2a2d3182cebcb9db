//! Flow control metrics, with kube-apiserver's names and labels.

use super::dispatcher::RejectReason;
use super::priority_level::LevelConfig;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;

/// Upper bounds of the buckets of waiting times, in seconds.
const WAIT_BUCKETS: [f64; 13] = [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];

type Labels = Vec<(&'static str, String)>;

pub(super) struct Metrics {
    dispatched: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
    waiting: Family<Labels, Gauge>,
    executing: Family<Labels, Gauge>,
    seats: Family<Labels, Gauge>,
    waits: Family<Labels, Histogram>,
}

/// The series of one FlowSchema, looked up once.
pub(super) struct Series {
    labels: Labels,
    pub dispatched: Counter,
    pub waiting: Gauge,
    pub executing: Gauge,
    pub seats: Gauge,
    pub waits: Histogram,
}

fn with(labels: &Labels, name: &'static str, value: &str) -> Labels {
    labels.iter().cloned().chain([(name, value.to_owned())]).collect()
}

impl Metrics {
    pub(super) fn new() -> Self {
        Self {
            dispatched: Family::default(),
            rejected: Family::default(),
            waiting: Family::default(),
            executing: Family::default(),
            seats: Family::default(),
            waits: Family::new_with_constructor(|| Histogram::new(WAIT_BUCKETS)),
        }
    }

    pub(super) fn series(&self, schema: &str, level: &str) -> Series {
        let labels = vec![("flow_schema", schema.to_owned()), ("priority_level", level.to_owned())];
        Series {
            dispatched: self.dispatched.get_or_create_owned(&labels),
            waiting: self.waiting.get_or_create_owned(&labels),
            executing: self.executing.get_or_create_owned(&labels),
            seats: self.seats.get_or_create_owned(&labels),
            waits: self.waits.get_or_create_owned(&with(&labels, "execute", "true")),
            labels,
        }
    }

    /// Counts a rejected request and the time that it waited.
    pub(super) fn reject(&self, series: &Series, reason: RejectReason, waited: Duration) {
        self.rejected.get_or_create(&with(&series.labels, "reason", reason)).inc();
        self.waits.get_or_create(&with(&series.labels, "execute", "false")).observe(waited.as_secs_f64());
    }

    pub(super) fn register<'a>(&self, all: &mut Registry, levels: impl Iterator<Item = (&'a str, LevelConfig)>) {
        let all = all.sub_registry_with_prefix("apiserver_flowcontrol");
        all.register("dispatched_requests", "Requests dispatched", self.dispatched.clone());
        all.register("rejected_requests", "Requests rejected", self.rejected.clone());
        all.register("current_inqueue_requests", "Requests waiting in a queue", self.waiting.clone());
        all.register("current_executing_requests", "Requests executing", self.executing.clone());
        all.register("current_executing_seats", "Seats held by executing requests", self.seats.clone());
        all.register("request_wait_duration_seconds", "Time that requests waited in a queue", self.waits.clone());
        let [nominal, lower, upper] = [(); 3].map(|()| Family::<Labels, Gauge>::default());
        for (name, limit) in levels {
            let labels = vec![("priority_level", name.to_owned())];
            let most = limit.nominal.saturating_add(limit.borrowable);
            for (family, seats) in [(&nominal, limit.nominal), (&lower, limit.nominal - limit.lendable), (&upper, most)] {
                family.get_or_create(&labels).set(seats.try_into().unwrap_or(i64::MAX));
            }
        }
        all.register("nominal_limit_seats", "Nominal seats of each priority level", nominal);
        all.register("lower_limit_seats", "Seats that a priority level never lends", lower);
        all.register("upper_limit_seats", "Seats that a priority level can use with borrowing", upper);
    }
}
