//! What the node, its pods and their containers use.
//!
//! Nothing is measured until something asks. CPU and memory come from cgroup files, and are always current. Disk usage takes a walk of
//! the files, and is cached.

mod cache;
pub mod cgroup;
mod cpu_rates;
pub mod disk;
pub mod host;
mod snapshot;
pub mod summary;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub use snapshot::{PodStats, Snapshot, Usage, pod_stats, snapshot};

use crate::context::Context;
use crate::pod::worker::WorkerHandle;

/// How often the measurements of pods that have left are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_mins(1);

/// Measures on demand, and caches what is slow to measure.
#[derive(Debug, Default)]
pub struct Stats {
    cgroups: cgroup::Hierarchy,
    cpu_rates: Mutex<cpu_rates::CpuRates>,
    disks: disk::Disks,
}

/// Drops the measurements of pods that have left the node, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(PRUNE_INTERVAL)).await.is_some() {
        let uids: HashSet<String> = context.pods.lock().keys().cloned().collect();
        context.stats.disks.retain(&uids);
        context.stats.cpu_rates.lock().prune(Instant::now());
        crate::metrics::probes::retain(|uid| uids.contains(uid));
    }
}

/// The workers of the pods that were admitted and may still run containers.
pub(crate) fn active_workers(context: &Context) -> Vec<Arc<WorkerHandle>> {
    let mut workers = workers(context);
    workers.retain(|worker| worker.is_active());
    workers
}

/// The workers of all pods.
pub(crate) fn workers(context: &Context) -> Vec<Arc<WorkerHandle>> {
    context.pods.lock().values().cloned().collect()
}

/// Reads files off the async threads. A panic in `work` continues in the caller.
pub(crate) async fn blocking<T: Send + 'static>(context: &Arc<Context>, work: impl FnOnce(&Context) -> T + Send + 'static) -> T {
    let context = context.clone();
    match tokio::task::spawn_blocking(move || work(&context)).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // Only a runtime that shuts down cancels blocking work, and it drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}
