//! An `LD_PRELOAD` library that injects slow, hung and failing disk I/O and clock skew into a member.
//!
//! The harness writes the settings to a shared memory page (see `page.rs`). `build.rs` compiles this file on its own. The `clock_gettime`
//! override must not allocate or read the clock itself.

mod page;

use page::{CLOCK_OFFSET_NANOS, HANGS, PAGE, SYNC_DELAY_MICROS, SYNC_ERROR, WRITE_ERROR};
use std::ffi::{CStr, OsStr, c_char, c_int, c_long, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicPtr, AtomicUsize, Ordering};

const CLOCK_REALTIME: c_int = 0;
const CLOCK_REALTIME_COARSE: c_int = 5;
const NANOS: i64 = 1_000_000_000;

#[repr(C)]
struct Timespec {
    seconds: i64,
    nanos: c_long,
}

unsafe extern "C" {
    fn open(path: *const c_char, flags: c_int, ...) -> c_int;
    fn close(fd: c_int) -> c_int;
    fn mmap(address: *mut c_void, length: usize, protection: c_int, flags: c_int, fd: c_int, offset: i64) -> *mut c_void;
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn getenv(name: *const c_char) -> *const c_char;
    fn nanosleep(time: *const Timespec, left: *mut Timespec) -> c_int;
    fn __errno_location() -> *mut c_int;
}

/// The control page, or null before the first use. A process without a page uses `NOTHING`, which injects no fault.
static MAPPED: AtomicPtr<AtomicI64> = AtomicPtr::new(std::ptr::null_mut());
static NOTHING: [AtomicI64; PAGE / 8] = [const { AtomicI64::new(0) }; PAGE / 8];

fn page() -> *mut AtomicI64 {
    let mapped = MAPPED.load(Ordering::Acquire);
    if !mapped.is_null() {
        return mapped;
    }
    let mut found = NOTHING.as_ptr().cast_mut();
    // SAFETY: both strings end in NUL, and no thread of ours changes the environment. The mapping is shared, readable, a whole page long
    // and never unmapped, so the pointer stays valid. `MAP_FAILED` (-1) is not used.
    unsafe {
        let path = getenv(c"JEPSEN_SHIM_PAGE".as_ptr());
        if !path.is_null() {
            let fd = open(path, 0);
            if fd >= 0 {
                let at = mmap(std::ptr::null_mut(), PAGE, 1, 1, fd, 0);
                close(fd);
                if at as isize != -1 {
                    found = at.cast();
                }
            }
        }
    }
    MAPPED.store(found, Ordering::Release);
    found
}

fn setting(slot: usize) -> i64 {
    // SAFETY: the page is never unmapped and holds an aligned integer in every slot that `page.rs` names.
    unsafe { (*page().add(slot)).load(Ordering::Relaxed) }
}

/// Looks up the libc function that we override, and caches its address.
fn real(cell: &AtomicUsize, name: &CStr) -> usize {
    const NEXT: isize = -1;
    match cell.load(Ordering::Acquire) {
        0 => {
            // SAFETY: RTLD_NEXT and a name that ends in NUL.
            let found = unsafe { dlsym(NEXT as *mut c_void, name.as_ptr()) } as usize;
            cell.store(found, Ordering::Release);
            found
        }
        found => found,
    }
}

fn fail(errno: i64) -> isize {
    // SAFETY: the thread's own errno.
    unsafe { *__errno_location() = errno as c_int };
    -1
}

/// The member's data directory, if the harness set one.
fn data() -> Option<&'static Path> {
    static DATA: OnceLock<Option<PathBuf>> = OnceLock::new();
    let found = DATA.get_or_init(|| {
        // SAFETY: the name and the result end in NUL. The result is copied at once, and no thread of ours changes the environment.
        unsafe {
            let path = getenv(c"JEPSEN_SHIM_DATA".as_ptr());
            (!path.is_null()).then(|| OsStr::from_bytes(CStr::from_ptr(path).to_bytes()).into())
        }
    });
    found.as_deref()
}

