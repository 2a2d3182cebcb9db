//! The files: made at their full size, used one after the other, and used again once nothing in them is needed.
//!
//! Files are filled with zeros when they are made. Whoever writes over what has been written changes no block map: such a sync waits for
//! its own bytes alone, and not for the file system's journal with all that others write meanwhile, a flush of the state for one. The next
//! file is made ready, on a thread of its own, while the current one fills: in small steps with rests between them, as long as that keeps it ahead.
//! Long batches gain nothing by that, and get the next file as far as it has come (`docs/decisions/0049-no-zeros-under-long-batches.md`).

use crate::engine::readback::{damaged, judged, read_in_steps};
use crate::engine::sync_dir;
use crate::engine::trash::Trash;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Bytes of a file.
pub(super) const SIZE: u32 = 8 << 20;
/// Bytes that are written at once when a file is made, and the rest before them. Whoever syncs meanwhile waits for all that the disk has been given.
const STEP: usize = 128 << 10;
const REST: Duration = Duration::from_millis(25);
/// The most at once, for a file that is late.
const STRIDE: usize = 1 << 20;
/// Bytes of one system call. The kernel caches a file in pieces as large as it was first written in, and works by the piece: small ones
/// make a file four times as dear, and large ones every short batch that is written later.
const PIECE: usize = 32 << 10;
/// What is due of a file that somebody waits for.
const ALL: usize = usize::MAX;
/// The same where its room is enough, without more zeros; from a file system that cannot reserve room it asks for all.
const ROOM: usize = ALL - 1;
/// Bytes of a batch that takes the disk longer than its journal does.
const LONG: usize = 256 << 10;
/// Files that nobody needs, kept for later: a busy log lets go of eight to twelve at a time.
pub(super) const KEPT: usize = 16;
/// Bytes before the first batch: what this is, its size, a number that nobody can guess, and the checksum of all that.
pub(super) const BEGIN: usize = 24;
const MAGIC: &[u8; 8] = b"TRILOG01";
const EXTENSION: &str = "wal";
const FRESH: &str = "new";
const LOCK: &str = "LOCK";
/// What is said where [`begins`] finds nothing.
pub(super) const NO_BEGINNING: &str = "it does not begin like a log file";

/// An open file.
#[derive(Debug, Clone)]
pub(super) struct Ready {
    pub number: u32,
    pub size: u32,
    /// What every batch in it begins with.
    pub mark: u32,
    pub file: Arc<File>,
}

/// A place in a file, as it is written down.
pub(super) fn offset(place: usize) -> io::Result<u32> {
    u32::try_from(place).map_err(|_| io::Error::other("a log file of 4 GiB or more"))
}

pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08x}.{EXTENSION}"))
}

/// The other way round. The names of etcd's files have no such number.
pub(super) fn number(path: &Path) -> Option<u32> {
    u32::from_str_radix(path.file_name()?.to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?, 16).ok()
}

/// Keeps other processes out of a directory for as long as it is held.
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

/// The numbers of a directory's files in order; what was half made or kept for later is removed.
pub(super) fn list(dir: &Path, trash: &Trash) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        match extension {
            Some(FRESH) => trash.remove(&path)?,
            Some(EXTENSION) => numbers.push(number(&path).ok_or_else(|| damaged(&path, "not the name of a log file"))?),
            _ => {}
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn beginning(size: u32, salt: u32) -> [u8; BEGIN] {
    let mut bytes = [0; BEGIN];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&size.to_le_bytes());
    bytes[12..16].copy_from_slice(&salt.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[..16]);
    bytes[16..20].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// The size of a file that begins like this, and what its batches begin with when it has this number.
pub(super) fn begins(bytes: &[u8], number: u32) -> Option<(u32, u32)> {
    let bytes = bytes.get(..BEGIN)?;
    let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let (size, salt) = (word(8), word(12));
    (bytes == beginning(size, salt)).then_some((size, number ^ salt))
}

fn opened(dir: &Path, number: u32, file: Arc<File>) -> io::Result<Ready> {
    let mut bytes = [0; BEGIN];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        read => read?,
    }
    let (size, mark) = begins(&bytes, number).ok_or_else(|| damaged(&path(dir, number), NO_BEGINNING))?;
    Ok(Ready { number, size, mark, file })
}

