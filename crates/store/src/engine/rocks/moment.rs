//! Reading RocksDB as it stood at one moment, through its C interface: the Rust crate has no way to walk keys without fetching the values that
//! lie apart, and does not give its snapshots to those who have (`docs/decisions/0014-large-values-apart.md`).
//!
//! Every pointer here has one owner, which frees it, and lifetimes keep the order: rows go before their snapshot, and that before the database.

use bytes::Bytes;
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, DB};
use std::cell::Cell;
use std::ffi::{CStr, c_char};
use std::marker::PhantomData;
use std::ptr;
use tricorn_mvcc::{Cursor, Error, Result};

/// So many rows are walked past sooner than a place is searched in every file.
const NEAR_ROWS: usize = 4;

/// What a walk is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Walk {
    /// Rows that may be wanted again.
    Rows,
    /// Rows that would push out of the cache what clients read.
    RowsOnce,
    /// Keys: all values are empty.
    Keys,
}

/// Calls a function that reports failure through its last argument.
fn checked<T>(call: impl FnOnce(*mut *mut c_char) -> T) -> Result<T> {
    let mut reason: *mut c_char = ptr::null_mut();
    let value = call(&raw mut reason);
    if reason.is_null() {
        return Ok(value);
    }
    // SAFETY: RocksDB has left a text with a zero at its end there, which is the caller's to free. It is copied first.
    unsafe {
        let text = CStr::from_ptr(reason).to_string_lossy().into_owned();
        ffi::rocksdb_free(reason.cast());
        Err(Error::State(text))
    }
}

/// Calls a function that returns some bytes, and their number through its last argument.
fn sliced(call: impl FnOnce(*mut usize) -> *const c_char) -> *const [u8] {
    let mut length = 0;
    let start = call(&raw mut length);
    // Where there are no bytes there may be no address.
    if length == 0 { &[] } else { ptr::slice_from_raw_parts(start.cast(), length) }
}

/// Says how to read.
struct Options(*mut ffi::rocksdb_readoptions_t);

impl Options {
    /// They only keep the snapshot's address: who reads with them must know that it is still there.
    ///
    /// # Safety
    /// The snapshot has not been released.
    unsafe fn at(snapshot: *const ffi::rocksdb_snapshot_t) -> Self {
        // SAFETY: the options are new, and the caller answers for the snapshot.
        unsafe {
            let options = ffi::rocksdb_readoptions_create();
            ffi::rocksdb_readoptions_set_snapshot(options, snapshot);
            Self(options)
        }
    }
}

impl Drop for Options {
    fn drop(&mut self) {
        // SAFETY: they are this one's alone.
        unsafe { ffi::rocksdb_readoptions_destroy(self.0) }
    }
}

/// One moment of a database. The families that are asked for must be of that database.
pub(super) struct Moment<'a> {
    db: *mut ffi::rocksdb_t,
    snapshot: *const ffi::rocksdb_snapshot_t,
    for_one_row: Options,
    open: PhantomData<&'a DB>,
}

impl<'a> Moment<'a> {
    pub fn of(db: &'a DB) -> Self {
        // SAFETY: the database is open for `'a`, and the snapshot has just been made.
        unsafe {
            let db = db.as_raw_ptr();
            let snapshot = ffi::rocksdb_create_snapshot(db);
            Self { db, snapshot, for_one_row: Options::at(snapshot), open: PhantomData }
        }
    }

    pub fn get(&self, family: &ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        // SAFETY: database, snapshot, family and key are borrowed for the call. What it returns is null unless a row was found; that stays where
        // it is until it is destroyed, and is copied before.
        unsafe {
            let (options, start) = (self.for_one_row.0, key.as_ptr().cast());
            let found = checked(|reason| ffi::rocksdb_get_pinned_cf(self.db, options, family.inner(), start, key.len(), reason))?;
            if found.is_null() {
                return Ok(None);
            }
            let value = Bytes::copy_from_slice(&*sliced(|length| ffi::rocksdb_pinnableslice_value(found, length)));
            ffi::rocksdb_pinnableslice_destroy(found);
            Ok(Some(value))
        }
    }

