//! While clients write, tables go to the disk not much faster than they must.
//!
//! A sync of the log waits for all that the disk has been given, so a table that is written at full speed holds up every write of that time.
//! But no one rate will do: one that is calm beside few writes lets merging fall behind many, until they stop. So the rate follows that of the
//! writes and rises as merging falls behind; there is none when nobody would be disturbed, or when merging is far behind all the same
//! (`docs/decisions/0022-tables-at-the-pace-of-writes.md`, and `0048-the-pace-begins-low.md` there).

use super::disk::BURST_BYTES;
use std::time::{Duration, Instant};

/// Bytes a second, however little is written: a memory card, or a cloud's smallest disk, takes so many beside the log.
const SLOWEST: f64 = (3 << 20) as f64;
/// The same in a defragmentation, which somebody waits for.
const SLOWEST_DEFRAGMENTING: f64 = (24 << 20) as f64;
/// Bytes of tables for each byte that is written: it is put into one, and then merged a few times.
const AHEAD: f64 = 4.0;
/// Writes of up to so many bytes a second are few.
const FEW: f64 = (3 << 20) as f64;
/// What was written so long ago counts for a third, and nobody is taken to be writing who has not since.
const MEMORY: Duration = Duration::from_millis(250);
/// Shorter rests are left to add up. A thread that gives way to others is late for its turn after each.
const SHORTEST: Duration = Duration::from_millis(2);
/// Each file of a table that has come since a merge was due doubles the pace, and with so many there is no rest: ranges go through all of them.
const BEHIND_FILES: u64 = 4;
/// Nor for a defragmentation that has taken so long: tens of gigabytes would take hours.
const PATIENCE: Duration = Duration::from_secs(20);
/// Bursts that are due within so long go to the disk as one request, up to so many: a disk may count requests, and not bytes.
const TOGETHER: Duration = Duration::from_millis(16);
const MOST_TOGETHER: u64 = 4;

/// When bytes last came, and how many a second up to then.
#[derive(Debug, Default)]
struct Flow(Option<(Instant, f64)>);

impl Flow {
    fn add(&mut self, now: Instant, bytes: u64) {
        self.0 = Some((now, self.rate(now) + bytes as f64 / MEMORY.as_secs_f64()));
    }

    /// Bytes a second that have lately come.
    fn rate(&self, now: Instant) -> f64 {
        self.0.map_or(0.0, |(last, rate)| rate * (-now.saturating_duration_since(last).div_duration_f64(MEMORY)).exp())
    }

    fn goes_on(&self, now: Instant) -> bool {
        self.0.is_some_and(|(last, _)| now < last + MEMORY)
    }
}

/// What decides how long the threads that write tables rest.
#[derive(Debug, Default)]
pub(super) struct Pace {
    writes: Flow,
    housekeeping: Flow,
    /// When the disk has had its time for all that it has been given.
    free: Option<Instant>,
    /// The most files that any table has beyond those with which a merge is due.
    pub overdue: u64,
    /// Since when a defragmentation is under way.
    pub defragmenting: Option<Instant>,
}

impl Pace {
    /// Hears of a write.
    pub fn written(&mut self, now: Instant, bytes: u64) {
        self.writes.add(now, bytes);
    }

    /// Hears of one that nobody waits for. Tables need not give way to it, but must keep up with it: it fills the same buffers.
    pub fn kept_house(&mut self, now: Instant, bytes: u64) {
        self.housekeeping.add(now, bytes);
    }

    fn gives_way(&self, now: Instant) -> bool {
        let is_urgent = self.overdue >= BEHIND_FILES || self.defragmenting.is_some_and(|begun| now >= begun + PATIENCE);
        self.writes.goes_on(now) && !is_urgent
    }

    /// Whether tables are made with little [`Effort`](super::effort::Effort) too: bytes say nothing of the work that deletions are. That is
    /// so while writes are few.
    pub fn is_leisurely(&self, now: Instant) -> bool {
        self.gives_way(now) && self.writes.rate(now) <= FEW
    }

    /// Bytes of tables a second, while they give way.
    fn speed(&self, now: Instant) -> f64 {
        let slowest = if self.defragmenting.is_some() { SLOWEST_DEFRAGMENTING } else { SLOWEST };
        slowest.max(AHEAD * (self.writes.rate(now) + self.housekeeping.rate(now))) * (self.overdue as f64).exp2()
    }

    /// How many bursts the disk is handed at once: the most where tables do not give way.
    pub fn bursts_together(&self, now: Instant) -> u64 {
        let due = if self.gives_way(now) { (self.speed(now) * TOGETHER.as_secs_f64()) as u64 } else { u64::MAX };
        (due / BURST_BYTES).clamp(1, MOST_TOGETHER)
    }

