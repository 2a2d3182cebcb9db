//! Reads files of tables and of large values back from the disk, and holds each to the CRC-32C that RocksDB has noted of it. No other read goes over
//! all of them: ranges pass filters by, and a get passes by a whole file when a newer one has its key.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, DB, Options};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_void};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tricorn_store::engine::readback::{Readback, damaged, judged};

/// Names of files, each with its checksum.
pub(super) type Sealed = BTreeMap<String, u32>;

// In `scrub.cc`.
unsafe extern "C" {
    fn tricorn_seal_files(options: *mut ffi::rocksdb_options_t);
    /// Calls `each` with `files`, the name of a file and the four bytes of its checksum, before it returns.
    fn tricorn_each_file(
        db: *mut ffi::rocksdb_t,
        files: *mut c_void,
        each: unsafe extern "C" fn(*mut c_void, *const c_char, *const [u8; 4]),
    );
}

/// Has a database that is opened with these options note the checksum of each file that it writes.
pub(super) fn seal(options: &mut Options) {
    // SAFETY: nobody else looks at the options meanwhile.
    unsafe { tricorn_seal_files(options.as_raw_ptr()) }
}

/// The files that a database has in use now. Those of builds that noted no checksums are left out.
pub(super) fn sealed(db: &DB) -> Sealed {
    unsafe extern "C" fn each(files: *mut c_void, name: *const c_char, sum: *const [u8; 4]) {
        // SAFETY: the first is the map below, which nobody else uses meanwhile; the name ends with a zero, and both it and the sum outlive the call.
        let (files, name, sum) = unsafe { (&mut *files.cast::<Sealed>(), CStr::from_ptr(name), *sum) };
        files.insert(name.to_string_lossy().trim_start_matches('/').to_owned(), u32::from_be_bytes(sum));
    }
    let mut files = Sealed::new();
    // SAFETY: the database is open, and may be asked on any thread. Nothing is kept.
    unsafe { tricorn_each_file(db.as_raw_ptr(), (&raw mut files).cast(), each) };
    files
}

/// See [`tricorn_store::engine::Engine::scrub`]. It keeps neither the database open nor its files from going.
pub(super) struct Scrub {
    db: Weak<DB>,
    dir: PathBuf,
    /// The first of them is being read.
    left: Sealed,
    /// That one, and the checksum of what has been read of it.
    open: Option<(Readback, u32)>,
}

impl Scrub {
    pub fn of(db: &Arc<DB>, files: Sealed) -> Self {
        Self { db: Arc::downgrade(db), dir: db.path().to_owned(), left: files, open: None }
    }

    /// Reads on in a file, which is left open unless it has ended.
    fn read(&mut self, path: &Path, noted: u32) -> io::Result<u64> {
        let (mut file, sum) = self.open.take().map_or_else(|| Readback::open(path).map(|file| (file, 0)), Ok)?;
        let piece = file.step()?;
        let (bytes, sum) = (piece.len(), crc32c::crc32c_append(sum, piece));
        if bytes > 0 {
            self.open = Some((file, sum));
        } else if sum != noted {
            return Err(damaged(path, &format!("file checksum mismatch: stored = {noted}, computed = {sum}")));
        }
        Ok(bytes as u64)
    }
}

impl Iterator for Scrub {
    type Item = io::Result<u64>;

    fn next(&mut self) -> Option<Self::Item> {
        let (name, noted) = self.left.first_key_value().map(|(name, noted)| (name.clone(), *noted))?;
        let path = self.dir.join(&name);
        let read = self.read(&path, noted);
        if self.open.is_none() {
            self.left.remove(&name);
        }
        // One that has been merged into others is cut shorter and shorter.
        let counts = || self.db.upgrade().is_some_and(|db| sealed(&db).contains_key(&name));
        Some(read.or_else(|error| if counts() { Err(judged(&path, error)) } else { Ok(0) }))
    }
}
