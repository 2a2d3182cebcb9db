//! Coalesces the events of a watch stream. At a low rate each event is sent at once, at a high rate they are batched, and in between the
//! delay grows with the rate.
//!
//! All delayed streams are released on the ticks of one clock, so responses on the same connection share a system call and a wakeup.

use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// How much the interval grows with each stream that gets the same events. A response costs about 20 microseconds whatever it holds, so
/// busy streams take a tenth of a core, and [`FREE_EVENTS`] tenths just before they count as busy.
const INTERVAL_PER_STREAM: Duration = Duration::from_micros(200);
/// The longest delay of an event.
const MAX_INTERVAL: Duration = Duration::from_millis(64);
/// Events in each interval that are sent without delay. Batching fewer would delay all of them and save little.
const FREE_EVENTS: u32 = 4;
/// How far a stream may run ahead of that rate, because events come in bursts.
const BURST: Duration = Duration::from_millis(32);

/// The origin of the shared ticks.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Keeps a minimum interval between the responses of a busy stream: a wakeup, encryption and a write cost more than most events. The more
/// streams get the same events, the longer the interval.
#[derive(Debug)]
pub struct EventCoalescer {
    interval: Duration,
    /// When the last response was sent.
    answered: Instant,
    /// The first tick after that.
    tick: Instant,
    /// When the last event would have arrived at the undelayed rate (a leaky bucket).
    due: Instant,
    /// Until when the next response is held: `tick`, or an earlier tick of faster streams.
    held: Option<Instant>,
}

impl EventCoalescer {
    /// `interval` applies to a single very busy stream. It is rounded up to 1, 2, 4, 8 … milliseconds.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        let now = Instant::now();
        Self { interval, answered: now, tick: now, due: now, held: None }
    }

    /// Waits for the next tick if the stream is busy. Cancel-safe.
    pub async fn wait(&self) {
        if let Some(tick) = self.held_until() {
            tokio::time::sleep_until(tick).await;
        }
    }

    /// The time that [`Self::wait`] would wait for.
    #[must_use]
    pub fn held_until(&self) -> Option<Instant> {
        self.held.filter(|until| Instant::now() < *until)
    }

    /// The first tick after the last response.
    #[must_use]
    pub fn tick(&self) -> Instant {
        self.tick
    }

    /// The next tick from now, for one of about `streams` streams that get the same events.
    #[must_use]
    pub fn next_tick(&self, streams: usize) -> Instant {
        tick_after(Instant::now(), self.interval_among(streams))
    }

    /// Records a response with `events` events, on one of about `streams` streams that get the same events.
    pub fn sent(&mut self, events: usize, streams: usize) {
        let (now, interval) = (Instant::now(), self.interval_among(streams));
        // Use the uncapped interval: with thousands of streams, even few events are expensive.
        let each = self.wanted_among(streams) / FREE_EVENTS;
        let worth = each.saturating_mul(u32::try_from(events).unwrap_or(u32::MAX));
        // The cap lets a stream recover within a few quiet ticks after any burst.
        let ahead = (self.due - now).saturating_add(worth).min(BURST + interval);
        self.held = (ahead > BURST).then(|| tick_after(now, part_of(interval, each, worth, now - self.answered)));
        (self.answered, self.tick, self.due) = (now, tick_after(now, interval), now + ahead);
    }

    fn wanted_among(&self, streams: usize) -> Duration {
        self.interval.max(INTERVAL_PER_STREAM.saturating_mul(u32::try_from(streams).unwrap_or(u32::MAX)))
    }

    /// Intervals are powers of two, so every tick of a slow stream is also a tick of all faster ones.
    fn interval_among(&self, streams: usize) -> Duration {
        let millis = u32::try_from(self.wanted_among(streams).min(MAX_INTERVAL).as_micros().div_ceil(1000)).unwrap_or(u32::MAX);
        Duration::from_millis(u64::from(millis).next_power_of_two())
    }
}

/// The delay of a stream whose last events, costing `worth` at `each` per event, arrived within `since`. At one event per `each` the delay
/// is `each`, which gives as many responses as without delay. At [`FREE_EVENTS`] times that rate it is the whole interval. Rounded down to
/// a power of two.
fn part_of(interval: Duration, each: Duration, worth: Duration, since: Duration) -> Duration {
    let nanos = each.as_nanos().saturating_mul(worth.as_nanos()) / since.as_nanos().max(1);
    let millis = (nanos / 1_000_000).min(interval.as_millis());
    Duration::from_millis(1 << millis.max(1).ilog2())
}

