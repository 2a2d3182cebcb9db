//! Writes are slowed down while merging falls behind, by as much as it is behind.
//!
//! RocksDB has a brake of its own, which tightens with everything that happens until merging has caught up. While one long merge is under way it
//! goes down to 16 KiB a second, so that all requests time out. This one depends on nothing but the number of files that wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Files of one table that may wait to be merged before anybody is slowed down.
const FREE_FILES: u64 = 30;
/// Bytes a second from there on.
const FASTEST: u64 = 32 << 20;
/// So many files more halve that.
const HALVING_FILES: u64 = 10;
/// With so many it has not helped, and RocksDB stops all writes.
pub(super) const MOST_FILES: i32 = 240;
/// Bytes between two looks.
const STEP: u64 = 256 << 10;
/// No write waits longer: requests behind it are given up after some seconds.
const LONGEST: Duration = Duration::from_secs(1);

/// Counts what has been written since the last look.
#[derive(Default)]
pub(super) struct Brake(AtomicU64);

impl Brake {
    /// How long to wait after so many bytes. `waiting` counts the files, when that is wanted.
    pub fn after(&self, bytes: u64, waiting: impl FnOnce() -> u64) -> Duration {
        if self.0.fetch_add(bytes, Ordering::Relaxed) + bytes < STEP {
            return Duration::ZERO;
        }
        let bytes = self.0.swap(0, Ordering::Relaxed);
        let Some(excess) = waiting().checked_sub(FREE_FILES) else { return Duration::ZERO };
        let rate = FASTEST >> (excess / HALVING_FILES).min(u64::from(FASTEST.ilog2()));
        Duration::from_micros(bytes.saturating_mul(1_000_000) / rate).min(LONGEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_more_files_wait_the_longer_a_write_does_and_no_longer_for_having_waited_before() {
        let brake = Brake::default();
        for (files, millis) in [(0, 0), (29, 0), (30, 31), (39, 31), (40, 62), (70, 500), (10_000, 1000), (40, 62), (29, 0)] {
            assert_eq!(brake.after(1 << 20, || files).as_millis(), millis, "{files}");
        }
    }

    #[test]
    fn small_writes_wait_together() {
        let brake = Brake::default();
        assert_eq!([(); 5].map(|()| brake.after(STEP / 4, || 60).as_millis()), [0, 0, 0, 62, 0]);
    }
}
