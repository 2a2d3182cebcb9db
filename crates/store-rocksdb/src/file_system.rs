//! Controls the file system wrapper in `file_system.cc`, through which RocksDB reads and writes.
//!
//! A get on a runtime thread must not block on the disk, because that thread also sends heartbeats. RocksDB can restrict a read to its
//! block cache, but large values are never in it and most other misses are in the page cache. So such reads use `RWF_NOWAIT`. On a file
//! system without it, they always fail and the caller falls back to a blocking read.
//!
//! SST files are written back in bursts of `bytes_per_sync` up to their last byte, so that no long disk request delays an fsync of the log.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

unsafe extern "C" {
    fn tricorn_set_file_system(options: *mut ffi::rocksdb_options_t);
    // Both set a thread-local variable.
    safe fn tricorn_set_nonblocking(nonblocking: bool);
    safe fn tricorn_set_bursts_per_request(bursts: u64);
}

/// Installs the file system wrapper in `options`.
pub(super) fn install(options: &mut Options) {
    // SAFETY: the options are borrowed exclusively, and the Env that they are given is never destroyed.
    unsafe { tricorn_set_file_system(options.as_raw_ptr()) }
}

/// Sets how many bursts the calling thread combines into one disk request.
pub(super) fn set_bursts_per_request(bursts: u64) {
    tricorn_set_bursts_per_request(bursts);
}

/// Runs a get that fails instead of opening a file or waiting for the disk. RocksDB does not cache such failures.
pub(super) fn nonblocking<T>(get: impl FnOnce() -> T) -> T {
    tricorn_set_nonblocking(true);
    let got = get();
    tricorn_set_nonblocking(false);
    got
}
