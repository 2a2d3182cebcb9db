//! Stretches of a table in which no key lives, so that a range need not go through all that have died there
//! (`docs/decisions/0042-ranges-jump-over-deleted-keys.md`).
//!
//! Readers find them, and each put is cut out of them before it is written. Moments are RocksDB's sequence numbers: a view shows all
//! writes that began before its moment.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

/// Where there are more, all are forgotten: those that matter are found again.
const MOST: usize = 1024;
/// Puts that are remembered for readers that are under way. One that has missed more has found nothing for others.
const PUTS: usize = 1024;
/// After so many puts in which no reader has needed any, they are forgotten: writes are cheaper without them.
const UNUSED: usize = 64 << 10;
/// Nothing is kept of a longer key.
const KEY_BYTES: usize = 1024;
/// Stands for the end of a table. The keys behind it are too long to be kept.
pub(super) const FAR: &[u8] = &[0xFF; KEY_BYTES];

/// What is known of one table.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// By their starts: their ends, and from which moment on they have been empty. None overlap.
    known: BTreeMap<Bytes, (Bytes, u64)>,
    /// The last keys that were put, each with the moment at which its write began. None until a reader has found a gap.
    puts: Option<VecDeque<(u64, Bytes)>>,
    /// A view of this moment or a later one has missed no other put.
    complete_from: u64,
    /// Puts since a reader has last told of one.
    unused: usize,
}

impl Gaps {
    /// Hears of keys that are put by a write which begins `now`. No other write may be under way until it has ended.
    pub fn put<'a>(&mut self, now: u64, keys: impl Iterator<Item = &'a Bytes>) {
        for key in keys {
            let Some(puts) = self.puts.as_mut().filter(|_| key.len() <= KEY_BYTES && self.unused < UNUSED) else {
                *self = Self { complete_from: now + 1, ..Self::default() };
                return;
            };
            if let Some((forgotten, _)) = (puts.len() == PUTS).then(|| puts.pop_front()).flatten() {
                self.complete_from = forgotten + 1;
            }
            self.unused += 1;
            // It may be a part of a larger buffer.
            puts.push_back((now, Bytes::copy_from_slice(key)));
            cut_key(&mut self.known, key);
            self.bound();
        }
    }

    /// The first gap that ends behind `key`, of those that a view of this moment has.
    pub fn next(&self, key: &[u8], moment: u64) -> Option<Range<Bytes>> {
        let around = self.known.range::<[u8], _>((Unbounded, Included(key))).next_back();
        let mut all = around.into_iter().chain(self.known.range::<[u8], _>((Excluded(key), Unbounded)));
        all.find(|(_, (end, since))| **end > *key && *since <= moment).map(|(start, (end, _))| start.clone()..end.clone())
    }

    /// Hears that a view of some moment has no key from `start` up to `end`.
    pub fn found(&mut self, start: &[u8], end: &[u8], moment: u64) {
        // Noted anew, it would be of no use to earlier views.
        let is_known = self.next(start, moment).is_some_and(|gap| *gap.start <= *start && *end <= *gap.end);
        self.unused = 0;
        let puts = self.puts.get_or_insert_default();
        if is_known || moment < self.complete_from || start >= end || start.len().max(end.len()) > KEY_BYTES + 1 {
            return;
        }
        cut(&mut self.known, start, end);
        self.known.insert(Bytes::copy_from_slice(start), (Bytes::copy_from_slice(end), moment));
        for (_, key) in puts.iter().rev().take_while(|(begun, _)| *begun >= moment) {
            cut_key(&mut self.known, key);
        }
        self.bound();
    }

    fn bound(&mut self) {
        if self.known.len() > MOST {
            self.known.clear();
        }
    }
}

fn cut_key(known: &mut BTreeMap<Bytes, (Bytes, u64)>, key: &[u8]) {
    if known.range::<[u8], _>((Unbounded, Included(key))).next_back().is_some_and(|(_, (end, _))| **end > *key) {
        cut(known, key, &[key, &[0]].concat());
    }
}

