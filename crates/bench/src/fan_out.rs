//! Measures watch fan-out. One operation is one event received by one watch, and its latency runs from the start of the write.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::{Stream, StreamExt};
use tokio::sync::watch::{Receiver, channel};
use tokio::task::JoinSet;

use crate::measure::{Measurement, Run, Tally};

/// A watch fails if it still lacks events this long after the last write.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the writers and counts the events. Each writer returns its number of writes; each watch yields its events' write times since
/// `epoch`.
pub(crate) async fn run<S, W>(run: Run, epoch: Instant, watches: Vec<S>, writers: impl Iterator<Item = W>) -> Result<Measurement>
where
    S: Stream<Item = Result<Duration>> + Unpin + Send + 'static,
    W: Future<Output = Result<u64>> + Send + 'static,
{
    let mut writers: JoinSet<_> = writers.collect();
    let (total, expected) = channel(None);
    let reading = |(mut watch, expected)| async move { (read(&mut watch, epoch, expected).await, watch) };
    let mut readers: JoinSet<_> = watches.into_iter().zip(std::iter::repeat(expected)).map(reading).collect();
    let mut written = 0;
    while let Some(done) = writers.join_next().await {
        written += done.context("a writer task failed")?.context("write to the watched keys")?;
    }
    total.send_replace(Some(written));
    // Keep the watches open until the measurement has ended, so that closing them is not measured.
    let (mut tally, mut open) = (Tally::default(), Vec::new());
    while let Some(done) = readers.join_next().await {
        let (own, watch) = done.context("a watch task failed")?;
        tally.merge(own);
        open.push(watch);
    }
    Ok(run.end("watch", tally).await)
}

/// Reads events until there are as many as writes. `expected` gets that number when the writers have finished.
async fn read(mut events: impl Stream<Item = Result<Duration>> + Unpin, epoch: Instant, mut expected: Receiver<Option<u64>>) -> Tally {
    let mut tally = Tally::default();
    let mut seen = 0;
    let mut deadline: Option<Instant> = None;
    loop {
        if deadline.is_none() && expected.borrow_and_update().is_some() {
            deadline = Some(Instant::now() + DELIVERY_TIMEOUT);
        }
        if expected.borrow().is_some_and(|expected| seen >= expected) {
            return tally;
        }
        let late = async {
            match deadline {
                Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(written)) => {
                    tally.success(epoch.elapsed().saturating_sub(written));
                    seen += 1;
                }
                Some(Err(error)) => {
                    tally.failure(format!("{error:#}"));
                    return tally;
                }
                None => {
                    tally.failure("a watch stream ended");
                    return tally;
                }
            },
            changed = expected.changed(), if deadline.is_none() => {
                if changed.is_err() && expected.borrow().is_none() {
                    tally.failure("the writers failed");
                    return tally;
                }
            }
            () = late => {
                tally.failure("events are missing");
                return tally;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use anyhow::anyhow;
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn every_watch_has_to_see_every_write() {
        let epoch = Instant::now();
        let all = || stream::iter([Ok(Duration::ZERO), Ok(Duration::ZERO)]).chain(stream::pending()).boxed();
        let ended = stream::iter([Ok(Duration::ZERO)]).boxed();
        let refused = stream::iter([Err(anyhow!("refused"))]).boxed();
        let writers = [1, 1].map(|written| async move { Ok(written) });
        let found = run(Run::begin(&[]), epoch, vec![all(), all(), ended, refused], writers.into_iter()).await.unwrap();
        assert_eq!((found.operations, found.errors), (5, 2), "{found:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_with_missing_events_times_out() {
        let found = run(Run::begin(&[]), Instant::now(), vec![stream::pending().boxed()], [async { Ok(1) }].into_iter()).await.unwrap();
        assert_eq!(found.first_error.as_deref(), Some("events are missing"));
    }
}
