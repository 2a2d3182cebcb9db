//! Counts the keys of ranges, and caches the counts so that paging through a large range takes linear time.
//!
//! Every page of a list reports how many keys remain. Counting them from scratch would scan the list once per page. The content of a
//! revision never changes, so a page's count is that of an earlier page minus the keys in between. A count at another revision is adjusted
//! by the changes in the log. Counting never reads values.

use crate::Result;
use crate::read::Reader;
use crate::recent_range::LOG_ROWS_PER_KEY;
use crate::record::{LogRow, Record, Revision, log_key};
use crate::span::{Bounds, Span};
use crate::table::{Cursor, Table};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::{ControlFlow, RangeInclusive};
use tricorn_proto::etcdserverpb::RangeRequest;

/// Cache capacity. Each list in progress uses two entries.
const MAX_ENTRIES: usize = 256;
/// A range is not cached if its bounds are larger than this.
const MAX_BOUNDS_BYTES: usize = 4 << 10;

/// Recent counts of ranges that exceeded their limit. They are valid for every view of one store.
#[derive(Debug, Default)]
pub struct CountCache(Mutex<VecDeque<CachedCount>>);

#[derive(Debug, Clone, PartialEq)]
struct CachedCount {
    census: KeyCount,
    bounds: Bounds,
    /// Derived from the count of a longer range.
    is_suffix: bool,
    /// Requested at an explicit revision, as the next page will be too.
    is_pinned: bool,
}

impl CountCache {
    /// The shortest cached range that has the same end and starts no later. Prefers the last of `revisions`, and otherwise accepts any of
    /// them. It need not be the previous page, because clients rotate between members.
    fn find_enclosing(&self, request: &RangeRequest, revisions: RangeInclusive<i64>) -> Option<CachedCount> {
        let holds = |CachedCount { census, bounds, is_suffix, is_pinned }: &&CachedCount| {
            let in_time = if *is_suffix && *is_pinned { census.revision == *revisions.end() } else { revisions.contains(&census.revision) };
            in_time && bounds.range_end == request.range_end && bounds.key <= request.key
        };
        let entries = self.0.lock();
        let best = entries
            .iter()
            .filter(holds)
            .max_by_key(|CachedCount { census, bounds, .. }| (census.revision == *revisions.end(), &bounds.key, census.revision));
        best.cloned()
    }

    /// Caches a count in place of its `source`, so that a long list does not evict other lists. The count of the first page is kept.
    fn insert(&self, request: &RangeRequest, census: KeyCount, source: Option<&CachedCount>) {
        if Bounds::size_bytes(request) > MAX_BOUNDS_BYTES {
            return;
        }
        let is_shorter = source.is_some_and(|source| source.bounds.key != request.key);
        let counted = CachedCount { census, bounds: Bounds::of(request), is_suffix: is_shorter, is_pinned: request.revision > 0 };
        let mut entries = self.0.lock();
        if let Some(source) = source.filter(|source| source.is_suffix || !is_shorter) {
            entries.retain(|known| known != source);
        }
        entries.truncate(MAX_ENTRIES - 1);
        entries.push_front(counted);
    }
}

/// The number of keys at a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyCount {
    /// The revision at which the keys were counted.
    pub revision: i64,
    /// The number of keys.
    pub keys: i64,
}

/// How a counting scan continues after a key.
#[derive(Clone, Copy)]
pub(crate) enum AfterKey {
    /// Visit the next key.
    Next,
    /// Visit no more keys, but count this one and the rest.
    Count,
    /// Stop without counting this key or the rest.
    Stop,
}

impl<'v> Reader<'v> {
    /// Uses and fills a count cache.
    #[must_use]
    pub fn with_count_cache(self, counts: &'v CountCache) -> Self {
        Self { counts: Some(counts), ..self }
    }

    /// Counts all keys. Given an `earlier` count of the same store, reads only the log since then, if that is short and not compacted.
    pub fn key_count(&self, earlier: Option<KeyCount>) -> Result<KeyCount> {
        let all = Span::From(&[]);
        let keys = match self.update_count(all, earlier)? {
            Some(keys) => keys,
            None => self.keys_at(all, self.revision)?,
        };
        Ok(KeyCount { revision: self.revision, keys })
    }

    /// Updates an earlier count of a span from the log. `None` if the log is compacted or has more changes than the span had keys.
    fn update_count(&self, span: Span<'_>, earlier: Option<KeyCount>) -> Result<Option<i64>> {
        let Some(earlier) = earlier.filter(|earlier| (self.compacted..=self.revision).contains(&earlier.revision)) else { return Ok(None) };
        Ok(self.gained(span, earlier.revision, earlier.keys)?.map(|gained| earlier.keys + gained))
    }

