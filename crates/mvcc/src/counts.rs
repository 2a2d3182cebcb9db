//! How many keys ranges have. They are counted without their values, and those of an earlier revision from what has come and gone since.
//!
//! Each page of a long list says how many keys are left, and whoever counts them anew each time reads the list once for every page. What a
//! revision holds never changes: the count of an earlier page, less the keys since, is that of this one. And who
//! counts the same range again later, or lists it at whatever revision is the newest, reads only what has changed since.

use crate::Result;
use crate::read::Reader;
use crate::recent::CHANGES_A_KEY;
use crate::record::{LogRow, Record, Revision, log_key};
use crate::span::{Ends, Span};
use crate::table::{Cursor, Table};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::{ControlFlow, RangeInclusive};
use tricorn_proto::etcdserverpb::RangeRequest;

/// Counts that are kept: two for each list that is being read, and some to spare.
const KEPT: usize = 256;
/// Bytes of the two ends of a range whose count is kept, at most.
const ENDS_BYTES: usize = 4 << 10;

/// The latest counts of ranges that had more keys than were wanted. They are true of one store, whichever view of it they were taken in.
#[derive(Debug, Default)]
pub struct Counts(Mutex<VecDeque<Counted>>);

#[derive(Debug, Clone, PartialEq)]
struct Counted {
    census: Census,
    ends: Ends,
    /// It has come of the count of a longer range.
    is_rest: bool,
    /// It was asked for by its revision: the next page will be, too.
    is_pinned: bool,
}

impl Counts {
    /// The shortest range that ends as this one does and begins no later: at the last of some `revisions` if there is one, and else at any.
    /// It need not be the page before: clients take members in turns.
    fn around(&self, request: &RangeRequest, revisions: RangeInclusive<i64>) -> Option<Counted> {
        let holds = |Counted { census, ends, is_rest, is_pinned }: &&Counted| {
            let in_time = if *is_rest && *is_pinned { census.revision == *revisions.end() } else { revisions.contains(&census.revision) };
            in_time && ends.range_end == request.range_end && ends.key <= request.key
        };
        let kept = self.0.lock();
        let best = kept
            .iter()
            .filter(holds)
            .max_by_key(|Counted { census, ends, .. }| (census.revision == *revisions.end(), &ends.key, census.revision));
        best.cloned()
    }

    /// Keeps a count in the place of the one that it went by, so that a long list does not push out those of others. That of its first page stays.
    fn keep(&self, request: &RangeRequest, census: Census, source: Option<&Counted>) {
        if Ends::weight(request) > ENDS_BYTES {
            return;
        }
        let is_shorter = source.is_some_and(|source| source.ends.key != request.key);
        let counted = Counted { census, ends: Ends::of(request), is_rest: is_shorter, is_pinned: request.revision > 0 };
        let mut kept = self.0.lock();
        if let Some(source) = source.filter(|source| source.is_rest || !is_shorter) {
            kept.retain(|known| known != source);
        }
        kept.truncate(KEPT - 1);
        kept.push_front(counted);
    }
}

/// How many keys there were.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Census {
    /// When.
    pub revision: i64,
    /// So many.
    pub keys: i64,
}

/// What one who has been shown a key wants.
#[derive(Clone, Copy)]
pub(crate) enum Then {
    /// The next one.
    Next,
    /// Only the number of all.
    Count,
    /// Nothing: neither this key nor those behind it are counted.
    Stop,
}

impl<'v> Reader<'v> {
    /// Goes by what has been counted before, and adds to that.
    #[must_use]
    pub fn counting(self, counts: &'v Counts) -> Self {
        Self { counts: Some(counts), ..self }
    }

    /// How many keys there are. While history reaches back to an `earlier` count of the same store, and is short, that is all that is read.
    pub fn census(&self, earlier: Option<Census>) -> Result<Census> {
        let all = Span::From(&[]);
        let keys = match self.carried(all, earlier)? {
            Some(keys) => keys,
            None => self.keys_at(all, self.revision)?,
        };
        Ok(Census { revision: self.revision, keys })
    }

