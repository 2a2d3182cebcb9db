//! Rows of which only the keys are held. They are looked up many at a time, in the order of their keys: neighbours lie in the same block,
//! which one after the other would be read again and again.

use super::row::{Found, Whole};
use super::{BREATH, GoOn, TakeRow};
use crate::read::Reader;
use crate::record::{Record, Revision};
use crate::{Error, Result};

/// Rows that are looked up together.
const TOGETHER: usize = 1 << 16;

/// Those whose turn comes next, in the order of their revisions.
pub(super) struct Batch<'v> {
    reader: Reader<'v>,
    rows: Vec<(Revision, Box<[u8]>)>,
    /// Bytes of their keys.
    bytes: usize,
}

impl<'v> Batch<'v> {
    /// What is looked up takes no more room than `reader` may hold.
    pub fn new(reader: Reader<'v>) -> Self {
        Self { reader, rows: Vec::new(), bytes: 0 }
    }

    /// Adds the next row, and shows all once there are enough of them.
    pub fn push<E: From<Error>>(&mut self, revision: Revision, key: Box<[u8]>, go_on: GoOn<'_, E>, take: TakeRow<'_, E>) -> Result<(), E> {
        self.bytes += key.len();
        self.rows.push((revision, key));
        if self.rows.len() < TOGETHER && self.bytes < self.reader.held { Ok(()) } else { self.show(go_on, take) }
    }

    /// Looks all up, and shows them.
    pub fn show<E: From<Error>>(&mut self, go_on: GoOn<'_, E>, take: TakeRow<'_, E>) -> Result<(), E> {
        let mut rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        rows.sort_unstable_by(|(_, one), (_, next)| one.cmp(next));
        let (mut found, mut bytes) = (Vec::with_capacity(rows.len()), 0);
        for (revision, key) in rows {
            if found.len().is_multiple_of(BREATH) {
                go_on()?;
            }
            // What there is no room for is looked up when its turn comes.
            let row = if bytes < self.reader.held { Some(self.look_up(revision, &key)?) } else { None };
            bytes += row.as_ref().map_or(0, |(_, row)| row.len());
            found.push((revision, key, row));
        }
        found.sort_unstable_by_key(|(revision, ..)| *revision);
        for (revision, key, row) in found {
            let (length, row) = match row {
                Some(row) => row,
                None => self.look_up(revision, &key)?,
            };
            let (key, value) = row.split_at(length);
            take(key, value)?;
        }
        Ok(())
    }

    fn look_up(&self, revision: Revision, key: &[u8]) -> Result<Whole> {
        let row = self.reader.row_at(key, revision)?;
        let row = row.ok_or_else(|| Error::State(format!("revision {} has lost its row", revision.main)))?;
        let record = if row.is_empty() { None } else { Some(Record::decode(&row)?) };
        Found { key, revision, record, newer: None }.whole(self.reader.view)
    }
}
