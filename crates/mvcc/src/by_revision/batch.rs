//! Looks up rows of which only the keys are in memory. Lookups are batched and sorted by key, because adjacent keys share a block that
//! lookups in revision order would read repeatedly.

use super::row::{EtcdRow, KeyVersion};
use super::{PROGRESS_ROWS, Progress, TakeRow};
use crate::read::Reader;
use crate::record::{Record, Revision};
use crate::{Error, Result};

/// Rows per batch.
const BATCH_ROWS: usize = 1 << 16;

/// The next rows to export, in revision order.
pub(super) struct Batch<'v> {
    reader: Reader<'v>,
    rows: Vec<(Revision, Box<[u8]>)>,
    /// Bytes of their keys.
    bytes: usize,
}

impl<'v> Batch<'v> {
    /// The looked-up rows stay within the memory limit of `reader`.
    pub fn new(reader: Reader<'v>) -> Self {
        Self { reader, rows: Vec::new(), bytes: 0 }
    }

    /// Adds the next row, and flushes the batch when it is full.
    pub fn push<E: From<Error>>(
        &mut self,
        revision: Revision,
        key: Box<[u8]>,
        progress: Progress<'_, E>,
        take: TakeRow<'_, E>,
    ) -> Result<(), E> {
        self.bytes += key.len();
        self.rows.push((revision, key));
        if self.rows.len() < BATCH_ROWS && self.bytes < self.reader.sort_bytes { Ok(()) } else { self.flush(progress, take) }
    }

    /// Looks up all rows and passes them to `take` in revision order.
    pub fn flush<E: From<Error>>(&mut self, progress: Progress<'_, E>, take: TakeRow<'_, E>) -> Result<(), E> {
        let mut rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        rows.sort_unstable_by(|(_, one), (_, next)| one.cmp(next));
        let (mut fetched, mut bytes) = (Vec::with_capacity(rows.len()), 0);
        for (revision, key) in rows {
            if fetched.len().is_multiple_of(PROGRESS_ROWS) {
                progress()?;
            }
            // Rows beyond the memory limit are looked up one by one below.
            let row = if bytes < self.reader.sort_bytes { Some(self.look_up(revision, &key)?) } else { None };
            bytes += row.as_ref().map_or(0, |(_, row)| row.len());
            fetched.push((revision, key, row));
        }
        fetched.sort_unstable_by_key(|(revision, ..)| *revision);
        for (revision, key, row) in fetched {
            let (length, row) = match row {
                Some(row) => row,
                None => self.look_up(revision, &key)?,
            };
            let (key, value) = row.split_at(length);
            take(key, value)?;
        }
        Ok(())
    }

    fn look_up(&self, revision: Revision, key: &[u8]) -> Result<EtcdRow> {
        let row = self.reader.row_at(key, revision)?;
        let row = row.ok_or_else(|| Error::State(format!("the row of revision {} is missing", revision.main)))?;
        let record = if row.is_empty() { None } else { Some(Record::decode(&row)?) };
        KeyVersion { key, revision, record, newer: None }.to_etcd_row(self.reader.view)
    }
}
