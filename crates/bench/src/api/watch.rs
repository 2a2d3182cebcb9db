//! The Kubernetes watch workload: every write is delivered to many watches of the namespace.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};

use super::ApiArgs;
use super::objects::{Objects, OperationCounter};
use crate::fan_out;
use crate::measure::{Measurement, Run};

/// Concurrent writers: enough to keep the servers busy, and few enough that the watches dominate the load.
const WRITERS: usize = 8;
/// Watches are opened concurrently. One by one, the first of ten thousand would time out before the last is open.
const CONCURRENT_OPENS: usize = 64;

/// Runs the workload. One operation is one event received by one watch.
pub(super) async fn run(clients: &[Objects], args: &ApiArgs) -> Result<Measurement> {
    let version = clients.first().context("there is no client")?.version().await?;
    let opening: Vec<_> = clients.iter().cycle().take(args.watchers).map(|objects| objects.watch(&version)).collect();
    let watches = stream::iter(opening).buffered(CONCURRENT_OPENS).map_ok(StreamExt::boxed).try_collect().await?;
    // The watches hold the existing connections, so open the writers' connections before measuring.
    let writers = clients.iter().cycle().take(WRITERS);
    futures::future::try_join_all(writers.clone().map(Objects::version)).await?;
    let epoch = Instant::now();
    let numbers = Arc::new(OperationCounter::up_to(args.watched_writes));
    let writers = writers.map(|objects| write(objects.clone(), numbers.clone(), args.total.max(1), epoch));
    fan_out::run(Run::begin(&args.pids), epoch, watches, writers).await
}

/// Patches objects with the current time since `epoch`, and returns the number of writes.
async fn write(objects: Objects, numbers: Arc<OperationCounter>, count: u64, epoch: Instant) -> Result<u64> {
    let mut written = 0;
    while let Some(number) = numbers.next() {
        objects.patch(number % count, &epoch.elapsed().as_micros().to_string()).await?;
        written += 1;
    }
    Ok(written)
}
