//! Turns the CPU time of cgroups into recent rates of use.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A rate covers at least this long where the samples allow, however often clients ask.
const MIN_WINDOW: Duration = Duration::from_secs(10);
/// An older sample says too little about the present.
const MAX_WINDOW: Duration = Duration::from_mins(2);

/// A time, and the CPU time until then in nanoseconds.
type Sample = (Instant, u64);

/// Two samples of each cgroup, the older one first.
#[derive(Debug, Default)]
pub(super) struct CpuRates(HashMap<String, [Sample; 2]>);

impl CpuRates {
    /// Whether there is no recent sample to compare with.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drops the samples that are too old.
    pub fn prune(&mut self, now: Instant) {
        self.0.retain(|_, [_, newer]| now - newer.0 < MAX_WINDOW);
    }

    /// Adds a sample, and returns the rate in billionths of a core. Without an earlier sample it is the average over the cgroup's `age`.
    pub fn update(&mut self, cgroup: &str, nanoseconds: u64, age: Duration, now: Instant) -> u64 {
        let sample = (now, nanoseconds);
        let (used, window) = match self.0.get_mut(cgroup).filter(|[_, newer]| newer.1 <= nanoseconds) {
            Some(samples) => {
                if now - samples[1].0 >= MIN_WINDOW {
                    *samples = [samples[1], sample];
                }
                (nanoseconds - samples[0].1, now - samples[0].0)
            }
            None => {
                self.0.insert(cgroup.to_owned(), [sample; 2]);
                (nanoseconds, age)
            }
        };
        if window.is_zero() { 0 } else { (used as f64 / window.as_secs_f64()) as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_covers_the_last_window_however_often_it_is_asked_for() {
        let (mut rates, start) = (CpuRates::default(), Instant::now());
        let mut update = |second, used| rates.update("a", used, Duration::from_secs(100), start + Duration::from_secs(second));
        assert_eq!([update(0, 1000), update(10, 1200), update(11, 1220), update(20, 1200 + 500)], [10, 20, 20, 50]);
        assert_eq!(update(21, 100), 1, "the cgroup was created again");
        rates.prune(start + Duration::from_mins(3));
        assert!(rates.is_empty());
    }
}
