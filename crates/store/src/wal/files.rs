//! The log's segment files: preallocated, filled in order, and recycled once nothing in them is needed.
//!
//! A new file is filled with zeros. Overwriting written blocks changes no block map, so an fsync waits only for its own bytes, and not for
//! the file system's journal with other writers' data, such as a flush of the state. A background thread prepares the next file while the
//! current one fills, in small steps with pauses as long as it stays ahead. Large batches gain nothing from zeros, so for them the rest of
//! the file is only allocated.

use crate::engine::delete_scheduler::DeleteScheduler;
use crate::engine::readback::{classify_read_error, damaged, read_without_readahead};
use crate::engine::sync_dir;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{File, TryLockError};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, io};

/// The size of a segment file.
pub(super) const SEGMENT_BYTES: u32 = 8 << 20;
/// Zeros written in one step. A concurrent fsync waits for everything that the disk has queued.
const ZERO_STEP_BYTES: usize = 128 << 10;
/// The pause before each step.
const ZERO_PAUSE: Duration = Duration::from_millis(25);
/// The largest step, for a file that is behind schedule.
const MAX_ZERO_STEP_BYTES: usize = 1 << 20;
/// Bytes of one system call. The page cache holds a file in folios of the size that it was first written in: small ones make creating a
/// file four times as expensive, and large ones make every later small batch expensive.
const WRITE_BYTES: usize = 32 << 10;
/// Target: the writer is waiting, so zero the whole file now.
const ALL: usize = usize::MAX;
/// Target: the writer is waiting, and `fallocate` is enough for the rest. Without `fallocate` this means [`ALL`].
const FALLOCATE: usize = ALL - 1;
/// A batch of this size takes the disk longer than the journal commit does.
const LARGE_BATCH_BYTES: usize = 256 << 10;
/// Unused files kept for recycling. A busy log purges eight to twelve at a time.
pub(super) const MAX_RECYCLED: usize = 16;
/// The size of a file's header: magic number, file size, a random salt, and a checksum of those.
pub(super) const FILE_HEADER_BYTES: usize = 24;
const MAGIC: &[u8; 8] = b"TRILOG01";
const EXTENSION: &str = "wal";
const FRESH: &str = "new";
const LOCK: &str = "LOCK";
/// The error text for a file without a valid header.
pub(super) const BAD_HEADER: &str = "it has no valid log file header";

/// An open segment file.
#[derive(Debug, Clone)]
pub(super) struct Segment {
    pub number: u32,
    pub size: u32,
    /// The tag that every batch in it starts with.
    pub tag: u32,
    pub file: Arc<File>,
}

/// A file offset in its stored form.
pub(super) fn offset(location: usize) -> io::Result<u32> {
    u32::try_from(location).map_err(|_| io::Error::other("a log file of 4 GiB or more"))
}

pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08x}.{EXTENSION}"))
}

/// The inverse of [`path`]. The names of etcd's WAL files do not parse.
pub(super) fn number(path: &Path) -> Option<u32> {
    u32::from_str_radix(path.file_name()?.to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?, 16).ok()
}

/// Locks a directory against other processes, until the file is dropped.
pub(super) fn lock(dir: &Path) -> io::Result<File> {
    let file = File::options().create(true).append(true).open(dir.join(LOCK))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::new(io::ErrorKind::WouldBlock, "the log is in use: is this member running already?"))
        }
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// The numbers of a directory's segments, in order. Unfinished and recycled files are deleted.
pub(super) fn list(dir: &Path, deleter: &DeleteScheduler) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        match extension {
            Some(FRESH) => deleter.remove(&path)?,
            Some(EXTENSION) => numbers.push(number(&path).ok_or_else(|| damaged(&path, "not the name of a log file"))?),
            _ => {}
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn file_header(size: u32, salt: u32) -> [u8; FILE_HEADER_BYTES] {
    let mut bytes = [0; FILE_HEADER_BYTES];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&size.to_le_bytes());
    bytes[12..16].copy_from_slice(&salt.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[..16]);
    bytes[16..20].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Parses a file's header. Returns the file's size, and the tag of its batches under this segment number.
pub(super) fn parse_header(bytes: &[u8], number: u32) -> Option<(u32, u32)> {
    let bytes = bytes.get(..FILE_HEADER_BYTES)?;
    let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let (size, salt) = (word(8), word(12));
    (bytes == file_header(size, salt)).then_some((size, number ^ salt))
}

fn opened(dir: &Path, number: u32, file: Arc<File>) -> io::Result<Segment> {
    let mut bytes = [0; FILE_HEADER_BYTES];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        read => read?,
    }
    let (size, tag) = parse_header(&bytes, number).ok_or_else(|| damaged(&path(dir, number), BAD_HEADER))?;
    Ok(Segment { number, size, tag, file })
}

