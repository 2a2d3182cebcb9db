//! Rows that have been written but not stored yet: later reads see them, and the host stores them all at once.

use crate::counts::Counts;
use crate::record::{Record, Revision, Value, log_key, old_key};
use crate::table::{Cursor, Table, View};
use crate::{Error, Result};
use bytes::Bytes;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

/// One row to store, or to drop when the value is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Where.
    pub table: Table,
    /// Which row.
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

/// Bytes of superseded records that are held in memory. A deletion of many keys has every member supersede as many at once.
const HELD_BYTES: usize = 32 << 20;
/// Bytes of others that are stored together.
const PART_BYTES: usize = 4 << 20;
/// Bytes of values that the commands of one entry may write again without having brought them. All members must agree on this.
const COPIED_BYTES: usize = 256 << 20;
/// Values from this size on lie apart from their records: they are written once, and stay where they are when those are superseded. One more
/// read for each is the price, which smaller ones would pay in ranges. Members need not agree on it.
pub const APART_BYTES: usize = 4 << 10;

/// Rows of a run that make way for one more, at most.
const MOVED_ROWS: usize = 32;

/// What becomes of a row.
enum Row {
    Gone,
    Here(Bytes),
    /// A counter: some change with every command, and bytes are made of it only for those who want them.
    Number(i64),
    /// It is what the base has as the latest of this key.
    InBase(Bytes),
}

impl Row {
    /// Its value, unless it is gone.
    fn value(&self, base: &dyn View) -> Result<Option<Cow<'_, Bytes>>> {
        Ok(match self {
            Self::Gone => None,
            Self::Here(value) => Some(Cow::Borrowed(value)),
            Self::Number(number) => Some(Cow::Owned(counter(*number))),
            Self::InBase(key) => Some(Cow::Owned(latest(base, key)?)),
        })
    }
}

/// The row of a counter.
fn counter(number: i64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// What has changed in one table, by key.
enum Rows {
    Tree(BTreeMap<Bytes, Row>),
    /// As long as rows are few or come in the order of their keys, as those of the log and of a deleted range do: the next one is put behind
    /// the others, without a search.
    Run(Vec<(Bytes, Row)>),
}

/// Changed rows in the order of their keys.
type Walk<'a> = Box<dyn Iterator<Item = (&'a Bytes, &'a Row)> + 'a>;

/// Where a key is in a run, or else where it belongs.
fn place(run: &[(Bytes, Row)], key: &[u8]) -> Result<usize, usize> {
    match run.last() {
        Some((last, _)) if last[..] >= *key => run.binary_search_by(|(known, _)| known[..].cmp(key)),
        _ => Err(run.len()),
    }
}

impl Rows {
    fn len(&self) -> usize {
        match self {
            Self::Tree(rows) => rows.len(),
            Self::Run(rows) => rows.len(),
        }
    }

    fn get(&self, key: &[u8]) -> Option<&Row> {
        match self {
            Self::Tree(rows) => rows.get(key),
            Self::Run(rows) => place(rows, key).ok().and_then(|at| rows.get(at)).map(|(_, row)| row),
        }
    }

    fn set(&mut self, key: Bytes, row: Row) {
        match self {
            Self::Tree(rows) => {
                rows.insert(key, row);
            }
            Self::Run(rows) => match place(rows, &key) {
                Ok(at) => rows[at].1 = row,
                Err(at) if rows.len() - at <= MOVED_ROWS => rows.insert(at, (key, row)),
                Err(_) => *self = Self::Tree(rows.drain(..).chain([(key, row)]).collect()),
            },
        }
    }

    /// Those from `start` on, up to but without `end`, which lies behind it.
    fn range<'a>(&'a self, start: &[u8], end: Option<&[u8]>) -> Walk<'a> {
        match self {
            Self::Tree(rows) => {
                let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
                Box::new(rows.range::<[u8], _>(bounds))
            }
            Self::Run(rows) => {
                let first = |bound: &[u8]| place(rows, bound).unwrap_or_else(|at| at);
                let inside = rows.get(first(start)..end.map_or(rows.len(), first)).unwrap_or_default();
                Box::new(inside.iter().map(|row| (&row.0, &row.1)))
            }
        }
    }

    fn into_walk(self) -> Box<dyn Iterator<Item = (Bytes, Row)>> {
        match self {
            Self::Tree(rows) => Box::new(rows.into_iter()),
            Self::Run(rows) => Box::new(rows.into_iter()),
        }
    }
}

