//! How many large values are moved on while their keys are merged, so that the files in which they lie can go.
//!
//! RocksDB knows one rule for it: each merge copies what lives in the oldest files, a fixed share of them, whether anything in them is dead or
//! not. With gigabytes of values a merge then takes minutes and gains nothing. So the share follows from how much there is, and how much is dead.

/// Bytes of files that one merge empties: nothing else is merged meanwhile, for about a second. Each writes the keys anew, so it is not far fewer.
const ROUND_BYTES: u64 = 256 << 20;
/// But no more than one in so many files: the younger ones are history that will die by itself.
const OLDEST: u64 = 4;
/// Nothing is moved while less than one in so many bytes is dead.
const BEARABLE: u64 = 3;
/// So many bytes may be dead however few live.
const LITTLE: u64 = 32 << 20;
/// A defragmentation leaves values alone of which less than one in so many bytes is dead.
const WORTH_IT: u64 = 32;

/// The files of large values.
#[derive(Debug, Clone, Copy)]
pub(super) struct Blobs {
    /// How many they are.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Those among them that merging has found to be nobody's.
    pub dead: u64,
}

impl Blobs {
    /// The share of the files, oldest first, that an ordinary merge empties.
    pub fn moved_on(self) -> f64 {
        // In powers of two, so that it seldom changes.
        let rounds = u32::try_from(self.bytes.div_ceil(ROUND_BYTES).max(OLDEST).next_power_of_two()).unwrap_or(u32::MAX);
        if self.dead > self.bytes / BEARABLE { 1.0 / f64::from(rounds) } else { 0.0 }
    }

    /// Whether most bytes are dead. Merges may never get to those: they do not go past old files in which all lives, and whose keys nobody touches.
    pub fn are_mostly_dead(self) -> bool {
        self.dead > (self.bytes / 2).max(LITTLE)
    }

    /// Whether a defragmentation gains anything by moving them.
    pub fn are_worth_moving(self) -> bool {
        self.dead > self.bytes / WORTH_IT
    }

    /// Files that it empties in one round. Nothing else is merged meanwhile, so they are few; but each round writes all `key_bytes` anew, and
    /// that shall not be the greater part of the work.
    pub fn round(self, key_bytes: u64) -> u64 {
        self.files.div_ceil(self.bytes.div_ceil(key_bytes.max(ROUND_BYTES)).max(1)).max(1)
    }

    /// The share that so many files are. RocksDB rounds down.
    #[allow(clippy::cast_precision_loss)] // they are far too few for that
    pub fn share_of(self, files: u64) -> f64 {
        ((files as f64 + 0.5) / self.files.max(1) as f64).min(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn once_a_third_is_dead_a_merge_moves_a_quarter_or_what_takes_a_second() {
        let one_in = |bytes: u64, percent: u64| 1.0 / Blobs { files: 1, bytes, dead: bytes / 100 * percent }.moved_on();
        assert_eq!([one_in(0, 0), one_in(1 << 20, 33), one_in(30 << 30, 33)], [f64::INFINITY; 3]);
        assert_eq!([one_in(1 << 20, 34), one_in(1 << 30, 99), one_in(2 << 30, 34), one_in(30 << 30, 34)], [4.0, 4.0, 8.0, 128.0]);
    }

    #[test]
    fn a_defragmentation_has_short_rounds_unless_keys_are_many() {
        let round = |bytes, key_bytes| Blobs { files: bytes >> 22, bytes, dead: 0 }.round(key_bytes);
        assert_eq!([round(0, 0), round(8 << 20, 0), round(8 << 30, 1 << 20), round(8 << 30, 4 << 30)], [1, 2, 64, 1024]);
    }
}
