//! How many large values are moved on while their keys are merged, so that the files in which they lie can go.
//!
//! RocksDB knows one rule for it: each merge copies what lives in the oldest files, a fixed share of them, whether anything in them is dead or
//! not. With gigabytes of values a merge then takes minutes and gains nothing. So the share follows from how much is dead.

/// Up to so many bytes it is not worth a thought: a merge is over in a second, whatever it moves.
const LITTLE: u64 = 256 << 20;
/// The share of the files that is moved on at most, and while they are few.
const MOST_MOVED: f64 = 0.25;
/// Twentieths of all bytes that may be dead before anything is moved, and from which on most is. Each in between doubles the share.
const DEAD_TWENTIETHS: (u64, u64) = (4, 10);
/// A defragmentation leaves values alone of which less than one in so many bytes is dead.
const WORTH_IT: u64 = 32;

/// The files of a table's large values.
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
        let (least, most) = DEAD_TWENTIETHS;
        match self.dead * 20 / self.bytes.max(1) {
            _ if self.bytes <= LITTLE => MOST_MOVED,
            dead if dead < least => 0.0,
            dead => MOST_MOVED / f64::from(1 << most.saturating_sub(dead)),
        }
    }

    /// Whether a defragmentation gains anything by moving them.
    pub fn are_worth_moving(self) -> bool {
        self.dead > self.bytes / WORTH_IT
    }

    /// Files that it empties in one round. Nothing else is merged meanwhile, so they are few; but each round writes all `key_bytes` anew, and
    /// that shall not be the greater part of the work.
    pub fn round(self, key_bytes: u64) -> u64 {
        self.files.div_ceil(self.bytes.div_ceil(key_bytes.max(LITTLE)).max(1)).max(1)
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
    fn the_more_is_dead_the_more_is_moved() {
        let one_in = |bytes: u64, percent: u64| 1.0 / Blobs { files: 1, bytes, dead: bytes / 100 * percent }.moved_on();
        let large = [0, 19, 21, 26, 49, 51, 99].map(|percent| one_in(30 << 30, percent));
        assert_eq!(large, [f64::INFINITY, f64::INFINITY, 256.0, 128.0, 8.0, 4.0, 4.0]);
        assert_eq!([one_in(0, 0), one_in(LITTLE, 0), one_in(LITTLE, 30)], [4.0; 3]);
    }

    #[test]
    fn a_defragmentation_has_short_rounds_unless_keys_are_many() {
        let round = |bytes, key_bytes| Blobs { files: bytes >> 22, bytes, dead: 0 }.round(key_bytes);
        assert_eq!([round(0, 0), round(8 << 20, 0), round(8 << 30, 1 << 20), round(8 << 30, 4 << 30)], [1, 2, 64, 1024]);
    }
}
