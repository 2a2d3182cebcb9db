//! A write buffer over a view. Later reads see the buffered writes, and the store persists them atomically.

use crate::count_cache::CountCache;
use crate::record::{Record, Revision, Value, log_key, old_key};
use crate::table::{Cursor, Table, View};
use crate::{Error, Result};
use bytes::Bytes;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A put or delete of one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The row's table.
    pub table: Table,
    /// The row's key.
    pub key: Bytes,
    /// Its new value; none removes it.
    pub value: Option<Bytes>,
}

impl Change {
    /// Bytes of its key and its value.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Memory limit for superseded records. Deleting a large range supersedes all its records at once, on every member.
const MAX_SUPERSEDED_BYTES: usize = 32 << 20;
/// Superseded records beyond that limit are stored in batches of this size.
const SPILL_BATCH_BYTES: usize = 4 << 20;
/// Limit on the values that one log entry may copy with `ignore_value` puts. All members must agree on it.
const MAX_COPIED_BYTES: usize = 256 << 20;
/// Values of this size or more are blobs, stored in [`Table::VALUE`] instead of their record. A blob is written once and is not copied when
/// its record is superseded. It costs an extra read, which would slow down ranges of small values. Members need not agree on the threshold.
pub const BLOB_THRESHOLD_BYTES: usize = 4 << 10;

/// An insert into a sorted vector may shift this many rows before the vector becomes a tree.
const MAX_SHIFTED_ROWS: usize = 32;

/// The buffered state of a row.
enum Row {
    Deleted,
    Put(Bytes),
    /// A counter. Some change with every command, so they are encoded only when read or stored.
    Counter(i64),
    /// The value is the current record of this key in the base view.
    InBase(Bytes),
}

impl Row {
    /// The value, or `None` if the row is deleted.
    fn value(&self, base: &dyn View) -> Result<Option<Cow<'_, Bytes>>> {
        Ok(match self {
            Self::Deleted => None,
            Self::Put(value) => Some(Cow::Borrowed(value)),
            Self::Counter(number) => Some(Cow::Owned(counter(*number))),
            Self::InBase(key) => Some(Cow::Owned(latest(base, key)?)),
        })
    }
}

/// The row of a counter.
fn counter(number: i64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// The buffered rows of one table, sorted by key.
enum Rows {
    Tree(BTreeMap<Bytes, Row>),
    /// Used while rows are few or arrive in key order, as those of the log and of a deleted range do. Appending needs no search.
    Sorted(Vec<(Bytes, Row)>),
}

/// Changed rows in the order of their keys.
type RowIter<'a> = Box<dyn Iterator<Item = (&'a Bytes, &'a Row)> + 'a>;

/// The index of a key in a sorted vector, or else its insertion point.
fn search(run: &[(Bytes, Row)], key: &[u8]) -> Result<usize, usize> {
    match run.last() {
        Some((last, _)) if last[..] >= *key => run.binary_search_by(|(known, _)| known[..].cmp(key)),
        _ => Err(run.len()),
    }
}

impl Rows {
    fn len(&self) -> usize {
        match self {
            Self::Tree(rows) => rows.len(),
            Self::Sorted(rows) => rows.len(),
        }
    }

    fn get(&self, key: &[u8]) -> Option<&Row> {
        match self {
            Self::Tree(rows) => rows.get(key),
            Self::Sorted(rows) => search(rows, key).ok().and_then(|at| rows.get(at)).map(|(_, row)| row),
        }
    }

    fn set(&mut self, key: Bytes, row: Row) {
        match self {
            Self::Tree(rows) => {
                rows.insert(key, row);
            }
            Self::Sorted(rows) => match search(rows, &key) {
                Ok(at) => rows[at].1 = row,
                Err(at) if rows.len() - at <= MAX_SHIFTED_ROWS => rows.insert(at, (key, row)),
                Err(_) => *self = Self::Tree(rows.drain(..).chain([(key, row)]).collect()),
            },
        }
    }

    /// The rows in `start..end`. `end` must be greater than `start`.
    fn range<'a>(&'a self, start: &[u8], end: Option<&[u8]>) -> RowIter<'a> {
        match self {
            Self::Tree(rows) => {
                let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
                Box::new(rows.range::<[u8], _>(bounds))
            }
            Self::Sorted(rows) => {
                let first = |bound: &[u8]| search(rows, bound).unwrap_or_else(|at| at);
                let inside = rows.get(first(start)..end.map_or(rows.len(), first)).unwrap_or_default();
                Box::new(inside.iter().map(|row| (&row.0, &row.1)))
            }
        }
    }

    fn into_rows(self) -> Box<dyn Iterator<Item = (Bytes, Row)>> {
        match self {
            Self::Tree(rows) => Box::new(rows.into_iter()),
            Self::Sorted(rows) => Box::new(rows.into_iter()),
        }
    }
}