    /// How many keys a span has now, if history reaches back to an earlier count of it and is no longer than that.
    fn carried(&self, span: Span<'_>, earlier: Option<Census>) -> Result<Option<i64>> {
        let Some(earlier) = earlier.filter(|earlier| (self.compacted..=self.revision).contains(&earlier.revision)) else { return Ok(None) };
        Ok(self.gained(span, earlier.revision, earlier.keys)?.map(|gained| earlier.keys + gained))
    }

    /// Shows `see` the keys of a Range in their order, for as long as it wants them, and counts them.
    pub(crate) fn count(&self, request: &RangeRequest, mut see: impl FnMut(&[u8], Record<'_>) -> Result<Then>) -> Result<i64> {
        let at = self.resolve(request.revision)?;
        let (mut shown, mut rest) = (0, None);
        self.visit(Span::new(&request.key, &request.range_end), at, &mut |key, record| {
            match see(key, record)? {
                Then::Next => shown += 1,
                Then::Count => {
                    rest = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                Then::Stop => return Ok(ControlFlow::Break(())),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let Some(rest) = rest else { return Ok(shown) };
        if request.range_end.is_empty() {
            return Ok(1);
        }
        let rest = Span::new(&rest, &request.range_end);
        let since = if at == self.revision { self.compacted } else { at };
        let source = self.counts.and_then(|counts| counts.around(request, since..=at));
        let known = match &source {
            Some(source) => self.counted_by(source, request, shown, rest)?,
            None => None,
        };
        let keys = known.map_or_else(|| self.keys_at(rest, at).map(|rest| shown + rest), Ok)?;
        if let Some(counts) = self.counts {
            // More may happen at a revision that is being written: what is kept is of the one before.
            let revision = if self.is_writing { at.min(self.revision - 1) } else { at };
            let since = if revision < at { self.gained(Span::new(&request.key, &request.range_end), revision, keys)? } else { Some(0) };
            if let Some(since) = since {
                counts.keep(request, Census { revision, keys: keys - since }, source.as_ref());
            }
        }
        Ok(keys)
    }

    /// The keys of a Range, of which so many were `shown` before its `rest`, as those of a longer one less the keys in front. None where
    /// too much has changed since that was counted.
    fn counted_by(&self, source: &Counted, request: &RangeRequest, shown: i64, rest: Span<'_>) -> Result<Option<i64>> {
        let (at, front) = (self.resolve(request.revision)?, Span::Until(&source.ends.key, &request.key));
        let mut in_front = 0;
        if !front.is_empty() {
            // Nobody knows whether the front is shorter than the rest, once it is longer than a page: both are walked until one ends.
            let (mut ahead, mut behind) = (self.walk(front)?, self.walk(rest)?);
            while ahead.row().is_some() {
                self.still_wanted()?;
                if in_front >= shown {
                    if behind.row().is_none() {
                        return Ok(Some(shown + self.keys_then(rest, at, in_front - shown)?));
                    }
                    behind.advance()?;
                }
                ahead.advance()?;
                in_front += 1;
            }
            in_front = self.keys_then(front, at, in_front)?;
        }
        let whole = Span::new(&source.ends.key, &request.range_end);
        let all = if source.census.revision == at { Some(source.census.keys) } else { self.carried(whole, Some(source.census))? };
        Ok(all.map(|all| all - in_front))
    }

    fn walk(&self, span: Span<'_>) -> Result<Box<dyn Cursor + 'v>> {
        self.view.scan(Table::CURRENT, span.start(), span.end())
    }

    /// How many keys an interval had at a revision.
    fn keys_at(&self, span: Span<'_>, at: i64) -> Result<i64> {
        let (mut cursor, mut now) = (self.walk(span)?, 0);
        while cursor.row().is_some() {
            self.still_wanted()?;
            now += 1;
            cursor.advance()?;
        }
        self.keys_then(span, at, now)
    }

    /// The same of one that has so many `now`.
    fn keys_then(&self, span: Span<'_>, at: i64, now: i64) -> Result<i64> {
        if let Some(gained) = self.gained(span, at, now * CHANGES_A_KEY)? {
            return Ok(now - gained);
        }
        let mut keys = 0;
        self.visit(span, at, &mut |_, _| {
            keys += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(keys)
    }

    /// How many more keys a span has than it had at a revision, unless more than `most` changes have been made since.
    fn gained(&self, span: Span<'_>, at: i64, most: i64) -> Result<Option<i64>> {
        if at == self.revision {
            return Ok(Some(0));
        }
        if self.revision - at > most {
            return Ok(None);
        }
        let (mut cursor, mut gained) = (self.view.scan(Table::LOG, &log_key(Revision { main: at + 1, sub: 0 }), None)?, 0);
        for _ in 0..=most {
            let Some((_, row)) = cursor.row() else { return Ok(Some(gained)) };
            self.still_wanted()?;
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
    use crate::tests::{Nothing, delete, put, run};
    use crate::{Machine, Pending, Place};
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
    fn a_later_page_does_not_read_what_lies_behind_it() {
        let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        assert_eq!(Reader::open(&rows).unwrap().counting(&counts).range(&page(1, 0, 10, 0)).unwrap().count, 100);
        rows.delete(Table::CURRENT, vec![90].into());
        let (reader, third) = (Reader::open(&rows).unwrap(), page(21, 0, 10, 101));
        assert_eq!(reader.range(&third).unwrap().count, 79);
        assert_eq!(reader.counting(&counts).range(&third).unwrap().count, 80);
    }

    #[test]
    fn a_page_of_a_later_revision_reads_the_keys_before_it_or_those_behind_whichever_are_fewer() {
        // Only who reads the keys behind misses the key 90.
        for (first, expected) in [(21, 81), (81, 20)] {
            let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
            (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
            Reader::open(&rows).unwrap().counting(&counts).range(&page(1, 0, 2, 0)).unwrap();
            [delete(5), put(200, Vec::new())].into_iter().for_each(|change| run(&mut machine, &mut rows, change));
            rows.delete(Table::CURRENT, vec![90].into());
            assert_eq!(Reader::open(&rows).unwrap().counting(&counts).range(&page(first, 0, 2, 0)).unwrap().count, expected);
        }
    }

    /// Counts, changes keys, and counts again, in one transaction.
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
    fn a_transaction_that_writes_keeps_the_count_of_the_revision_before_it() {
        let counts = Counts::default();
        let (mut rows, mut machine) = (Pending::new(&Nothing).counting(&counts), Machine::load(&Nothing).unwrap());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        run(&mut machine, &mut rows, counting_txn(vec![delete(1), delete(2)], &page(1, 0, 2, 0)));
        assert_eq!(Vec::from_iter(counts.0.lock().iter().map(|known| known.census)), [Census { revision: 101, keys: 100 }]);
    }

    #[test]
    fn keys_are_counted_without_their_records_also_as_they_were_a_while_ago() {
        let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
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
    fn a_list_has_two_counts_however_long_it_is() {
        let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        for key in 1..100 {
            assert_eq!(Reader::open(&rows).unwrap().counting(&counts).range(&page(key, 0, 1, 101)).unwrap().count, 101 - i64::from(key));
        }
        assert_eq!(counts.0.lock().len(), 2);
    }

    #[test]
    fn a_list_at_one_revision_keeps_its_place_beside_one_at_the_newest() {
        let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        for (key, revision) in [(1, 0), (11, 101), (15, 0)] {
            Reader::open(&rows).unwrap().counting(&counts).range(&page(key, 0, 10, revision)).unwrap();
            run(&mut machine, &mut rows, put(key, Vec::new()));
        }
        assert_eq!(counts.around(&page(21, 0, 10, 101), 101..=101).unwrap().census.keys, 90);
    }

    #[test]
    fn a_range_that_is_counted_again_is_not_read_again_unless_its_history_is_gone() {
        for (compacted, expected) in [(-1, 78), (101, 78), (102, 77)] {
            let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
            (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
            for key in [1, 11, 21] {
                Reader::open(&rows).unwrap().counting(&counts).range(&page(key, 80, 10, 0)).unwrap();
            }
            for change in [delete(2), delete(3), delete(90), put(2, Vec::new()), put(4, Vec::new())] {
                run(&mut machine, &mut rows, change);
            }
            // Only who reads the keys misses this one.
            rows.delete(Table::CURRENT, vec![70].into());
            assert_eq!(Reader::new(&rows, 106, compacted).counting(&counts).range(&page(1, 80, 10, 0)).unwrap().count, expected);
        }
    }

    #[test]
    fn a_census_reads_no_key_while_it_can_go_on_from_an_earlier_one() {
        let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
        (1..=10).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        let first = Reader::open(&rows).unwrap().census(None).unwrap();
        assert_eq!(first, Census { revision: 11, keys: 10 });
        for change in [delete(1), delete(2), put(1, Vec::new()), put(3, Vec::new()), put(20, Vec::new()), put(21, Vec::new())] {
            run(&mut machine, &mut rows, change);
        }
        // Only who reads the keys finds this one.
        rows.put(Table::CURRENT, vec![90].into(), "no record".into());
        let keys = |compacted, earlier| Reader::new(&rows, 17, compacted).census(Some(earlier)).unwrap().keys;
        assert_eq!([keys(-1, first), keys(11, first), keys(12, first)], [11, 11, 12]);
        assert_eq!([keys(-1, Census { revision: 18, ..first }), keys(-1, Census { revision: 3, keys: 2 })], [12, 12]);
    }

    proptest! {
        #[test]
        fn what_has_been_counted_before_changes_no_answer_of_a_write(
            txns in vec((vec((1..12_u8, 0..3_u8), 0..4), 1..12_u8, prop::sample::select(&[0, 8][..]), 1..3_i64, 0..3_i64), 0..40),
        ) {
            let counts = Counts::default();
            let mut both = [Pending::new(&Nothing), Pending::new(&Nothing).counting(&counts)].map(|rows| (Machine::load(&Nothing).unwrap(), rows));
            for (changes, key, range_end, limit, back) in txns {
                let changes = changes.into_iter().map(|(key, what)| if what > 0 { put(key, Vec::new()) } else { delete(key) }).collect();
                let range = page(key, range_end, limit, if back == 0 { 0 } else { both[0].0.revision() - back + 1 });
                let command = Command { op: Some(counting_txn(changes, &range)), ..Command::default() };
                let [plain, counted] = both.each_mut().map(|(machine, rows)| machine.apply(rows, &command, Place { term: 1, index: 1 }).answer);
                prop_assert_eq!(plain, counted);
                let reader = Reader::open(&both[1].1).unwrap();
                prop_assert_eq!(reader.counting(&counts).range(&range), reader.range(&range));
            }
        }

        #[test]
        fn what_has_been_counted_before_changes_no_answer(
            steps in vec((1..12_u8, any::<bool>(), vec((1..12_u8, prop::sample::select(&[0, 8][..]), 0..4_i64, 0..3_i64, 0..8_u8), 0..8)), 0..40),
        ) {
            let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
            for (key, stays, pages) in steps {
                run(&mut machine, &mut rows, if stays || key % 2 == 0 { put(key, vec![key]) } else { delete(key) });
                let reader = Reader::open(&rows).unwrap();
                for (key, range_end, limit, back, sort) in pages {
                    let plain = page(key, range_end, limit, if back == 0 { 0 } else { reader.revision() - back + 1 });
                    let request = RangeRequest { count_only: sort == 0, min_mod_revision: i64::from(sort == 1) * 5, ..plain };
                    prop_assert_eq!(reader.counting(&counts).range(&request), reader.range(&request));
                    let all = reader.range(&page(key, range_end, 0, request.revision));
                    prop_assert_eq!(reader.range(&request).map(|some| some.count), all.map(|all| all.count));
                    for bytes in [1, usize::MAX] {
                        prop_assert_eq!(reader.counting(&counts).page(&request, bytes), reader.page(&request, bytes));
                    }
                }
            }
        }
    }
}
