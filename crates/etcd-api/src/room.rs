//! Memory that callers share. Each request and each answer has a limit to its size, but one connection carries thousands.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tricorn_store::Error;

use crate::error::status_of;

/// So much of each takes no room, as its headers take none: usual calls get through whatever others hold.
pub(crate) const FREE_BYTES: usize = 16 << 10;

/// The same bytes, which keep a place for as long as any of them is around.
pub(crate) fn in_place(bytes: Bytes, place: impl Send + 'static) -> Bytes {
    struct Kept<P>(Bytes, #[allow(dead_code)] P);
    impl<P> AsRef<[u8]> for Kept<P> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(Kept(bytes, place))
}

/// Bytes of memory that callers share.
#[derive(Clone)]
pub(crate) struct Room {
    free: Arc<Semaphore>,
    bytes: usize,
}

impl Room {
    pub fn new(bytes: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes }
    }

    /// The share of one caller, which is nothing yet.
    pub fn claim(&self) -> Claim {
        Claim { room: self.clone(), taken: None }
    }

    /// A share of `wanted` bytes, or else all of the room, after those who have waited longer. None, at once, if that is less than `least`.
    pub async fn claim_in_turn(&self, least: usize, wanted: usize) -> Option<Claim> {
        let bytes = u32::try_from(wanted.min(self.bytes)).ok().filter(|_| least <= self.bytes)?;
        Some(Claim { room: self.clone(), taken: Some(self.free.clone().acquire_many_owned(bytes).await.ok()?) })
    }

    /// Bytes that nobody has claimed.
    #[cfg(test)]
    pub fn left(&self) -> usize {
        self.free.available_permits()
    }
}

/// A share of a room, until it is dropped.
pub(crate) struct Claim {
    room: Room,
    taken: Option<OwnedSemaphorePermit>,
}

impl Claim {
    fn covered(&self) -> usize {
        FREE_BYTES + self.taken.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Makes it enough for so many bytes, or says "too many requests". It gets no smaller, as a buffer does not.
    pub fn cover(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes > self.covered() {
            let more = u32::try_from(bytes - self.covered()).ok().and_then(|more| self.room.free.clone().try_acquire_many_owned(more).ok());
            let more = more.ok_or_else(|| status_of(&Error::TooManyRequests))?;
            match &mut self.taken {
                Some(taken) => taken.merge(more),
                None => self.taken = Some(more),
            }
        }
        Ok(())
    }

    /// Gives back what it covers beyond so many bytes.
    pub fn shrink_to(&mut self, bytes: usize) {
        let spare = self.covered().saturating_sub(bytes.max(FREE_BYTES));
        drop(self.taken.as_mut().and_then(|taken| taken.split(spare)));
    }
}
