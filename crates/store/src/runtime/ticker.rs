//! Periodic ticks and retries for a member's background tasks.

use crate::runtime::host::blocking_io;
use std::io;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// The pause between attempts of [`retry_blocking`].
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Ticks at once, and then once a period.
pub(crate) struct Ticker {
    interval: Interval,
    stop: CancellationToken,
}

impl Ticker {
    /// Ticks until `stop`. After missed ticks, one fires at once and the rest are skipped.
    pub fn every(period: Duration, stop: &CancellationToken) -> Self {
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { interval, stop: stop.clone() }
    }

    /// Restarts the period, so that a whole one passes before the next tick.
    pub fn reset(&mut self) {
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

/// Retries blocking work until it succeeds. Returns `None` if `stop` comes first. `operation` is for the log.
pub(crate) async fn retry_blocking<T: Send + 'static>(
    operation: &str,
    stop: &CancellationToken,
    work: impl Fn() -> io::Result<T> + Clone + Send + 'static,
) -> Option<T> {
    let mut has_failed = false;
    loop {
        match blocking_io(work.clone()).await {
            Ok(done) => {
                if has_failed {
                    tracing::info!(operation, "disk operation succeeded after retries");
                }
                return Some(done);
            }
            Err(error) => tracing::warn!(operation, %error, "disk operation failed; retrying until it succeeds"),
        }
        has_failed = true;
        stop.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test(start_paused = true)]
    async fn work_is_retried_until_it_succeeds_or_the_member_stops() {
        let (tries, stop) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
        let work =
            move || Some(tries.fetch_add(1, Ordering::Relaxed)).filter(|before| *before >= 2).ok_or(io::ErrorKind::StorageFull.into());
        assert_eq!(retry_blocking("count", &stop, work).await, Some(2));
        stop.cancel();
        assert_eq!(retry_blocking("fail", &stop, || Err::<(), _>(io::ErrorKind::StorageFull.into())).await, None);
    }
}