/// A view with unwritten changes laid over it.
pub struct Pending<'v> {
    base: &'v dyn View,
    rows: [Rows; Table::ALL.len()],
    bytes: usize,
    held: usize,
    most_held: usize,
    /// The entry that has copied values last, and how many bytes.
    copied: (u64, usize),
    most_copied: usize,
    apart_from: usize,
    recalls: bool,
    pub(crate) counts: Option<&'v Counts>,
}

impl<'v> Pending<'v> {
    /// Nothing changed yet.
    #[must_use]
    pub fn new(base: &'v dyn View) -> Self {
        Self {
            base,
            rows: Table::ALL.map(|_| Rows::Run(Vec::new())),
            bytes: 0,
            held: 0,
            most_held: HELD_BYTES,
            copied: (0, 0),
            most_copied: COPIED_BYTES,
            apart_from: APART_BYTES,
            recalls: true,
            counts: None,
        }
    }

    /// Holds no more than so many bytes of superseded records in memory.
    #[must_use]
    pub fn holding(self, bytes: usize) -> Self {
        Self { most_held: bytes, ..self }
    }

    /// Lets an entry copy no more than so many bytes of values.
    #[must_use]
    pub fn copying(self, bytes: usize) -> Self {
        Self { most_copied: bytes, ..self }
    }

    /// Keeps values of so many bytes and more apart from their records.
    #[must_use]
    pub fn apart_from(self, bytes: usize) -> Self {
        Self { apart_from: bytes, ..self }
    }

    /// Whether a value that lies apart is read only so that an event can say what its key was before. Who wants that finds it in history too.
    #[must_use]
    pub fn recalling(self, recalls: bool) -> Self {
        Self { recalls, ..self }
    }

    /// Has ranges within writes go by what has been counted before, and add to that. All that is written here must be stored then.
    #[must_use]
    pub fn counting(self, counts: &'v Counts) -> Self {
        Self { counts: Some(counts), ..self }
    }

    /// Room for the entry at `index` to write the value of a key once more.
    pub(crate) fn room_for_copy(&mut self, index: u64, key: &[u8]) -> Result<()> {
        let before = if self.copied.0 == index { self.copied.1 } else { 0 };
        let bytes = self.get(Table::CURRENT, key)?.as_deref().map(Record::decode).transpose()?.map_or(0, |record| record.bytes());
        self.copied = (index, before.saturating_add(bytes));
        if self.copied.1 > self.most_copied { Err(Error::RequestTooLarge) } else { Ok(()) }
    }

    /// Sets a row.
    pub fn put(&mut self, table: Table, key: Bytes, value: Bytes) {
        self.bytes += key.len() + value.len();
        self.set(table, key, Row::Here(value));
    }

    /// Sets a counter of the machine.
    pub(crate) fn count(&mut self, name: &'static [u8], number: i64) {
        self.bytes += name.len() + size_of::<i64>();
        self.set(Table::META, Bytes::from_static(name), Row::Number(number));
    }

    /// Removes a row.
    pub fn delete(&mut self, table: Table, key: Bytes) {
        self.bytes += key.len();
        self.set(table, key, Row::Gone);
    }

