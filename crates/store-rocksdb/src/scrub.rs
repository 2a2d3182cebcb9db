//! Reads SST and blob files back from the disk and compares each with the CRC-32C that RocksDB recorded for it. Ordinary reads do not cover
//! everything: scans skip filter blocks, and a get skips a whole file when a newer one has its key.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, DB, Options};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_void};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tricorn_store::engine::readback::{DirectReader, classify_read_error, damaged};

/// File name => CRC-32C.
pub(super) type FileChecksums = BTreeMap<String, u32>;

// In `scrub.cc`.
unsafe extern "C" {
    fn tricorn_enable_file_checksums(options: *mut ffi::rocksdb_options_t);
    /// Calls `each` synchronously for every live file, with `files`, the file's name and its four checksum bytes.
    fn tricorn_each_file(
        db: *mut ffi::rocksdb_t,
        files: *mut c_void,
        each: unsafe extern "C" fn(*mut c_void, *const c_char, *const [u8; 4]),
    );
}

/// Makes a database record a checksum for each file that it writes.
pub(super) fn enable_file_checksums(options: &mut Options) {
    // SAFETY: the options are borrowed exclusively.
    unsafe { tricorn_enable_file_checksums(options.as_raw_ptr()) }
}

/// The checksums of a database's live files.
pub(super) fn live_checksums(db: &DB) -> FileChecksums {
    unsafe extern "C" fn each(files: *mut c_void, name: *const c_char, sum: *const [u8; 4]) {
        // SAFETY: `files` is the map below, which has no other user. `name` is NUL-terminated, and both it and `sum` outlive the call.
        let (files, name, sum) = unsafe { (&mut *files.cast::<FileChecksums>(), CStr::from_ptr(name), *sum) };
        files.insert(name.to_string_lossy().trim_start_matches('/').to_owned(), u32::from_be_bytes(sum));
    }
    let mut files = FileChecksums::new();
    // SAFETY: the database is open, the call is thread-safe, and it retains no pointer.
    unsafe { tricorn_each_file(db.as_raw_ptr(), (&raw mut files).cast(), each) };
    files
}

/// See [`tricorn_store::engine::Engine::scrub`]. It neither keeps the database open nor pins its files.
pub(super) struct Scrub {
    db: Weak<DB>,
    dir: PathBuf,
    /// Files still to verify. The first is being read.
    remaining: FileChecksums,
    /// The file being read, and its checksum so far.
    open: Option<(DirectReader, u32)>,
}

impl Scrub {
    pub fn of(db: &Arc<DB>, files: FileChecksums) -> Self {
        Self { db: Arc::downgrade(db), dir: db.path().to_owned(), remaining: files, open: None }
    }

    /// Reads the next chunk of a file, and verifies the checksum at its end.
    fn read(&mut self, path: &Path, expected: u32) -> io::Result<u64> {
        let (mut file, sum) = self.open.take().map_or_else(|| DirectReader::open(path).map(|file| (file, 0)), Ok)?;
        let piece = file.step()?;
        let (bytes, sum) = (piece.len(), crc32c::crc32c_append(sum, piece));
        if bytes > 0 {
            self.open = Some((file, sum));
        } else if sum != expected {
            return Err(damaged(path, &format!("file checksum mismatch: stored = {expected}, computed = {sum}")));
        }
        Ok(bytes as u64)
    }
}

impl Iterator for Scrub {
    type Item = io::Result<u64>;

    fn next(&mut self) -> Option<Self::Item> {
        let (name, expected) = self.remaining.first_key_value().map(|(name, expected)| (name.clone(), *expected))?;
        let path = self.dir.join(&name);
        let read = self.read(&path, expected);
        if self.open.is_none() {
            self.remaining.remove(&name);
        }
        // A file that a compaction has made obsolete is truncated gradually, so errors count only for live files.
        let is_live = || self.db.upgrade().is_some_and(|db| live_checksums(&db).contains_key(&name));
        Some(read.or_else(|error| if is_live() { Err(classify_read_error(&path, error)) } else { Ok(0) }))
    }
}
