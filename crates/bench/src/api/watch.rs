//! The watch load: every write of some objects goes to many watches of their namespace.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};

use super::ApiArgs;
use super::objects::{Numbers, Objects};
use crate::fan_out;
use crate::measure::Measurement;

/// Clients that write at once: enough to keep the servers busy, few enough that the watches are the load.
const WRITERS: usize = 8;
/// One after the other, the first of ten thousand watches would be at the end of its time before the last is open.
const OPENED_AT_ONCE: usize = 64;

/// Runs the load: one operation is one event that has arrived at one watch.
pub(super) async fn run(clients: &[Objects], args: &ApiArgs) -> Result<Measurement> {
    let version = clients.first().context("there is no client")?.version().await?;
    let opening: Vec<_> = clients.iter().cycle().take(args.watchers).map(|objects| objects.watch(&version)).collect();
    let watches = stream::iter(opening).buffered(OPENED_AT_ONCE).map_ok(StreamExt::boxed).try_collect().await?;
    // The watches have taken the connections that there were, and to open others is no part of the load.
    let writers = clients.iter().cycle().take(WRITERS);
    futures::future::try_join_all(writers.clone().map(Objects::version)).await?;
    let epoch = Instant::now();
    let numbers = Arc::new(Numbers::up_to(args.watched_writes));
    let writers = writers.map(|objects| write(objects.clone(), numbers.clone(), args.total.max(1), epoch));
    fan_out::run(&args.pids, epoch, watches, writers).await
}

/// Writes the moment of the writing into one object after the other, and says how often.
async fn write(objects: Objects, numbers: Arc<Numbers>, count: u64, epoch: Instant) -> Result<u64> {
    let mut written = 0;
    while let Some(number) = numbers.next() {
        objects.patch(number % count, &epoch.elapsed().as_micros().to_string()).await?;
        written += 1;
    }
    Ok(written)
}
