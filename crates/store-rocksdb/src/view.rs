//! Reads from a RocksDB snapshot, with scans that skip runs of tombstones through the [`TombstoneCache`].

use super::tombstone_cache::{self, TombstoneCache};
use super::{RocksEngine, file_system, is_data_loss};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot};
use std::cell::Cell;
use tricorn_mvcc::{Cursor, Error, Result, Table, View};

/// Stepping over this many rows is cheaper than a seek, which searches every file.
const MAX_STEPS_BEFORE_SEEK: usize = 4;

/// An iterator aborts after this many tombstones, and the scan consults the tombstone cache. Crossing fewer is cheaper than the lookup.
const MAX_SKIPPED_TOMBSTONES: u64 = 128;
/// A scan saves its position every this many rows. Saving every key would cost a tenth of its time.
const SAVE_POSITION_ROWS: usize = 16;

/// Whether an iterator aborted at [`MAX_SKIPPED_TOMBSTONES`]. RocksDB reports this only in the message text.
fn is_skip_limit(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Too many internal keys skipped")
}

fn to_read_error(error: rocksdb::Error) -> Error {
    match error.kind() {
        // Transient: out of descriptors or memory, or a non-blocking read would have blocked.
        ErrorKind::IOError | ErrorKind::Busy | ErrorKind::Incomplete if !is_data_loss(error.as_ref()) => {
            Error::Unreadable(error.into_string())
        }
        _ => Error::State(error.into_string()),
    }
}

/// Where a view may read from. With `Memory`, a read that needs the disk fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadSource {
    Memory,
    Disk,
}

/// A snapshot of an engine.
pub(super) struct RocksView<'a> {
    engine: &'a RocksEngine,
    source: ReadSource,
    get_options: ReadOptions,
    snapshot: Snapshot<'a>,
    /// Rows of [`Table::CURRENT`] that scans have read.
    read: Cell<u64>,
}

impl<'a> RocksView<'a> {
    pub fn of(engine: &'a RocksEngine, source: ReadSource) -> Self {
        let (snapshot, mut get_options) = (engine.db.snapshot(), ReadOptions::default());
        get_options.set_snapshot(&snapshot);
        Self { engine, source, get_options, snapshot, read: Cell::new(0) }
    }

    fn iterator(&self, table: Table, end: Option<&[u8]>, mut options: ReadOptions) -> Result<DBRawIterator<'_>> {
        if self.source == ReadSource::Memory {
            // Iterators read ahead, so restrict them to the block cache.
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
            self.engine.low_memory.record_reads(self.read.get());
        }
    }
}

impl View for RocksView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let family = self.engine.family(table)?;
        let get = || self.engine.db.get_pinned_cf_opt(family, key, &self.get_options);
        let found = if self.source == ReadSource::Memory { file_system::nonblocking(get) } else { get() }.map_err(to_read_error)?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        // A full scan would evict the blocks that clients read.
        let is_full_scan = start.is_empty() && end.is_none();
        let tombstones = self.engine.tombstones.iter().find(|(of, _)| *of == table && !is_full_scan);
        let mut options = ReadOptions::default();
        options.fill_cache(!is_full_scan);
        if tombstones.is_some() {
            options.set_max_skippable_internal_keys(MAX_SKIPPED_TOMBSTONES);
        }
        let range = tombstones.map(|(_, tombstones)| ResumableScan {
            view: self,
            table,
            tombstones,
            position: Vec::new(),
            steps: 0,
            end: end.map(<[u8]>::to_vec),
        });
        let mut rows = RocksCursor { iterator: self.iterator(table, end, options)?, range };
        rows.seek(start)?;
        Ok(Box::new(rows))
    }
}

/// A cursor over the rows of a view.
struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    range: Option<ResumableScan<'a>>,
}

