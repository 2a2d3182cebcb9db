//! Measures a target's peak memory use. It counts requested bytes even if they are never touched, which catches code that allocates
//! according to an untrusted length.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Bytes that this thread has allocated, minus those that it has freed.
    static ALLOCATED_BYTES: Cell<isize> = const { Cell::new(0) };
    /// The peak of that since the measurement started.
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// The system allocator with byte counting.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// No layout is larger than an `isize`.
fn bytes(size: usize) -> isize {
    isize::try_from(size).unwrap_or(isize::MAX)
}

fn count(change: isize) {
    let allocated = ALLOCATED_BYTES.get().saturating_add(change);
    ALLOCATED_BYTES.set(allocated);
    PEAK_BYTES.set(PEAK_BYTES.get().max(allocated));
}

// SAFETY: every method forwards its arguments unchanged to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(bytes(layout.size()));
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(bytes(layout.size()));
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(bytes(size) - bytes(layout.size()));
        // SAFETY: guaranteed by the caller.
        unsafe { System.realloc(old, layout, size) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        count(-bytes(layout.size()));
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(old, layout) }
    }
}

/// Runs `work`. Returns its result and the peak bytes that this thread allocated for it.
pub(crate) fn measured<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATED_BYTES.get();
    PEAK_BYTES.set(before);
    let done = work();
    (done, usize::try_from(PEAK_BYTES.get() - before).unwrap_or(0))
}
