//! Ranges at a recent revision, as the later pages of a list are: the log says which of their keys have changed since, and the past of no
//! other is looked at. That past may be long, and what a compaction has dropped of it lies in an engine's way for longer still.

use crate::read::{Reader, Visit};
use crate::record::{LogRow, Record, Revision, log_key, old_key};
use crate::span::Span;
use crate::table::Table;
use crate::{Error, Result};
use std::collections::BTreeMap;

/// So many changes, of any keys, are looked at for any range.
const FEW: i64 = 256;
/// So many more are for each key that it has: they cost about as much as one key's record and past.
pub(crate) const CHANGES_A_KEY: i64 = 4;
/// No more than these are, nor more bytes of their rows: a page may want few of its range's keys.
const MOST: i64 = 4096;
const MOST_BYTES: usize = 1 << 20;

/// Keys that have changed since a revision, each with the change that had made it what it was then. None for one that was not there.
pub(crate) type Changed = BTreeMap<Vec<u8>, Option<Revision>>;

impl Reader<'_> {
    /// What has changed in an interval since `at`, unless too much has happened for that to pay.
    pub(crate) fn changed_since(&self, span: Span<'_>, at: i64) -> Result<Option<Changed>> {
        if self.revision - at > MOST {
            return Ok(None);
        }
        let mut log = self.view.scan(Table::LOG, &log_key(Revision { main: at + 1, sub: 0 }), None)?;
        let (mut changed, mut bytes, mut keys) = (Changed::new(), 0, None);
        for read in 0..=MOST {
            let Some((_, row)) = log.row() else { return Ok(Some(changed)) };
            if read == FEW {
                keys = Some(self.view.scan(Table::CURRENT, span.start(), span.end())?);
            }
            bytes += row.len();
            if bytes > MOST_BYTES || keys.as_ref().is_some_and(|keys| keys.row().is_none()) {
                break;
            }
            if let Some(keys) = keys.as_mut().filter(|_| read % CHANGES_A_KEY == 0) {
                keys.advance()?;
            }
            let LogRow { key, previous, .. } = LogRow::decode(row)?;
            if span.contains(key) && !changed.contains_key(key) {
                changed.insert(key.to_vec(), (previous.main > 0).then_some(previous));
            }
            log.advance()?;
        }
        Ok(None)
    }

    /// Shows `visit` every key of an interval as it stood before these changes, in key order.
    pub(crate) fn visit_recent(&self, span: Span<'_>, changed: Changed, visit: Visit<'_>) -> Result<()> {
        let mut current = self.view.scan(Table::CURRENT, span.start(), span.end())?;
        for next in changed.into_iter().map(Some).chain([None]) {
            while let Some((key, row)) = current.row().filter(|(key, _)| next.as_ref().is_none_or(|(changed, _)| *key <= &changed[..])) {
                self.still_wanted()?;
                if next.as_ref().is_none_or(|(changed, _)| key != changed) && visit(key, Record::decode(row)?)?.is_break() {
                    return Ok(());
                }
                current.advance()?;
            }
            let Some((key, Some(then))) = next else { continue };
            let row = self.view.get(Table::OLD, &old_key(&key, then))?;
            let row = row.ok_or_else(|| Error::State(format!("revision {}.{} has lost its record", then.main, then.sub)))?;
            if visit(&key, Record::decode(&row)?)?.is_break() {
                break;
            }
        }
        Ok(())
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
    use tricorn_proto::etcdserverpb::{CompactionRequest, RangeRequest};
    use tricorn_proto::peer::command::Op;

    #[test]
    fn a_range_with_more_keys_looks_further_back() {
        let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
        (1..=100).chain([200; 600]).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        let reader = Reader::open(&rows).unwrap();
        let is_told = |end: u8, back: i64| reader.changed_since(Span::Until(&[1], &[end]), reader.revision - back).unwrap().is_some();
        assert_eq!([is_told(2, FEW), is_told(2, FEW + 10), is_told(101, 600), is_told(51, 600)], [true, false, true, false]);
    }

    proptest! {
        #[test]
        fn the_log_tells_of_the_past_what_history_does(steps in vec((1..9_u8, 0..8_u8), 1..60), limit in 0..4_i64) {
            let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
            for (key, what) in steps {
                let revision = machine.revision() - i64::from(key);
                let op = match what {
                    0 if revision > machine.compacted().max(0) => Op::Compact(CompactionRequest { revision, physical: false }),
                    0..3 => delete(key),
                    _ => put(key, vec![what]),
                };
                run(&mut machine, &mut rows, op);
                rows.sweep(2).unwrap();
            }
            let revisions = machine.compacted().max(1)..machine.revision();
            let ask = |rows: &Pending<'_>| {
                let range = |revision| RangeRequest { key: vec![2].into(), range_end: vec![8].into(), revision, limit, ..RangeRequest::default() };
                let answers = revisions.clone().map(|revision| Reader::open(rows).unwrap().range(&range(revision)).unwrap());
                Vec::from_iter(answers.map(|answer| (answer.kvs, answer.count)))
            };
            let recently = ask(&rows);
            (0..FEW * 2).for_each(|_| run(&mut machine, &mut rows, put(100, Vec::new())));
            prop_assert_eq!(recently, ask(&rows));
        }
    }
}