    /// The rows from `start` on, up to but without `end`.
    pub fn rows<'s>(&'s self, family: &'s ColumnFamily, start: &[u8], end: Option<&[u8]>, walk: Walk) -> Result<Rows<'s>> {
        let end = end.map(<[u8]>::to_vec);
        // SAFETY: the iterator points to snapshot and family, which are borrowed for `'s`, and to the options and the bytes of their end, which
        // lie on the heap and go with it, unchanged, into `Rows`.
        let (iterator, options) = unsafe {
            let options = Options::at(self.snapshot);
            if let Some(end) = &end {
                ffi::rocksdb_readoptions_set_iterate_upper_bound(options.0, end.as_ptr().cast(), end.len());
            }
            ffi::rocksdb_readoptions_set_fill_cache(options.0, u8::from(walk != Walk::RowsOnce));
            ffi::rocksdb_readoptions_set_allow_unprepared_value(options.0, u8::from(walk == Walk::Keys));
            (ffi::rocksdb_create_iterator_cf(self.db, options.0, family.inner()), options)
        };
        let mut rows = Rows { iterator, walk, steps: None, here: None, _options: options, _end: end, moment: PhantomData };
        rows.seek(start)?;
        Ok(rows)
    }
}

impl Drop for Moment<'_> {
    fn drop(&mut self) {
        // SAFETY: the database is still open, and all `Rows` are gone: they borrow this.
        unsafe { ffi::rocksdb_release_snapshot(self.db, self.snapshot) }
    }
}

/// A place among the rows of a snapshot.
pub(super) struct Rows<'s> {
    iterator: *mut ffi::rocksdb_iterator_t,
    walk: Walk,
    steps: Option<&'s Cell<u64>>,
    /// Key and value where the iterator stands, if that is at a row. They are good until it moves, and are set anew whenever it has.
    here: Option<(*const [u8], *const [u8])>,
    _options: Options,
    _end: Option<Vec<u8>>,
    moment: PhantomData<&'s Moment<'s>>,
}

impl<'s> Rows<'s> {
    /// Counts each step from one row to the next in `steps`.
    pub fn count_in(&mut self, steps: &'s Cell<u64>) {
        self.steps = Some(steps);
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        // SAFETY: an iterator may seek from anywhere, and copies the key.
        unsafe { ffi::rocksdb_iter_seek(self.iterator, key.as_ptr().cast(), key.len()) };
        self.look()
    }

    /// Sees where a move has led.
    fn look(&mut self) -> Result<()> {
        self.here = None;
        // SAFETY: key and value are only asked of an iterator that says it is at a row, and a value only if it fetches them.
        unsafe {
            if ffi::rocksdb_iter_valid(self.iterator) == 0 {
                return checked(|reason| ffi::rocksdb_iter_get_error(self.iterator, reason));
            }
            let key = sliced(|length| ffi::rocksdb_iter_key(self.iterator, length));
            let value = if self.walk == Walk::Keys { &[] } else { sliced(|length| ffi::rocksdb_iter_value(self.iterator, length)) };
            self.here = Some((key, value));
        }
        Ok(())
    }
}

impl Cursor for Rows<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        // SAFETY: see `here`. To move takes `&mut self`, which nobody has while these are borrowed.
        self.here.map(|(key, value)| unsafe { (&*key, &*value) })
    }

    fn advance(&mut self) -> Result<()> {
        if self.here.is_some() {
            // SAFETY: it is at a row.
            unsafe { ffi::rocksdb_iter_next(self.iterator) };
            if let Some(steps) = self.steps {
                steps.set(steps.get() + 1);
            }
        }
        self.look()
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        let mut steps = 0;
        while self.row().is_some_and(|(here, _)| here < key) {
            if steps < NEAR_ROWS { self.advance() } else { self.seek(key) }?;
            steps += 1;
        }
        Ok(())
    }
}

impl Drop for Rows<'_> {
    fn drop(&mut self) {
        // SAFETY: it is this one's alone, and goes before the fields that it points to.
        unsafe { ffi::rocksdb_iter_destroy(self.iterator) }
    }
}