    /// How long to rest before so many bytes of a table are written. Who is slower than the pace by itself never does.
    pub fn rest(&mut self, now: Instant, bytes: u64) -> Duration {
        if !self.gives_way(now) {
            return Duration::ZERO;
        }
        let turn = self.free.map_or(now, |free| free.max(now));
        self.free = Some(turn + Duration::from_secs_f64(bytes as f64 / self.speed(now)));
        if turn - now < SHORTEST { Duration::ZERO } else { turn - now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BURST: u64 = 256 << 10;
    const MS: Duration = Duration::from_millis(1);

    /// Writes a table of 24 MiB beside writes of so many bytes a second, which began a second earlier, and says how many milliseconds it has
    /// rested. Each burst takes it `busy`.
    fn rested(mut pace: Pace, begun: Instant, rate: u64, busy: Duration) -> u128 {
        let (mut now, mut written, mut rests) = (begun + MS * 1000, begun, Duration::ZERO);
        for _ in 0..24 * MIB / BURST {
            while rate > 0 && written + MS <= now {
                written += MS;
                pace.written(written, rate / 1000);
            }
            let rest = pace.rest(now, BURST);
            (now, rests) = (now + rest + busy, rests + rest);
        }
        rests.as_millis()
    }

    #[test]
    fn the_more_is_written_the_less_a_table_rests_and_never_when_it_is_slow_by_itself() {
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
            let millis = rested(Pace::default(), Instant::now(), rate, MS * busy);
            assert!(wanted.contains(&millis), "{rate} bytes a second, {busy} ms a burst: {millis} ms");
        }
    }

    #[test]
    fn rests_shrink_and_end_as_merging_falls_behind_or_a_defragmentation_goes_on() {
        let now = Instant::now();
        for (overdue, taken, rate, wanted) in [
            (1, None, 1000, 3950..=4000),
            (1, None, 6 * MIB, 490..=510),
            (BEHIND_FILES - 1, None, 1000, 980..=1000),
            (BEHIND_FILES, None, 1000, 0..=0),
            (0, Some(PATIENCE / 2), 1000, 980..=1000),
            (0, Some(PATIENCE), 1000, 0..=0),
        ] {
            let pace = Pace { overdue, defragmenting: taken.map(|_| now), ..Pace::default() };
            let millis = rested(pace, now + taken.unwrap_or_default(), rate, Duration::ZERO);
            assert!(wanted.contains(&millis), "{overdue} files, {taken:?}, {rate} bytes a second: {millis} ms");
        }
    }

    #[test]
    fn the_processor_is_spared_only_beside_few_writes() {
        let now = Instant::now();
        let is_leisurely = |bytes, overdue, later| {
            let mut pace = Pace { overdue, ..Pace::default() };
            pace.written(now, bytes);
            pace.is_leisurely(now + later)
        };
        assert!(is_leisurely(BURST, 0, MS));
        assert_eq!([is_leisurely(MIB, 0, MS), is_leisurely(BURST, BEHIND_FILES, MS), is_leisurely(BURST, 0, MEMORY)], [false; 3]);
    }

    #[test]
    fn bursts_go_one_by_one_unless_many_are_due_or_nobody_writes() {
        let now = Instant::now();
        // Bytes a second that are written, whether in a defragmentation, how long ago.
        for (rate, defragments, ago, wanted) in [
            (1000, false, MS, 1),
            (1000, true, MS, 1),
            (4 * MIB, false, MS, 1),
            (10 * MIB, false, MS, 2),
            (60 * MIB, false, MS, MOST_TOGETHER),
            (1000, false, MEMORY, MOST_TOGETHER),
        ] {
            let mut pace = Pace { defragmenting: defragments.then_some(now), ..Pace::default() };
            pace.written(now, rate / 4);
            assert_eq!(pace.bursts_together(now + ago), wanted, "{rate} bytes a second, {defragments}, {ago:?} ago");
        }
    }

    /// Were it by the rate alone, writes that wait for a table would slow that table down.
    #[test]
    fn a_sudden_flood_is_followed_at_once_and_its_end_ends_the_rests() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        pace.written(now, 8 * MIB);
        let rests = |pace: &mut Pace, at| [(); 2].map(|()| pace.rest(at, 8 * MIB).as_millis());
        assert_eq!(rests(&mut pace, now), [0, 62]);
        assert_eq!(rests(&mut pace, now + MEMORY), [0, 0]);
    }
}