/// A view with buffered writes on top.
pub struct PendingWrites<'v> {
    base: &'v dyn View,
    rows: [Rows; Table::ALL.len()],
    bytes: usize,
    superseded_bytes: usize,
    max_superseded_bytes: usize,
    /// The index of the last entry that copied values, and how many bytes it copied.
    copied: (u64, usize),
    max_copied_bytes: usize,
    blob_threshold: usize,
    reads_blob_prev_kv: bool,
    pub(crate) counts: Option<&'v CountCache>,
}

impl<'v> PendingWrites<'v> {
    /// An empty buffer over `base`.
    #[must_use]
    pub fn new(base: &'v dyn View) -> Self {
        Self {
            base,
            rows: Table::ALL.map(|_| Rows::Sorted(Vec::new())),
            bytes: 0,
            superseded_bytes: 0,
            max_superseded_bytes: MAX_SUPERSEDED_BYTES,
            copied: (0, 0),
            max_copied_bytes: MAX_COPIED_BYTES,
            blob_threshold: BLOB_THRESHOLD_BYTES,
            reads_blob_prev_kv: true,
            counts: None,
        }
    }

    /// Limits the bytes of superseded records held in memory.
    #[must_use]
    pub fn with_superseded_limit(self, bytes: usize) -> Self {
        Self { max_superseded_bytes: bytes, ..self }
    }

    /// Limits the bytes of values that one entry may copy.
    #[must_use]
    pub fn with_copy_limit(self, bytes: usize) -> Self {
        Self { max_copied_bytes: bytes, ..self }
    }

    /// Stores values of `bytes` or more as blobs.
    #[must_use]
    pub fn with_blob_threshold(self, bytes: usize) -> Self {
        Self { blob_threshold: bytes, ..self }
    }

    /// Whether to read a superseded blob just for an event's `prev_kv`. Without that, watchers can still get it from history.
    #[must_use]
    pub fn with_blob_prev_kv(self, reads_blob_prev_kv: bool) -> Self {
        Self { reads_blob_prev_kv, ..self }
    }

    /// Lets ranges inside writes use and fill the count cache. The caller must then store everything written here.
    #[must_use]
    pub fn with_count_cache(self, counts: &'v CountCache) -> Self {
        Self { counts: Some(counts), ..self }
    }

    /// Charges the entry at `index` for copying a key's value, and fails if that exceeds its limit.
    pub(crate) fn charge_copy(&mut self, index: u64, key: &[u8]) -> Result<()> {
        let before = if self.copied.0 == index { self.copied.1 } else { 0 };
        let bytes = self.get(Table::CURRENT, key)?.as_deref().map(Record::decode).transpose()?.map_or(0, |record| record.bytes());
        self.copied = (index, before.saturating_add(bytes));
        if self.copied.1 > self.max_copied_bytes { Err(Error::RequestTooLarge) } else { Ok(()) }
    }

    /// Sets a row.
    pub fn put(&mut self, table: Table, key: Bytes, value: Bytes) {
        self.bytes += key.len() + value.len();
        self.set(table, key, Row::Put(value));
    }

    /// Sets a counter in [`Table::META`].
    pub(crate) fn set_counter(&mut self, name: &'static [u8], number: i64) {
        self.bytes += name.len() + size_of::<i64>();
        self.set(Table::META, Bytes::from_static(name), Row::Counter(number));
    }

