//! The counters and histograms of what the kubelet does. There is one set for the process.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tricorn_client::RequestMetrics;

use super::exposition::Exposition;
use super::{Event, probes};

/// Upper bounds in seconds. They are upstream's, so that histograms of both kubelets can be added up.
pub(super) const DEFAULT_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const POD_START_BUCKETS: [u16; 24] =
    [1, 2, 3, 4, 5, 6, 8, 10, 20, 30, 45, 60, 120, 180, 240, 300, 360, 480, 600, 900, 1200, 1800, 2700, 3600];
const STORAGE_BUCKETS: [f64; 13] = [0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];

type ByOperation<M> = Family<[(&'static str, &'static str); 1], M>;
type Labelled<M> = Family<Vec<(&'static str, String)>, M>;

struct Operations {
    pod_start: Histogram,
    pod_sync: ByOperation<Histogram>,
    relist: Histogram,
    relist_interval: Histogram,
    last_relist: Mutex<Option<Instant>>,
    runtime: ByOperation<Counter>,
    runtime_errors: ByOperation<Counter>,
    runtime_duration: ByOperation<Histogram>,
    cgroup: ByOperation<Histogram>,
    storage: Labelled<Histogram>,
    storage_errors: Labelled<Counter>,
    rejections: Labelled<Counter>,
    terminations: Labelled<Counter>,
    /// Attempts, then errors.
    sandboxes: [Counter; 2],
    user_namespaced_sandboxes: [Counter; 2],
    requests: RequestMetrics,
    evictions: Mutex<HashMap<&'static str, u64>>,
}

static OPERATIONS: LazyLock<Operations> = LazyLock::new(|| Operations {
    pod_start: Histogram::new([0.5].into_iter().chain(POD_START_BUCKETS.map(f64::from))),
    pod_sync: Family::new_with_constructor(|| Histogram::new(DEFAULT_BUCKETS)),
    relist: Histogram::new(DEFAULT_BUCKETS),
    // Relists are further apart than upstream's, since the runtime's events report changes.
    relist_interval: Histogram::new(DEFAULT_BUCKETS.into_iter().chain([15.0, 30.0, 60.0, 120.0])),
    last_relist: Mutex::default(),
    runtime: Family::default(),
    runtime_errors: Family::default(),
    runtime_duration: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.005, 2.5, 14))),
    cgroup: Family::new_with_constructor(|| Histogram::new(DEFAULT_BUCKETS)),
    storage: Family::new_with_constructor(|| Histogram::new(STORAGE_BUCKETS)),
    storage_errors: Family::default(),
    rejections: Family::default(),
    terminations: Family::default(),
    sandboxes: Default::default(),
    user_namespaced_sandboxes: Default::default(),
    requests: RequestMetrics::default(),
    evictions: Mutex::default(),
});

fn labels(pairs: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    pairs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

/// Records an event in the process's metrics. An error counter appears with the first operation, so that its first increase shows as a rate.
pub fn record(event: Event<'_>) {
    let all = &*OPERATIONS;
    let observe = |family: &ByOperation<Histogram>, operation, time: Duration| {
        family.get_or_create(&[("operation_type", operation)]).observe(time.as_secs_f64());
    };
    match event {
        Event::PodStarted(time) => all.pod_start.observe(time.as_secs_f64()),
        Event::PodSync(operation, time) => observe(&all.pod_sync, operation, time),
        Event::Probe(pod, container, kind, succeeded, time) => probes::record(pod, container, kind, succeeded, time),
        Event::PodRemoved(uid) => probes::retain(|other| other != uid),
        Event::Relist(time) => {
            all.relist.observe(time.as_secs_f64());
            if let Some(last) = all.last_relist.lock().replace(Instant::now()) {
                all.relist_interval.observe(last.elapsed().as_secs_f64());
            }
        }
        Event::RuntimeOperation(operation, succeeded, time) => {
            all.runtime.get_or_create(&[("operation_type", operation)]).inc();
            all.runtime_errors.get_or_create(&[("operation_type", operation)]).inc_by(u64::from(!succeeded));
            observe(&all.runtime_duration, operation, time);
        }
        Event::CgroupOperation(operation, time) => observe(&all.cgroup, operation, time),
        Event::StorageOperation(plugin, operation, succeeded, time) => {
            let status = if succeeded { "success" } else { "fail-unknown" };
            let pairs = [("operation_name", operation), ("volume_plugin", plugin), ("migrated", "false"), ("status", status)];
            all.storage.get_or_create(&labels(&pairs)).observe(time.as_secs_f64());
            all.storage_errors.get_or_create(&labels(&pairs[..2])).inc_by(u64::from(!succeeded));
        }
        Event::AdmissionRejected(reason) => {
            all.rejections.get_or_create(&labels(&[("reason", reason)])).inc();
        }
        Event::ContainerTerminated(kind, code, reason) => {
            all.terminations
                .get_or_create(&labels(&[("container_type", kind), ("exit_code", &code.to_string()), ("reason", reason)]))
                .inc();
        }
        Event::SandboxStarted(pod, succeeded) => {
            let has_user_namespace = pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false));
            for [attempts, errors] in has_user_namespace.then_some(&all.user_namespaced_sandboxes).into_iter().chain([&all.sandboxes]) {
                attempts.inc();
                errors.inc_by(u64::from(!succeeded));
            }
        }
        Event::Evicted(signal) => *all.evictions.lock().entry(signal).or_default() += 1,
    }
}

pub(super) fn requests() -> &'static RequestMetrics {
    &OPERATIONS.requests
}

pub(super) fn register(registry: &mut Registry) {
    let all = &*OPERATIONS;
    registry.register("storage_operation_duration_seconds", "Time that volume operations took", all.storage.clone());
    registry.register("storage_operation_errors", "Volume operations that failed", all.storage_errors.clone());
    all.requests.register(registry);
    let kubelet = registry.sub_registry_with_prefix("kubelet");
    kubelet.register("pod_start_duration_seconds", "Time from first seeing a pod until its containers ran", all.pod_start.clone());
    kubelet.register("pod_worker_duration_seconds", "Time that a sync of a pod took", all.pod_sync.clone());
    kubelet.register("pleg_relist_duration_seconds", "Time that listing all containers took", all.relist.clone());
    kubelet.register("pleg_relist_interval_seconds", "Time between two such listings", all.relist_interval.clone());
    kubelet.register("runtime_operations", "Calls to the container runtime", all.runtime.clone());
    kubelet.register("runtime_operations_errors", "Calls to the container runtime that failed", all.runtime_errors.clone());
    kubelet.register("runtime_operations_duration_seconds", "Time that they took", all.runtime_duration.clone());
    kubelet.register("cgroup_manager_duration_seconds", "Time that cgroup operations took", all.cgroup.clone());
    kubelet.register("admission_rejections", "Pods that the node refused", all.rejections.clone());
    kubelet.register("terminated_containers", "Containers that have exited", all.terminations.clone());
    for (name, [attempts, errors]) in [("started_pods", &all.sandboxes), ("started_user_namespaced_pods", &all.user_namespaced_sandboxes)] {
        kubelet.register(name, "Attempts to create a sandbox", attempts.clone());
        kubelet.register(format!("{name}_errors"), "Attempts to create a sandbox that failed", errors.clone());
    }
}

pub(super) fn write_evictions(out: &mut Exposition) {
    let (mut metric, counts) = (out.counter("kubelet_evictions", "Evicted pods"), OPERATIONS.evictions.lock());
    for signal in crate::eviction::signal_names() {
        metric.sample(&[("eviction_signal", signal)], counts.get(signal).unwrap_or(&0));
    }
}
