//! How many keys ranges had. Each page of a long list says how many keys are left, and whoever counts them anew each time reads the list
//! once for every page. What a revision holds never changes: the count of an earlier page, less the keys since, is that of this one.

use crate::Result;
use crate::read::Reader;
use crate::record::Record;
use crate::span::{Ends, Span};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use tricorn_proto::etcdserverpb::RangeRequest;

/// Counts that are kept: one for each list that is being read, and some to spare.
const KEPT: usize = 256;
/// Bytes of the two ends of a range whose count is kept, at most.
const ENDS_BYTES: usize = 4 << 10;

/// The latest counts of ranges that had more keys than were wanted. They are true of one store, whichever view of it they were taken in.
#[derive(Debug, Default)]
pub struct Counts(Mutex<VecDeque<Counted>>);

#[derive(Debug, Clone, PartialEq)]
struct Counted {
    revision: i64,
    ends: Ends,
    keys: i64,
}

impl Counts {
    /// The shortest range that ends as this one does and begins no later. It need not be the page before: clients take members in turns.
    fn around(&self, request: &RangeRequest, revision: i64) -> Option<Counted> {
        let holds =
            |known: &&Counted| known.revision == revision && known.ends.range_end == request.range_end && known.ends.key <= request.key;
        self.0.lock().iter().filter(holds).max_by_key(|known| &known.ends.key).cloned()
    }

    /// Keeps a count in the place of the one that it went by, so that a long list does not push out those of others.
    fn keep(&self, request: &RangeRequest, revision: i64, keys: i64, before: Option<&Counted>) {
        if request.range_end.is_empty() || Ends::weight(request) > ENDS_BYTES {
            return;
        }
        let counted = Counted { revision, ends: Ends::of(request), keys };
        let mut kept = self.0.lock();
        if let Some(before) = before {
            kept.retain(|known| known != before);
        }
        kept.truncate(KEPT - 1);
        kept.push_front(counted);
    }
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

    /// Shows `see` the keys of a Range in their order, for as long as it wants them, and counts them.
    pub(crate) fn count(&self, request: &RangeRequest, mut see: impl FnMut(&[u8], Record<'_>) -> Result<Then>) -> Result<i64> {
        let at = self.resolve(request.revision)?;
        let (mut keys, mut then, mut around) = (0, Then::Next, None);
        self.visit(Span::new(&request.key, &request.range_end), at, &mut |key, record| {
            if let Then::Next = then {
                then = see(key, record)?;
                if let Then::Count = then {
                    around = self.counts.and_then(|counts| counts.around(request, at));
                }
                if around.is_some() || matches!(then, Then::Stop) {
                    return Ok(ControlFlow::Break(()));
                }
            }
            keys += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        if let Some(around) = &around {
            keys = around.keys;
            self.visit(Span::Until(&around.ends.key, &request.key), at, &mut |_, _| {
                keys -= 1;
                Ok(ControlFlow::Continue(()))
            })?;
        }
        if let (Then::Count, Some(counts)) = (then, self.counts) {
            counts.keep(request, at, keys, around.as_ref());
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::{Nothing, delete, put, run};
    use crate::{Machine, Pending};
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn page(key: u8, range_end: u8, limit: i64, revision: i64) -> RangeRequest {
        RangeRequest { key: vec![key].into(), range_end: vec![range_end].into(), limit, revision, ..RangeRequest::default() }
    }

    #[test]
    fn a_later_page_does_not_read_what_lies_behind_it() {
        let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        assert_eq!(Reader::open(&rows).unwrap().counting(&counts).range(&page(1, 0, 10, 0)).unwrap().count, 100);
        rows.put(crate::Table::CURRENT, vec![90].into(), "no record".into());
        let (reader, third) = (Reader::open(&rows).unwrap(), page(21, 0, 10, 101));
        assert!(reader.range(&third).is_err());
        assert_eq!(reader.counting(&counts).range(&third).unwrap().count, 80);
    }

    #[test]
    fn a_list_has_one_count_however_long_it_is() {
        let (mut rows, mut machine, counts) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap(), Counts::default());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        for key in 1..100 {
            assert_eq!(Reader::open(&rows).unwrap().counting(&counts).range(&page(key, 0, 1, 101)).unwrap().count, 101 - i64::from(key));
        }
        assert_eq!(counts.0.lock().len(), 1);
    }

    proptest! {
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
                    for bytes in [1, usize::MAX] {
                        prop_assert_eq!(reader.counting(&counts).page(&request, bytes), reader.page(&request, bytes));
                    }
                }
            }
        }
    }
}
