//! A pool of memory from which calls reserve bytes.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tricorn_store::Error;

use crate::error::status_of;

/// This much of every request and response is not charged, like its headers, so ordinary calls succeed even when a budget is exhausted.
pub(crate) const EXEMPT_BYTES: usize = 16 << 10;

/// Returns the same bytes, which keep `guard` alive until their last slice is dropped.
pub(crate) fn with_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<P> {
        bytes: Bytes,
        _guard: P,
    }
    impl<P> AsRef<[u8]> for Guarded<P> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

/// A number of bytes that calls share. Clones refer to the same pool.
#[derive(Clone)]
pub(crate) struct MemoryBudget {
    free: Arc<Semaphore>,
    bytes: usize,
}

impl MemoryBudget {
    pub fn new(bytes: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes }
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), permits: None }
    }

    /// Waits in FIFO order for `wanted` bytes, capped at the whole budget. Returns `None` at once if the budget is smaller than `minimum`.
    pub async fn reserve_or_wait(&self, minimum: usize, wanted: usize) -> Option<Reservation> {
        let bytes = u32::try_from(wanted.min(self.bytes)).ok().filter(|_| minimum <= self.bytes)?;
        Some(Reservation { budget: self.clone(), permits: Some(self.free.clone().acquire_many_owned(bytes).await.ok()?) })
    }

    /// The bytes that are not reserved.
    #[cfg(test)]
    pub fn available(&self) -> usize {
        self.free.available_permits()
    }
}

/// A part of a budget, released on drop.
pub(crate) struct Reservation {
    budget: MemoryBudget,
    permits: Option<OwnedSemaphorePermit>,
}

impl Reservation {
    fn capacity(&self) -> usize {
        EXEMPT_BYTES + self.permits.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Grows to hold `bytes`, or fails with "too many requests". It never shrinks here, just as a buffer's capacity does not.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes > self.capacity() {
            let more =
                u32::try_from(bytes - self.capacity()).ok().and_then(|more| self.budget.free.clone().try_acquire_many_owned(more).ok());
            let more = more.ok_or_else(|| status_of(&Error::TooManyRequests))?;
            match &mut self.permits {
                Some(permits) => permits.merge(more),
                None => self.permits = Some(more),
            }
        }
        Ok(())
    }

    /// Releases what is reserved beyond `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        let spare = self.capacity().saturating_sub(bytes.max(EXEMPT_BYTES));
        drop(self.permits.as_mut().and_then(|permits| permits.split(spare)));
    }
}
