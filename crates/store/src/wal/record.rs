//! The encoding of a batch: a header, its operations, and zero padding to a multiple of eight bytes.
//!
//! ```text
//! header     tag of the file | synced | bytes of operations | crc32c of the three before and the operations     4 × u32
//! operation  kind u8 | table u8 | bytes of the key u16 | bytes of the value u32 | key | value
//! ```
//! All numbers are little-endian. `synced` is how far the file was known to be on disk when the batch was written; in a file's first batch
//! it refers to the previous file. A bad batch before that offset is damage, and one after it is a torn write. The tag keeps a recycled
//! file's old content, and client data, from being taken for a batch.

use std::io;
use std::ops::Range;

/// Bytes before the operations.
pub(super) const HEADER: usize = 16;
/// Batches begin at multiples of this.
const ALIGNED: usize = 8;
/// Bytes of an operation's header.
const OPERATION: usize = 8;
/// The buffer capacity that is kept between batches.
const RETAINED_BYTES: usize = 256 << 10;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;

/// One change. Keys and values are ranges in the bytes that it was read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Operation {
    Put {
        table: u8,
        key: Range<usize>,
        value: Range<usize>,
    },
    Delete {
        table: u8,
        key: Range<usize>,
    },
    /// Deletes the rows in `start..end`.
    DeleteRange {
        table: u8,
        start: Range<usize>,
        end: Range<usize>,
    },
}

/// A batch that is being encoded.
#[derive(Debug)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    operations: Vec<Operation>,
}

impl Batch {
    pub fn new() -> Self {
        Self { bytes: vec![0; HEADER], operations: Vec::new() }
    }

    /// Clears it, and reserves space for operations with these key and value sizes.
    pub fn begin(&mut self, operations: impl Iterator<Item = usize>) {
        let capacity = operations.map(|bytes| OPERATION + bytes).sum::<usize>() + ALIGNED;
        self.operations.clear();
        self.bytes.truncate(HEADER);
        self.bytes.shrink_to(RETAINED_BYTES.max(HEADER + capacity));
        self.bytes.reserve_exact(capacity);
    }

    /// Its operations, with ranges in the bytes that [`Self::finish`] returns.
    pub fn take_operations(&mut self) -> Vec<Operation> {
        std::mem::take(&mut self.operations)
    }

    pub fn put(&mut self, table: u8, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (key, value) = self.operation(PUT, table, key, value)?;
        self.operations.push(Operation::Put { table, key, value });
        Ok(())
    }

    pub fn delete(&mut self, table: u8, key: &[u8]) -> io::Result<()> {
        let (key, _) = self.operation(DELETE, table, key, &[])?;
        self.operations.push(Operation::Delete { table, key });
        Ok(())
    }

    pub fn delete_range(&mut self, table: u8, start: &[u8], end: &[u8]) -> io::Result<()> {
        let (start, end) = self.operation(DELETE_RANGE, table, start, end)?;
        self.operations.push(Operation::DeleteRange { table, start, end });
        Ok(())
    }

    fn operation(&mut self, kind: u8, table: u8, key: &[u8], value: &[u8]) -> io::Result<(Range<usize>, Range<usize>)> {
        let too_long = |_| io::Error::new(io::ErrorKind::InvalidInput, "a key or a value is too long for the log");
        let (key_bytes, value_bytes) = (u16::try_from(key.len()).map_err(too_long)?, u32::try_from(value.len()).map_err(too_long)?);
        self.bytes.extend_from_slice(&[kind, table]);
        self.bytes.extend_from_slice(&key_bytes.to_le_bytes());
        self.bytes.extend_from_slice(&value_bytes.to_le_bytes());
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        Ok((start..start + key.len(), start + key.len()..self.bytes.len()))
    }

    /// Bytes it will take in a file.
    pub fn size(&self) -> usize {
        self.bytes.len().next_multiple_of(ALIGNED)
    }

    /// The bytes to write to the file with this tag.
    pub fn finish(&mut self, tag: u32, synced: u32) -> io::Result<&[u8]> {
        let length = u32::try_from(self.bytes.len() - HEADER);
        let length = length.map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "a batch is too large for the log"))?;
        for (location, word) in self.bytes.as_chunks_mut().0.iter_mut().zip([tag, synced, length]) {
            *location = u32::to_le_bytes(word);
        }
        let sum = sum(&self.bytes);
        self.bytes[12..HEADER].copy_from_slice(&sum.to_le_bytes());
        let size = self.size();
        self.bytes.resize(size, 0);
        Ok(&self.bytes)
    }
}

/// The checksum of a batch that begins with its header.
fn sum(batch: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&batch[..12]), &batch[HEADER..])
}

/// A batch that was read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub synced: u32,
    /// Where the next one begins.
    pub next: usize,
    pub operations: Vec<Operation>,
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes)
}

/// The length of the operations of the batch at `at`, if its header has this file's tag.
fn claimed(bytes: &[u8], at: usize, tag: u32) -> Option<usize> {
    (word(bytes, at)? == tag).then_some(())?;
    usize::try_from(word(bytes, at + 8)?).ok()
}

