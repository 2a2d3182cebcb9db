//! Backpressure: delays writes in proportion to the compaction backlog.
//!
//! RocksDB's own delayed write rate keeps dropping until compaction catches up. During one long compaction it falls to 16 KiB/s and every
//! request times out. This delay depends only on the number of level-0 files.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Level-0 files of one column family at which the slowdown starts.
const SLOWDOWN_LEVEL0_FILES: u64 = 30;
/// The write rate when the slowdown starts.
const INITIAL_BYTES_PER_SECOND: u64 = 32 << 20;
/// The rate halves with every this many further files.
const HALVING_FILES: u64 = 10;
/// Level-0 files at which RocksDB stops all writes.
pub(super) const STOP_LEVEL0_FILES: i32 = 240;
/// Bytes written between two checks of the backlog.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;
/// Limit on one delay, because the requests queued behind the write time out after a few seconds.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Counts the bytes written since the last check of the backlog.
#[derive(Default)]
pub(super) struct WriteSlowdown(AtomicU64);

impl WriteSlowdown {
    /// How long to delay a write of `bytes`. `level0_files` is called only when a check is due.
    pub fn delay_for(&self, bytes: u64, level0_files: impl FnOnce() -> u64) -> Duration {
        if self.0.fetch_add(bytes, Ordering::Relaxed) + bytes < CHECK_INTERVAL_BYTES {
            return Duration::ZERO;
        }
        let bytes = self.0.swap(0, Ordering::Relaxed);
        let Some(excess) = level0_files().checked_sub(SLOWDOWN_LEVEL0_FILES) else { return Duration::ZERO };
        let rate = INITIAL_BYTES_PER_SECOND >> (excess / HALVING_FILES).min(u64::from(INITIAL_BYTES_PER_SECOND.ilog2()));
        Duration::from_micros(bytes.saturating_mul(1_000_000) / rate).min(MAX_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_depends_only_on_the_current_backlog() {
        let slowdown = WriteSlowdown::default();
        for (files, millis) in [(0, 0), (29, 0), (30, 31), (39, 31), (40, 62), (70, 500), (10_000, 1000), (40, 62), (29, 0)] {
            assert_eq!(slowdown.delay_for(1 << 20, || files).as_millis(), millis, "{files}");
        }
    }

    #[test]
    fn small_writes_share_one_delay() {
        let slowdown = WriteSlowdown::default();
        assert_eq!([(); 5].map(|()| slowdown.delay_for(CHECK_INTERVAL_BYTES / 4, || 60).as_millis()), [0, 0, 0, 62, 0]);
    }
}