/// Opens a file that is there, and reads it whole into `bytes`: the kernel would have to clear new memory for each.
pub(super) fn open(dir: &Path, number: u32, bytes: &mut Vec<u8>) -> io::Result<Ready> {
    let path = path(dir, number);
    let file = File::options().read(true).write(true).open(&path)?;
    let length = u32::try_from(file.metadata()?.len()).map_err(|_| damaged(&path, "it is longer than any log file"))?;
    bytes.resize(length as usize, 0);
    // Before anything else is read of it: a kernel that has begun to read ahead goes on with that.
    read_in_steps(&file, bytes).map_err(|error| judged(&path, error))?;
    let ready = opened(dir, number, Arc::new(file))?;
    check_size(&path, length.into(), ready.size).map(|()| ready)
}

/// A file that has so many `bytes` keeps the size with which it was `made`.
pub(super) fn check_size(path: &Path, bytes: u64, made: u32) -> io::Result<()> {
    if bytes == u64::from(made) { Ok(()) } else { Err(damaged(path, &format!("it has {bytes} bytes and was made with {made}"))) }
}

/// The rest, and the bytes to write after it, for a file of which so many are `made` and so many `due`.
pub(super) fn next_step(made: usize, due: usize) -> (Duration, usize) {
    if made < due { (Duration::ZERO, (due - made).clamp(STEP, STRIDE).next_multiple_of(PIECE)) } else { (REST, STEP) }
}

/// Makes a file of at least `size` bytes, out of an old one if there is one. `due` says how many of them should be there by now.
fn make(dir: &Path, number: u32, size: u32, old: Option<(PathBuf, Arc<File>)>, due: &AtomicUsize) -> io::Result<Ready> {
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
        let (rest, bytes) = next_step(made, due.load(Ordering::Relaxed));
        if !rest.is_zero() {
            std::thread::park_timeout(rest);
        }
        if due.load(Ordering::Relaxed) == ROOM && fallocate(&file, FallocateFlags::empty(), 0, size.into()).is_ok() {
            break;
        }
        let to = end.min(made + bytes);
        wipe(&file, made..to)?;
        made = to;
    }
    file.write_all_at(&beginning(size, rand::random()), 0)?;
    file.sync_all()?;
    fs::rename(&fresh, &path)?;
    sync_dir(dir)?;
    opened(dir, number, Arc::new(file))
}

/// Writes into a file, of which the kernel may have cached nothing yet: see [`PIECE`].
pub(super) fn write(file: &File, bytes: &[u8], at: usize) -> io::Result<()> {
    bytes.chunks(PIECE).zip((at..).step_by(PIECE)).try_for_each(|(piece, at)| file.write_all_at(piece, at as u64))
}

/// Writes zeros over a part of a file, and waits until they are on the disk.
pub(super) fn wipe(file: &File, part: Range<usize>) -> io::Result<()> {
    if part.is_empty() {
        return Ok(());
    }
    let zeros = vec![0; PIECE];
    for at in part.clone().step_by(PIECE) {
        file.write_all_at(&zeros[..PIECE.min(part.end - at)], at as u64)?;
    }
    file.sync_data()
}

fn if_long(bytes: usize) -> usize {
    if bytes >= LONG { bytes } else { 0 }
}

/// Makes the next file ready before it is needed.
#[derive(Debug)]
pub(super) struct Supply {
    dir: PathBuf,
    /// The next file, when it was there already.
    ready: Option<Ready>,
    /// Who makes the next file.
    maker: Option<JoinHandle<io::Result<Ready>>>,
    /// Bytes of it that should be there by now.
    due: Arc<AtomicUsize>,
    /// Bytes of the [`LONG`] batches in the current file.
    long: usize,
    /// Files that nobody needs any more.
    old: Vec<(PathBuf, Arc<File>)>,
    trash: Arc<Trash>,
}

impl Supply {
    /// With the next file, when it is there already.
    pub fn new(dir: &Path, ready: Option<Ready>, trash: Arc<Trash>) -> Self {
        Self { dir: dir.to_owned(), ready, maker: None, due: Arc::default(), long: 0, old: Vec::new(), trash }
    }

    /// Has the file with this number made ready, unless the next one is.
    pub fn prepare(&mut self, number: u32) -> io::Result<()> {
        if self.ready.is_none() && self.maker.is_none() {
            self.due.store(0, Ordering::Relaxed);
            let (dir, old, due) = (self.dir.clone(), self.old.pop(), self.due.clone());
            let work = move || make(&dir, number, SIZE, old, &due);
            self.maker = Some(std::thread::Builder::new().name("raft-log-files".into()).spawn(work)?);
        }
        Ok(())
    }

    /// Hears of the part of the current file that a batch has filled. The next one is to be ready when short ones have filled half of it.
    pub fn filled(&mut self, batch: Range<usize>) {
        self.long += if_long(batch.len());
        self.due.store((batch.end - self.long) * 2, Ordering::Relaxed);
    }

