//! Gets that never wait for the disk (`docs/decisions/0030-gets-that-would-wait-go-elsewhere.md`).
//!
//! RocksDB can keep a read to its own cache. But large values are never there, and most of what is not is still in the kernel's: so files are read
//! with `RWF_NOWAIT`, by classes in `haste.cc`. Where a file system does not know that, nothing of a file counts as being in memory.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

unsafe extern "C" {
    fn tricorn_allow_haste(options: *mut ffi::rocksdb_options_t);
    /// Sets a variable of the calling thread's.
    safe fn tricorn_set_hasty(hasty: bool);
}

/// Has a database that is opened with these options heed [`without_waiting`].
pub(super) fn allow(options: &mut Options) {
    // SAFETY: nobody else looks at the options meanwhile, and what they are given is never dropped.
    unsafe { tricorn_allow_haste(options.as_raw_ptr()) }
}

/// Runs a get, which fails where it would have to open a file or wait for one. RocksDB remembers no such failure.
pub(super) fn without_waiting<T>(get: impl FnOnce() -> T) -> T {
    tricorn_set_hasty(true);
    let got = get();
    tricorn_set_hasty(false);
    got
}
