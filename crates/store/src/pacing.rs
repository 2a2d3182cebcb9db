//! The pace of a stream of events: as long as they are few each goes out at once, and when they are many they go out together. In between
//! the wait grows with their rate.
//!
//! All streams that are held are let go at the same ticks of one clock: answers to watches that share a connection then leave in one system
//! call, and one wake-up serves many of them.

use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// What the gap grows by with each stream that the same events go to. An answer costs some 20 microseconds whatever is in it, so that streams
/// which are busy all the time take a tenth of a core, and [`FEW`] tenths just before they count as busy.
const GAP_PER_STREAM: Duration = Duration::from_micros(200);
/// No event waits longer than this for others.
const LONGEST_GAP: Duration = Duration::from_millis(64);
/// Events that a stream may have in each gap without being held: to put fewer together would make all of them late, and save little.
const FEW: u32 = 4;
/// For so long's worth of them it may be ahead, since events come in bursts.
const BURST: Duration = Duration::from_millis(32);

/// Where ticks are counted from.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Keeps a gap between the answers of one stream, so that a busy stream has few large ones in the place of many small ones: waking up a task,
/// encrypting and writing cost more than most events do. The more streams tell the same, the longer the gap.
#[derive(Debug)]
pub struct Pacing {
    gap: Duration,
    /// When the last answer went out.
    answered: Instant,
    /// The first one after that.
    tick: Instant,
    /// When the last event would have come, if they had never been more than few.
    due: Instant,
    /// Until when the next answer waits: that tick, or an earlier one of faster streams.
    held: Option<Instant>,
}

impl Pacing {
    /// While it is very busy, one answer every `gap`, if this is the only stream. That is rounded up to 1, 2, 4, 8 … milliseconds.
    #[must_use]
    pub fn new(gap: Duration) -> Self {
        let now = Instant::now();
        Self { gap, answered: now, tick: now, due: now, held: None }
    }

    /// Waits for the next tick, if the stream is busy. May be dropped and called again.
    pub async fn rest(&self) {
        if let Some(tick) = self.held_until() {
            tokio::time::sleep_until(tick).await;
        }
    }

    /// What [`Pacing::rest`] would wait for.
    #[must_use]
    pub fn held_until(&self) -> Option<Instant> {
        self.held.filter(|until| Instant::now() < *until)
    }

    /// The first tick after the last answer.
    #[must_use]
    pub fn tick(&self) -> Instant {
        self.tick
    }

    /// The first tick from now on, for one of about so many streams that tell the same.
    #[must_use]
    pub fn next_tick(&self, streams: usize) -> Instant {
        tick_after(Instant::now(), self.gap_among(streams))
    }

    /// An answer with so many events goes out now, on one of about so many streams that tell the same.
    pub fn sent(&mut self, events: usize, streams: usize) {
        let (now, gap) = (Instant::now(), self.gap_among(streams));
        // By the gap as it would be without a limit: to thousands of streams even few events are many.
        let each = self.wanted_among(streams) / FEW;
        let worth = each.saturating_mul(u32::try_from(events).unwrap_or(u32::MAX));
        // However many there were, it takes few ticks with little in them to be free again.
        let ahead = (self.due - now).saturating_add(worth).min(BURST + gap);
        self.held = (ahead > BURST).then(|| tick_after(now, part_of(gap, each, worth, now - self.answered)));
        (self.answered, self.tick, self.due) = (now, tick_after(now, gap), now + ahead);
    }

    fn wanted_among(&self, streams: usize) -> Duration {
        self.gap.max(GAP_PER_STREAM.saturating_mul(u32::try_from(streams).unwrap_or(u32::MAX)))
    }

    /// Gaps are rounded up to powers of two, so that every tick of a slow stream is one of all faster ones too.
    fn gap_among(&self, streams: usize) -> Duration {
        let millis = u32::try_from(self.wanted_among(streams).min(LONGEST_GAP).as_micros().div_ceil(1000)).unwrap_or(u32::MAX);
        Duration::from_millis(u64::from(millis).next_power_of_two())
    }
}

/// How much of the `gap` a stream waits whose last events, `worth` so much at `each`, came in the time `since`. With one for `each` it waits that
/// long, and so has as many answers as if it were not held; with [`FEW`] times as many, the whole gap. Rounded down to a power of two.
fn part_of(gap: Duration, each: Duration, worth: Duration, since: Duration) -> Duration {
    let nanos = each.as_nanos().saturating_mul(worth.as_nanos()) / since.as_nanos().max(1);
    let millis = (nanos / 1_000_000).min(gap.as_millis());
    Duration::from_millis(1 << millis.max(1).ilog2())
}