    /// Calls `visit` for the keys of a Range in order until it stops, and returns the number of keys.
    pub(crate) fn count(&self, request: &RangeRequest, mut visit: impl FnMut(&[u8], Record<'_>) -> Result<AfterKey>) -> Result<i64> {
        let at = self.resolve(request.revision)?;
        let (mut visited, mut rest) = (0, None);
        self.visit(Span::new(&request.key, &request.range_end), at, &mut |key, record| {
            match visit(key, record)? {
                AfterKey::Next => visited += 1,
                AfterKey::Count => {
                    rest = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                AfterKey::Stop => return Ok(ControlFlow::Break(())),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let Some(rest) = rest else { return Ok(visited) };
        if request.range_end.is_empty() {
            return Ok(1);
        }
        let rest = Span::new(&rest, &request.range_end);
        let since = if at == self.revision { self.compacted } else { at };
        let source = self.counts.and_then(|counts| counts.find_enclosing(request, since..=at));
        let known = match &source {
            Some(source) => self.derive_count(source, request, visited, rest)?,
            None => None,
        };
        let keys = known.map_or_else(|| self.keys_at(rest, at).map(|rest| visited + rest), Ok)?;
        if let Some(counts) = self.counts {
            // A running transaction may change more keys at its revision, so cache the count of the revision before.
            let revision = if self.is_writing { at.min(self.revision - 1) } else { at };
            let since = if revision < at { self.gained(Span::new(&request.key, &request.range_end), revision, keys)? } else { Some(0) };
            if let Some(since) = since {
                counts.insert(request, KeyCount { revision, keys: keys - since }, source.as_ref());
            }
        }
        Ok(keys)
    }

    /// Derives a Range's count from that of a longer one by subtracting the keys in front. `visited` keys come before `rest`. `None` if too
    /// much has changed since `source` was counted.
    fn derive_count(&self, source: &CachedCount, request: &RangeRequest, visited: i64, rest: Span<'_>) -> Result<Option<i64>> {
        let (at, front) = (self.resolve(request.revision)?, Span::Until(&source.bounds.key, &request.key));
        let mut in_front = 0;
        if !front.is_empty() {
            // Once the front is longer than a page, either side may be the shorter one. Scan both until one ends.
            let (mut ahead, mut behind) = (self.scan_current(front)?, self.scan_current(rest)?);
            while ahead.row().is_some() {
                self.check_canceled()?;
                if in_front >= visited {
                    if behind.row().is_none() {
                        return Ok(Some(visited + self.keys_then(rest, at, in_front - visited)?));
                    }
                    behind.advance()?;
                }
                ahead.advance()?;
                in_front += 1;
            }
            in_front = self.keys_then(front, at, in_front)?;
        }
        let whole = Span::new(&source.bounds.key, &request.range_end);
        let all = if source.census.revision == at { Some(source.census.keys) } else { self.update_count(whole, Some(source.census))? };
        Ok(all.map(|all| all - in_front))
    }

    fn scan_current(&self, span: Span<'_>) -> Result<Box<dyn Cursor + 'v>> {
        self.view.scan(Table::CURRENT, span.start(), span.end())
    }

    /// How many keys an interval had at a revision.
    fn keys_at(&self, span: Span<'_>, at: i64) -> Result<i64> {
        let (mut cursor, mut now) = (self.scan_current(span)?, 0);
        while cursor.row().is_some() {
            self.check_canceled()?;
            now += 1;
            cursor.advance()?;
        }
        self.keys_then(span, at, now)
    }

    /// How many keys an interval had at a revision, given that it has `now` keys at present.
    fn keys_then(&self, span: Span<'_>, at: i64, now: i64) -> Result<i64> {
        if let Some(gained) = self.gained(span, at, now * LOG_ROWS_PER_KEY)? {
            return Ok(now - gained);
        }
        let mut keys = 0;
        self.visit(span, at, &mut |_, _| {
            keys += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(keys)
    }

    /// The net number of keys that a span gained since revision `at`. `None` if the log has more than `max` changes since.
    fn gained(&self, span: Span<'_>, at: i64, max: i64) -> Result<Option<i64>> {
        if at == self.revision {
            return Ok(Some(0));
        }
        if self.revision - at > max {
            return Ok(None);
        }
        let (mut cursor, mut gained) = (self.view.scan(Table::LOG, &log_key(Revision { main: at + 1, sub: 0 }), None)?, 0);
        for _ in 0..=max {
            let Some((_, row)) = cursor.row() else { return Ok(Some(gained)) };
            self.check_canceled()?;
            let change = LogRow::decode(row)?;
            if span.contains(change.key) {
                gained += i64::from(!change.deleted) - i64::from(change.previous.main > 0);
            }
            cursor.advance()?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::{EmptyView, delete, put, run};
    use crate::{LogPosition, Machine, PendingWrites};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tricorn_proto::etcdserverpb::request_op::Request;
    use tricorn_proto::etcdserverpb::{RequestOp, TxnRequest};
    use tricorn_proto::peer::Command;
    use tricorn_proto::peer::command::Op;

    fn page(key: u8, range_end: u8, limit: i64, revision: i64) -> RangeRequest {
        RangeRequest { key: vec![key].into(), range_end: vec![range_end].into(), limit, revision, ..RangeRequest::default() }
    }

    #[test]
    fn later_page_does_not_scan_the_remaining_keys() {
        let (mut rows, mut machine, counts) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap(), CountCache::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        assert_eq!(Reader::open(&rows).unwrap().with_count_cache(&counts).range(&page(1, 0, 10, 0)).unwrap().count, 100);
        rows.delete(Table::CURRENT, vec![90].into());
        let (reader, third) = (Reader::open(&rows).unwrap(), page(21, 0, 10, 101));
        assert_eq!(reader.range(&third).unwrap().count, 79);
        assert_eq!(reader.with_count_cache(&counts).range(&third).unwrap().count, 80);
    }

    #[test]
    fn page_at_a_later_revision_scans_the_shorter_side() {
        // Key 90 is removed behind the log's back, so only a scan of the remaining keys notices.
        for (first, expected) in [(21, 81), (81, 20)] {
            let (mut rows, mut machine, counts) =
                (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap(), CountCache::default());
            (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
            Reader::open(&rows).unwrap().with_count_cache(&counts).range(&page(1, 0, 2, 0)).unwrap();
            [delete(5), put(200, Vec::new())].into_iter().for_each(|change| run(&mut machine, &mut rows, change));
            rows.delete(Table::CURRENT, vec![90].into());
            assert_eq!(Reader::open(&rows).unwrap().with_count_cache(&counts).range(&page(first, 0, 2, 0)).unwrap().count, expected);
        }
    }

    /// A transaction that counts the range before each change.
    fn counting_txn(changes: Vec<Op>, range: &RangeRequest) -> Op {
        let changes = changes.into_iter().filter_map(|change| match change {
            Op::Put(put) => Some(Request::RequestPut(put)),
            Op::DeleteRange(delete) => Some(Request::RequestDeleteRange(delete)),
            _ => None,
        });
        let requests = changes.flat_map(|change| [Request::RequestRange(range.clone()), change]);
        Op::Txn(TxnRequest { success: requests.map(|request| RequestOp { request: Some(request) }).collect(), ..TxnRequest::default() })
    }

    #[test]
    fn write_txn_caches_the_count_of_the_previous_revision() {
        let counts = CountCache::default();
        let (mut rows, mut machine) = (PendingWrites::new(&EmptyView).with_count_cache(&counts), Machine::load(&EmptyView).unwrap());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        run(&mut machine, &mut rows, counting_txn(vec![delete(1), delete(2)], &page(1, 0, 2, 0)));
        assert_eq!(Vec::from_iter(counts.0.lock().iter().map(|known| known.census)), [KeyCount { revision: 101, keys: 100 }]);
    }

    #[test]
    fn counting_decodes_no_records_even_at_a_past_revision() {
        let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        for change in [delete(50), delete(51), delete(52), put(50, Vec::new()), put(60, Vec::new()), delete(2), put(200, Vec::new())] {
            run(&mut machine, &mut rows, change);
        }
        rows.put(Table::CURRENT, vec![90].into(), "no record".into());
        let reader = Reader::open(&rows).unwrap();
        let counts = [101, 102, 103, 104, 105, 106, 107, 108].map(|revision| reader.range(&page(11, 0, 10, revision)).unwrap().count);
        assert_eq!(counts, [90, 89, 88, 87, 88, 88, 88, 89]);
    }

    #[test]
    fn paginated_list_uses_two_cache_entries() {
        let (mut rows, mut machine, counts) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap(), CountCache::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        for key in 1..100 {
            assert_eq!(
                Reader::open(&rows).unwrap().with_count_cache(&counts).range(&page(key, 0, 1, 101)).unwrap().count,
                101 - i64::from(key)
            );
        }
        assert_eq!(counts.0.lock().len(), 2);
    }

    #[test]
    fn pinned_list_keeps_its_entry_alongside_an_unpinned_one() {
        let (mut rows, mut machine, counts) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap(), CountCache::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        for (key, revision) in [(1, 0), (11, 101), (15, 0)] {
            Reader::open(&rows).unwrap().with_count_cache(&counts).range(&page(key, 0, 10, revision)).unwrap();
            run(&mut machine, &mut rows, put(key, Vec::new()));
        }
        assert_eq!(counts.find_enclosing(&page(21, 0, 10, 101), 101..=101).unwrap().census.keys, 90);
    }

    #[test]
    fn recount_uses_the_log_unless_it_is_compacted() {
        for (compacted, expected) in [(-1, 78), (101, 78), (102, 77)] {
            let (mut rows, mut machine, counts) =
                (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap(), CountCache::default());
            (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
            for key in [1, 11, 21] {
                Reader::open(&rows).unwrap().with_count_cache(&counts).range(&page(key, 80, 10, 0)).unwrap();
            }
            for change in [delete(2), delete(3), delete(90), put(2, Vec::new()), put(4, Vec::new())] {
                run(&mut machine, &mut rows, change);
            }
            // Only a scan of the keys notices this deletion.
            rows.delete(Table::CURRENT, vec![70].into());
            assert_eq!(Reader::new(&rows, 106, compacted).with_count_cache(&counts).range(&page(1, 80, 10, 0)).unwrap().count, expected);
        }
    }

    #[test]
    fn key_count_continues_from_an_earlier_count() {
        let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
        (1..=10).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        let first = Reader::open(&rows).unwrap().key_count(None).unwrap();
        assert_eq!(first, KeyCount { revision: 11, keys: 10 });
        for change in [delete(1), delete(2), put(1, Vec::new()), put(3, Vec::new()), put(20, Vec::new()), put(21, Vec::new())] {
            run(&mut machine, &mut rows, change);
        }
        // Only a scan of the keys finds this one.
        rows.put(Table::CURRENT, vec![90].into(), "no record".into());
        let keys = |compacted, earlier| Reader::new(&rows, 17, compacted).key_count(Some(earlier)).unwrap().keys;
        assert_eq!([keys(-1, first), keys(11, first), keys(12, first)], [11, 11, 12]);
        assert_eq!([keys(-1, KeyCount { revision: 18, ..first }), keys(-1, KeyCount { revision: 3, keys: 2 })], [12, 12]);
    }

    proptest! {
        #[test]
        fn cache_does_not_change_write_responses(
            txns in vec((vec((1..12_u8, 0..3_u8), 0..4), 1..12_u8, prop::sample::select(&[0, 8][..]), 1..3_i64, 0..3_i64), 0..40),
        ) {
            let counts = CountCache::default();
            let mut both = [PendingWrites::new(&EmptyView), PendingWrites::new(&EmptyView).with_count_cache(&counts)].map(|rows| (Machine::load(&EmptyView).unwrap(), rows));
            for (changes, key, range_end, limit, back) in txns {
                let changes = changes.into_iter().map(|(key, what)| if what > 0 { put(key, Vec::new()) } else { delete(key) }).collect();
                let range = page(key, range_end, limit, if back == 0 { 0 } else { both[0].0.revision() - back + 1 });
                let command = Command { op: Some(counting_txn(changes, &range)), ..Command::default() };
                let [plain, counted] = both.each_mut().map(|(machine, rows)| machine.apply(rows, &command, LogPosition { term: 1, index: 1 }).result);
                prop_assert_eq!(plain, counted);
                let reader = Reader::open(&both[1].1).unwrap();
                prop_assert_eq!(reader.with_count_cache(&counts).range(&range), reader.range(&range));
            }
        }

        #[test]
        fn cache_does_not_change_read_responses(
            steps in vec((1..12_u8, any::<bool>(), vec((1..12_u8, prop::sample::select(&[0, 8][..]), 0..4_i64, 0..3_i64, 0..8_u8), 0..8)), 0..40),
        ) {
            let (mut rows, mut machine, counts) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap(), CountCache::default());
            for (key, stays, pages) in steps {
                run(&mut machine, &mut rows, if stays || key % 2 == 0 { put(key, vec![key]) } else { delete(key) });
                let reader = Reader::open(&rows).unwrap();
                for (key, range_end, limit, back, sort) in pages {
                    let plain = page(key, range_end, limit, if back == 0 { 0 } else { reader.revision() - back + 1 });
                    let request = RangeRequest { count_only: sort == 0, min_mod_revision: i64::from(sort == 1) * 5, ..plain };
                    prop_assert_eq!(reader.with_count_cache(&counts).range(&request), reader.range(&request));
                    let all = reader.range(&page(key, range_end, 0, request.revision));
                    prop_assert_eq!(reader.range(&request).map(|some| some.count), all.map(|all| all.count));
                    for bytes in [1, usize::MAX] {
                        prop_assert_eq!(reader.with_count_cache(&counts).page(&request, bytes), reader.page(&request, bytes));
                    }
                }
            }
        }
    }
}
