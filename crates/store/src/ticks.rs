//! The clock of what a member does again and again for as long as it runs.

use crate::host::blocking_io;
use std::io;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// Between two tries of [`insist`].
const AGAIN: Duration = Duration::from_secs(5);

/// Ticks at once, and then once a period.
pub(crate) struct Ticks {
    interval: Interval,
    stop: CancellationToken,
}

impl Ticks {
    /// Until `stop`. Ticks that are missed are not made up for, but one comes at once.
    pub fn every(period: Duration, stop: &CancellationToken) -> Self {
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { interval, stop: stop.clone() }
    }

    /// Has a whole period go by before the next, however long the work has taken.
    pub fn rest(&mut self) {
        self.interval.reset();
    }

    /// Waits for the next tick; false once the member stops.
    pub async fn next(&mut self) -> bool {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => false,
            _ = self.interval.tick() => true,
        }
    }
}

/// Does what blocks and must be done, every few seconds until it has worked; none if `stop` comes first. `what` is for the log.
pub(crate) async fn insist<T: Send + 'static>(
    what: &str,
    stop: &CancellationToken,
    work: impl Fn() -> io::Result<T> + Clone + Send + 'static,
) -> Option<T> {
    loop {
        match blocking_io(work.clone()).await {
            Ok(done) => return Some(done),
            Err(error) => tracing::warn!(%error, "could not {what}: trying again"),
        }
        stop.run_until_cancelled(tokio::time::sleep(AGAIN)).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test(start_paused = true)]
    async fn what_must_be_done_is_tried_until_it_works_or_the_member_stops() {
        let (tries, stop) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
        let work =
            move || Some(tries.fetch_add(1, Ordering::Relaxed)).filter(|before| *before >= 2).ok_or(io::ErrorKind::StorageFull.into());
        assert_eq!(insist("count", &stop, work).await, Some(2));
        stop.cancel();
        assert_eq!(insist("fail", &stop, || Err::<(), _>(io::ErrorKind::StorageFull.into())).await, None);
    }
}
