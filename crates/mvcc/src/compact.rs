//! Gives back what compaction made unreadable: a walk of the log, a few rows at a time.

use crate::Result;
use crate::pending::Pending;
use crate::read::{COMPACTED, counter};
use crate::record::{LogRow, Revision, log_key, old_key, split_log_key};
use crate::table::{Table, View};
use bytes::{BufMut, Bytes, BytesMut};

/// Where the walk stands: the key of a log row, and [`CLEAR`] or nothing.
const SWEPT: &[u8] = b"swept";
/// Says that no log row is left before that one.
const CLEAR: u8 = 1;

/// The last log row that a sweep has dealt with, and whether none is left before it.
pub(crate) fn swept(view: &dyn View) -> Result<(Revision, bool)> {
    let Some(row) = view.get(Table::META, SWEPT)? else { return Ok((Revision::default(), false)) };
    let last = split_log_key(&row)?;
    Ok((last, row.strip_prefix(&log_key(last)) == Some(&[CLEAR])))
}

impl Pending<'_> {
    /// Drops rows that no read can reach any more, looking at no more than `rows` log rows. Returns whether it is done.
    ///
    /// Each member does this on its own, when it has time: it changes nothing that can be read.
    pub fn sweep(&mut self, rows: usize) -> Result<bool> {
        let compacted = counter(&*self, COMPACTED, -1)?;
        let (from, is_clear) = swept(&*self)?;
        if from.main > compacted || compacted <= 0 {
            return Ok(true);
        }
        let mut gone: Vec<(Table, Bytes)> = Vec::new();
        let mut last = from;
        let end = log_key(Revision { main: compacted + 1, sub: 0 });
        let mut done = true;
        {
            // The row stopped at is looked at again: its deletes may be repeated. Tombstones at the last compaction's own revision go
            // only now, those too that a sweep had passed when this compaction came. But only once is a revision begun anew: to find the
            // first row that is left of it, an engine goes through all that are gone.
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
                    gone.push((Table::OLD, old_key(row.key, row.previous).into()));
                }
                if row.was_apart {
                    gone.push((Table::VALUE, Bytes::copy_from_slice(&log_key(row.previous))));
                }
                if last.main < compacted {
                    if row.deleted {
                        gone.push((Table::OLD, old_key(row.key, last).into()));
                    }
                    gone.push((Table::LOG, Bytes::copy_from_slice(key)));
                }
                cursor.advance()?;
            }
        }
        for (table, key) in gone {
            self.delete(table, key);
        }
        let at = if done { Revision { main: compacted, sub: 0 } } else { last };
        if at != from || !done {
            let mut row = BytesMut::from(&log_key(at)[..]);
            if at.main < compacted {
                row.put_u8(CLEAR);
            }
            self.put(Table::META, Bytes::from_static(SWEPT), row.freeze());
        }
        Ok(done)
    }
}
