//! The write-ahead log: an engine of append-only segment files, with an in-memory index of row locations.
//!
//! It is built for rows that are written once, rarely read, and deleted in order. Each is written to disk once, and space is freed file by
//! file. The few rows outside [`Table::LOG`] are rewritten at the start of every file.

mod files;
mod record;
mod rows;
mod scrub;
#[cfg(test)]
mod tests;

use crate::engine::delete_scheduler::DeleteScheduler;
use crate::engine::readback::damaged;
use crate::engine::space::DiskSpace;
use crate::engine::{Engine, ScrubSteps};
use bytes::Bytes;
use files::{FILE_HEADER_BYTES, Preallocator, Segment};
use parking_lot::Mutex;
use record::{Batch, Operation};
use rows::{Key, Location, Rows};
use std::collections::btree_map;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tricorn_mvcc::{Change, Cursor, Error, Result, Table, View};

/// An open log.
pub struct Wal {
    writer: Mutex<Writer>,
    dir: PathBuf,
    rows: Arc<Mutex<Arc<Rows>>>,
    /// Reused for each write.
    batch: Mutex<Batch>,
    _lock: File,
}

/// The append position.
struct Writer {
    current: Segment,
    at: usize,
    /// The offset up to which the current file is known to be on disk.
    synced: usize,
    /// An fsync or a rotation has failed. The kernel reports that only once, and a later fsync would falsely vouch for the dropped pages.
    is_poisoned: bool,
    preallocator: Preallocator,
}

/// The number of the first file.
const FIRST: u32 = 1;

impl Wal {
    /// Whether a directory holds a segment file.
    pub fn is_in(dir: &Path) -> bool {
        std::fs::read_dir(dir).is_ok_and(|entries| entries.flatten().any(|entry| files::number(&entry.path()).is_some()))
    }

    /// Opens the log in a directory, creating it if necessary. A torn tail is removed; damage is an error.
    pub fn open(dir: &Path, deleter: Arc<DeleteScheduler>) -> io::Result<Self> {
        crate::engine::private_dir(dir)?;
        let lock = files::lock(dir)?;
        let (rows, writer) = recover(dir, deleter)?;
        let rows = Arc::new(Mutex::new(Arc::new(rows)));
        Ok(Self { writer: Mutex::new(writer), dir: dir.to_owned(), rows, batch: Mutex::new(Batch::new()), _lock: lock })
    }

    fn rows(&self) -> Arc<Rows> {
        self.rows.lock().clone()
    }

    fn append(&self, batch: &mut Batch, sync: bool) -> io::Result<()> {
        let mut writer = self.writer.lock();
        writer.check()?;
        if writer.at + batch.size() > writer.current.size as usize {
            self.rotate(&mut writer, batch.size(), files::MAX_RECYCLED)?;
        }
        self.put(&mut writer, batch)?;
        if sync { writer.sync() } else { Ok(()) }
    }

    /// Appends one batch to the current file.
    fn put(&self, writer: &mut Writer, batch: &mut Batch) -> io::Result<()> {
        let (current, base) = (&writer.current, writer.at);
        let operations = batch.take_operations();
        let bytes = batch.finish(current.tag, files::offset(writer.synced)?)?;
        files::write(&current.file, bytes, base)?;
        writer.at += bytes.len();
        writer.preallocator.filled(base..writer.at);
        let mut rows = self.rows.lock();
        let rows = Arc::make_mut(&mut rows);
        rows.set_end(current.number, base + bytes.len());
        rows.apply(current.number, base, bytes, &operations)
    }

    /// Rotates to the next file, which starts with the metadata rows. Then files without rows are deleted, or recycled up to `kept`.
    fn rotate(&self, writer: &mut Writer, needed: usize, kept: usize) -> io::Result<()> {
        writer.sync()?;
        let mut first = Batch::new();
        self.rows().metadata().try_for_each(|(table, key, value)| first.put(table, key, value))?;
        let number = writer.current.number + 1;
        let next = writer.preallocator.take(number, first.size() + needed).or_else(|_| {
            // The disk may be full of files that were purged since the last rotation.
            self.drop_empty(writer, files::MAX_RECYCLED)?;
            writer.preallocator.take(number, first.size() + needed)
        })?;
        writer.is_poisoned = true;
        Arc::make_mut(&mut self.rows.lock()).open(number, next.file.clone());
        // The first batch records where the previous file ended.
        (writer.synced, writer.at, writer.current) = (writer.at, FILE_HEADER_BYTES, next);
        self.put(writer, &mut first)?;
        writer.current.file.sync_data()?;
        (writer.synced, writer.is_poisoned) = (writer.at, false);
        self.drop_empty(writer, kept)?;
        writer.preallocator.prepare(number + 1)
    }

