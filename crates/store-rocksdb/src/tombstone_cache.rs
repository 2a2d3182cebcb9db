//! Caches key ranges that hold only tombstones, so that scans can skip them.
//!
//! Locks, elections and queues create a key, read the first key of its prefix and delete it. Without this cache every such read would cross
//! all tombstones that RocksDB has not compacted yet. RocksDB's own remedy, converting them to range tombstones, is experimental and makes
//! readers write deletions, so a mistake would lose keys for good. This cache is in memory only.
//!
//! Readers add the empty ranges that they find, and each put is cut out of the ranges before it is written. Time is measured in RocksDB
//! sequence numbers: a snapshot sees all writes that started before its sequence number.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

/// Above this the cache is cleared. Ranges that matter are soon found again.
const MAX_RANGES: usize = 1024;
/// Puts tracked for readers in progress. A reader whose snapshot has missed more cannot add a range.
const MAX_TRACKED_PUTS: usize = 1024;
/// The cache is switched off after this many puts without a reader using it, because it makes writes more expensive.
const MAX_UNUSED_PUTS: usize = 64 << 10;
/// Longer keys are not tracked.
const MAX_KEY_BYTES: usize = 1024;
/// Stands for the end of a column family. Any greater key is too long to be tracked.
pub(super) const END_OF_TABLE: &[u8] = &[0xFF; MAX_KEY_BYTES];

/// The known empty ranges of one column family.
#[derive(Debug, Default)]
pub(super) struct TombstoneCache {
    /// Disjoint ranges: start => (end, sequence number since which the range is empty).
    ranges: BTreeMap<Bytes, (Bytes, u64)>,
    /// The latest puts, each with the sequence number at which its write started. `None` until a reader has found an empty range.
    puts: Option<VecDeque<(u64, Bytes)>>,
    /// For snapshots from this sequence number on, `puts` has every put that they do not see.
    complete_from: u64,
    /// Puts since a reader last reported an empty range.
    unused: usize,
}

impl TombstoneCache {
    /// Records the keys of a write that starts at sequence number `now`. The caller must exclude other writes until it is done.
    pub fn record_puts<'a>(&mut self, now: u64, keys: impl Iterator<Item = &'a Bytes>) {
        for key in keys {
            let Some(puts) = self.puts.as_mut().filter(|_| key.len() <= MAX_KEY_BYTES && self.unused < MAX_UNUSED_PUTS) else {
                *self = Self { complete_from: now + 1, ..Self::default() };
                return;
            };
            if let Some((forgotten, _)) = (puts.len() == MAX_TRACKED_PUTS).then(|| puts.pop_front()).flatten() {
                self.complete_from = forgotten + 1;
            }
            self.unused += 1;
            // Copy the key, which may be a slice of a larger buffer.
            puts.push_back((now, Bytes::copy_from_slice(key)));
            cut_key(&mut self.ranges, key);
            self.enforce_limit();
        }
    }

    /// The first range that ends after `key` and is known to be empty in the snapshot at `sequence`.
    pub fn next_empty(&self, key: &[u8], sequence: u64) -> Option<Range<Bytes>> {
        let around = self.ranges.range::<[u8], _>((Unbounded, Included(key))).next_back();
        let mut all = around.into_iter().chain(self.ranges.range::<[u8], _>((Excluded(key), Unbounded)));
        all.find(|(_, (end, since))| **end > *key && *since <= sequence).map(|(start, (end, _))| start.clone()..end.clone())
    }

    /// Records that the snapshot at `sequence` has no key in `start..end`.
    pub fn record_empty(&mut self, start: &[u8], end: &[u8], sequence: u64) {
        // Recording a known range again would hide it from older snapshots.
        let is_known = self.next_empty(start, sequence).is_some_and(|range| *range.start <= *start && *end <= *range.end);
        self.unused = 0;
        let puts = self.puts.get_or_insert_default();
        if is_known || sequence < self.complete_from || start >= end || start.len().max(end.len()) > MAX_KEY_BYTES + 1 {
            return;
        }
        cut(&mut self.ranges, start, end);
        self.ranges.insert(Bytes::copy_from_slice(start), (Bytes::copy_from_slice(end), sequence));
        for (_, key) in puts.iter().rev().take_while(|(started, _)| *started >= sequence) {
            cut_key(&mut self.ranges, key);
        }
        self.enforce_limit();
    }

    fn enforce_limit(&mut self) {
        if self.ranges.len() > MAX_RANGES {
            self.ranges.clear();
        }
    }
}