    /// Removes a row.
    pub fn delete(&mut self, table: Table, key: Bytes) {
        self.bytes += key.len();
        self.set(table, key, Row::Deleted);
    }

    /// Stores a value written at `revision` as a blob if it is large. Returns what goes into its record.
    pub(crate) fn store_value<'a>(&mut self, revision: Revision, value: &'a [u8]) -> Value<'a> {
        let Some(length) = u32::try_from(value.len()).ok().filter(|_| value.len() >= self.blob_threshold) else {
            return Value::Inline(value);
        };
        // Copy the value: it is a slice of a larger buffer, which an event must not keep alive.
        self.put(Table::VALUE, Bytes::copy_from_slice(&log_key(revision)), Bytes::copy_from_slice(value));
        Value::Blob(length)
    }

    /// Moves a key's current `row` into history. Returns whether the event should include it as `prev_kv`, which requires that it fits into
    /// the memory limit. A row that does not fit is read from the base view when the buffer is stored.
    pub(crate) fn supersede(&mut self, key: &Bytes, record: &Record<'_>, row: &Bytes) -> bool {
        let old = Bytes::from(old_key(key, record.modified));
        let fits = |bytes| self.superseded_bytes + bytes <= self.max_superseded_bytes;
        let is_changed = || self.rows.get(usize::from(Table::CURRENT.0)).is_some_and(|rows| rows.get(key).is_some());
        let is_held = fits(row.len()) || is_changed();
        let includes_value = !record.value.is_blob() || (self.reads_blob_prev_kv && fits(record.bytes()));
        let bytes = if includes_value { record.bytes() } else { row.len() };
        self.bytes += old.len() + bytes;
        if is_held {
            self.superseded_bytes += bytes;
        }
        self.set(Table::OLD, old, if is_held { Row::Put(row.clone()) } else { Row::InBase(key.clone()) });
        is_held && includes_value
    }

    fn set(&mut self, table: Table, key: Bytes, row: Row) {
        if let Some(rows) = self.rows.get_mut(usize::from(table.0)) {
            rows.set(key, row);
        }
    }

    /// Approximate bytes written, or read for events.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Passes all changes to `write`. The last batch must be stored atomically. Earlier batches hold the superseded records that did not
    /// fit into memory. Storing those twice or without the last batch is harmless: they are ignored while the key's current record is the
    /// same.
    pub fn store<E: From<Error>>(self, mut write: impl FnMut(Vec<Change>) -> Result<(), E>) -> Result<(), E> {
        let mut changes = Vec::with_capacity(self.rows.iter().map(Rows::len).sum());
        let (mut part, mut bytes) = (Vec::new(), 0);
        for (rows, table) in self.rows.into_iter().zip(Table::ALL) {
            for (key, row) in rows.into_rows() {
                let value = match row {
                    Row::Deleted => None,
                    Row::Put(value) => Some(value),
                    Row::Counter(number) => Some(counter(number)),
                    Row::InBase(latest_of) => {
                        let value = latest(self.base, &latest_of)?;
                        bytes += key.len() + value.len();
                        part.push(Change { table, key, value: Some(value) });
                        if bytes >= SPILL_BATCH_BYTES {
                            write(std::mem::take(&mut part))?;
                            bytes = 0;
                        }
                        continue;
                    }
                };
                changes.push(Change { table, key, value });
            }
        }
        for changes in [part, changes] {
            if !changes.is_empty() {
                write(changes)?;
            }
        }
        Ok(())
    }
}

/// The current record of a key that must exist.
fn latest(base: &dyn View, key: &[u8]) -> Result<Bytes> {
    base.get(Table::CURRENT, key)?.ok_or_else(|| Error::State("a superseded record is missing".into()))
}

impl View for PendingWrites<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        match self.rows.get(usize::from(table.0)).and_then(|rows| rows.get(key)) {
            Some(row) => Ok(row.value(self.base)?.map(Cow::into_owned)),
            None => self.base.get(table, key),
        }
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        let rows = self.rows.get(usize::from(table.0)).ok_or_else(|| Error::State(format!("no table {}", table.0)))?;
        let base = self.base.scan(table, start, end)?;
        if rows.len() == 0 || end.is_some_and(|end| end <= start) {
            return Ok(base);
        }
        let mut overlay = rows.range(start, end);
        let head = overlay.next();
        let mut cursor = MergeCursor { view: self.base, base, overlay, head, top: None };
        cursor.skip_deleted()?;
        Ok(Box::new(cursor))
    }
}

