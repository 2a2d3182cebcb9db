//! Adaptive rate limiter for flushes and compactions, which protects the tail latency of client writes.
//!
//! An fsync of the log waits for all I/O queued on the disk, so writing an SST file at full speed delays every concurrent write. No fixed
//! rate works: one that is harmless under light load lets compaction fall behind under heavy load until writes stall. RocksDB's auto-tuned
//! limiter adapts too slowly. So this rate follows the client write rate and rises with the compaction backlog. There is no limit while
//! clients are idle or compaction is far behind.

use std::time::{Duration, Instant};

/// SST files are written back in bursts of this size, each waiting for the one before. The limiter spaces the bursts and may combine them.
pub(super) const BURST_BYTES: u64 = 256 << 10;
/// The lowest rate. Even an SD card or the smallest cloud disk sustains it alongside the log.
const MIN_BYTES_PER_SECOND: f64 = (3 << 20) as f64;
/// The lowest rate during a defragmentation, for which an operator is waiting.
const MIN_DEFRAGMENT_BYTES_PER_SECOND: f64 = (24 << 20) as f64;
/// SST bytes allowed per byte written: each byte is flushed once and then compacted a few times.
const WRITE_AMPLIFICATION: f64 = 4.0;
/// Time constant of the moving average of write rates. Clients count as idle after this long without a write.
const RATE_WINDOW: Duration = Duration::from_millis(250);
/// Shorter delays are left to accumulate, because a low-priority thread wakes late from every sleep.
const MIN_DELAY: Duration = Duration::from_millis(2);
/// Each level-0 file beyond the compaction trigger doubles the rate. With this many the limit is lifted, since scans must read all of them.
const UNLIMITED_OVERDUE_FILES: u64 = 4;
/// The limit is also lifted once a defragmentation has run this long, or tens of gigabytes would take hours.
const MAX_LIMITED_DEFRAGMENT_TIME: Duration = Duration::from_secs(20);
/// Bursts due within this window are combined into one request, because some disks limit IOPS rather than bytes.
const COMBINE_WINDOW: Duration = Duration::from_millis(16);
const MAX_BURSTS_PER_REQUEST: u64 = 4;

/// An exponential moving average: the time of the last sample, and the bytes per second at that time.
#[derive(Debug, Default)]
struct MovingRate(Option<(Instant, f64)>);

impl MovingRate {
    fn add(&mut self, now: Instant, bytes: u64) {
        self.0 = Some((now, self.rate(now) + bytes as f64 / RATE_WINDOW.as_secs_f64()));
    }

    /// Bytes per second.
    fn rate(&self, now: Instant) -> f64 {
        self.0.map_or(0.0, |(last, rate)| rate * (-now.saturating_duration_since(last).div_duration_f64(RATE_WINDOW)).exp())
    }

    fn is_active(&self, now: Instant) -> bool {
        self.0.is_some_and(|(last, _)| now < last + RATE_WINDOW)
    }
}

/// Computes how long flush and compaction threads sleep before a write.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    client_writes: MovingRate,
    background_writes: MovingRate,
    /// When the bytes admitted so far will have been paid for.
    next_free: Option<Instant>,
    /// The most level-0 files that any column family has beyond its compaction trigger.
    pub overdue_files: u64,
    /// When the running defragmentation started.
    pub defragmenting: Option<Instant>,
}

impl RateLimiter {
    /// Records a client write.
    pub fn record_client_write(&mut self, now: Instant, bytes: u64) {
        self.client_writes.add(now, bytes);
    }

    /// Records a write that no client waits for. It does not switch the limit on, but raises the rate because it fills the same memtables.
    pub fn record_background_write(&mut self, now: Instant, bytes: u64) {
        self.background_writes.add(now, bytes);
    }

    fn is_limiting(&self, now: Instant) -> bool {
        let is_urgent = self.overdue_files >= UNLIMITED_OVERDUE_FILES
            || self.defragmenting.is_some_and(|started| now >= started + MAX_LIMITED_DEFRAGMENT_TIME);
        self.client_writes.is_active(now) && !is_urgent
    }

    /// The allowed bytes per second while the limit is on.
    fn bytes_per_second(&self, now: Instant) -> f64 {
        let slowest = if self.defragmenting.is_some() { MIN_DEFRAGMENT_BYTES_PER_SECOND } else { MIN_BYTES_PER_SECOND };
        slowest.max(WRITE_AMPLIFICATION * (self.client_writes.rate(now) + self.background_writes.rate(now)))
            * (self.overdue_files as f64).exp2()
    }

    /// How many bursts to combine into one disk request. The maximum while the limit is off.
    pub fn bursts_per_request(&self, now: Instant) -> u64 {
        let due = if self.is_limiting(now) { (self.bytes_per_second(now) * COMBINE_WINDOW.as_secs_f64()) as u64 } else { u64::MAX };
        (due / BURST_BYTES).clamp(1, MAX_BURSTS_PER_REQUEST)
    }