    /// Finds the place for a value that is written at `revision`.
    pub(crate) fn place<'a>(&mut self, revision: Revision, value: &'a [u8]) -> Value<'a> {
        let Some(length) = u32::try_from(value.len()).ok().filter(|_| value.len() >= self.apart_from) else { return Value::Here(value) };
        // A copy: it is a part of a larger buffer, which must not live as long as an event does.
        self.put(Table::VALUE, Bytes::copy_from_slice(&log_key(revision)), Bytes::copy_from_slice(value));
        Value::Apart(length)
    }

    /// Keeps what has been the latest record of a key, and its `row`, for those who read the past. Returns whether an event is to have it
    /// too: there must be room in memory for that, and a row for which there is none stays where it is until all is stored.
    pub(crate) fn supersede(&mut self, key: &Bytes, record: &Record<'_>, row: &Bytes) -> bool {
        let old = Bytes::from(old_key(key, record.modified));
        let fits = |bytes| self.held + bytes <= self.most_held;
        let is_changed = || self.rows.get(usize::from(Table::CURRENT.0)).is_some_and(|rows| rows.get(key).is_some());
        let is_held = fits(row.len()) || is_changed();
        let is_whole = !record.value.is_apart() || (self.recalls && fits(record.bytes()));
        let bytes = if is_whole { record.bytes() } else { row.len() };
        self.bytes += old.len() + bytes;
        if is_held {
            self.held += bytes;
        }
        self.set(Table::OLD, old, if is_held { Row::Here(row.clone()) } else { Row::InBase(key.clone()) });
        is_held && is_whole
    }

    fn set(&mut self, table: Table, key: Bytes, row: Row) {
        if let Some(rows) = self.rows.get_mut(usize::from(table.0)) {
            rows.set(key, row);
        }
    }

    /// Roughly how much has been written, or read for events.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Hands all changes to `write`, those together that must be stored together: they come last. Before them come, some at a time, superseded
    /// records that are not held in memory. They may be stored twice, and stay if the rest never is: as long as a key has the same record
    /// as its latest one nobody reads them.
    pub fn store<E: From<Error>>(self, mut write: impl FnMut(Vec<Change>) -> Result<(), E>) -> Result<(), E> {
        let mut changes = Vec::with_capacity(self.rows.iter().map(Rows::len).sum());
        let (mut part, mut bytes) = (Vec::new(), 0);
        for (rows, table) in self.rows.into_iter().zip(Table::ALL) {
            for (key, row) in rows.into_walk() {
                let value = match row {
                    Row::Gone => None,
                    Row::Here(value) => Some(value),
                    Row::Number(number) => Some(counter(number)),
                    Row::InBase(latest_of) => {
                        let value = latest(self.base, &latest_of)?;
                        bytes += key.len() + value.len();
                        part.push(Change { table, key, value: Some(value) });
                        if bytes >= PART_BYTES {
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

/// The latest record of a key that has one.
fn latest(base: &dyn View, key: &[u8]) -> Result<Bytes> {
    base.get(Table::CURRENT, key)?.ok_or_else(|| Error::State("a record that was superseded is gone".into()))
}

impl View for Pending<'_> {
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
        let mut over = rows.range(start, end);
        let head = over.next();
        let mut cursor = Merge { view: self.base, base, over, head, top: None };
        cursor.settle()?;
        Ok(Box::new(cursor))
    }
}

/// Walks the base and what is laid over it side by side.
struct Merge<'a> {
    view: &'a dyn View,
    base: Box<dyn Cursor + 'a>,
    over: Walk<'a>,
    /// The next row of `over`.
    head: Option<(&'a Bytes, &'a Row)>,
    /// The present row: that of `head`, when it is not the base's.
    top: Option<(&'a Bytes, Cow<'a, Bytes>)>,
}

impl Merge<'_> {
    /// Finds the next row that exists, from where both sides stand.
    fn settle(&mut self) -> Result<()> {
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
            self.head = self.over.next();
        }
        Ok(())
    }
}

impl Cursor for Merge<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        match &self.top {
            Some((key, value)) => Some((&key[..], &value[..])),
            None => self.base.row(),
        }
    }

    fn advance(&mut self) -> Result<()> {
        if self.top.is_some() {
            self.head = self.over.next();
        } else {
            self.base.advance()?;
        }
        self.settle()
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        self.base.skip_to(key)?;
        while self.head.is_some_and(|(here, _)| &here[..] < key) {
            self.head = self.over.next();
        }
        self.settle()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;

    /// Rows of one even byte each, and how often a cursor has stepped among them.
    struct Even(Cell<usize>);

    struct Among<'a>(&'a Even, [u8; 1]);

    impl View for Even {
        fn get(&self, _table: Table, _key: &[u8]) -> Result<Option<Bytes>> {
            Ok(None)
        }

        fn scan<'a>(&'a self, _table: Table, start: &[u8], _end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
            Ok(Box::new(Among(self, [start[0].next_multiple_of(2)])))
        }
    }

    impl Cursor for Among<'_> {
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
        /// A range of the past jumps over the versions of each key, on the thread that applies too.
        #[test]
        fn a_jump_lands_where_a_scan_would_begin_and_takes_no_steps_but_over_changes(
            changes in prop::collection::btree_map(0..110_u8, any::<bool>(), 1..30),
            jumps in prop::collection::vec(0..120_u8, 1..10),
        ) {
            let (base, other) = (Even(Cell::new(0)), Even(Cell::new(0)));
            let [jumping, scanning] = [&base, &other].map(|base| {
                let mut rows = Pending::new(base);
                for (&key, &is_put) in &changes {
                    if is_put { rows.put(Table::OLD, vec![key].into(), "over".into()) } else { rows.delete(Table::OLD, vec![key].into()) }
                }
                rows
            });
            let (mut cursor, mut furthest) = (jumping.scan(Table::OLD, &[0], None).unwrap(), 0);
            for key in jumps {
                cursor.skip_to(&[key]).unwrap();
                furthest = furthest.max(key);
                let begun = scanning.scan(Table::OLD, &[furthest], None).unwrap();
                prop_assert_eq!(cursor.row(), begun.row());
            }
            prop_assert!(base.0.get() <= changes.len());
        }
    }
}