/// Opens an existing file and reads it into `bytes`, which is reused so that the kernel need not zero new memory for each file.
pub(super) fn open(dir: &Path, number: u32, bytes: &mut Vec<u8>) -> io::Result<Segment> {
    let path = path(dir, number);
    let file = File::options().read(true).write(true).open(&path)?;
    let length = u32::try_from(file.metadata()?.len()).map_err(|_| damaged(&path, "it is longer than any log file"))?;
    bytes.resize(length as usize, 0);
    // Before any other read: once the kernel has started readahead, it continues.
    read_without_readahead(&file, bytes).map_err(|error| classify_read_error(&path, error))?;
    let ready = opened(dir, number, Arc::new(file))?;
    check_size(&path, length.into(), ready.size).map(|()| ready)
}

/// Checks that a file still has the size that it was created with.
pub(super) fn check_size(path: &Path, bytes: u64, made: u32) -> io::Result<()> {
    if bytes == u64::from(made) { Ok(()) } else { Err(damaged(path, &format!("it has {bytes} bytes and was made with {made}"))) }
}

/// The pause and the size of the next zeroing step, when `made` bytes are written and `due` should be.
pub(super) fn next_step(made: usize, due: usize) -> (Duration, usize) {
    if made < due {
        (Duration::ZERO, (due - made).clamp(ZERO_STEP_BYTES, MAX_ZERO_STEP_BYTES).next_multiple_of(WRITE_BYTES))
    } else {
        (ZERO_PAUSE, ZERO_STEP_BYTES)
    }
}

/// Creates a file of at least `size` bytes, or recycles `old`. `due` is how many bytes should be zeroed by now.
fn make(dir: &Path, number: u32, size: u32, old: Option<(PathBuf, Arc<File>)>, due: &AtomicUsize) -> io::Result<Segment> {
    let path = path(dir, number);
    if let Some((old, file)) = old {
        fs::rename(old, &path)?;
        sync_dir(dir)?;
        return opened(dir, number, file);
    }
    let fresh = path.with_extension(FRESH);
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&fresh)?;
    let (mut made, end) = (0, size as usize);
    while made < end {
        let (pause, bytes) = next_step(made, due.load(Ordering::Relaxed));
        if !pause.is_zero() {
            std::thread::park_timeout(pause);
        }
        if due.load(Ordering::Relaxed) == FALLOCATE && fallocate(&file, FallocateFlags::empty(), 0, size.into()).is_ok() {
            break;
        }
        let to = end.min(made + bytes);
        wipe(&file, made..to)?;
        made = to;
    }
    file.write_all_at(&file_header(size, rand::random()), 0)?;
    file.sync_all()?;
    fs::rename(&fresh, &path)?;
    sync_dir(dir)?;
    opened(dir, number, Arc::new(file))
}

/// Writes to a file whose pages may not be cached yet: see [`WRITE_BYTES`].
pub(super) fn write(file: &File, bytes: &[u8], at: usize) -> io::Result<()> {
    bytes.chunks(WRITE_BYTES).zip((at..).step_by(WRITE_BYTES)).try_for_each(|(piece, at)| file.write_all_at(piece, at as u64))
}

/// Zeroes a part of a file, and fsyncs it.
pub(super) fn wipe(file: &File, part: Range<usize>) -> io::Result<()> {
    if part.is_empty() {
        return Ok(());
    }
    let zeros = vec![0; WRITE_BYTES];
    for at in part.clone().step_by(WRITE_BYTES) {
        file.write_all_at(&zeros[..WRITE_BYTES.min(part.end - at)], at as u64)?;
    }
    file.sync_data()
}

fn if_large(bytes: usize) -> usize {
    if bytes >= LARGE_BATCH_BYTES { bytes } else { 0 }
}

/// Prepares the next segment before it is needed.
#[derive(Debug)]
pub(super) struct Preallocator {
    dir: PathBuf,
    /// The next segment, if it is ready.
    ready: Option<Segment>,
    /// The thread that prepares it.
    maker: Option<JoinHandle<io::Result<Segment>>>,
    /// How many of its bytes should be zeroed by now.
    due: Arc<AtomicUsize>,
    /// Bytes of large batches in the current segment.
    long: usize,
    /// Files that wait to be recycled.
    old: Vec<(PathBuf, Arc<File>)>,
    deleter: Arc<DeleteScheduler>,
}

impl Preallocator {
    /// `ready` is the next segment, if recovery has found one.
    pub fn new(dir: &Path, ready: Option<Segment>, deleter: Arc<DeleteScheduler>) -> Self {
        Self { dir: dir.to_owned(), ready, maker: None, due: Arc::default(), long: 0, old: Vec::new(), deleter }
    }

    /// Starts preparing this segment, unless one is ready or in preparation.
    pub fn prepare(&mut self, number: u32) -> io::Result<()> {
        if self.ready.is_none() && self.maker.is_none() {
            self.due.store(0, Ordering::Relaxed);
            let (dir, old, due) = (self.dir.clone(), self.old.pop(), self.due.clone());
            let work = move || make(&dir, number, SEGMENT_BYTES, old, &due);
            self.maker = Some(std::thread::Builder::new().name("raft-log-files".into()).spawn(work)?);
        }
        Ok(())
    }