    /// Reserves `bytes` and returns how long to sleep before writing them. A writer slower than the limit never sleeps.
    pub fn reserve(&mut self, now: Instant, bytes: u64) -> Duration {
        if !self.is_limiting(now) {
            return Duration::ZERO;
        }
        let start = self.next_free.map_or(now, |next_free| next_free.max(now));
        self.next_free = Some(start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second(now)));
        if start - now < MIN_DELAY { Duration::ZERO } else { start - now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BURST: u64 = 256 << 10;
    const MS: Duration = Duration::from_millis(1);

    /// Simulates writing a 24 MiB file while clients write `rate` bytes per second, starting a second earlier. Each burst takes `busy`.
    /// Returns the total delay in milliseconds.
    fn total_delay(mut rate_limiter: RateLimiter, started: Instant, rate: u64, busy: Duration) -> u128 {
        let (mut now, mut written, mut delays) = (started + MS * 1000, started, Duration::ZERO);
        for _ in 0..24 * MIB / BURST {
            while rate > 0 && written + MS <= now {
                written += MS;
                rate_limiter.record_client_write(written, rate / 1000);
            }
            let delay = rate_limiter.reserve(now, BURST);
            (now, delays) = (now + delay + busy, delays + delay);
        }
        delays.as_millis()
    }

    #[test]
    fn delay_shrinks_with_the_write_rate_and_is_zero_for_a_slow_writer() {
        for (rate, busy, wanted) in [
            (0, 0, 0..=0),
            (1000, 0, 7900..=8000),
            (MIB / 2, 0, 7900..=8000),
            (6 * MIB, 0, 980..=1020),
            (60 * MIB, 0, 90..=110),
            (1000, 40, 4100..=4200),
            (1000, 84, 0..=0),
            (60 * MIB, 2, 0..=0),
        ] {
            let millis = total_delay(RateLimiter::default(), Instant::now(), rate, MS * busy);
            assert!(wanted.contains(&millis), "{rate} bytes a second, {busy} ms a burst: {millis} ms");
        }
    }

    #[test]
    fn delay_shrinks_with_the_backlog_and_ends_in_a_long_defragmentation() {
        let now = Instant::now();
        for (overdue_files, taken, rate, wanted) in [
            (1, None, 1000, 3950..=4000),
            (1, None, 6 * MIB, 490..=510),
            (UNLIMITED_OVERDUE_FILES - 1, None, 1000, 980..=1000),
            (UNLIMITED_OVERDUE_FILES, None, 1000, 0..=0),
            (0, Some(MAX_LIMITED_DEFRAGMENT_TIME / 2), 1000, 980..=1000),
            (0, Some(MAX_LIMITED_DEFRAGMENT_TIME), 1000, 0..=0),
        ] {
            let rate_limiter = RateLimiter { overdue_files, defragmenting: taken.map(|_| now), ..RateLimiter::default() };
            let millis = total_delay(rate_limiter, now + taken.unwrap_or_default(), rate, Duration::ZERO);
            assert!(wanted.contains(&millis), "{overdue_files} files, {taken:?}, {rate} bytes a second: {millis} ms");
        }
    }

    #[test]
    fn bursts_are_combined_at_high_rates_and_when_clients_are_idle() {
        let now = Instant::now();
        // Client bytes per second, whether a defragmentation runs, time since the last write, expected bursts.
        for (rate, defragments, ago, wanted) in [
            (1000, false, MS, 1),
            (1000, true, MS, 1),
            (4 * MIB, false, MS, 1),
            (10 * MIB, false, MS, 2),
            (60 * MIB, false, MS, MAX_BURSTS_PER_REQUEST),
            (1000, false, RATE_WINDOW, MAX_BURSTS_PER_REQUEST),
        ] {
            let mut rate_limiter = RateLimiter { defragmenting: defragments.then_some(now), ..RateLimiter::default() };
            rate_limiter.record_client_write(now, rate / 4);
            assert_eq!(rate_limiter.bursts_per_request(now + ago), wanted, "{rate} bytes a second, {defragments}, {ago:?} ago");
        }
    }

    /// If only the average rate counted, writes stalled on a flush would slow down that very flush.
    #[test]
    fn rate_follows_a_spike_at_once_and_limiting_ends_with_the_writes() {
        let (mut rate_limiter, now) = (RateLimiter::default(), Instant::now());
        rate_limiter.record_client_write(now, 8 * MIB);
        let delays = |rate_limiter: &mut RateLimiter, at| [(); 2].map(|()| rate_limiter.reserve(at, 8 * MIB).as_millis());
        assert_eq!(delays(&mut rate_limiter, now), [0, 62]);
        assert_eq!(delays(&mut rate_limiter, now + RATE_WINDOW), [0, 0]);
    }
}
