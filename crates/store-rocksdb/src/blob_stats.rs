//! Decides how many blob files a compaction garbage-collects.
//!
//! RocksDB's only rule is an age cutoff: every compaction rewrites the live values in a fixed fraction of the oldest blob files, even if
//! they hold no garbage. With gigabytes of values that takes minutes and frees nothing, so the cutoff is derived from the total and garbage
//! sizes.

/// Blob bytes that one compaction rewrites. This blocks other compactions for about a second. Much smaller rounds would be wasteful,
/// because each one also rewrites the keys.
const ROUND_BYTES: u64 = 256 << 20;
/// One compaction rewrites at most 1/N of the files. Newer files hold history that will soon become garbage anyway.
const MIN_ROUNDS: u64 = 4;
/// Automatic compactions collect garbage once it exceeds 1/N of the bytes.
const AUTO_GC_DIVISOR: u64 = 3;
/// This much garbage never forces a compaction, however little is live.
const TOLERATED_GARBAGE_BYTES: u64 = 32 << 20;
/// A defragmentation collects garbage once it exceeds 1/N of the bytes.
const DEFRAGMENT_GC_DIVISOR: u64 = 32;

/// Statistics of the blob files, which hold the large values.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlobStats {
    pub files: u64,
    pub bytes: u64,
    /// Bytes that compactions have found to be unreferenced.
    pub garbage_bytes: u64,
}

impl BlobStats {
    /// The fraction of the files, oldest first, that an automatic compaction rewrites.
    pub fn auto_cutoff(self) -> f64 {
        // A power of two, so that the option rarely has to be changed.
        let rounds = u32::try_from(self.bytes.div_ceil(ROUND_BYTES).max(MIN_ROUNDS).next_power_of_two()).unwrap_or(u32::MAX);
        if self.garbage_bytes > self.bytes / AUTO_GC_DIVISOR { 1.0 / f64::from(rounds) } else { 0.0 }
    }

    /// Whether most bytes are garbage. Automatic compactions may never reach it: they stop at old, fully live files whose keys are not
    /// written.
    pub fn is_mostly_garbage(self) -> bool {
        self.garbage_bytes > (self.bytes / 2).max(TOLERATED_GARBAGE_BYTES)
    }

    /// Whether there is enough garbage for a defragmentation to collect it.
    pub fn is_worth_defragmenting(self) -> bool {
        self.garbage_bytes > self.bytes / DEFRAGMENT_GC_DIVISOR
    }

    /// Files to rewrite in one manual compaction. Rounds are short because they block other compactions, but each rewrites all `key_bytes`,
    /// and that must not dominate the work.
    pub fn files_per_round(self, key_bytes: u64) -> u64 {
        self.files.div_ceil(self.bytes.div_ceil(key_bytes.max(ROUND_BYTES)).max(1)).max(1)
    }

    /// The age cutoff that selects the oldest `files`. RocksDB rounds down.
    #[allow(clippy::cast_precision_loss)] // file counts are small
    pub fn cutoff_for(self, files: u64) -> f64 {
        ((files as f64 + 0.5) / self.files.max(1) as f64).min(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gc_starts_at_one_third_garbage_and_rewrites_a_bounded_fraction() {
        let one_in = |bytes: u64, percent: u64| 1.0 / BlobStats { files: 1, bytes, garbage_bytes: bytes / 100 * percent }.auto_cutoff();
        assert_eq!([one_in(0, 0), one_in(1 << 20, 33), one_in(30 << 30, 33)], [f64::INFINITY; 3]);
        assert_eq!([one_in(1 << 20, 34), one_in(1 << 30, 99), one_in(2 << 30, 34), one_in(30 << 30, 34)], [4.0, 4.0, 8.0, 128.0]);
    }

    #[test]
    fn defragmentation_rounds_are_short_unless_keys_are_many() {
        let files_per_round = |bytes, key_bytes| BlobStats { files: bytes >> 22, bytes, garbage_bytes: 0 }.files_per_round(key_bytes);
        assert_eq!(
            [files_per_round(0, 0), files_per_round(8 << 20, 0), files_per_round(8 << 30, 1 << 20), files_per_round(8 << 30, 4 << 30)],
            [1, 2, 64, 1024]
        );
    }
}