fn tick_after(now: Instant, gap: Duration) -> Instant {
    *EPOCH + next_tick(now - *EPOCH, gap)
}

/// The next tick for streams with this gap, which is of whole milliseconds.
fn next_tick(now: Duration, gap: Duration) -> Duration {
    let [now, gap] = [now, gap].map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    Duration::from_millis((now / gap + 1).saturating_mul(gap))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn ticks_of_slow_streams_are_ticks_of_fast_ones() {
        for (now, gap, tick) in [(0, 1, 1), (7, 2, 8), (8, 2, 10), (8, 5, 16), (15, 5, 16), (15, 50, 64), (64, 50, 128)] {
            assert_eq!(next_tick(MS * now, Pacing::new(MS * gap).gap_among(1)), MS * tick, "{now} {gap}");
        }
        assert_eq!(next_tick(MS * 7 + MS / 2, Pacing::new(MS / 5).gap_among(1)), MS * 8);
    }

    /// Events come at these times. Says how many were in each answer, and how long any had to wait at most.
    async fn play(pacing: &mut Pacing, times: impl IntoIterator<Item = u32>) -> (Vec<usize>, Duration) {
        // It may be of another test's clock, and lie ahead of this one's.
        tokio::time::sleep_until(*EPOCH).await;
        let begun = Instant::now();
        let mut events = times.into_iter().map(|time| begun + MS * time).peekable();
        let (mut answers, mut longest) = (Vec::new(), Duration::ZERO);
        while let Some(&first) = events.peek() {
            pacing.rest().await;
            tokio::time::advance(first - Instant::now()).await;
            let count = std::iter::from_fn(|| events.next_if(|came| *came <= Instant::now())).count();
            longest = longest.max(first.elapsed());
            answers.push(count);
            pacing.sent(count, 1);
        }
        (answers, longest)
    }

    #[tokio::test(start_paused = true)]
    async fn few_events_wait_for_nothing_even_in_bursts() {
        let even = (0..100).map(|event| event * 2);
        assert_eq!(play(&mut Pacing::new(MS * 8), even).await, (vec![1; 100], Duration::ZERO));
        let bursts = (0..100).map(|event| event / 10 * 50 + event % 10);
        assert_eq!(play(&mut Pacing::new(MS * 8), bursts).await, (vec![1; 100], Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_stream_has_one_answer_a_tick_and_is_soon_free_again() {
        let mut pacing = Pacing::new(MS * 8);
        let (answers, longest) = play(&mut pacing, (0..3200).map(|event| event / 4)).await;
        assert!((100..=110).contains(&answers.len()) && longest <= MS * 9, "{answers:?} {longest:?}");
        pacing.sent(usize::MAX, 1);
        let slowly = (2..100).map(|event| event * 8);
        assert_eq!(play(&mut pacing, slowly).await, (vec![1; 98], Duration::ZERO));
    }

    /// The whole gap came with the first event that was more than few: 1,000 watchers heard of 80 writes a second five times as late as of 20.
    #[tokio::test(start_paused = true)]
    async fn the_wait_grows_with_the_rate_and_answers_do_not() {
        // Few are one in 16 ms.
        for (every, wait, count) in [(16, 0, 1000..1001), (12, 32, 750..950), (6, 32, 490..520), (3, 64, 245..270), (1, 64, 245..270)] {
            let (answers, longest) = play(&mut Pacing::new(MS * 64), (0..16_000).step_by(every)).await;
            assert!(count.contains(&answers.len()) && longest <= MS * (wait + 1), "{every}: {} {longest:?}", answers.len());
        }
    }

    #[test]
    fn thousands_of_streams_are_held_after_any_event() {
        for (streams, is_held) in [(100, false), (1000, true)] {
            let mut pacing = Pacing::new(MS * 8);
            pacing.sent(1, streams);
            assert_eq!(pacing.held.is_some(), is_held, "{streams}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_streams_go_slower_to_a_limit() {
        for (streams, longest) in [(0, 8), (10, 8), (50, 16), (100, 32), (1_000_000, 64), (usize::MAX, 64)] {
            let mut pacing = Pacing::new(MS * 5);
            pacing.sent(100, streams);
            pacing.rest().await;
            let sent = Instant::now();
            pacing.sent(100, streams);
            pacing.rest().await;
            assert_eq!(sent.elapsed().as_millis(), longest, "{streams}");
        }
    }
}