fn cut_key(ranges: &mut BTreeMap<Bytes, (Bytes, u64)>, key: &[u8]) {
    if ranges.range::<[u8], _>((Unbounded, Included(key))).next_back().is_some_and(|(_, (end, _))| **end > *key) {
        cut(ranges, key, &[key, &[0]].concat());
    }
}

/// Removes `start..end` from all ranges.
fn cut(ranges: &mut BTreeMap<Bytes, (Bytes, u64)>, start: &[u8], end: &[u8]) {
    let hit = ranges.range::<[u8], _>((Unbounded, Excluded(end))).rev().take_while(|(_, (until, _))| **until > *start);
    for (from, (until, since)) in Vec::from_iter(hit.map(|(from, delay)| (from.clone(), delay.clone()))) {
        ranges.remove(&from);
        if *from < *start {
            ranges.insert(from, (Bytes::copy_from_slice(start), since));
        }
        if *until > *end {
            ranges.insert(Bytes::copy_from_slice(end), (until, since));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn key(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn put_splits_an_empty_range_even_if_the_reader_missed_it() {
        let mut cache = TombstoneCache::default();
        cache.record_empty(b"a", b"m", 5);
        assert_eq!([4, 5].map(|sequence| cache.next_empty(b"c", sequence)), [None, Some(key("a")..key("m"))]);
        cache.record_puts(5, [key("e"), key("t")].iter());
        cache.record_empty(b"p", b"z", 5);
        let from = |first: &str| cache.next_empty(first.as_bytes(), 7).map(|range| [range.start, range.end]);
        let expected = [["a", "e"], ["e\0", "m"], ["p", "t"], ["t\0", "z"]].map(|range| Some(range.map(key)));
        assert_eq!(["", "e", "m", "t"].map(from), expected);
        cache.record_empty(b"a", b"z", 9);
        assert_eq!(cache.ranges.len(), 1);
    }

    #[test]
    fn range_is_not_cached_if_the_reader_missed_untracked_puts() {
        let long = Bytes::from(vec![b'x'; MAX_KEY_BYTES + 1]);
        for (is_wanted, keys, is_kept) in [
            (true, vec![key("x"); MAX_TRACKED_PUTS], true),
            (true, vec![key("x"); MAX_TRACKED_PUTS + 1], false),
            (true, vec![long], false),
            (false, vec![key("x")], false),
        ] {
            let mut cache = TombstoneCache { puts: is_wanted.then(VecDeque::new), ..TombstoneCache::default() };
            cache.record_puts(5, keys.iter());
            cache.record_empty(b"a", b"m", 5);
            assert_eq!(cache.next_empty(b"", 9).is_some(), is_kept);
        }
    }

    #[test]
    fn cache_is_bounded_and_cleared_when_unused() {
        let mut cache = TombstoneCache::default();
        cache.record_empty(b"", END_OF_TABLE, 0);
        cache.record_puts(0, Vec::from_iter((0..MAX_RANGES * 2).map(|number| key(&number.to_string()))).iter());
        assert!(cache.ranges.len() <= MAX_RANGES && cache.puts.is_some());
        cache.record_puts(1, std::iter::repeat_n(&key("x"), MAX_UNUSED_PUTS));
        assert!(cache.puts.is_none());
    }

    proptest! {
        /// Each step puts or deletes a key, and then a slightly older snapshot reports the empty range after another key.
        #[test]
        fn cached_range_never_hides_a_live_key(
            steps in vec((vec(0..3_u8, 0..3), any::<bool>(), vec(0..3_u8, 0..3), 0..4_usize), 0..60),
        ) {
            let (mut cache, mut snapshots) = (TombstoneCache::default(), vec![BTreeSet::<Bytes>::new()]);
            for (written, is_put, from, ago) in steps {
                let (now, written, from) = (snapshots.len() - 1, Bytes::from(written), Bytes::from(from));
                let mut keys = snapshots[now].clone();
                cache.record_puts(now as u64, is_put.then_some(&written).into_iter());
                if is_put { keys.insert(written) } else { keys.remove(&written) };
                snapshots.push(keys);
                let then = (now + 1).saturating_sub(ago);
                cache.record_empty(&from, snapshots[then].range(from.clone()..).next().map_or(END_OF_TABLE, |key| key), then as u64);
                for (sequence, keys) in (0..).zip(&snapshots) {
                    for key in keys {
                        prop_assert!(cache.next_empty(key, sequence).is_none_or(|range| range.start > key), "{key:?} at {sequence}: {cache:?}");
                    }
                }
            }
        }
    }
}
