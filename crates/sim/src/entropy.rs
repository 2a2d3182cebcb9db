//! Makes the randomness that the standard library takes from the operating system deterministic.
//!
//! tokio wakes the waiters of a channel in random order, seeded from the standard library's `RandomState`, which calls `getrandom`. This
//! module overrides libc's `getrandom` in every program that links this crate: seeded threads get numbers derived from their seed, and
//! other threads get the kernel's. `RandomState` calls it once per thread, so a simulation needs its own thread. tokio also numbers its
//! runtimes, so a simulation needs its own process.

use crate::rng::Rng;
use std::cell::RefCell;

thread_local! {
    static FIXED: RefCell<Option<Rng>> = const { RefCell::new(None) };
}

/// Derives this thread's randomness from `seed`.
pub fn fix(seed: u64) {
    FIXED.set(Some(Rng::new(seed, "entropy")));
}

/// Replaces libc's `getrandom`.
///
/// # Safety
/// `buffer` points to `length` bytes that may be written.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut libc::c_void, length: libc::size_t, flags: libc::c_uint) -> libc::ssize_t {
    let fixed = FIXED.try_with(|fixed| {
        let mut fixed = fixed.try_borrow_mut().ok()?;
        let rng = fixed.as_mut()?;
        // SAFETY: guaranteed by the caller.
        let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&rng.next_u64().to_le_bytes()[..chunk.len()]);
        }
        Some(())
    });
    if let Ok(Some(())) = fixed {
        return libc::ssize_t::try_from(length).unwrap_or(libc::ssize_t::MAX);
    }
    // SAFETY: the caller guarantees that the buffer is writable, and the kernel validates the other arguments.
    let read = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
    libc::ssize_t::try_from(read).unwrap_or(-1)
}