/// State of a partial scan whose iterator aborts in long runs of tombstones.
struct ResumableScan<'a> {
    view: &'a RocksView<'a>,
    table: Table,
    tombstones: &'a Mutex<TombstoneCache>,
    /// A saved position and the steps taken since, needed to resume because an aborted iterator has no key.
    position: Vec<u8>,
    steps: usize,
    end: Option<Vec<u8>>,
}

impl ResumableScan<'_> {
    fn save_position(&mut self, key: &[u8]) {
        key.clone_into(&mut self.position);
        self.steps = 0;
    }

    /// The key that the aborted seek or step should have reached.
    fn next_live_key(&self) -> Result<Option<Bytes>> {
        if self.steps == 0 {
            return self.first_live_key(&self.position);
        }
        let mut again = self.view.iterator(self.table, self.end.as_deref(), ReadOptions::default())?;
        again.seek(&self.position);
        (1..self.steps).for_each(|_| again.next());
        again.status().map_err(to_read_error)?;
        let last = again.key().ok_or_else(|| Error::State("a row disappeared from a RocksDB snapshot".into()))?;
        self.first_live_key(&[last, &[0]].concat())
    }

    /// The first live key at or after `start`. Scans only what is not known to be empty, and caches the empty range that it finds.
    fn first_live_key(&self, start: &[u8]) -> Result<Option<Bytes>> {
        let (sequence, end, mut at) = (self.view.snapshot.sequence_number(), self.end.as_deref(), Bytes::copy_from_slice(start));
        let live = loop {
            if end.is_some_and(|end| *end <= *at) {
                break None;
            }
            let empty = self.tombstones.lock().next_empty(&at, sequence).filter(|empty| end.is_none_or(|end| *empty.start < *end));
            if empty.as_ref().is_none_or(|empty| empty.start > at) {
                let mut iterator =
                    self.view.iterator(self.table, empty.as_ref().map(|empty| &empty.start[..]).or(end), ReadOptions::default())?;
                iterator.seek(&at);
                iterator.status().map_err(to_read_error)?;
                if let Some(key) = iterator.key() {
                    break Some(Bytes::copy_from_slice(key));
                }
            }
            let Some(empty) = empty else { break None };
            at = empty.end;
        };
        self.tombstones.lock().record_empty(start, live.as_deref().or(end).unwrap_or(tombstone_cache::END_OF_TABLE), sequence);
        Ok(live)
    }
}

impl RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<()> {
        if let Some(range) = &mut self.range {
            range.save_position(key);
        }
        self.iterator.seek(key);
        if self.iterator.valid() { Ok(()) } else { self.resume() }
    }

    /// Steps to the next row. Returns whether the iterator is still valid.
    fn step(&mut self) -> bool {
        if let Some(range) = &mut self.range {
            if range.steps == SAVE_POSITION_ROWS {
                range.save_position(self.iterator.key().unwrap_or_default());
            }
            range.steps += 1;
            range.view.read.set(range.view.read.get() + u64::from(range.table == Table::CURRENT));
        }
        self.iterator.next();
        self.iterator.valid()
    }

    /// Handles an invalid iterator: it is at the end, has failed, or has aborted among tombstones and must be resumed.
    fn resume(&mut self) -> Result<()> {
        let Err(error) = self.iterator.status() else { return Ok(()) };
        let Some(range) = self.range.as_mut().filter(|_| is_skip_limit(&error)) else { return Err(to_read_error(error)) };
        let Some(live) = range.next_live_key()? else { return Ok(()) };
        range.save_position(&live);
        // This seek cannot abort: it lands on a live key and does not count that key's newer versions.
        self.iterator.seek(live);
        self.iterator.status().map_err(to_read_error)
    }
}

impl Cursor for RocksCursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.iterator.item()
    }

    fn advance(&mut self) -> Result<()> {
        if !self.iterator.valid() || self.step() { Ok(()) } else { self.resume() }
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        let mut steps = 0;
        while self.row().is_some_and(|(here, _)| here < key) {
            if steps == MAX_STEPS_BEFORE_SEEK || !self.step() {
                return self.seek(key);
            }
            steps += 1;
        }
        Ok(())
    }
}
