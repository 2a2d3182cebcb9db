//! When readers have a table merged: once they have lost about as much time among its versions as it takes to be rid of them.
//!
//! RocksDB merges by what is written. When writing stops, up to four files and a buffer hold versions of the same keys, and every range goes
//! through all of them from then on. Its own remedy (`memtable_op_scan_flush_trigger`) does not count overwritten rows, and the counters that do
//! are not compiled in. So the loss is guessed: what has been read, times the share of the table that has been written since the last such merge.
//! Where that is wrong, because the keys were new or are not those that are read, the merge still is a small part of the work that led to it.

use std::time::Duration;

/// Rows that are read between two thoughts of it: about as much work as writing out a full buffer.
pub(super) const STEP: u64 = 100_000;
/// Merging a row takes as long as passing so many.
const ROW_PRICE: u64 = 4;
/// Merging so many bytes takes as long as passing a row.
const BYTES_A_ROW: u64 = 128;
/// A larger table is left alone: nothing else would be merged for seconds.
const MOST_BYTES: u64 = 256 << 20;
/// Each merge writes out the buffers of all tables, however little is in them. So many small files must not come faster than they are merged...
const REST: Duration = Duration::from_secs(5);
/// ...and none comes while so many wait, well before writes are slowed down for them.
const MOST_WAITING: u64 = 20;

/// How things stand with a table.
#[derive(Debug, Clone, Copy)]
pub(super) struct Litter {
    /// How long ago readers last had it merged, if ever.
    pub since: Option<Duration>,
    /// Rows that ranges have read since.
    pub read: u64,
    /// Rows that have been written since.
    pub written: u64,
    /// Its rows with their versions, about.
    pub rows: u64,
    /// Its bytes.
    pub bytes: u64,
    /// The most files of any table that wait to be merged.
    pub waiting: u64,
}

impl Litter {
    pub fn is_worth_merging(self) -> bool {
        let rows = self.rows.max(1);
        let loss = self.read.saturating_mul(self.written.min(rows)) / rows;
        let price = STEP.max(rows.saturating_mul(ROW_PRICE)).max(self.bytes / BYTES_A_ROW);
        loss >= price && self.bytes <= MOST_BYTES && self.waiting < MOST_WAITING && self.since.is_none_or(|since| since >= REST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_must_have_been_paid_for_and_must_be_in_nobodys_way() {
        let due = Litter { since: None, read: 200_000, written: 40_000, rows: 40_000, bytes: 12 << 20, waiting: 16 };
        for (litter, is_worth_it) in [
            (due, true),
            (Litter { read: 100_000, written: u64::MAX, ..due }, false),
            (Litter { read: u64::MAX, written: 0, ..due }, false),
            (Litter { written: 400, ..due }, false),
            (Litter { read: 20_000_000, written: 400, ..due }, true),
            (Litter { read: 50_000, rows: 10, bytes: 1000, ..due }, false),
            (Litter { bytes: 100 << 20, ..due }, false),
            (Litter { read: 1_000_000, bytes: 100 << 20, ..due }, true),
            (Litter { read: u64::MAX, bytes: 1 << 30, ..due }, false),
            (Litter { waiting: 20, ..due }, false),
            (Litter { since: Some(Duration::from_secs(1)), ..due }, false),
            (Litter { since: Some(Duration::from_secs(5)), ..due }, true),
        ] {
            assert_eq!(litter.is_worth_merging(), is_worth_it, "{litter:?}");
        }
    }
}