/// The batch that starts at `at`, if it is intact.
pub(super) fn read(bytes: &[u8], at: usize, tag: u32) -> Option<Found> {
    let length = claimed(bytes, at, tag)?;
    let end = (at + HEADER).checked_add(length)?;
    let batch = bytes.get(at..end)?;
    (word(batch, 12)? == sum(batch)).then_some(())?;
    let mut operations = Vec::new();
    let mut next = at + HEADER;
    while next < end {
        let (operation, after) = operation(bytes, next, end)?;
        operations.push(operation);
        next = after;
    }
    Some(Found { synced: word(batch, 4)?, next: end.next_multiple_of(ALIGNED), operations })
}

fn operation(bytes: &[u8], at: usize, end: usize) -> Option<(Operation, usize)> {
    let head = bytes.get(at..at + OPERATION).filter(|_| at + OPERATION <= end)?;
    let (kind, table) = (head[0], head[1]);
    let key_bytes = usize::from(u16::from_le_bytes([head[2], head[3]]));
    let value_bytes = usize::try_from(word(head, 4)?).ok()?;
    let key = at + OPERATION..at + OPERATION + key_bytes;
    let value = key.end..key.end.checked_add(value_bytes)?;
    let after = value.end;
    let operation = match kind {
        PUT => Operation::Put { table, key, value },
        DELETE => Operation::Delete { table, key },
        DELETE_RANGE => Operation::DeleteRange { table, start: key, end: value },
        _ => return None,
    };
    (after <= end).then_some((operation, after))
}

/// What follows the last intact batch of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Trailing {
    /// How far the file was synced, according to later batches.
    pub synced: usize,
    /// Where the last thing that looks like a batch of this file ends; 0 for none.
    pub end: usize,
}

/// Searches after `at` for batches that were written after a bad one.
pub(super) fn trailing(bytes: &[u8], at: usize, tag: u32) -> Trailing {
    let mut seen = Trailing::default();
    // Skip zero pages, which are nearly all of it: no batch starts with only zeros.
    static BLANK: [u8; 4096] = [0; 4096];
    let pages = (at.next_multiple_of(ALIGNED)..bytes.len()).step_by(BLANK.len()).filter(|page| !bytes[*page..].starts_with(&BLANK));
    for location in pages.flat_map(|page| (page..page + BLANK.len()).step_by(ALIGNED)) {
        let Some(length) = claimed(bytes, location, tag) else { continue };
        seen.end = seen.end.max((location + HEADER).saturating_add(length).min(bytes.len()));
        if location > at
            && let Some(found) = read(bytes, location, tag)
        {
            seen.synced = seen.synced.max(usize::try_from(found.synced).unwrap_or(usize::MAX));
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn batch(key: &[u8], value: &[u8]) -> Batch {
        let mut batch = Batch::new();
        batch.put(2, key, value).unwrap();
        batch
    }

    #[test]
    fn a_batch_round_trips() {
        let mut written = batch(b"key", b"value");
        written.delete(5, b"gone").unwrap();
        written.delete_range(2, b"a", b"c").unwrap();
        let bytes = written.finish(7, 99).unwrap().to_vec();
        assert_eq!(bytes.len(), written.size());
        let found = read(&bytes, 0, 7).unwrap();
        assert_eq!((found.synced, found.next), (99, bytes.len()));
        let text = |range: &Range<usize>| &bytes[range.clone()];
        match &found.operations[..] {
            [
                Operation::Put { table: 2, key, value },
                Operation::Delete { table: 5, key: gone },
                Operation::DeleteRange { table: 2, start, end },
            ] => {
                assert_eq!((text(key), text(value), text(gone)), (&b"key"[..], &b"value"[..], &b"gone"[..]));
                assert_eq!((text(start), text(end)), (&b"a"[..], &b"c"[..]));
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(read(&bytes, 0, 8), None, "it is another file's");
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let mut written = batch(b"key", b"value");
        let bytes = written.finish(7, 0).unwrap().to_vec();
        let whole = HEADER + OPERATION + 8;
        for bit in 0..whole * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(&flipped, 0, 7), None, "bit {bit}");
        }
        for length in 0..whole {
            assert_eq!(read(&bytes[..length], 0, 7), None, "cut to {length}");
        }
    }

    #[test]
    fn later_batches_show_how_far_the_file_was_synced() {
        let mut bytes = batch(b"a", &[1; 100]).finish(7, 0).unwrap().to_vec();
        let second = bytes.len();
        bytes.extend_from_slice(batch(b"b", &[2; 50]).finish(7, u32::try_from(second).unwrap()).unwrap());
        let end = bytes.len();
        // Left over from before the file was recycled.
        bytes.extend_from_slice(batch(b"c", &[3; 50]).finish(6, 5000).unwrap());
        assert_eq!(trailing(&bytes, end, 7), Trailing::default());
        bytes[40] ^= 1;
        let seen = trailing(&bytes, 0, 7);
        assert_eq!(seen.synced, second, "the first was on the disk, and is damaged");
        assert!(seen.end > second && seen.end <= end);
    }
}
