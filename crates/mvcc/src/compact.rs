//! Physical compaction: walks the log in small steps and deletes the rows that a compaction has made unreadable.

use crate::Result;
use crate::pending::PendingWrites;
use crate::read::{COMPACTED, counter};
use crate::record::{LogRow, Revision, log_key, old_key, split_log_key};
use crate::table::{Table, View};
use bytes::{BufMut, Bytes, BytesMut};

/// The META key of the purge position. Its value is the key of a log row, optionally followed by [`NO_EARLIER_ROWS`].
const PURGE_POSITION: &[u8] = b"swept";
/// Marks that no log row is left before the position.
const NO_EARLIER_ROWS: u8 = 1;

/// The last log row that a purge has processed, and whether all earlier log rows are deleted.
pub(crate) fn purge_position(view: &dyn View) -> Result<(Revision, bool)> {
    let Some(row) = view.get(Table::META, PURGE_POSITION)? else { return Ok((Revision::default(), false)) };
    let last = split_log_key(&row)?;
    Ok((last, row.strip_prefix(&log_key(last)) == Some(&[NO_EARLIER_ROWS])))
}

impl PendingWrites<'_> {
    /// Deletes compacted rows, scanning at most `rows` log rows. Returns whether it has finished.
    ///
    /// Each member runs this on its own schedule, since it changes nothing that can be read.
    pub fn purge_compacted(&mut self, rows: usize) -> Result<bool> {
        let compacted = counter(&*self, COMPACTED, -1)?;
        let (from, is_clear) = purge_position(&*self)?;
        if from.main > compacted || compacted <= 0 {
            return Ok(true);
        }
        let mut deletes: Vec<(Table, Bytes)> = Vec::new();
        let mut last = from;
        let end = log_key(Revision { main: compacted + 1, sub: 0 });
        let mut done = true;
        {
            // The row at the position is processed again, which is harmless. Tombstones at the previous compaction's own revision become
            // purgeable only now, including those that a purge had already passed, so that revision is restarted. This happens only once,
            // because seeking to its first remaining row makes the engine cross all deleted ones.
            let start = if from.main < compacted && !is_clear { Revision { sub: 0, ..from } } else { from };
            let mut cursor = self.scan(Table::LOG, &log_key(start), Some(&end))?;
            let mut seen = 0;
            while let Some((key, row)) = cursor.row() {
                if seen == rows.max(2) {
                    done = false;
                    break;
                }
                seen += 1;
                last = split_log_key(key)?;
                let row = LogRow::decode(row)?;
                if row.previous.main > 0 {
                    deletes.push((Table::OLD, old_key(row.key, row.previous).into()));
                }
                if row.previous_is_blob {
                    deletes.push((Table::VALUE, Bytes::copy_from_slice(&log_key(row.previous))));
                }
                if last.main < compacted {
                    if row.deleted {
                        deletes.push((Table::OLD, old_key(row.key, last).into()));
                    }
                    deletes.push((Table::LOG, Bytes::copy_from_slice(key)));
                }
                cursor.advance()?;
            }
        }
        for (table, key) in deletes {
            self.delete(table, key);
        }
        let at = if done { Revision { main: compacted, sub: 0 } } else { last };
        if at != from || !done {
            let mut row = BytesMut::from(&log_key(at)[..]);
            if at.main < compacted {
                row.put_u8(NO_EARLIER_ROWS);
            }
            self.put(Table::META, Bytes::from_static(PURGE_POSITION), row.freeze());
        }
        Ok(done)
    }
}