    /// Records the range that a batch has filled. The next segment should be ready when small batches have filled half of this one.
    pub fn filled(&mut self, batch: Range<usize>) {
        self.long += if_large(batch.len());
        self.due.store((batch.end - self.long) * 2, Ordering::Relaxed);
    }

    /// Returns this segment, which is needed now and must hold a batch of `bytes`.
    pub fn take(&mut self, number: u32, bytes: usize) -> io::Result<Segment> {
        let long = std::mem::take(&mut self.long) + if_large(bytes);
        self.wait(if long > SEGMENT_BYTES as usize / 2 { FALLOCATE } else { ALL });
        let needed = offset(bytes + FILE_HEADER_BYTES)?;
        match self.ready.take() {
            Some(ready) if ready.number == number && ready.size >= needed => Ok(ready),
            // A prepared file that is too small is replaced.
            _ => {
                let old = if needed <= SEGMENT_BYTES { self.old.pop() } else { None };
                make(&self.dir, number, needed.max(SEGMENT_BYTES), old, &AtomicUsize::new(ALL))
            }
        }
    }

    /// Takes segments that hold no more rows. Those without readers are kept for recycling, up to `most`.
    pub fn recycle(&mut self, files: Vec<(u32, Arc<File>)>, most: usize) -> io::Result<()> {
        for (number, file) in files {
            let path = path(&self.dir, number);
            if Arc::strong_count(&file) > 1 {
                // A reader still needs its content. The space is freed when the last reader closes it.
                fs::remove_file(&path)?;
            } else if self.old.len() < most && file.metadata()?.len() == u64::from(SEGMENT_BYTES) {
                // Rename it, so that recovery does not take it for part of the log.
                let aside = path.with_extension(FRESH);
                fs::rename(&path, &aside)?;
                self.old.push((aside, file));
            } else {
                // Close it first, so that the delete scheduler holds the last descriptor.
                drop(file);
                self.deleter.remove(&path)?;
            }
        }
        Ok(())
    }

    /// Joins the preparing thread, so that nothing changes the directory behind the owner's back.
    fn wait(&mut self, due: usize) {
        let Some(maker) = self.maker.take() else { return };
        self.due.store(due, Ordering::Relaxed);
        maker.thread().unpark();
        match maker.join() {
            Ok(Ok(ready)) => self.ready = Some(ready),
            // It is tried again when the file is needed, and that failure is reported.
            Ok(Err(error)) => tracing::warn!(%error, "failed to preallocate the next log file"),
            Err(_) => tracing::error!("the log preallocation thread panicked"),
        }
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.wait(ALL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    const KIB: usize = 1 << 10;

    #[test]
    fn zeroing_follows_small_batches_and_is_skipped_when_most_are_large() {
        let dir = tempfile::tempdir().unwrap();
        let mut preallocator = Preallocator::new(dir.path(), None, Arc::new(DeleteScheduler::new()));
        // Counts and KiB of the batches, KiB of the batch that needs the next file; the KiB due before it, and the target then.
        let cases: [(&[(usize, usize)], _, _, _); 5] = [
            (&[(32, 255)], 255, 16_320, ALL),
            (&[(31, 256)], 1, 0, FALLOCATE),
            (&[(1, 1)], 0, 2, ALL),
            (&[(4, 1024), (40, 100)], 100, 8000, ALL),
            (&[(10, 100), (3, 1024)], 5000, 2000, FALLOCATE),
        ];
        for (number, (batches, last, before, then)) in (1..).zip(cases) {
            preallocator.prepare(number).unwrap();
            let mut at = 0;
            for bytes in batches.iter().flat_map(|&(count, kib)| std::iter::repeat_n(kib * KIB, count)) {
                preallocator.filled(at..at + bytes);
                at += bytes;
            }
            assert_eq!(preallocator.due.load(Ordering::Relaxed), before * KIB, "{batches:?}");
            assert_eq!(preallocator.take(number, last * KIB).unwrap().size, SEGMENT_BYTES);
            assert_eq!(preallocator.due.load(Ordering::Relaxed), then, "{batches:?}");
        }
    }

    #[test]
    fn a_fallocated_file_reads_as_zeros_without_being_written() {
        let written = || crate::store::fixtures::thread_io_counter("wchar");
        let dir = tempfile::tempdir().unwrap();
        for (number, due, zeros) in [(1, ALL, SEGMENT_BYTES as usize), (2, FALLOCATE, 0)] {
            let before = written();
            let made = make(dir.path(), number, SEGMENT_BYTES, None, &AtomicUsize::new(due)).unwrap();
            assert_eq!(written() - before, zeros + FILE_HEADER_BYTES);
            assert!(made.file.metadata().unwrap().blocks() * 512 >= SEGMENT_BYTES.into());
            let mut bytes = Vec::new();
            open(dir.path(), number, &mut bytes).unwrap();
            assert!(bytes[FILE_HEADER_BYTES..].iter().all(|byte| *byte == 0));
        }
    }
}