    /// Releases the earlier files that have no rows. The deletions of those rows must be on disk.
    fn drop_empty(&self, writer: &mut Writer, kept: usize) -> io::Result<()> {
        let gone = Arc::make_mut(&mut self.rows.lock()).drop_empty(writer.current.number);
        writer.preallocator.recycle(gone, kept)
    }
}

impl Writer {
    fn check(&self) -> io::Result<()> {
        if self.is_poisoned {
            Err(io::Error::other("an earlier write has failed, so the log's content on disk is unknown"))
        } else {
            Ok(())
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.check()?;
        if self.synced < self.at {
            self.current.file.sync_data().inspect_err(|_| self.is_poisoned = true)?;
            self.synced = self.at;
        }
        Ok(())
    }
}

/// The result of scanning a file's batches.
struct Walked {
    /// Where the previous file ended, according to this one's first batch.
    before: Option<usize>,
    /// How far the file was synced when its last batch was written.
    synced: usize,
    end: usize,
    /// Where a torn batch ends, or 0.
    torn_end: usize,
}

/// Scans a file's batches in order. An error describes the damage.
fn walk(bytes: &[u8], tag: u32, mut each: impl FnMut(&[Operation]) -> io::Result<()>) -> io::Result<Walked> {
    let (mut at, mut before, mut synced) = (FILE_HEADER_BYTES, None, FILE_HEADER_BYTES);
    while let Some(found) = record::read(bytes, at, tag) {
        match before {
            None => before = Some(found.synced as usize),
            Some(_) => synced = at.min(found.synced as usize),
        }
        each(&found.operations)?;
        at = found.next;
    }
    let trailing = record::trailing(bytes, at, tag);
    if trailing.synced > at {
        return Err(io::Error::other(format!("the batch at {at} is damaged, and was on the disk before later ones were written")));
    }
    Ok(Walked { before, synced, end: at, torn_end: trailing.end })
}

/// Validates one segment file and returns its number of changes. Its trailing zeros may be missing.
pub fn inspect_log(number: u32, bytes: &[u8]) -> io::Result<usize> {
    let (_, tag) = files::parse_header(bytes, number).ok_or_else(|| io::Error::other(files::BAD_HEADER))?;
    let (mut rows, mut changes) = (Rows::default(), 0);
    let apply = |operations: &[Operation]| {
        changes += operations.len();
        rows.apply(number, 0, bytes, operations)
    };
    walk(bytes, tag, apply)?;
    Ok(changes)
}

/// Reads all segments in order, and rebuilds the index.
fn recover(dir: &Path, deleter: Arc<DeleteScheduler>) -> io::Result<(Rows, Writer)> {
    let numbers = files::list(dir, &deleter)?;
    let mut rows = Rows::default();
    let mut current: Option<(Segment, usize)> = None;
    let (mut spare, mut bytes, mut torn, mut tail) = (None, Vec::new(), Vec::new(), Vec::new());
    for (location, number) in numbers.iter().copied().enumerate() {
        let damaged = |what: &str| damaged(&files::path(dir, number), what);
        let ready = files::open(dir, number, &mut bytes)?;
        rows.open(number, ready.file.clone());
        let apply = |operations: &[Operation]| rows.apply(number, 0, &bytes, operations);
        let Walked { before, synced, end: at, torn_end } = walk(&bytes, ready.tag, apply).map_err(|error| damaged(&error.to_string()))?;
        torn.push((ready.file.clone(), at..torn_end));
        rows.set_end(number, at);
        match (&current, before) {
            (Some((last, _)), _) if last.number + 1 != number => {
                return Err(damaged(&format!("it follows {:08x}, so that one between them is missing", last.number)));
            }
            // The last file may be an empty one that was preallocated.
            (Some(_), None) if location + 1 == numbers.len() => spare = Some(ready),
            (Some(_), None) => return Err(damaged("it is empty, but later files exist")),
            (Some((last, end)), Some(before)) if *end != before => {
                return Err(damaged(&format!("the file {:08x} before it ends at {end}, and should at {before}", last.number)));
            }
            // The very first file may be empty, like the preallocated one after it.
            (None, None) if number != FIRST => return Err(damaged("it is empty")),
            _ => (current, tail) = (Some((ready, at)), bytes[synced..at].to_vec()),
        }
    }
    // Only now: it takes the next file to tell a torn tail from damage.
    torn.into_iter().try_for_each(|(file, part)| files::wipe(&file, part))?;
    let mut preallocator = Preallocator::new(dir, spare, deleter);
    let (current, at) = match current {
        Some(current) => current,
        None => {
            let first = preallocator.take(FIRST, 0)?;
            rows.open(FIRST, first.file.clone());
            (first, FILE_HEADER_BYTES)
        }
    };
    // The previous process may not have synced its writes or renames. If its fsync failed, the kernel still shows those pages and considers
    // them clean, so write them again.
    files::write(&current.file, &tail, at - tail.len())?;
    current.file.sync_data()?;
    crate::engine::sync_dir(dir)?;
    preallocator.prepare(current.number + 1)?;
    Ok((rows, Writer { current, at, synced: at, is_poisoned: false, preallocator }))
}

impl Engine for Wal {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(WalView { rows: self.rows() }))
    }

    fn keys(&self, table: Table, start: &[u8], each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        self.rows().table(table.0)?.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).try_for_each(|(key, _)| each(key))
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        let mut batch = self.batch.lock();
        batch.begin(changes.iter().map(Change::bytes));
        for change in &changes {
            match &change.value {
                Some(value) => batch.put(change.table.0, &change.key, value)?,
                None => batch.delete(change.table.0, &change.key)?,
            }
        }
        self.append(&mut batch, sync)
    }

    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()> {
        let mut batch = Batch::new();
        batch.delete_range(table.0, start, end)?;
        self.append(&mut batch, false)
    }

    fn flush(&self) -> io::Result<()> {
        self.writer.lock().sync()
    }

    fn size(&self) -> u64 {
        self.rows.lock().bytes()
    }

    fn headroom(&self) -> u64 {
        DiskSpace::of(&self.dir).map_or(u64::MAX, DiskSpace::available)
    }

    fn reclaim(&self) -> io::Result<()> {
        self.rotate(&mut self.writer.lock(), 0, 0)
    }

    fn scrub(&self) -> ScrubSteps {
        Box::new(scrub::Scrub::of(&self.rows, &self.dir))
    }
}

