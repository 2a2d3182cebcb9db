//! A bound on the work that CEL's cost model does not see.
//!
//! Comparing two nested lists or taking the size of a long string costs 1 however long it takes, so the cost limit alone does not bound time.
//! Values therefore count the items and bytes that are read from them. The count is per thread, so that library functions need no context.

use std::cell::Cell;

use crate::Error;

/// A step takes about ten nanoseconds.
const BYTES_PER_STEP: usize = 16;
/// The allowance for checking or planning one expression, which is mostly spent on its regular expressions.
pub(crate) const COMPILATION_STEPS: u64 = 8_000_000;

thread_local! {
    static STEPS_LEFT: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// Runs `work` with an allowance of `steps`.
pub(crate) fn with_allowance<T>(steps: u64, work: impl FnOnce() -> T) -> T {
    struct Restore(u64);
    impl Drop for Restore {
        fn drop(&mut self) {
            STEPS_LEFT.set(self.0);
        }
    }
    let _restore = Restore(STEPS_LEFT.replace(steps));
    work()
}

pub(crate) fn steps_left() -> u64 {
    STEPS_LEFT.get()
}

/// Counts `steps`, each about as long as reading one item. Fails if the allowance is used up.
#[inline]
pub(crate) fn spend(steps: u64) -> Result<(), Error> {
    let left = STEPS_LEFT.get().saturating_sub(steps);
    STEPS_LEFT.set(left);
    if left == 0 { Err(Error::cost_limit()) } else { Ok(()) }
}

/// Counts a pass over `bytes`.
#[inline]
pub(crate) fn scan(bytes: usize) -> Result<(), Error> {
    if bytes < BYTES_PER_STEP { Ok(()) } else { spend((bytes / BYTES_PER_STEP) as u64) }
}