/// Whether `fd` is a file in the data directory. Sockets, pipes and logs get no faults.
fn is_data(fd: c_int) -> bool {
    let link = std::fs::read_link(format!("/proc/self/fd/{fd}"));
    data().is_some_and(|data| link.is_ok_and(|path| path.starts_with(data)))
}

fn sleep(micros: i64) {
    let time = Timespec { seconds: micros / 1_000_000, nanos: (micros % 1_000_000 * 1000) as c_long };
    // SAFETY: `time` is on our stack, and the remainder pointer may be null.
    unsafe { nanosleep(&time, std::ptr::null_mut()) };
}

fn hang(fd: c_int) {
    while setting(HANGS) != 0 && is_data(fd) {
        sleep(10_000);
    }
}

fn before_sync(fd: c_int) -> Option<isize> {
    hang(fd);
    let delay = setting(SYNC_DELAY_MICROS);
    if delay > 0 && is_data(fd) {
        sleep(delay);
    }
    let error = setting(SYNC_ERROR);
    (error != 0 && is_data(fd)).then(|| fail(error))
}

fn before_write(fd: c_int) -> Option<isize> {
    hang(fd);
    let error = setting(WRITE_ERROR);
    (error != 0 && is_data(fd)).then(|| fail(error))
}

macro_rules! interpose {
    ($name:ident($($argument:ident: $kind:ty),*) -> $response:ty, $before:ident) => {
        /// Overrides the libc function of the same name.
        #[unsafe(no_mangle)]
        pub extern "C" fn $name(fd: c_int, $($argument: $kind),*) -> $response {
            static REAL: AtomicUsize = AtomicUsize::new(0);
            if let Some(refused) = $before(fd) {
                return refused as $response;
            }
            let name = concat!(stringify!($name), "\0");
            let name = CStr::from_bytes_with_nul(name.as_bytes()).unwrap_or_default();
            // SAFETY: the C library's function of this name has this signature.
            let real: extern "C" fn(c_int, $($kind),*) -> $response = unsafe { std::mem::transmute(real(&REAL, name)) };
            real(fd, $($argument),*)
        }
    };
}

interpose!(fsync() -> c_int, before_sync);
interpose!(fdatasync() -> c_int, before_sync);
interpose!(write(buffer: *const c_void, length: usize) -> isize, before_write);
interpose!(pwrite(buffer: *const c_void, length: usize, offset: i64) -> isize, before_write);
interpose!(pwrite64(buffer: *const c_void, length: usize, offset: i64) -> isize, before_write);
interpose!(writev(parts: *const c_void, count: c_int) -> isize, before_write);
interpose!(fallocate(mode: c_int, offset: i64, length: i64) -> c_int, before_write);

/// Overrides libc's `clock_gettime` to skew the wall clock. Other clocks are unchanged.
#[unsafe(no_mangle)]
pub extern "C" fn clock_gettime(clock: c_int, time: *mut c_void) -> c_int {
    static REAL: AtomicUsize = AtomicUsize::new(0);
    // SAFETY: the C library's function of this name has this signature.
    let real: extern "C" fn(c_int, *mut c_void) -> c_int = unsafe { std::mem::transmute(real(&REAL, c"clock_gettime")) };
    let response = real(clock, time);
    let offset = setting(CLOCK_OFFSET_NANOS);
    if response == 0 && offset != 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) {
        // SAFETY: the caller passed a `timespec`, and the real function has just filled it.
        let time = unsafe { &mut *time.cast::<Timespec>() };
        let nanos = time.nanos as i64 + offset % NANOS;
        time.seconds += offset / NANOS + nanos.div_euclid(NANOS);
        time.nanos = nanos.rem_euclid(NANOS) as c_long;
    }
    response
}

