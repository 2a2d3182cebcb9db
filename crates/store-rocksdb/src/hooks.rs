//! Where RocksDB asks us: while it makes a table, and to remove one. It does so through classes that only C++ can make, in `hooks.cc`.

use super::disk::BURST_BYTES;
use super::effort::Effort;
use super::files;
use super::pace::Pace;
use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr, Options};
use std::cell::RefCell;
use std::ffi::{CStr, OsStr, c_char, c_void};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Instant;
use tricorn_store::engine::trash::Trash;

/// What all engines of one disk ask.
pub(super) struct Hooks {
    pub pace: Mutex<Pace>,
    pub trash: Arc<Trash>,
    /// How often a thread had the chance of a short rest.
    #[cfg(test)]
    pub eased: Mutex<u32>,
}

unsafe extern "C" {
    /// Has a database with these options call `wait` and `remove` with `hooks`, on any thread, and `release` once, after the last of those.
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
        Self {
            pace: Mutex::default(),
            trash: Arc::new(Trash::new()),
            #[cfg(test)]
            eased: Mutex::default(),
        }
    }

    /// Has a database that is opened with these options ask here. Those of its column families need it too.
    pub fn set(self: Arc<Self>, options: &mut Options) {
        // SAFETY: nobody else looks at the options meanwhile, and hooks may be used and dropped on any thread.
        unsafe { tricorn_set_hooks(options.as_raw_ptr(), Arc::into_raw(self).cast(), wait, remove, release) }
    }

    /// Rests before so many bytes are written, and sets how they go to the disk. With none, it only rests for the processor's sake.
    pub fn wait(&self, mut bytes: u64) {
        if self.pace.lock().is_leisurely(Instant::now()) {
            EFFORT.with_borrow_mut(Effort::ease);
            #[cfg(test)]
            {
                *self.eased.lock() += 1;
            }
        }
        if bytes > 0 {
            files::write_together(self.pace.lock().bursts_together(Instant::now()));
        }
        // A large value comes in one piece. One rest for all of it could outlast the calm, and a flood of writes would wait for its end.
        while bytes > 0 {
            let burst = bytes.min(BURST_BYTES);
            let rest = self.pace.lock().rest(Instant::now(), burst);
            #[allow(clippy::disallowed_methods)] // a thread of RocksDB's
            std::thread::sleep(rest);
            bytes -= burst;
        }
    }
}

thread_local! {
    static EFFORT: RefCell<Effort> = RefCell::default();
}

/// Asked before so many bytes are written, and with none every few rows.
unsafe extern "C" fn wait(hooks: *const c_void, bytes: i64) {
    // SAFETY: it is what `Arc::into_raw` has made, and has not been released.
    let hooks = unsafe { &*hooks.cast::<Hooks>() };
    hooks.wait(bytes.try_into().unwrap_or(0));
}

/// Whether the file is gone.
unsafe extern "C" fn remove(hooks: *const c_void, path: *const c_char) -> bool {
    // SAFETY: the same, and the path ends with a zero and outlives the call.
    let (hooks, path) = unsafe { (&*hooks.cast::<Hooks>(), CStr::from_ptr(path)) };
    hooks.trash.remove(OsStr::from_bytes(path.to_bytes()).as_ref()).is_ok()
}

unsafe extern "C" fn release(hooks: *const c_void) {
    // SAFETY: it is what `Arc::into_raw` has made, and nobody uses it after this.
    drop(unsafe { Arc::from_raw(hooks.cast::<Hooks>()) });
}
