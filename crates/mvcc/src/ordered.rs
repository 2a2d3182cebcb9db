//! History in the order of revisions: so etcd keeps it, and so its checksum and its database file have it. Here rows lie by key. Where there
//! is room for all of them they are read once, and sorted. Else they are sorted as many at a time as there is room for, and each time all of
//! them are looked at. Little is held of each, so that once is enough for most states. Where it must be their keys, only rows up to the last
//! sweep are sorted, one a key: behind it the log has the order.

mod batch;
mod row;
#[cfg(test)]
mod tests;

pub(crate) use row::Found;

use crate::compact::swept;
use crate::read::Reader;
use crate::record::{LogRow, Record, Revision, log_key, split_log_key, split_old_key};
use crate::table::{Cursor, Table};
use crate::{Error, Result};
use batch::Batch;
use row::{RowKey, Whole};
use std::collections::BinaryHeap;
use std::ops::ControlFlow;

/// Bytes of rows that are held while they are sorted: eight million of those of which two numbers are wanted, one million with their keys,
/// half a million whole ones of 350 bytes. A little less than a power of two of the first, so that what holds them does not double for the
/// last one.
pub(crate) const HELD_BYTES: usize = 190 << 20;

/// Rows that are looked at without a word.
const BREATH: usize = 256;
/// So many of their revisions are compared in about that time.
const COMPARISONS: usize = 32 << 10;

