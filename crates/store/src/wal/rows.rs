//! The log's index: which rows exist, and the file and offset of each.

use super::files::{FILE_HEADER_BYTES, offset};
use super::record::Operation;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tricorn_mvcc::Table;

/// Stored inline in the tree: each insertion compares dozens of keys, and each would otherwise be a cache miss.
pub(super) type Key = SmallVec<u8, 16>;

/// The location and checksum of a row's value.
#[derive(Debug, Clone, Copy)]
pub(super) struct Location {
    number: u32,
    offset: u32,
    length: u32,
    sum: u32,
}

/// A segment file, its number of live rows, and the end of its batches.
#[derive(Debug, Clone)]
struct SegmentInfo {
    file: Arc<File>,
    rows: usize,
    end: usize,
}

/// The index at one moment. It is shared with views, and copied on write.
#[derive(Debug, Clone, Default)]
pub(super) struct Rows {
    tables: [BTreeMap<Key, Location>; Table::ALL.len()],
    /// The values of the rows outside the log table, which must survive damage to their file.
    metadata: BTreeMap<(u8, Key), Key>,
    files: BTreeMap<u32, SegmentInfo>,
    bytes: u64,
}

fn no_table(number: u8) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("no table {number}"))
}

impl Rows {
    /// Bytes of all values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn table(&self, number: u8) -> io::Result<&BTreeMap<Key, Location>> {
        self.tables.get(usize::from(number)).ok_or_else(|| no_table(number))
    }

    /// The table, key and value of each row outside the log table.
    pub fn metadata(&self) -> impl Iterator<Item = (u8, &[u8], &[u8])> {
        self.metadata.iter().map(|((table, key), value)| (*table, &key[..], &value[..]))
    }

    /// Adds a segment.
    pub fn open(&mut self, number: u32, file: Arc<File>) {
        self.files.insert(number, SegmentInfo { file, rows: 0, end: 0 });
    }

    /// Notes where the batches of a file end.
    pub fn set_end(&mut self, number: u32, end: usize) {
        if let Some(segment) = self.files.get_mut(&number) {
            segment.end = end;
        }
    }

    /// The number of each file that has batches, and where they end.
    pub fn ends(&self) -> impl Iterator<Item = (u32, usize)> {
        self.files.iter().map(|(number, segment)| (*number, segment.end)).filter(|(_, end)| *end > FILE_HEADER_BYTES)
    }

    /// Applies a batch's operations. They refer to `bytes`, which are at offset `base` in the file.
    pub fn apply(&mut self, number: u32, base: usize, bytes: &[u8], operations: &[Operation]) -> io::Result<()> {
        for operation in operations {
            match operation {
                Operation::Put { table, key, value } => {
                    let (offset, length) = (offset(base + value.start)?, offset(value.len())?);
                    let location = Location { number, offset, length, sum: crc32c::crc32c(&bytes[value.clone()]) };
                    let key = Key::from(&bytes[key.clone()]);
                    if *table != Table::LOG.0 {
                        self.metadata.insert((*table, key.clone()), Key::from(&bytes[value.clone()]));
                    }
                    self.put(*table, key, location)?;
                }
                Operation::Delete { table, key } => self.delete(*table, Key::from(&bytes[key.clone()]))?,
                Operation::DeleteRange { table, start, end } => {
                    let (start, end) = (&bytes[start.clone()], &bytes[end.clone()]);
                    if start >= end {
                        continue;
                    }
                    let rows = self.table_mut(*table)?;
                    let bounds = (Bound::Included(start), Bound::Excluded(end));
                    let keys: Vec<Key> = rows.range::<[u8], _>(bounds).map(|(key, _)| key.clone()).collect();
                    for key in keys {
                        self.delete(*table, key)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn table_mut(&mut self, number: u8) -> io::Result<&mut BTreeMap<Key, Location>> {
        self.tables.get_mut(usize::from(number)).ok_or_else(|| no_table(number))
    }

    fn put(&mut self, table: u8, key: Key, location: Location) -> io::Result<()> {
        let old = self.table_mut(table)?.insert(key, location);
        self.bytes += u64::from(location.length);
        if let Some(segment) = self.files.get_mut(&location.number) {
            segment.rows += 1;
        }
        self.left(old);
        Ok(())
    }

    fn delete(&mut self, table: u8, key: Key) -> io::Result<()> {
        let old = self.table_mut(table)?.remove(&key);
        self.metadata.remove(&(table, key));
        self.left(old);
        Ok(())
    }

    fn left(&mut self, old: Option<Location>) {
        let Some(old) = old else { return };
        self.bytes -= u64::from(old.length);
        if let Some(segment) = self.files.get_mut(&old.number) {
            segment.rows -= 1;
        }
    }

    /// Reads a value and verifies its checksum.
    pub fn read(&self, location: Location) -> io::Result<Vec<u8>> {
        let segment = self.files.get(&location.number).ok_or_else(|| io::Error::other("a row refers to a deleted log file"))?;
        let mut value = vec![0; usize::try_from(location.length).map_err(io::Error::other)?];
        segment.file.read_exact_at(&mut value, u64::from(location.offset))?;
        if crc32c::crc32c(&value) != location.sum {
            let what = format!("Corruption: log file {:08x}, checksum mismatch at {}", location.number, location.offset);
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(value)
    }

    /// Removes and returns the oldest segments before `current` that have no rows.
    pub fn drop_empty(&mut self, current: u32) -> Vec<(u32, Arc<File>)> {
        let mut gone = Vec::new();
        while let Some(oldest) = self.files.first_entry() {
            if oldest.get().rows > 0 || *oldest.key() >= current {
                break;
            }
            let (number, segment) = oldest.remove_entry();
            gone.push((number, segment.file));
        }
        gone
    }
}
