//! Limits how far a follower's log may run ahead of apply. openraft reads committed entries into memory a thousand at a time, whatever
//! their size, so a returning member would otherwise hold everything that it has missed.

use std::collections::VecDeque;
use std::time::Duration;

/// The granularity at which received bytes are tracked.
const SEGMENT_BYTES: usize = 1 << 20;
/// Segments that may be committed but not applied.
const MAX_UNAPPLIED_SEGMENTS: usize = 16;
/// The longest wait for apply in one segment: a quorum may need this log.
pub(crate) const APPLY_WAIT_TIMEOUT: Duration = Duration::from_millis(250);

/// The backpressure state of one replication stream.
#[derive(Default)]
pub(crate) struct ApplyBackpressure {
    /// The last index of each recent segment.
    segments: VecDeque<u64>,
    /// Bytes received since the last segment.
    bytes: usize,
}

impl ApplyBackpressure {
    /// Records `bytes` of entries that end at `last`. If they complete a segment, returns the index that should be applied first.
    pub fn note(&mut self, last: u64, bytes: usize) -> Option<u64> {
        self.bytes += bytes;
        self.segments.extend(std::iter::repeat_n(last, self.bytes / SEGMENT_BYTES));
        self.bytes %= SEGMENT_BYTES;
        self.segments.drain(..self.segments.len().saturating_sub(MAX_UNAPPLIED_SEGMENTS)).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_segment_waits_for_the_one_that_leaves_the_window() {
        let mut backpressure = ApplyBackpressure::default();
        assert!((1..).take(MAX_UNAPPLIED_SEGMENTS).all(|last| backpressure.note(last, SEGMENT_BYTES).is_none()));
        let due = [(100, SEGMENT_BYTES / 2), (101, SEGMENT_BYTES / 2), (102, 1), (103, SEGMENT_BYTES * 3)]
            .map(|(last, bytes)| backpressure.note(last, bytes));
        assert_eq!(due, [None, Some(1), None, Some(4)]);
    }
}
