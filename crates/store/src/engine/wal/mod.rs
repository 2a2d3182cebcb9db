//! The log's engine: rows in files that are only ever appended to, with their places in memory.
//!
//! It is made for rows that are written once, read rarely and go in their order: each is written to the disk once, and the space of old
//! ones comes back file by file. Rows of other tables than [`Table::LOG`] are few, and are written again at the beginning of every file.

mod files;
mod record;
mod rows;
mod scrub;
#[cfg(test)]
mod tests;

use super::readback::damaged;
use super::space::Space;
use super::trash::Trash;
use super::{Engine, Steps};
use bytes::Bytes;
use files::{BEGIN, Ready, Supply};
use parking_lot::Mutex;
use record::{Batch, Operation};
use rows::{Key, Place, Rows};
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
    /// Is used again for each write.
    batch: Mutex<Batch>,
    _lock: File,
}

/// Where the next batch goes.
struct Writer {
    current: Ready,
    at: usize,
    /// How far the current file is certainly on the disk.
    synced: usize,
    /// A sync has failed, or a turn half way. The kernel tells of that once, and a later sync would vouch for what it has dropped.
    is_unsure: bool,
    supply: Supply,
}

/// The number of the first file.
const FIRST: u32 = 1;

impl Wal {
    /// Whether a directory has a file of a log.
    pub fn is_in(dir: &Path) -> bool {
        std::fs::read_dir(dir).is_ok_and(|entries| entries.flatten().any(|entry| files::number(&entry.path()).is_some()))
    }

    /// Opens the log in a directory, made if it is not there. What a crash cut off is taken away; what is damaged is an error.
    pub fn open(dir: &Path, trash: Arc<Trash>) -> io::Result<Self> {
        super::private_dir(dir)?;
        let lock = files::lock(dir)?;
        let (rows, writer) = recover(dir, trash)?;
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
            self.turn(&mut writer, batch.size(), files::KEPT)?;
        }
        self.put(&mut writer, batch)?;
        if sync { writer.sync() } else { Ok(()) }
    }

    /// Writes one batch where the current file ends.
    fn put(&self, writer: &mut Writer, batch: &mut Batch) -> io::Result<()> {
        let (current, base) = (&writer.current, writer.at);
        let operations = batch.take_operations();
        let bytes = batch.finish(current.mark, files::offset(writer.synced)?)?;
        files::write(&current.file, bytes, base)?;
        writer.at += bytes.len();
        writer.supply.filled(base..writer.at);
        let mut rows = self.rows.lock();
        let rows = Arc::make_mut(&mut rows);
        rows.set_end(current.number, base + bytes.len());
        rows.apply(current.number, base, bytes, &operations)
    }

    /// Goes on in the next file, which begins with the rows that are not the log's own; then files with no rows can go, or be `kept` up to so many.
    fn turn(&self, writer: &mut Writer, needed: usize, kept: usize) -> io::Result<()> {
        writer.sync()?;
        let mut first = Batch::new();
        self.rows().few().try_for_each(|(table, key, value)| first.put(table, key, value))?;
        let number = writer.current.number + 1;
        let next = writer.supply.take(number, first.size() + needed).or_else(|_| {
            // The disk may be full of files that have been purged since the last turn.
            self.drop_empty(writer, files::KEPT)?;
            writer.supply.take(number, first.size() + needed)
        })?;
        writer.is_unsure = true;
        Arc::make_mut(&mut self.rows.lock()).open(number, next.file.clone());
        // The first batch says where the file before it ended.
        (writer.synced, writer.at, writer.current) = (writer.at, BEGIN, next);
        self.put(writer, &mut first)?;
        writer.current.file.sync_data()?;
        (writer.synced, writer.is_unsure) = (writer.at, false);
        self.drop_empty(writer, kept)?;
        writer.supply.prepare(number + 1)
    }

    /// Gives up the files before the current one that have no rows. What has deleted those must be on the disk.
    fn drop_empty(&self, writer: &mut Writer, kept: usize) -> io::Result<()> {
        let gone = Arc::make_mut(&mut self.rows.lock()).drop_empty(writer.current.number);
        writer.supply.give_back(gone, kept)
    }
}

