//! The eviction manager: reclaims memory, disk space, inodes and process IDs, and evicts pods that exceed their storage limits.
//!
//! Each pressure condition has a `monitor` of its own, so that a shortage of memory never waits for a walk of the disk.

mod config;
mod monitor;
mod ranking;
mod signal;
mod storage_limits;
mod tracker;
mod volume_capacity;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Taint};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tricorn_client::EventKind;
use tricorn_client::scheduling::tolerates;

pub use config::{Amount, EvictionConfig, EvictionFlags, Threshold};
pub use signal::Signal;

use crate::context::Context;
use crate::metrics::{self, Event};
use crate::pod::observed::Waiting;
use crate::pod::worker::{Termination, WorkerHandle};
use crate::pod::{resources, spec};
use signal::Condition;

/// The reason in the status and the event of an evicted pod.
pub(crate) const REASON: &str = "Evicted";

/// The node's pressure conditions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Pressure {
    /// MemoryPressure.
    pub memory: bool,
    /// DiskPressure.
    pub disk: bool,
    /// PIDPressure.
    pub pid: bool,
}

/// The state that the eviction loop shares.
#[derive(Debug, Default)]
pub(crate) struct EvictionManager {
    pressure: Mutex<Pressure>,
}

impl EvictionManager {
    /// The current conditions.
    pub fn pressure(&self) -> Pressure {
        *self.pressure.lock()
    }

    /// Rejects a new pod while the node is under pressure.
    pub fn admit(&self, pod: &Pod) -> Result<(), Waiting> {
        let Pressure { memory, disk, pid } = self.pressure();
        let is_refused = disk || pid || (memory && resources::qos_class(pod) == resources::BEST_EFFORT && !tolerates_memory_pressure(pod));
        if !is_refused || resources::is_critical(pod) {
            return Ok(());
        }
        let conditions = [(memory, "MemoryPressure"), (disk, "DiskPressure"), (pid, "PIDPressure")];
        let names: Vec<&str> = conditions.into_iter().filter_map(|(is_true, name)| is_true.then_some(name)).collect();
        Err(Waiting { reason: REASON.into(), message: format!("The node had condition: [{}]. ", names.join(" ")) })
    }

    /// Returns whether the condition changed.
    fn set(&self, condition: Condition, value: bool) -> bool {
        let mut pressure = self.pressure.lock();
        let field = match condition {
            Condition::Memory => &mut pressure.memory,
            Condition::Disk => &mut pressure.disk,
            Condition::Pid => &mut pressure.pid,
        };
        std::mem::replace(field, value) != value
    }
}

/// Watches the signals and evicts, until cancelled.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    let monitors = [Condition::Memory, Condition::Disk, Condition::Pid].map(|condition| monitor::run(context.clone(), condition));
    let (limits, capacities) = (storage_limits::enforce(context.clone()), volume_capacity::enforce(context));
    stop.run_until_cancelled(futures::future::join3(futures::future::join_all(monitors), limits, capacities)).await;
}

/// Every reason for an eviction, as metrics name it.
pub(crate) fn signal_names() -> impl Iterator<Item = &'static str> {
    Signal::CONFIGURABLE.into_iter().chain([Signal::AllocatableMemory]).map(Signal::name).chain(storage_limits::SIGNALS)
}

fn evict(context: &Context, worker: &WorkerHandle, signal: &'static str, termination: Termination) {
    let pod = worker.pod();
    tracing::warn!(pod = spec::display(&pod), signal, cause = termination.message.trim_end(), "evicting a pod");
    context.recorder.event_about(spec::reference(&pod, None), EventKind::Warning, REASON, termination.message.as_str());
    metrics::record(Event::Evicted(signal));
    worker.terminate(termination);
}

fn tolerates_memory_pressure(pod: &Pod) -> bool {
    let taint = Taint { key: "node.kubernetes.io/memory-pressure".into(), effect: "NoSchedule".into(), ..Default::default() };
    pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).any(|toleration| tolerates(toleration, &taint))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn memory_pressure_refuses_best_effort_pods_and_disk_pressure_all_but_critical_ones() {
        let pods = [
            json!({"containers": []}),
            json!({"containers": [], "tolerations": [{"operator": "Exists"}]}),
            json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}),
            json!({"containers": [], "priority": 2_000_000_000}),
        ]
        .map(|spec| serde_json::from_value::<Pod>(json!({"metadata": {}, "spec": spec})).unwrap());
        let manager = EvictionManager::default();
        let admitted = || pods.each_ref().map(|pod| manager.admit(pod).is_ok());
        assert_eq!(admitted(), [true; 4]);
        manager.set(Condition::Memory, true);
        assert_eq!(admitted(), [false, true, true, true]);
        manager.set(Condition::Disk, true);
        assert_eq!(admitted(), [false, false, false, true]);
        assert_eq!(manager.admit(&pods[0]).unwrap_err().message, "The node had condition: [MemoryPressure DiskPressure]. ");
    }

    #[tokio::test]
    async fn a_threshold_that_this_host_is_below_sets_its_condition() {
        let root = tempfile::tempdir().unwrap();
        let mut config = crate::testing::config(root.path());
        let hard = Some("nodefs.available<1Ei,pid.available<1G,memory.available<1");
        config.eviction = EvictionConfig::parse(EvictionFlags { hard, ..Default::default() }).unwrap();
        let context = Arc::new(crate::testing::context(config, crate::testing::unreachable_api()));
        let changed = async {
            while context.eviction.pressure() != (Pressure { memory: false, disk: true, pid: true }) {
                context.node_status_changed.notified().await;
            }
        };
        tokio::select! {
            () = run(context.clone(), CancellationToken::new()) => panic!("the manager ended"),
            changed = tokio::time::timeout(std::time::Duration::from_secs(20), changed) => changed.unwrap(),
        }
    }
}