fn tick_after(now: Instant, interval: Duration) -> Instant {
    *EPOCH + next_tick(now - *EPOCH, interval)
}

/// The next multiple of an interval of whole milliseconds.
fn next_tick(now: Duration, interval: Duration) -> Duration {
    let [now, interval] = [now, interval].map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    Duration::from_millis((now / interval + 1).saturating_mul(interval))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn ticks_of_slow_streams_are_ticks_of_fast_ones() {
        for (now, interval, tick) in [(0, 1, 1), (7, 2, 8), (8, 2, 10), (8, 5, 16), (15, 5, 16), (15, 50, 64), (64, 50, 128)] {
            assert_eq!(next_tick(MS * now, EventCoalescer::new(MS * interval).interval_among(1)), MS * tick, "{now} {interval}");
        }
        assert_eq!(next_tick(MS * 7 + MS / 2, EventCoalescer::new(MS / 5).interval_among(1)), MS * 8);
    }

    /// Simulates events at these times. Returns the size of each response and the longest delay.
    async fn simulate(coalescer: &mut EventCoalescer, times: impl IntoIterator<Item = u32>) -> (Vec<usize>, Duration) {
        // The epoch may come from another test's paused clock, and lie ahead of this one's.
        tokio::time::sleep_until(*EPOCH).await;
        let started = Instant::now();
        let mut events = times.into_iter().map(|time| started + MS * time).peekable();
        let (mut answers, mut longest) = (Vec::new(), Duration::ZERO);
        while let Some(&first) = events.peek() {
            coalescer.wait().await;
            tokio::time::advance(first - Instant::now()).await;
            let count = std::iter::from_fn(|| events.next_if(|came| *came <= Instant::now())).count();
            longest = longest.max(first.elapsed());
            answers.push(count);
            coalescer.sent(count, 1);
        }
        (answers, longest)
    }

    #[tokio::test(start_paused = true)]
    async fn a_low_rate_is_never_delayed_even_in_bursts() {
        let even = (0..100).map(|event| event * 2);
        assert_eq!(simulate(&mut EventCoalescer::new(MS * 8), even).await, (vec![1; 100], Duration::ZERO));
        let bursts = (0..100).map(|event| event / 10 * 50 + event % 10);
        assert_eq!(simulate(&mut EventCoalescer::new(MS * 8), bursts).await, (vec![1; 100], Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_stream_gets_one_response_a_tick_and_recovers_quickly() {
        let mut coalescer = EventCoalescer::new(MS * 8);
        let (answers, longest) = simulate(&mut coalescer, (0..3200).map(|event| event / 4)).await;
        assert!((100..=110).contains(&answers.len()) && longest <= MS * 9, "{answers:?} {longest:?}");
        coalescer.sent(usize::MAX, 1);
        let slowly = (2..100).map(|event| event * 8);
        assert_eq!(simulate(&mut coalescer, slowly).await, (vec![1; 98], Duration::ZERO));
    }

    /// A sudden jump to the full interval would make 1,000 watchers see 80 writes a second five times as late as 20.
    #[tokio::test(start_paused = true)]
    async fn the_delay_grows_with_the_event_rate_and_the_response_rate_does_not() {
        // The undelayed rate is one event in 16 ms.
        for (every, wait, count) in [(16, 0, 1000..1001), (12, 32, 750..950), (6, 32, 490..520), (3, 64, 245..270), (1, 64, 245..270)] {
            let (answers, longest) = simulate(&mut EventCoalescer::new(MS * 64), (0..16_000).step_by(every)).await;
            assert!(count.contains(&answers.len()) && longest <= MS * (wait + 1), "{every}: {} {longest:?}", answers.len());
        }
    }

    #[test]
    fn thousands_of_streams_are_delayed_after_any_event() {
        for (streams, is_held) in [(100, false), (1000, true)] {
            let mut coalescer = EventCoalescer::new(MS * 8);
            coalescer.sent(1, streams);
            assert_eq!(coalescer.held.is_some(), is_held, "{streams}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_interval_grows_with_the_stream_count_up_to_a_limit() {
        for (streams, longest) in [(0, 8), (10, 8), (50, 16), (100, 32), (1_000_000, 64), (usize::MAX, 64)] {
            let mut coalescer = EventCoalescer::new(MS * 5);
            coalescer.sent(100, streams);
            coalescer.wait().await;
            let sent = Instant::now();
            coalescer.sent(100, streams);
            coalescer.wait().await;
            assert_eq!(sent.elapsed().as_millis(), longest, "{streams}");
        }
    }
}
