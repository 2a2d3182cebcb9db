//! Iterates over history in revision order, which etcd's hash and database file use. The tables are ordered by key, so rows must be sorted.
//!
//! If all rows fit into the memory limit, they are read and sorted once. Otherwise each pass scans all rows and sorts the next part that
//! fits. Only a few bytes are held per row, so one pass is enough for most states. When keys must be held, only rows up to the purge
//! position are sorted, one per key. Later rows are already in order in the log.

mod batch;
mod row;
#[cfg(test)]
mod tests;

pub(crate) use row::KeyVersion;

use crate::compact::purge_position;
use crate::read::Reader;
use crate::record::{LogRow, Record, Revision, log_key, split_log_key, split_old_key};
use crate::table::{Cursor, Table};
use crate::{Error, Result};
use batch::Batch;
use row::{EtcdRow, RowKey};
use std::collections::BinaryHeap;
use std::ops::ControlFlow;

/// Rows scanned between two calls of the progress callback.
const PROGRESS_ROWS: usize = 256;
/// Comparisons between two calls of the progress callback while sorting. They take about as long.
const PROGRESS_COMPARISONS: usize = 32 << 10;

/// Called periodically while there is no output. An error cancels the work.
type Progress<'a, E> = &'a mut dyn FnMut() -> Result<(), E>;
/// Receives a row's key in etcd's database and the length of its value.
type TakeLength<'a, E> = &'a mut dyn FnMut(&[u8], usize) -> Result<(), E>;
/// Receives a row's key and value in etcd's database.
type TakeRow<'a, E> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), E>;
/// Visits rows in key order until it returns `Break`.
type VisitVersion<'a, E> = &'a mut dyn FnMut(&KeyVersion<'_>) -> Result<ControlFlow<()>, E>;
/// Extracts what to hold of a row while sorting, or `None` to skip the row.
type Extract<'a, T> = &'a mut dyn FnMut(&KeyVersion<'_>) -> Result<Option<T>>;
/// The sorted rows of one pass, and their last revision if more rows may follow.
type SortPass<T> = (Vec<(Revision, T)>, Option<Revision>);

/// What is held of a row while sorting.
pub(crate) trait SortItem: Ord {
    /// Bytes that it owns on the heap.
    fn heap_bytes(&self) -> usize {
        0
    }
}

impl SortItem for (u32, bool) {}

impl SortItem for (u32, u32) {}

impl SortItem for Box<[u8]> {
    fn heap_bytes(&self) -> usize {
        self.len()
    }
}

impl Reader<'_> {
    /// All rows of history in revision order and in etcd's database format, each as the length of its key and the concatenated key and
    /// value. Compacted rows that are not purged yet are included. `progress` is called periodically and can cancel the work.
    ///
    /// Returns `None` if the rows exceed the memory limit. [`Reader::export_lengths`] and [`Reader::export_rows`] then stream the same
    /// rows.
    pub fn export_all<E: From<Error>>(&self, progress: Progress<'_, E>) -> Result<Option<Vec<EtcdRow>>, E> {
        let (mut rows, mut bytes) = (Vec::<(Revision, EtcdRow)>::new(), 0);
        self.scan_versions::<E>(progress, &mut |version| {
            let row = version.to_etcd_row(self.view)?;
            bytes += size_of::<(Revision, EtcdRow)>() + row.1.len();
            if bytes > self.sort_bytes {
                return Ok(ControlFlow::Break(()));
            }
            rows.push((version.revision, row));
            Ok(ControlFlow::Continue(()))
        })?;
        if bytes > self.sort_bytes {
            return Ok(None);
        }
        sort(&mut rows, progress)?;
        Ok(Some(rows.into_iter().map(|(_, row)| row).collect()))
    }

    /// Calls `take` for every row of history in revision order, with its key in etcd's database and the length of its value. `progress` is
    /// called periodically while rows are scanned and sorted.
    pub fn export_lengths<E: From<Error>>(&self, progress: Progress<'_, E>, take: TakeLength<'_, E>) -> Result<(), E> {
        self.sorted::<(u32, bool), E>(
            progress,
            &mut |version| Ok(Some((u32::try_from(version.message().length()).unwrap_or(u32::MAX), version.record.is_none()))),
            &mut |revision, (length, deleted)| take(RowKey::new(revision, deleted).bytes(), length as usize),
        )
    }

    /// Like [`Reader::export_lengths`], but with the values, which are looked up in batches.
    pub fn export_rows<E: From<Error>>(&self, progress: Progress<'_, E>, take: TakeRow<'_, E>) -> Result<(), E> {
        let purge_position = purge_position(self.view)?.0.main;
        // Half of the memory is for keys, and half for the rows that are looked up.
        let half = self.with_sort_memory(self.sort_bytes / 2);
        let mut batch = Batch::new(half);
        let mut key_of = |version: &KeyVersion<'_>| -> Result<Option<Box<[u8]>>> {
            Ok((version.revision.main <= purge_position).then(|| version.key.into()))
        };
        let mut last = (purge_position > 0).then(Revision::default);
        while let Some(after) = last {
            let (rows, next) = half.sort_pass::<Box<[u8]>, E>(after, progress, &mut key_of)?;
            for (revision, key) in rows {
                batch.push(revision, key, progress, take)?;
            }
            last = next;
        }
        // After the purge position, the log and all the records that it refers to are complete.
        let mut cursor = self.view.scan(Table::LOG, &log_key(Revision { main: purge_position + 1, sub: 0 }), None)?;
        while let Some((revision, row)) = cursor.row() {
            batch.push(split_log_key(revision)?, LogRow::decode(row)?.key.into(), progress, take)?;
            cursor.advance()?;
        }
        batch.flush(progress, take)
    }

    /// Calls `take` in revision order with what `extract` returns for each row. `extract` may be called more than once per row.
    pub(crate) fn sorted<T: SortItem, E: From<Error>>(
        &self,
        progress: Progress<'_, E>,
        extract: Extract<'_, T>,
        take: &mut dyn FnMut(Revision, T) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut last = Some(Revision::default());
        while let Some(after) = last {
            let (rows, next) = self.sort_pass::<T, E>(after, progress, extract)?;
            for (revision, held) in rows {
                take(revision, held)?;
            }
            last = next;
        }
        Ok(())
    }

    /// One pass: the first rows after `last` that fit into the memory limit, sorted.
    fn sort_pass<T: SortItem, E: From<Error>>(
        &self,
        last: Revision,
        progress: Progress<'_, E>,
        extract: Extract<'_, T>,
    ) -> Result<SortPass<T>, E> {
        let size_bytes = |held: &T| size_of::<(Revision, T)>() + held.heap_bytes();
        // A max-heap costs more than one sort, so switch to it only when rows must be evicted.
        let (mut all, mut first) = (Vec::<(Revision, T)>::new(), BinaryHeap::<(Revision, T)>::new());
        let mut bytes = 0;
        self.scan_versions::<E>(progress, &mut |version| {
            // After an eviction, rows later than those in the heap belong to a later pass.
            let is_late = first.peek().is_some_and(|(latest, _)| version.revision > *latest);
            if is_late || version.revision <= last {
                return Ok(ControlFlow::Continue(()));
            }
            let Some(held) = extract(version)? else { return Ok(ControlFlow::Continue(())) };
            bytes += size_bytes(&held);
            if first.is_empty() {
                all.push((version.revision, held));
            } else {
                first.push((version.revision, held));
            }
            if bytes > self.sort_bytes && all.len() > 1 {
                first = std::mem::take(&mut all).into();
            }
            while bytes > self.sort_bytes && first.len() > 1 {
                bytes -= first.pop().map_or(0, |(_, gone)| size_bytes(&gone));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let more = !first.is_empty();
        let mut rows = if more { first.into_vec() } else { all };
        sort(&mut rows, progress)?;
        let last = rows.last().filter(|_| more).map(|(revision, _)| *revision);
        Ok((rows, last))
    }

    /// Visits every row of history in key order, and the versions of a key newest first.
    fn scan_versions<E: From<Error>>(&self, progress: Progress<'_, E>, visit: VisitVersion<'_, E>) -> Result<(), E> {
        let mut latest = self.view.scan(Table::CURRENT, &[], None)?;
        let mut old = self.view.scan(Table::OLD, &[], None)?;
        let mut next = old_row(old.as_ref())?;
        // The revision that superseded the next old row, if any.
        let mut newer = None;
        let mut seen = 0_usize;
        loop {
            self.check_canceled()?;
            seen += 1;
            if seen.is_multiple_of(PROGRESS_ROWS) {
                progress()?;
            }
            if let Some((key, row)) = latest.row()
                && next.as_ref().is_none_or(|(other, _)| key <= other.as_slice())
            {
                let record = Record::decode(row)?;
                newer = next.as_ref().filter(|(same, _)| same.as_slice() == key).map(|_| record.modified);
                if visit(&KeyVersion { key, revision: record.modified, record: Some(record), newer: None })?.is_break() {
                    return Ok(());
                }
                latest.advance()?;
            } else if let Some((key, revision)) = next {
                // A current record may already have a copy in history: see `Pending::store`.
                if newer != Some(revision) {
                    let record = old.row().filter(|(_, row)| !row.is_empty()).map(|(_, row)| Record::decode(row)).transpose()?;
                    if visit(&KeyVersion { key: &key, revision, record, newer })?.is_break() {
                        return Ok(());
                    }
                }
                old.advance()?;
                next = old_row(old.as_ref())?;
                newer = next.as_ref().filter(|(same, _)| *same == key).map(|_| revision);
            } else {
                return Ok(());
            }
        }
    }
}

/// Sorts by revision, calling `progress` periodically. A cancellation is returned only after the sort.
fn sort<T, E>(rows: &mut [(Revision, T)], progress: Progress<'_, E>) -> Result<(), E> {
    let (mut compared, mut result) = (0_usize, Ok(()));
    rows.sort_unstable_by(|(one, _), (other, _)| {
        compared += 1;
        if compared.is_multiple_of(PROGRESS_COMPARISONS) && result.is_ok() {
            result = progress();
        }
        one.cmp(other)
    });
    result
}

/// The key and revision at a cursor over [`Table::OLD`].
fn old_row(cursor: &dyn Cursor) -> Result<Option<(Vec<u8>, Revision)>> {
    cursor.row().map(|(row, _)| split_old_key(row)).transpose()
}
