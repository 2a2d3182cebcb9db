//! How RocksDB reads and writes its files: by the classes in `files.cc`.
//!
//! Some gets must not wait for the disk (`docs/decisions/0030-gets-that-would-wait-go-elsewhere.md`). RocksDB can keep a read to its own cache. But
//! large values are never there, and most of what is not is still in the kernel's: so files are read with `RWF_NOWAIT`. Where a file system does
//! not know that, nothing of a file counts as being in memory.
//!
//! Tables go to the disk in bursts of `bytes_per_sync`, from their first byte to their last (`docs/decisions/0051-no-long-requests-to-the-disk.md`).

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

unsafe extern "C" {
    fn tricorn_set_files(options: *mut ffi::rocksdb_options_t);
    // Each sets a variable of the calling thread's.
    safe fn tricorn_set_hasty(hasty: bool);
    safe fn tricorn_set_bursts_together(bursts: u64);
}

/// Has a database that is opened with these options write in bursts, and heed [`without_waiting`].
pub(super) fn set(options: &mut Options) {
    // SAFETY: nobody else looks at the options meanwhile, and what they are given is never dropped.
    unsafe { tricorn_set_files(options.as_raw_ptr()) }
}

/// Has the calling thread hand the disk so many bursts at once, from now on.
pub(super) fn write_together(bursts: u64) {
    tricorn_set_bursts_together(bursts);
}

/// Runs a get, which fails where it would have to open a file or wait for one. RocksDB remembers no such failure.
pub(super) fn without_waiting<T>(get: impl FnOnce() -> T) -> T {
    tricorn_set_hasty(true);
    let got = get();
    tricorn_set_hasty(false);
    got
}