/// Asked again and again while there is nothing to show; it may end the work.
type GoOn<'a, E> = &'a mut dyn FnMut() -> Result<(), E>;
/// Takes a row's key in etcd's database, and the length of its value there.
type TakeLength<'a, E> = &'a mut dyn FnMut(&[u8], usize) -> Result<(), E>;
/// Takes a row's key and value in etcd's database.
type TakeRow<'a, E> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), E>;
/// Looks at a row as it is come upon, and may break off.
type Look<'a, E> = &'a mut dyn FnMut(&Found<'_>) -> Result<ControlFlow<()>, E>;
/// Says what is to be held of a row, if anything.
type Hold<'a, T> = &'a mut dyn FnMut(&Found<'_>) -> Result<Option<T>>;
/// Rows that follow each other, and the last of them if others may come behind it.
type Stretch<T> = (Vec<(Revision, T)>, Option<Revision>);

/// What is held of a row until its turn comes.
pub(crate) trait Held: Ord {
    /// Bytes of it that lie elsewhere.
    fn apart(&self) -> usize {
        0
    }
}

impl Held for (u32, bool) {}

impl Held for (u32, u32) {}

impl Held for Box<[u8]> {
    fn apart(&self) -> usize {
        self.len()
    }
}

impl Reader<'_> {
    /// Every row of history in the order of revisions, if there is room for all of them: its key in etcd's database and its value there in one
    /// piece, behind the length of the key. Those too are among them that a compaction has made unreadable and nobody has swept yet. `go_on`
    /// is asked again and again meanwhile.
    ///
    /// Where there is no room, [`Reader::lengths`] and [`Reader::in_order`] show the same with less.
    pub fn whole<E: From<Error>>(&self, go_on: GoOn<'_, E>) -> Result<Option<Vec<Whole>>, E> {
        let (mut rows, mut bytes) = (Vec::<(Revision, Whole)>::new(), 0);
        self.everything::<E>(go_on, &mut |found| {
            let row = found.whole(self.view)?;
            bytes += size_of::<(Revision, Whole)>() + row.1.len();
            if bytes > self.held {
                return Ok(ControlFlow::Break(()));
            }
            rows.push((found.revision, row));
            Ok(ControlFlow::Continue(()))
        })?;
        if bytes > self.held {
            return Ok(None);
        }
        sort(&mut rows, go_on)?;
        Ok(Some(rows.into_iter().map(|(_, row)| row).collect()))
    }

    /// Shows `take` every row of history in the order of revisions: its key in etcd's database, and the length of its value there. `go_on` is
    /// asked again and again while rows are sorted and there is nothing to show.
    pub fn lengths<E: From<Error>>(&self, go_on: GoOn<'_, E>, take: TakeLength<'_, E>) -> Result<(), E> {
        self.sorted::<(u32, bool), E>(
            go_on,
            &mut |found| Ok(Some((u32::try_from(found.message().length()).unwrap_or(u32::MAX), found.record.is_none()))),
            &mut |revision, (length, deleted)| take(RowKey::new(revision, deleted).bytes(), length as usize),
        )
    }

    /// The same with the values, which are looked up when their turn comes.
    pub fn in_order<E: From<Error>>(&self, go_on: GoOn<'_, E>, take: TakeRow<'_, E>) -> Result<(), E> {
        let swept = swept(self.view)?.0.main;
        // One half of the room is for keys, the other for what is looked up.
        let half = self.holding(self.held / 2);
        let mut batch = Batch::new(half);
        let mut key_of = |found: &Found<'_>| -> Result<Option<Box<[u8]>>> { Ok((found.revision.main <= swept).then(|| found.key.into())) };
        let mut last = (swept > 0).then(Revision::default);
        while let Some(behind) = last {
            let (rows, next) = half.first_behind::<Box<[u8]>, E>(behind, go_on, &mut key_of)?;
            for (revision, key) in rows {
                batch.push(revision, key, go_on, take)?;
            }
            last = next;
        }
        // A sweep takes nothing that is younger than where it stands, neither from the log nor from what the log names.
        let mut cursor = self.view.scan(Table::LOG, &log_key(Revision { main: swept + 1, sub: 0 }), None)?;
        while let Some((revision, row)) = cursor.row() {
            batch.push(split_log_key(revision)?, LogRow::decode(row)?.key.into(), go_on, take)?;
            cursor.advance()?;
        }
        batch.show(go_on, take)
    }

    /// Shows `take` what `hold` holds of rows, in the order of their revisions. Of some `hold` is asked more than once.
    pub(crate) fn sorted<T: Held, E: From<Error>>(
        &self,
        go_on: GoOn<'_, E>,
        hold: Hold<'_, T>,
        take: &mut dyn FnMut(Revision, T) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut last = Some(Revision::default());
        while let Some(behind) = last {
            let (rows, next) = self.first_behind::<T, E>(behind, go_on, hold)?;
            for (revision, held) in rows {
                take(revision, held)?;
            }
            last = next;
        }
        Ok(())
    }

    /// The first rows behind `last`, as many as there is room for.
    fn first_behind<T: Held, E: From<Error>>(&self, last: Revision, go_on: GoOn<'_, E>, hold: Hold<'_, T>) -> Result<Stretch<T>, E> {
        let weight = |held: &T| size_of::<(Revision, T)>() + held.apart();
        // To keep the latest on top costs more than to sort once: that begins when something has to go.
        let (mut all, mut first) = (Vec::<(Revision, T)>::new(), BinaryHeap::<(Revision, T)>::new());
        let mut bytes = 0;
        self.everything::<E>(go_on, &mut |found| {
            // Once one had to go, no later one than those that are left has its turn.
            let is_late = first.peek().is_some_and(|(latest, _)| found.revision > *latest);
            if is_late || found.revision <= last {
                return Ok(ControlFlow::Continue(()));
            }
            let Some(held) = hold(found)? else { return Ok(ControlFlow::Continue(())) };
            bytes += weight(&held);
            if first.is_empty() {
                all.push((found.revision, held));
            } else {
                first.push((found.revision, held));
            }
            if bytes > self.held && all.len() > 1 {
                first = std::mem::take(&mut all).into();
            }
            while bytes > self.held && first.len() > 1 {
                bytes -= first.pop().map_or(0, |(_, gone)| weight(&gone));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let more = !first.is_empty();
        let mut rows = if more { first.into_vec() } else { all };
        sort(&mut rows, go_on)?;
        let last = rows.last().filter(|_| more).map(|(revision, _)| *revision);
        Ok((rows, last))
    }

    /// Shows `look` every row of history by key, and of each key the latest first.
    fn everything<E: From<Error>>(&self, go_on: GoOn<'_, E>, look: Look<'_, E>) -> Result<(), E> {
        let mut latest = self.view.scan(Table::CURRENT, &[], None)?;
        let mut old = self.view.scan(Table::OLD, &[], None)?;
        let mut next = old_row(old.as_ref())?;
        // What superseded the next row of those, if that is known.
        let mut newer = None;
        let mut seen = 0_usize;
        loop {
            self.still_wanted()?;
            seen += 1;
            if seen.is_multiple_of(BREATH) {
                go_on()?;
            }
            if let Some((key, row)) = latest.row()
                && next.as_ref().is_none_or(|(other, _)| key <= other.as_slice())
            {
                let record = Record::decode(row)?;
                newer = next.as_ref().filter(|(same, _)| same.as_slice() == key).map(|_| record.modified);
                if look(&Found { key, revision: record.modified, record: Some(record), newer: None })?.is_break() {
                    return Ok(());
                }
                latest.advance()?;
            } else if let Some((key, revision)) = next {
                // A record that is being superseded may have been stored in its new place already: see `Pending::store`.
                if newer != Some(revision) {
                    let record = old.row().filter(|(_, row)| !row.is_empty()).map(|(_, row)| Record::decode(row)).transpose()?;
                    if look(&Found { key: &key, revision, record, newer })?.is_break() {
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

/// Sorts by revision, which takes long too: `go_on` is asked meanwhile, and its refusal is told at the end.
fn sort<T, E>(rows: &mut [(Revision, T)], go_on: GoOn<'_, E>) -> Result<(), E> {
    let (mut compared, mut verdict) = (0_usize, Ok(()));
    rows.sort_unstable_by(|(one, _), (other, _)| {
        compared += 1;
        if compared.is_multiple_of(COMPARISONS) && verdict.is_ok() {
            verdict = go_on();
        }
        one.cmp(other)
    });
    verdict
}

/// Key and revision of the row that a cursor over superseded records stands at.
fn old_row(cursor: &dyn Cursor) -> Result<Option<(Vec<u8>, Revision)>> {
    cursor.row().map(|(row, _)| split_old_key(row)).transpose()
}
