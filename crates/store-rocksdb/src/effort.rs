//! Work that is in no hurry takes a quarter of a core, in short stretches.
//!
//! A write wakes a dozen threads in turn, and the kernel may let each of them wait for milliseconds behind one that is busy. A lower priority only makes
//! that rarer; the lowest starves a thread on a full machine, with whatever lock it holds (`docs/decisions/0024-housekeeping-in-short-stretches.md`).

use nix::time::ClockId;
use std::time::{Duration, Instant};
use tricorn_store::engine::nap;

/// Processor time after which a rest is due.
const STRETCH: Duration = Duration::from_micros(200);
/// How many times as long as it has worked a thread rests.
const REST: u32 = 3;
/// No rest is longer, and no more than this is made up for of one that became too long.
const LONGEST: Duration = Duration::from_millis(20);

/// What one thread has worked and rested. Only that thread may use it.
#[derive(Debug, Default)]
pub(super) struct Effort {
    /// The reading of its processor clock up to which it has rested.
    paid: Duration,
}

impl Effort {
    /// Sleeps if that is due. To be called often, and with no lock that writes need.
    pub fn ease(&mut self) {
        let Ok(worked) = ClockId::CLOCK_THREAD_CPUTIME_ID.now() else { return };
        if let Some(rest) = self.due(worked.into()) {
            let begun = Instant::now();
            nap(rest);
            self.rested(begun.elapsed());
        }
    }

    fn due(&mut self, worked: Duration) -> Option<Duration> {
        self.paid = self.paid.max(worked.saturating_sub(LONGEST / REST));
        let owed = worked.saturating_sub(self.paid);
        (owed >= STRETCH).then(|| owed * REST)
    }

    /// On a full machine a thread is late for its turn after each rest. That counts, or next to nothing would be left of its share.
    fn rested(&mut self, time: Duration) {
        self.paid += time.min(LONGEST) / REST;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Duration = Duration::from_micros(1);

    /// Works for a second in steps, and wakes `late` each time. Says how many tenths of a second it has rested, and its longest stretch.
    fn play(step: u32, late: u32) -> (u128, Duration) {
        let (mut effort, mut rests, mut stretch, mut longest) = (Effort::default(), Duration::ZERO, Duration::ZERO, Duration::ZERO);
        for steps in 1..=1_000_000 / step {
            stretch += US * step;
            if let Some(rest) = effort.due(US * step * steps) {
                effort.rested(rest + US * late);
                rests += rest + US * late;
                longest = longest.max(std::mem::take(&mut stretch));
            }
        }
        ((rests.as_millis() + 50) / 100, longest)
    }

    #[test]
    fn the_share_is_a_quarter_also_for_who_wakes_late() {
        assert_eq!([play(10, 0), play(1000, 0), play(10, 6000)], [(30, US * 200), (30, US * 1000), (30, US * 2200)]);
    }

    #[test]
    fn neither_work_in_a_hurry_nor_a_long_pause_is_remembered() {
        let (mut effort, hour) = (Effort::default(), Duration::from_hours(1));
        assert!(effort.due(hour).is_some_and(|rest| rest <= LONGEST));
        effort.rested(hour);
        assert_eq!([effort.due(hour), effort.due(hour + STRETCH)], [None, Some(STRETCH * REST)]);
    }
}
