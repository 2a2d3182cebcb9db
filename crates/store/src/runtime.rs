//! Tasks, threads, timers and queues, and the hooks that let the simulation replace them with deterministic ones.

pub(crate) mod failure;
pub(crate) mod host;
pub(crate) mod mutation;
pub(crate) mod queue;
pub(crate) mod ticker;
pub(crate) mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sets its flag when dropped, which tells blocking work that its caller has gone.
#[derive(Default)]
pub(crate) struct CancelOnDrop(pub Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