    /// The file with this number, which is needed now and has to hold a batch of so many bytes.
    pub fn take(&mut self, number: u32, bytes: usize) -> io::Result<Ready> {
        let long = std::mem::take(&mut self.long) + if_long(bytes);
        self.wait(if long > SIZE as usize / 2 { ROOM } else { ALL });
        let needed = offset(bytes + BEGIN)?;
        match self.ready.take() {
            Some(ready) if ready.number == number && ready.size >= needed => Ok(ready),
            // One that is too small is replaced where it is.
            _ => {
                let old = if needed <= SIZE { self.old.pop() } else { None };
                make(&self.dir, number, needed.max(SIZE), old, &AtomicUsize::new(ALL))
            }
        }
    }

    /// Takes back files that hold nothing any more. Those that nobody is looking at become later ones, as long as fewer than `most` wait for that.
    pub fn give_back(&mut self, files: Vec<(u32, Arc<File>)>, most: usize) -> io::Result<()> {
        for (number, file) in files {
            let path = path(&self.dir, number);
            if Arc::strong_count(&file) > 1 {
                // It has to stay as it is, and its room comes back when its last reader has done.
                fs::remove_file(&path)?;
            } else if self.old.len() < most && file.metadata()?.len() == u64::from(SIZE) {
                // Out of the way: it is no part of the log any more.
                let aside = path.with_extension(FRESH);
                fs::rename(&path, &aside)?;
                self.old.push((aside, file));
            } else {
                // The last to close it gives its room back.
                drop(file);
                self.trash.remove(&path)?;
            }
        }
        Ok(())
    }

    /// Waits for the file that is being made, so that nobody works in the directory behind its owner's back.
    fn wait(&mut self, due: usize) {
        let Some(maker) = self.maker.take() else { return };
        self.due.store(due, Ordering::Relaxed);
        maker.thread().unpark();
        match maker.join() {
            Ok(Ok(ready)) => self.ready = Some(ready),
            // It is tried again when the file is needed, and reported then.
            Ok(Err(error)) => tracing::warn!(%error, "could not make the next log file ready"),
            Err(_) => tracing::error!("the thread that makes log files ready ended with a panic"),
        }
    }
}

impl Drop for Supply {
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
    fn zeros_are_due_for_short_batches_and_not_waited_for_where_most_is_long() {
        let dir = tempfile::tempdir().unwrap();
        let mut supply = Supply::new(dir.path(), None, Arc::new(Trash::new()));
        // How many batches of how many KiB, and the one that needs the next file; the KiB that are due before it, and what is due then.
        let cases: [(&[(usize, usize)], _, _, _); 5] = [
            (&[(32, 255)], 255, 16_320, ALL),
            (&[(31, 256)], 1, 0, ROOM),
            (&[(1, 1)], 0, 2, ALL),
            (&[(4, 1024), (40, 100)], 100, 8000, ALL),
            (&[(10, 100), (3, 1024)], 5000, 2000, ROOM),
        ];
        for (number, (batches, last, before, then)) in (1..).zip(cases) {
            supply.prepare(number).unwrap();
            let mut at = 0;
            for bytes in batches.iter().flat_map(|&(count, kib)| std::iter::repeat_n(kib * KIB, count)) {
                supply.filled(at..at + bytes);
                at += bytes;
            }
            assert_eq!(supply.due.load(Ordering::Relaxed), before * KIB, "{batches:?}");
            assert_eq!(supply.take(number, last * KIB).unwrap().size, SIZE);
            assert_eq!(supply.due.load(Ordering::Relaxed), then, "{batches:?}");
        }
    }

    #[test]
    fn a_file_of_which_only_the_room_is_due_has_it_and_reads_as_zeros_that_were_never_written() {
        let written = || crate::fixtures::counted_of_thread("wchar");
        let dir = tempfile::tempdir().unwrap();
        for (number, due, zeros) in [(1, ALL, SIZE as usize), (2, ROOM, 0)] {
            let before = written();
            let made = make(dir.path(), number, SIZE, None, &AtomicUsize::new(due)).unwrap();
            assert_eq!(written() - before, zeros + BEGIN);
            assert!(made.file.metadata().unwrap().blocks() * 512 >= SIZE.into());
            let mut bytes = Vec::new();
            open(dir.path(), number, &mut bytes).unwrap();
            assert!(bytes[BEGIN..].iter().all(|byte| *byte == 0));
        }
    }
}
