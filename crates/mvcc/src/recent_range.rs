//! Fast path for ranges at a recent revision, such as the later pages of a list. The log names the keys that changed since, so the history
//! of other keys is not read. That history can be long, and after a compaction it leaves tombstones in the engine for even longer.

use crate::read::{Reader, Visit};
use crate::record::{LogRow, Record, Revision, log_key, old_key};
use crate::span::Span;
use crate::table::Table;
use crate::{Error, Result};
use std::collections::BTreeMap;

/// Log rows that any range may scan.
const BASE_LOG_ROWS: i64 = 256;
/// Further log rows allowed per key of the range. They cost about as much as reading one key's record and history.
pub(crate) const LOG_ROWS_PER_KEY: i64 = 4;
/// Hard limits on the scanned log rows, since a page may need only a few of its range's keys.
const MAX_LOG_ROWS: i64 = 4096;
const MAX_LOG_BYTES: usize = 1 << 20;

/// Keys changed since a revision, each with the version that it had then. `None` if it did not exist.
pub(crate) type Changed = BTreeMap<Vec<u8>, Option<Revision>>;

impl Reader<'_> {
    /// The keys of an interval that changed since `at`. `None` if the log since then is too long for this to pay off.
    pub(crate) fn changed_since(&self, span: Span<'_>, at: i64) -> Result<Option<Changed>> {
        if self.revision - at > MAX_LOG_ROWS {
            return Ok(None);
        }
        let mut log = self.view.scan(Table::LOG, &log_key(Revision { main: at + 1, sub: 0 }), None)?;
        let (mut changed, mut bytes, mut keys) = (Changed::new(), 0, None);
        for read in 0..=MAX_LOG_ROWS {
            let Some((_, row)) = log.row() else { return Ok(Some(changed)) };
            if read == BASE_LOG_ROWS {
                keys = Some(self.view.scan(Table::CURRENT, span.start(), span.end())?);
            }
            bytes += row.len();
            if bytes > MAX_LOG_BYTES || keys.as_ref().is_some_and(|keys| keys.row().is_none()) {
                break;
            }
            if let Some(keys) = keys.as_mut().filter(|_| read % LOG_ROWS_PER_KEY == 0) {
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

    /// Calls `visit` in key order for every key of an interval as it was before the changes.
    pub(crate) fn visit_recent(&self, span: Span<'_>, changed: Changed, visit: Visit<'_>) -> Result<()> {
        let mut current = self.view.scan(Table::CURRENT, span.start(), span.end())?;
        for next in changed.into_iter().map(Some).chain([None]) {
            while let Some((key, row)) = current.row().filter(|(key, _)| next.as_ref().is_none_or(|(changed, _)| *key <= &changed[..])) {
                self.check_canceled()?;
                if next.as_ref().is_none_or(|(changed, _)| key != changed) && visit(key, Record::decode(row)?)?.is_break() {
                    return Ok(());
                }
                current.advance()?;
            }
            let Some((key, Some(then))) = next else { continue };
            let row = self.view.get(Table::OLD, &old_key(&key, then))?;
            let row = row.ok_or_else(|| Error::State(format!("the record of revision {}.{} is missing", then.main, then.sub)))?;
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
    use crate::tests::{EmptyView, delete, put, run};
    use crate::{Machine, PendingWrites};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tricorn_proto::etcdserverpb::{CompactionRequest, RangeRequest};
    use tricorn_proto::peer::command::Op;

    #[test]
    fn larger_range_reads_further_back_in_the_log() {
        let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
        (1..=100).chain([200; 600]).for_each(|key| run(&mut machine, &mut rows, put(key, Vec::new())));
        let reader = Reader::open(&rows).unwrap();
        let uses_log = |end: u8, back: i64| reader.changed_since(Span::Until(&[1], &[end]), reader.revision - back).unwrap().is_some();
        assert_eq!(
            [uses_log(2, BASE_LOG_ROWS), uses_log(2, BASE_LOG_ROWS + 10), uses_log(101, 600), uses_log(51, 600)],
            [true, false, true, false]
        );
    }

    proptest! {
        #[test]
        fn log_and_history_give_the_same_past_range(steps in vec((1..9_u8, 0..8_u8), 1..60), limit in 0..4_i64) {
            let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
            for (key, what) in steps {
                let revision = machine.revision() - i64::from(key);
                let op = match what {
                    0 if revision > machine.compacted().max(0) => Op::Compact(CompactionRequest { revision, physical: false }),
                    0..3 => delete(key),
                    _ => put(key, vec![what]),
                };
                run(&mut machine, &mut rows, op);
                rows.purge_compacted(2).unwrap();
            }
            let revisions = machine.compacted().max(1)..machine.revision();
            let ask = |rows: &PendingWrites<'_>| {
                let range = |revision| RangeRequest { key: vec![2].into(), range_end: vec![8].into(), revision, limit, ..RangeRequest::default() };
                let answers = revisions.clone().map(|revision| Reader::open(rows).unwrap().range(&range(revision)).unwrap());
                Vec::from_iter(answers.map(|answer| (answer.kvs, answer.count)))
            };
            let recently = ask(&rows);
            (0..BASE_LOG_ROWS * 2).for_each(|_| run(&mut machine, &mut rows, put(100, Vec::new())));
            prop_assert_eq!(recently, ask(&rows));
        }
    }
}