/// A snapshot of the index.
struct WalView {
    rows: Arc<Rows>,
}

fn state(error: io::Error) -> Error {
    Error::State(error.to_string())
}

impl View for WalView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let location = self.rows.table(table.0).map_err(state)?.get(key).copied();
        location.map(|location| self.rows.read(location).map(Bytes::from)).transpose().map_err(state)
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        // A range that ends before it begins is empty.
        let end = end.map(|end| end.max(start));
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let rest = if end == Some(start) { None } else { Some(self.rows.table(table.0).map_err(state)?.range::<[u8], _>(bounds)) };
        let mut cursor = WalCursor { rows: &self.rows, rest, row: None };
        cursor.advance()?;
        Ok(Box::new(cursor))
    }
}

struct WalCursor<'a> {
    rows: &'a Rows,
    rest: Option<btree_map::Range<'a, Key, Location>>,
    row: Option<(&'a [u8], Vec<u8>)>,
}

impl Cursor for WalCursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.row.as_ref().map(|(key, value)| (*key, &value[..]))
    }

    fn advance(&mut self) -> Result<()> {
        let next = self.rest.as_mut().and_then(Iterator::next);
        self.row = next.map(|(key, location)| Ok((key.as_ref(), self.rows.read(*location)?))).transpose().map_err(state)?;
        Ok(())
    }
}