/// Merges a cursor of the base view with the buffered rows.
struct MergeCursor<'a> {
    view: &'a dyn View,
    base: Box<dyn Cursor + 'a>,
    overlay: RowIter<'a>,
    /// The next row of `overlay`.
    head: Option<(&'a Bytes, &'a Row)>,
    /// The current row, if it comes from `overlay`.
    top: Option<(&'a Bytes, Cow<'a, Bytes>)>,
}

impl MergeCursor<'_> {
    /// Advances both sides to the next row that is not deleted.
    fn skip_deleted(&mut self) -> Result<()> {
        self.top = None;
        while let Some((key, row)) = self.head {
            if let Some((base, _)) = self.base.row() {
                match base.cmp(key) {
                    Ordering::Less => return Ok(()),
                    Ordering::Equal => self.base.advance()?,
                    Ordering::Greater => {}
                }
            }
            if let Some(value) = row.value(self.view)? {
                self.top = Some((key, value));
                return Ok(());
            }
            self.head = self.overlay.next();
        }
        Ok(())
    }
}

impl Cursor for MergeCursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        match &self.top {
            Some((key, value)) => Some((&key[..], &value[..])),
            None => self.base.row(),
        }
    }

    fn advance(&mut self) -> Result<()> {
        if self.top.is_some() {
            self.head = self.overlay.next();
        } else {
            self.base.advance()?;
        }
        self.skip_deleted()
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        self.base.skip_to(key)?;
        while self.head.is_some_and(|(here, _)| &here[..] < key) {
            self.head = self.overlay.next();
        }
        self.skip_deleted()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;

    /// A view whose keys are the even bytes. It counts the steps of its cursors.
    struct Even(Cell<usize>);

    struct EvenCursor<'a>(&'a Even, [u8; 1]);

    impl View for Even {
        fn get(&self, _table: Table, _key: &[u8]) -> Result<Option<Bytes>> {
            Ok(None)
        }

        fn scan<'a>(&'a self, _table: Table, start: &[u8], _end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
            Ok(Box::new(EvenCursor(self, [start[0].next_multiple_of(2)])))
        }
    }

    impl Cursor for EvenCursor<'_> {
        fn row(&self) -> Option<(&[u8], &[u8])> {
            (self.1[0] < 100).then_some((&self.1, b"base"))
        }

        fn advance(&mut self) -> Result<()> {
            self.0.0.update(|steps| steps + 1);
            self.skip_to(&[self.1[0] + 1])
        }

        fn skip_to(&mut self, key: &[u8]) -> Result<()> {
            self.1[0] = self.1[0].max(key[0].next_multiple_of(2));
            Ok(())
        }
    }

    proptest! {
        /// A range at an old revision skips the versions of each key, also on the apply thread.
        #[test]
        fn skip_to_matches_a_new_scan_and_steps_only_over_changes(
            changes in prop::collection::btree_map(0..110_u8, any::<bool>(), 1..30),
            jumps in prop::collection::vec(0..120_u8, 1..10),
        ) {
            let (base, other) = (Even(Cell::new(0)), Even(Cell::new(0)));
            let [jumping, scanning] = [&base, &other].map(|base| {
                let mut rows = PendingWrites::new(base);
                for (&key, &is_put) in &changes {
                    if is_put { rows.put(Table::OLD, vec![key].into(), "over".into()) } else { rows.delete(Table::OLD, vec![key].into()) }
                }
                rows
            });
            let (mut cursor, mut furthest) = (jumping.scan(Table::OLD, &[0], None).unwrap(), 0);
            for key in jumps {
                cursor.skip_to(&[key]).unwrap();
                furthest = furthest.max(key);
                let fresh = scanning.scan(Table::OLD, &[furthest], None).unwrap();
                prop_assert_eq!(cursor.row(), fresh.row());
            }
            prop_assert!(base.0.get() <= changes.len());
        }
    }
}
