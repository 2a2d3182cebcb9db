//! Work queue metrics, with the names, label and buckets of client-go, which dashboards and alerts select by.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// Upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 10] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0];

type ByQueue<M> = Family<[(&'static str, &'static str); 1], M>;
type Seconds = Gauge<f64, AtomicU64>;

struct Families {
    depth: ByQueue<Gauge>,
    adds: ByQueue<Counter>,
    retries: ByQueue<Counter>,
    queue_duration: ByQueue<Histogram>,
    work_duration: ByQueue<Histogram>,
    unfinished_work: ByQueue<Seconds>,
    longest_running: ByQueue<Seconds>,
}

/// One set for the process, so that counters outlive the queues of one term of leadership.
static FAMILIES: LazyLock<Families> = LazyLock::new(|| Families {
    depth: Family::default(),
    adds: Family::default(),
    retries: Family::default(),
    queue_duration: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
    work_duration: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
    unfinished_work: Family::default(),
    longest_running: Family::default(),
});

/// Adds the `workqueue_*` metrics of all queues of this process to `registry`.
pub fn register_metrics(registry: &mut Registry) {
    let (registry, all) = (registry.sub_registry_with_prefix("workqueue"), &*FAMILIES);
    registry.register("depth", "Keys waiting for a worker", all.depth.clone());
    registry.register("adds", "Keys added to the queue", all.adds.clone());
    registry.register("retries", "Reconciles that failed and were scheduled again", all.retries.clone());
    registry.register("queue_duration_seconds", "Time a key waited for a worker", all.queue_duration.clone());
    registry.register("work_duration_seconds", "Time a reconcile took", all.work_duration.clone());
    registry.register("unfinished_work_seconds", "Total age of the reconciles in progress", all.unfinished_work.clone());
    registry.register("longest_running_processor_seconds", "Age of the oldest reconcile in progress", all.longest_running.clone());
}

/// The series of one queue.
pub(crate) struct QueueMetrics {
    pub(crate) depth: Gauge,
    pub(crate) adds: Counter,
    pub(crate) retries: Counter,
    pub(crate) queue_duration: Histogram,
    pub(crate) work_duration: Histogram,
    pub(crate) unfinished_work: Seconds,
    pub(crate) longest_running: Seconds,
}

impl QueueMetrics {
    pub(crate) fn of(queue: &'static str) -> Self {
        let (all, labels) = (&*FAMILIES, [("name", queue)]);
        Self {
            depth: all.depth.get_or_create_owned(&labels),
            adds: all.adds.get_or_create_owned(&labels),
            retries: all.retries.get_or_create_owned(&labels),
            queue_duration: all.queue_duration.get_or_create_owned(&labels),
            work_duration: all.work_duration.get_or_create_owned(&labels),
            unfinished_work: all.unfinished_work.get_or_create_owned(&labels),
            longest_running: all.longest_running.get_or_create_owned(&labels),
        }
    }
}