impl Writer {
    fn check(&self) -> io::Result<()> {
        if self.is_unsure {
            Err(io::Error::other("an earlier write has failed, and nobody knows what of it is on the disk"))
        } else {
            Ok(())
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.check()?;
        if self.synced < self.at {
            self.current.file.sync_data().inspect_err(|_| self.is_unsure = true)?;
            self.synced = self.at;
        }
        Ok(())
    }
}

/// A file's batches, walked through.
struct Walked {
    /// Where the file before it ended, as its first batch has it.
    before: Option<usize>,
    /// How far it was on the disk when its last batch was written.
    synced: usize,
    end: usize,
    /// Where the rest of a batch that a crash cut off ends, or 0.
    looks_to: usize,
}

/// Goes through a file's batches in their order. The error is what is wrong with it.
fn walk(bytes: &[u8], mark: u32, mut each: impl FnMut(&[Operation]) -> io::Result<()>) -> io::Result<Walked> {
    let (mut at, mut before, mut synced) = (BEGIN, None, BEGIN);
    while let Some(found) = record::read(bytes, at, mark) {
        match before {
            None => before = Some(found.synced as usize),
            Some(_) => synced = at.min(found.synced as usize),
        }
        each(&found.operations)?;
        at = found.next;
    }
    let behind = record::behind(bytes, at, mark);
    if behind.synced > at {
        return Err(io::Error::other(format!("the batch at {at} is damaged, and was on the disk before later ones were written")));
    }
    Ok(Walked { before, synced, end: at, looks_to: behind.end })
}

/// The count of changes in a file of the log with this number, or what is wrong with it. The zeros at its end may be missing.
pub fn inspect_log(number: u32, bytes: &[u8]) -> io::Result<usize> {
    let (_, mark) = files::begins(bytes, number).ok_or_else(|| io::Error::other(files::NO_BEGINNING))?;
    let (mut rows, mut changes) = (Rows::default(), 0);
    let apply = |operations: &[Operation]| {
        changes += operations.len();
        rows.apply(number, 0, bytes, operations)
    };
    walk(bytes, mark, apply)?;
    Ok(changes)
}

/// Reads all files in their order.
fn recover(dir: &Path, trash: Arc<Trash>) -> io::Result<(Rows, Writer)> {
    let numbers = files::list(dir, &trash)?;
    let mut rows = Rows::default();
    let mut current: Option<(Ready, usize)> = None;
    let (mut spare, mut bytes, mut torn, mut tail) = (None, Vec::new(), Vec::new(), Vec::new());
    for (place, number) in numbers.iter().copied().enumerate() {
        let damaged = |what: &str| damaged(&files::path(dir, number), what);
        let ready = files::open(dir, number, &mut bytes)?;
        rows.open(number, ready.file.clone());
        let apply = |operations: &[Operation]| rows.apply(number, 0, &bytes, operations);
        let Walked { before, synced, end: at, looks_to } = walk(&bytes, ready.mark, apply).map_err(|error| damaged(&error.to_string()))?;
        torn.push((ready.file.clone(), at..looks_to));
        rows.set_end(number, at);
        match (&current, before) {
            (Some((last, _)), _) if last.number + 1 != number => {
                return Err(damaged(&format!("it follows {:08x}, so that one between them is missing", last.number)));
            }
            // The next one, made ready before it was needed. There are none behind it.
            (Some(_), None) if place + 1 == numbers.len() => spare = Some(ready),
            (Some(_), None) => return Err(damaged("it is empty, and there are files behind it")),
            (Some((last, end)), Some(before)) if *end != before => {
                return Err(damaged(&format!("the file {:08x} before it ends at {end}, and should at {before}", last.number)));
            }
            // The very first may be as empty as the one made ready behind it.
            (None, None) if number != FIRST => return Err(damaged("it is empty")),
            _ => (current, tail) = (Some((ready, at)), bytes[synced..at].to_vec()),
        }
    }
    // Not sooner: only the next file tells whether the end of one is damaged.
    torn.into_iter().try_for_each(|(file, part)| files::wipe(&file, part))?;
    let mut supply = Supply::new(dir, spare, trash);
    let (current, at) = match current {
        Some(current) => current,
        None => {
            let first = supply.take(FIRST, 0)?;
            rows.open(FIRST, first.file.clone());
            (first, BEGIN)
        }
    };
    // What the process before this one wrote may not have been synced, nor the name that it gave a file. If its sync has failed, the kernel
    // still shows those pages and takes them for written: so they are written again.
    files::write(&current.file, &tail, at - tail.len())?;
    current.file.sync_data()?;
    super::sync_dir(dir)?;
    supply.prepare(current.number + 1)?;
    Ok((rows, Writer { current, at, synced: at, is_unsure: false, supply }))
}

impl Engine for Wal {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(Seen { rows: self.rows() }))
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
        Space::of(&self.dir).map_or(u64::MAX, Space::spare)
    }

    fn reclaim(&self) -> io::Result<()> {
        self.turn(&mut self.writer.lock(), 0, 0)
    }

    fn scrub(&self) -> Steps {
        Box::new(scrub::Scrub::of(&self.rows, &self.dir))
    }
}

/// Rows as they stood when it was made.
struct Seen {
    rows: Arc<Rows>,
}

fn state(error: io::Error) -> Error {
    Error::State(error.to_string())
}

impl View for Seen {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let place = self.rows.table(table.0).map_err(state)?.get(key).copied();
        place.map(|place| self.rows.read(place).map(Bytes::from)).transpose().map_err(state)
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        // A range that ends before it begins is empty.
        let end = end.map(|end| end.max(start));
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let rest = if end == Some(start) { None } else { Some(self.rows.table(table.0).map_err(state)?.range::<[u8], _>(bounds)) };
        let mut cursor = Walk { rows: &self.rows, rest, row: None };
        cursor.advance()?;
        Ok(Box::new(cursor))
    }
}

struct Walk<'a> {
    rows: &'a Rows,
    rest: Option<btree_map::Range<'a, Key, Place>>,
    row: Option<(&'a [u8], Vec<u8>)>,
}

impl Cursor for Walk<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.row.as_ref().map(|(key, value)| (*key, &value[..]))
    }

    fn advance(&mut self) -> Result<()> {
        let next = self.rest.as_mut().and_then(Iterator::next);
        self.row = next.map(|(key, place)| Ok((key.as_ref(), self.rows.read(*place)?))).transpose().map_err(state)?;
        Ok(())
    }
}