/// Leaves of all gaps what lies before `start`, and from `end` on.
fn cut(known: &mut BTreeMap<Bytes, (Bytes, u64)>, start: &[u8], end: &[u8]) {
    let hit = known.range::<[u8], _>((Unbounded, Excluded(end))).rev().take_while(|(_, (until, _))| **until > *start);
    for (from, (until, since)) in Vec::from_iter(hit.map(|(from, rest)| (from.clone(), rest.clone()))) {
        known.remove(&from);
        if *from < *start {
            known.insert(from, (Bytes::copy_from_slice(start), since));
        }
        if *until > *end {
            known.insert(Bytes::copy_from_slice(end), (until, since));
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
    fn a_gap_is_parted_by_a_put_also_by_one_that_its_finder_has_missed() {
        let mut gaps = Gaps::default();
        gaps.found(b"a", b"m", 5);
        assert_eq!([4, 5].map(|moment| gaps.next(b"c", moment)), [None, Some(key("a")..key("m"))]);
        gaps.put(5, [key("e"), key("t")].iter());
        gaps.found(b"p", b"z", 5);
        let from = |first: &str| gaps.next(first.as_bytes(), 7).map(|gap| [gap.start, gap.end]);
        let expected = [["a", "e"], ["e\0", "m"], ["p", "t"], ["t\0", "z"]].map(|gap| Some(gap.map(key)));
        assert_eq!(["", "e", "m", "t"].map(from), expected);
        gaps.found(b"a", b"z", 9);
        assert_eq!(gaps.known.len(), 1);
    }

    #[test]
    fn who_has_missed_puts_that_are_not_remembered_has_found_nothing() {
        let long = Bytes::from(vec![b'x'; KEY_BYTES + 1]);
        for (is_wanted, keys, is_kept) in [
            (true, vec![key("x"); PUTS], true),
            (true, vec![key("x"); PUTS + 1], false),
            (true, vec![long], false),
            (false, vec![key("x")], false),
        ] {
            let mut gaps = Gaps { puts: is_wanted.then(VecDeque::new), ..Gaps::default() };
            gaps.put(5, keys.iter());
            gaps.found(b"a", b"m", 5);
            assert_eq!(gaps.next(b"", 9).is_some(), is_kept);
        }
    }

    #[test]
    fn they_stay_few_and_go_when_nobody_needs_them() {
        let mut gaps = Gaps::default();
        gaps.found(b"", FAR, 0);
        gaps.put(0, Vec::from_iter((0..MOST * 2).map(|number| key(&number.to_string()))).iter());
        assert!(gaps.known.len() <= MOST && gaps.puts.is_some());
        gaps.put(1, std::iter::repeat_n(&key("x"), UNUSED));
        assert!(gaps.puts.is_none());
    }

    proptest! {
        /// In each step a key is put or deleted, and a view of some moments ago finds the gap behind another.
        #[test]
        fn no_view_is_told_of_a_gap_in_which_it_has_a_key(
            steps in vec((vec(0..3_u8, 0..3), any::<bool>(), vec(0..3_u8, 0..3), 0..4_usize), 0..60),
        ) {
            let (mut gaps, mut moments) = (Gaps::default(), vec![BTreeSet::<Bytes>::new()]);
            for (written, is_put, from, ago) in steps {
                let (now, written, from) = (moments.len() - 1, Bytes::from(written), Bytes::from(from));
                let mut keys = moments[now].clone();
                gaps.put(now as u64, is_put.then_some(&written).into_iter());
                if is_put { keys.insert(written) } else { keys.remove(&written) };
                moments.push(keys);
                let then = (now + 1).saturating_sub(ago);
                gaps.found(&from, moments[then].range(from.clone()..).next().map_or(FAR, |key| key), then as u64);
                for (moment, keys) in (0..).zip(&moments) {
                    for key in keys {
                        prop_assert!(gaps.next(key, moment).is_none_or(|gap| gap.start > key), "{key:?} at {moment}: {gaps:?}");
                    }
                }
            }
        }
    }
}
