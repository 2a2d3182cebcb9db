//! Callbacks from RocksDB: the rate limiter and file deletion. Both need C++ subclasses, which are in `hooks.cc`.

use super::file_system;
use super::rate_limiter::{BURST_BYTES, RateLimiter};
use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr, Options};
use std::ffi::{CStr, OsStr, c_char, c_void};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Instant;
use tricorn_store::engine::delete_scheduler::DeleteScheduler;

/// State behind the callbacks, shared by all engines of one disk.
pub(super) struct Hooks {
    pub rate_limiter: Mutex<RateLimiter>,
    pub delete_scheduler: Arc<DeleteScheduler>,
}

unsafe extern "C" {
    /// Makes a database with these options call `wait` and `remove` with `hooks` on any thread, and `release` once after the last such
    /// call.
    fn tricorn_set_hooks(
        options: *mut ffi::rocksdb_options_t,
        hooks: *const c_void,
        wait: unsafe extern "C" fn(*const c_void, i64),
        remove: unsafe extern "C" fn(*const c_void, *const c_char) -> bool,
        release: unsafe extern "C" fn(*const c_void),
    );
}

impl Hooks {
    pub fn new() -> Self {
        Self { rate_limiter: Mutex::default(), delete_scheduler: Arc::new(DeleteScheduler::new()) }
    }

    /// Installs the callbacks in a database's options.
    pub fn install(self: Arc<Self>, options: &mut Options) {
        // SAFETY: the options are borrowed exclusively, and `Hooks` may be used and dropped on any thread.
        unsafe { tricorn_set_hooks(options.as_raw_ptr(), Arc::into_raw(self).cast(), wait, remove, release) }
    }

    /// Sleeps until the rate limiter admits `bytes`, and sets the size of the calling thread's disk requests.
    pub fn wait(&self, mut bytes: u64) {
        file_system::set_bursts_per_request(self.rate_limiter.lock().bursts_per_request(Instant::now()));
        // A large value arrives in one piece. A single sleep for all of it could not react to a spike of client writes, which would then
        // stall.
        while bytes > 0 {
            let burst = bytes.min(BURST_BYTES);
            let delay = self.rate_limiter.lock().reserve(Instant::now(), burst);
            #[allow(clippy::disallowed_methods)] // runs on a RocksDB background thread
            std::thread::sleep(delay);
            bytes -= burst;
        }
    }
}

/// Called before a flush or compaction writes `bytes`.
unsafe extern "C" fn wait(hooks: *const c_void, bytes: i64) {
    // SAFETY: the pointer comes from `Arc::into_raw` and has not been released.
    let hooks = unsafe { &*hooks.cast::<Hooks>() };
    hooks.wait(bytes.try_into().unwrap_or(0));
}

/// Deletes a file. Returns whether that succeeded.
unsafe extern "C" fn remove(hooks: *const c_void, path: *const c_char) -> bool {
    // SAFETY: as in `wait`. The path is NUL-terminated and outlives the call.
    let (hooks, path) = unsafe { (&*hooks.cast::<Hooks>(), CStr::from_ptr(path)) };
    hooks.delete_scheduler.remove(OsStr::from_bytes(path.to_bytes()).as_ref()).is_ok()
}

unsafe extern "C" fn release(hooks: *const c_void) {
    // SAFETY: the pointer comes from `Arc::into_raw` and is not used after this call.
    drop(unsafe { Arc::from_raw(hooks.cast::<Hooks>()) });
}
