//! The pace of a stream of events: what comes after a rest goes out at once, and what follows closely goes out together.
//!
//! All streams that are held are let go at the same ticks of one clock: answers to watches that share a connection then leave in one system
//! call, and one wake-up serves many of them.

use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// What the gap grows by with each stream that the same events go to. An answer costs some 20 microseconds whatever is in it, so that streams
/// which are busy all the time take no more than a tenth of a core.
const GAP_PER_STREAM: Duration = Duration::from_micros(200);
/// No event waits longer than this for others.
const LONGEST_GAP: Duration = Duration::from_millis(64);

/// Where ticks are counted from.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Keeps a gap between the answers of one stream, so that a busy stream has few large ones in the place of many small ones: waking up a task,
/// encrypting and writing cost more than most events do. The more streams tell the same, the longer the gap.
#[derive(Debug)]
pub struct Pacing {
    gap: Duration,
    rested: Instant,
}

impl Pacing {
    /// About one answer every `gap` at most, if this is the only stream. It is rounded up to 1, 2, 4, 8 … milliseconds.
    #[must_use]
    pub fn new(gap: Duration) -> Self {
        Self { gap, rested: Instant::now() }
    }

    /// Waits until the gap behind the last answer is over. May be dropped and called again.
    pub async fn rest(&self) {
        if self.is_resting() {
            tokio::time::sleep_until(self.rested).await;
        }
    }

    /// Whether the gap behind the last answer is not over yet.
    pub fn is_resting(&self) -> bool {
        Instant::now() < self.rested
    }

    /// An answer goes out now, on one of about so many streams that tell the same.
    pub fn sent(&mut self, streams: usize) {
        let shared = GAP_PER_STREAM.saturating_mul(u32::try_from(streams).unwrap_or(u32::MAX)).min(LONGEST_GAP);
        self.rested = *EPOCH + next_tick(EPOCH.elapsed(), self.gap.max(shared));
    }
}

/// The next tick for streams with this gap. Gaps are rounded up to powers of two, so that every tick of a slow stream is one of all faster
/// ones too.
fn next_tick(now: Duration, gap: Duration) -> Duration {
    let gap = u64::try_from(gap.as_micros().div_ceil(1000)).unwrap_or(u64::MAX / 2).next_power_of_two();
    let ticks = u64::try_from(now.as_millis()).unwrap_or(u64::MAX) / gap + 1;
    Duration::from_millis(ticks.saturating_mul(gap))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn ticks_of_slow_streams_are_ticks_of_fast_ones() {
        for (now, gap, tick) in [(0, 1, 1), (7, 2, 8), (8, 2, 10), (8, 5, 16), (15, 5, 16), (15, 50, 64), (64, 50, 128)] {
            assert_eq!(next_tick(MS * now, MS * gap), MS * tick, "{now} {gap}");
        }
        assert_eq!(next_tick(MS * 7 + MS / 2, MS / 5), MS * 8);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_stream_is_held_and_a_rested_one_is_not() {
        let gap = MS * 8;
        // It may be of another test's clock, and lie ahead of this one's.
        tokio::time::sleep_until(*EPOCH).await;
        let mut pacing = Pacing::new(gap);
        let begun = Instant::now();
        pacing.rest().await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        for turn in 0..3 {
            pacing.sent(1);
            pacing.rest().await;
            assert!(begun.elapsed() > gap * turn && begun.elapsed() <= gap * (turn + 1), "{turn}: {:?}", begun.elapsed());
        }
        pacing.sent(1);
        assert!(pacing.is_resting());
        tokio::time::advance(gap * 10).await;
        assert!(!pacing.is_resting());
        let rested = Instant::now();
        pacing.rest().await;
        assert_eq!(rested.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn many_streams_go_slower_to_a_limit() {
        for (streams, longest) in [(0, 8), (10, 8), (50, 16), (100, 32), (1_000_000, 64), (usize::MAX, 64)] {
            let mut pacing = Pacing::new(MS * 5);
            pacing.sent(streams);
            pacing.rest().await;
            let sent = Instant::now();
            pacing.sent(streams);
            pacing.rest().await;
            assert_eq!(sent.elapsed().as_millis(), longest, "{streams}");
        }
    }
}
