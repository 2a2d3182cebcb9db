//! Reading RocksDB as it stood at one moment.

use super::gaps::{self, Gaps};
use super::{RocksEngine, files, is_lost};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot};
use std::cell::Cell;
use tricorn_mvcc::{Cursor, Error, Result, Table, View};

/// So many rows are walked past sooner than a place is searched in every file.
const NEAR_ROWS: usize = 4;

/// So many deleted rows are walked past sooner than it is asked whether they lie in a gap.
const DEAD_ROWS: u64 = 128;
/// A range notes the key of one in so many rows. To note each would take a tenth of its time.
const MARKED_ROWS: usize = 16;

/// Whether an iterator has stopped for those. RocksDB tells that in words only.
fn has_given_up(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Too many internal keys skipped")
}

fn unreadable(error: rocksdb::Error) -> Error {
    match error.kind() {
        // No descriptor or no memory was to be had, or it would have had to wait.
        ErrorKind::IOError | ErrorKind::Busy | ErrorKind::Incomplete if !is_lost(error.as_ref()) => Error::Unreadable(error.into_string()),
        _ => Error::State(error.into_string()),
    }
}

/// How far a view goes for a row. It fails for one that is further away.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Memory,
    Disk,
}

/// One moment of an engine.
pub(super) struct RocksView<'a> {
    engine: &'a RocksEngine,
    reach: Reach,
    for_one_row: ReadOptions,
    snapshot: Snapshot<'a>,
    /// Rows of [`Table::CURRENT`] that ranges have gone through.
    read: Cell<u64>,
}

impl<'a> RocksView<'a> {
    pub fn of(engine: &'a RocksEngine, reach: Reach) -> Self {
        let (snapshot, mut for_one_row) = (engine.db.snapshot(), ReadOptions::default());
        for_one_row.set_snapshot(&snapshot);
        Self { engine, reach, for_one_row, snapshot, read: Cell::new(0) }
    }

    fn iterator(&self, table: Table, end: Option<&[u8]>, mut options: ReadOptions) -> Result<DBRawIterator<'_>> {
        if self.reach == Reach::Memory {
            // An iterator reads ahead, too: it is kept from files altogether.
            options.set_read_tier(ReadTier::BlockCache);
        }
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        Ok(self.snapshot.raw_iterator_cf_opt(self.engine.family(table)?, options))
    }
}

impl Drop for RocksView<'_> {
    fn drop(&mut self) {
        if self.read.get() > 0 {
            self.engine.thrift.read(self.read.get());
            self.engine.tidy_after(self.read.get());
        }
    }
}

impl View for RocksView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let family = self.engine.family(table)?;
        let get = || self.engine.db.get_pinned_cf_opt(family, key, &self.for_one_row);
        let found = if self.reach == Reach::Memory { files::without_waiting(get) } else { get() }.map_err(unreadable)?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        // A whole table would push out of the cache what clients read.
        let is_whole = start.is_empty() && end.is_none();
        let gaps = self.engine.gaps.iter().find(|(of, _)| *of == table && !is_whole);
        let mut options = ReadOptions::default();
        options.fill_cache(!is_whole);
        if gaps.is_some() {
            options.set_max_skippable_internal_keys(DEAD_ROWS);
        }
        let range = gaps.map(|(_, gaps)| Ranging { view: self, table, gaps, mark: Vec::new(), steps: 0, end: end.map(<[u8]>::to_vec) });
        let mut rows = Rows { iterator: self.iterator(table, end, options)?, range };
        rows.seek(start)?;
        Ok(Box::new(rows))
    }
}

/// A place among the rows of a view.
struct Rows<'a> {
    iterator: DBRawIterator<'a>,
    range: Option<Ranging<'a>>,
}

/// Of a walk through a part of a table with gaps, whose iterator gives up among many deleted rows.
struct Ranging<'a> {
    view: &'a RocksView<'a>,
    table: Table,
    gaps: &'a Mutex<Gaps>,
    /// Where it has been, and how many rows it has left behind since: an iterator that has given up tells of no key.
    mark: Vec<u8>,
    steps: usize,
    end: Option<Vec<u8>>,
}

impl Ranging<'_> {
    fn mark(&mut self, key: &[u8]) {
        key.clone_into(&mut self.mark);
        self.steps = 0;
    }

    /// The key that the last move should have come to.
    fn next_living(&self) -> Result<Option<Bytes>> {
        if self.steps == 0 {
            return self.first_living(&self.mark);
        }
        let mut again = self.view.iterator(self.table, self.end.as_deref(), ReadOptions::default())?;
        again.seek(&self.mark);
        (1..self.steps).for_each(|_| again.next());
        again.status().map_err(unreadable)?;
        let last = again.key().ok_or_else(|| Error::State("a row has gone from a view".into()))?;
        self.first_living(&[last, &[0]].concat())
    }

    /// The first living key from `start` on. Only what is not known as a gap is walked through, and is known afterwards.
    fn first_living(&self, start: &[u8]) -> Result<Option<Bytes>> {
        let (moment, end, mut at) = (self.view.snapshot.sequence_number(), self.end.as_deref(), Bytes::copy_from_slice(start));
        let living = loop {
            if end.is_some_and(|end| *end <= *at) {
                break None;
            }
            let gap = self.gaps.lock().next(&at, moment).filter(|gap| end.is_none_or(|end| *gap.start < *end));
            if gap.as_ref().is_none_or(|gap| gap.start > at) {
                let mut iterator =
                    self.view.iterator(self.table, gap.as_ref().map(|gap| &gap.start[..]).or(end), ReadOptions::default())?;
                iterator.seek(&at);
                iterator.status().map_err(unreadable)?;
                if let Some(key) = iterator.key() {
                    break Some(Bytes::copy_from_slice(key));
                }
            }
            let Some(gap) = gap else { break None };
            at = gap.end;
        };
        self.gaps.lock().found(start, living.as_deref().or(end).unwrap_or(gaps::FAR), moment);
        Ok(living)
    }
}

impl Rows<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<()> {
        if let Some(range) = &mut self.range {
            range.mark(key);
        }
        self.iterator.seek(key);
        if self.iterator.valid() { Ok(()) } else { self.go_on() }
    }

    /// Leaves the row that is here. Whether it has come to another.
    fn step(&mut self) -> bool {
        if let Some(range) = &mut self.range {
            if range.steps == MARKED_ROWS {
                range.mark(self.iterator.key().unwrap_or_default());
            }
            range.steps += 1;
            range.view.read.set(range.view.read.get() + u64::from(range.table == Table::CURRENT));
        }
        self.iterator.next();
        self.iterator.valid()
    }

    /// Tells the end of the rows from one that cannot be read, and from an iterator that has given up.
    fn go_on(&mut self) -> Result<()> {
        let Err(error) = self.iterator.status() else { return Ok(()) };
        let Some(range) = self.range.as_mut().filter(|_| has_given_up(&error)) else { return Err(unreadable(error)) };
        let Some(living) = range.next_living()? else { return Ok(()) };
        range.mark(&living);
        // Nothing lies before it to give up at: newer rows of the same key are not looked at.
        self.iterator.seek(living);
        self.iterator.status().map_err(unreadable)
    }
}

impl Cursor for Rows<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.iterator.item()
    }

    fn advance(&mut self) -> Result<()> {
        if !self.iterator.valid() || self.step() { Ok(()) } else { self.go_on() }
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        let mut steps = 0;
        while self.row().is_some_and(|(here, _)| here < key) {
            if steps == NEAR_ROWS || !self.step() {
                return self.seek(key);
            }
            steps += 1;
        }
        Ok(())
    }
}
