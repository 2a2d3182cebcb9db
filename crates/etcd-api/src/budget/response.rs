//! The response budget: bounds the memory of responses, from their first row until the client has read their last byte.
//!
//! A range response is one message and must be built whole, so a thousand clients that list everything would hold a thousand copies. Its
//! size is not known in advance, so a read reserves memory as it grows. A read that exhausts the budget is dropped, waits for twice what it
//! had, and is retried. One response at a time may exceed the budget (the overflow slot), so that responses larger than the budget succeed
//! and none starves behind smaller ones.
//!
//! A write cannot be retried. Its response gets memory at once or is replaced by an error.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::TryFutureExt;
use http_body_util::BodyExt;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};
use tricorn_store::{Counter, Error, Result, Store};

use super::memory::{EXEMPT_BYTES, MemoryBudget, Reservation, with_guard};
use crate::error::status_of;

/// A read that gets no memory within this time fails with "too many requests".
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// One budget for each kind of response, so that many large lists delay no single-key read, and waiting reads take nothing from writes.
pub(crate) struct ResponseBudgets {
    /// For ranges, their pages, and read-only transactions.
    pub ranges: ResponseBudget,
    /// For single keys, leases, users and roles.
    pub keys: ResponseBudget,
    pub writes: ResponseBudget,
}

impl ResponseBudgets {
    /// Gives each kind `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self { ranges: ResponseBudget::new(bytes), keys: ResponseBudget::new(bytes), writes: ResponseBudget::new(bytes) }
    }
}

/// The memory for one kind of response.
pub(crate) struct ResponseBudget {
    budget: MemoryBudget,
    /// The overflow slot: a single permit for a response of any size.
    overflow: Arc<Semaphore>,
    /// How often a read had to wait, or a write's response was dropped.
    pub shortages: Counter,
}

/// Response extension that holds the allowance of a large message, or of a stream's latest message.
#[derive(Clone, Default)]
pub(crate) struct ResponseGuard(Arc<Mutex<Option<Allowance>>>);

/// The memory of one message. It is released when the last clone is dropped.
#[derive(Clone)]
struct Allowance(Arc<Mutex<AllowanceState>>);

struct AllowanceState {
    memory: Memory,
    /// The largest size that the response has asked for.
    bytes: usize,
    is_exhausted: bool,
}

enum Memory {
    Reserved(Reservation),
    Overflow { _permit: OwnedSemaphorePermit },
}

impl ResponseBudget {
    fn new(bytes: usize) -> Self {
        Self { budget: MemoryBudget::new(bytes), overflow: Arc::new(Semaphore::new(1)), shortages: Counter::default() }
    }

    /// Runs `read` on `store` within the budget. `read` may run more than once, so it must have no side effects.
    pub async fn read<Q, T, F>(&self, store: &Store, request: Q, read: impl Fn(Store, Q) -> F) -> Result<Response<T>, Status>
    where
        Q: Clone,
        F: Future<Output = Result<T>>,
    {
        // Boxed, so that this large future does not enlarge the future of every put.
        Box::pin(self.read_with_retry(|allowance| read(store.metered(move |bytes| allowance.try_grow(bytes)), request.clone()))).await
    }

    /// Like [`Self::read`], for reads that the store does not meter, such as a single key. The result is measured once it is complete.
    pub async fn read_one<T: Message, F>(&self, read: impl Fn() -> F) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T>>,
    {
        self.read_with_retry(|allowance| read().inspect_ok(move |found| _ = allowance.try_grow(found.encoded_len()))).await
    }

    /// Charges the response to a write. Without memory for it the write still stands, so the error has its own text: clients take "too many
    /// requests" to mean that nothing was written, and kube-apiserver does the same with "larger than max".
    pub fn charge_write<T: Message>(&self, message: Result<T>) -> Result<Response<T>, Status> {
        let message = message.map_err(|error| status_of(&error))?;
        let bytes = message.encoded_len();
        if bytes <= EXEMPT_BYTES {
            return Ok(Response::new(message));
        }
        let mut reservation = self.budget.reservation();
        let reserved = reservation.grow_to(bytes).ok().map(|()| Memory::Reserved(reservation));
        let Some(memory) = reserved.or_else(|| self.overflow.clone().try_acquire_owned().ok().map(|_permit| Memory::Overflow { _permit }))
        else {
            self.shortages.add(1);
            return Err(Status::resource_exhausted("etcdserver: request was applied, but too many large responses are waiting to be read"));
        };
        Ok(Allowance::new(memory).into_response(message))
    }

    async fn read_with_retry<T, F>(&self, read: impl Fn(Allowance) -> F) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T>>,
    {
        let (deadline, mut memory) = (Instant::now() + WAIT_TIMEOUT, Memory::Reserved(self.budget.reservation()));
        loop {
            let allowance = Allowance::new(memory);
            let message = read(allowance.clone()).await;
            let (bytes, is_exhausted) = allowance.finish();
            if !is_exhausted {
                let message = message.map_err(|error| status_of(&error))?;
                return Ok(if bytes > EXEMPT_BYTES { allowance.into_response(message) } else { Response::new(message) });
            }
            // Release before waiting: reads that waited while holding memory could deadlock.
            drop((message, allowance));
            self.shortages.add(1);
            let found = timeout_at(deadline, self.wait_for_memory(bytes)).await;
            memory = found.ok().flatten().ok_or_else(|| status_of(&Error::TooManyRequests))?;
        }
    }

    /// Waits for memory for a response that ran out at `bytes`.
    async fn wait_for_memory(&self, bytes: usize) -> Option<Memory> {
        tokio::select! {
            biased;
            Some(reservation) = self.budget.reserve_or_wait(bytes, bytes.saturating_mul(2)) => Some(Memory::Reserved(reservation)),
            permit = self.overflow.clone().acquire_owned() => permit.ok().map(|_permit| Memory::Overflow { _permit }),
        }
    }
}

/// Builds a response that holds an existing reservation until the client has read it.
pub(crate) fn reserved_response<T>(reservation: Reservation, message: T) -> Response<T> {
    Allowance::new(Memory::Reserved(reservation)).into_response(message)
}

impl Allowance {
    fn new(memory: Memory) -> Self {
        Self(Arc::new(Mutex::new(AllowanceState { memory, bytes: 0, is_exhausted: false })))
    }

    fn into_response<T>(self, message: T) -> Response<T> {
        ResponseGuard(Arc::new(Mutex::new(Some(self)))).respond(message)
    }

    fn state(&self) -> MutexGuard<'_, AllowanceState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tries to grow to `bytes`, and returns whether the response may continue.
    fn try_grow(&self, bytes: usize) -> bool {
        let AllowanceState { memory, bytes: peak, is_exhausted } = &mut *self.state();
        *peak = bytes.max(*peak);
        if let Memory::Reserved(reservation) = memory {
            *is_exhausted |= reservation.grow_to(bytes).is_err();
        }
        !*is_exhausted
    }

    /// Releases unused memory. Returns the response's size and whether it ran out of memory.
    fn finish(&self) -> (usize, bool) {
        let AllowanceState { memory, bytes, is_exhausted } = &mut *self.state();
        if let Memory::Reserved(reservation) = memory {
            reservation.shrink_to(*bytes);
        }
        (*bytes, *is_exhausted)
    }
}

impl ResponseGuard {
    /// Builds a response that carries this guard.
    pub fn respond<T>(self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        response.extensions_mut().insert(self);
        response
    }

    fn allowance(&self) -> MutexGuard<'_, Option<Allowance>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads a stream's next message and takes over its allowance. The previous allowance lives on only in chunks that are still unsent.
    pub async fn next<T>(&self, read: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        *self.allowance() = None;
        let (_, message, extensions) = read.await?.into_parts();
        *self.allowance() = extensions.get::<Self>().and_then(|guard| guard.allowance().take());
        Ok(message)
    }

    /// Ties the allowance to a chunk of the response, because HTTP/2 may hold the chunk longer than the body that it came from.
    pub fn attach(&self, chunk: Bytes) -> Bytes {
        match self.allowance().clone() {
            Some(allowance) => with_guard(chunk, allowance),
            None => chunk,
        }
    }
}

/// Ties a tonic-encoded response's allowance to the chunks of its body.
pub(crate) fn guard_body(response: http::Response<Body>) -> http::Response<Body> {
    let Some(guard) = response.extensions().get::<ResponseGuard>().cloned() else { return response };
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(|chunk| guard.attach(chunk)))))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::FutureExt;
    use proptest::prelude::*;
    use std::cell::Cell;
    use tricorn_store::mvcc;

    const MIB: usize = 1 << 20;

    /// Simulates a read of `size` MiB, one MiB at a time, and counts each MiB in `made`.
    async fn read(responses: &ResponseBudget, size: usize, made: &Cell<usize>) -> Result<Response<usize>, Status> {
        let grow = async |allowance: Allowance| {
            for so_far in 1..=size {
                if !allowance.try_grow(so_far * MIB) {
                    return Err(mvcc::Error::Canceled.into());
                }
                made.set(made.get() + 1);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(size)
        };
        responses.read_with_retry(grow).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_for_memory_until_the_timeout() {
        let (responses, made) = (ResponseBudget::new(10 * MIB), Cell::new(0));
        let (reserved, overflow) = (read(&responses, 10, &made).await.unwrap(), read(&responses, 50, &made).await.unwrap());
        assert_eq!((made.get(), responses.shortages.get()), (60, 1));
        assert!(read(&responses, 0, &made).await.unwrap().extensions().is_empty(), "a small response needs no reservation");
        let started = Instant::now();
        assert_eq!(read(&responses, 1, &made).await.unwrap_err().message(), "etcdserver: too many requests");
        assert_eq!(started.elapsed(), WAIT_TIMEOUT);

        let chunk = reserved.extensions().get::<ResponseGuard>().unwrap().attach("the last".into());
        drop(reserved);
        let mut waiting = Box::pin(read(&responses, 3, &made));
        assert!(timeout_at(Instant::now() + WAIT_TIMEOUT / 2, &mut waiting).await.is_err());
        drop(chunk);
        let third = waiting.await.unwrap();
        assert_eq!(responses.budget.available(), 7 * MIB + EXEMPT_BYTES);
        drop((third, overflow));
        assert_eq!((responses.budget.available(), responses.overflow.available_permits()), (10 * MIB, 1));
    }

    #[tokio::test]
    async fn other_errors_are_returned_at_once() {
        let responses = ResponseBudget::new(MIB);
        let failed = responses.read_with_retry(async |_| Err::<(), _>(Error::NoLeader)).now_or_never().unwrap();
        assert_eq!(failed.unwrap_err().message(), "etcdserver: no leader");
    }

    proptest! {
        #[test]
        fn concurrent_reads_all_finish_within_the_budget_with_little_wasted_work(sizes in prop::collection::vec(0..40_usize, 1..50)) {
            const BUDGET_MIB: usize = 30;
            let (responses, made, held) = (ResponseBudget::new(BUDGET_MIB * MIB), Cell::new(0), Cell::new(0));
            let client = async |size: &usize| {
                let message = read(&responses, *size, &made).await.unwrap();
                held.set(held.get() + message.get_ref());
                assert!(held.get() <= BUDGET_MIB + sizes.iter().max().unwrap(), "{} MiB are held", held.get());
                tokio::time::sleep(Duration::from_millis(100)).await;
                held.set(held.get() - size);
            };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
            runtime.block_on(futures::future::join_all(sizes.iter().map(client)));
            prop_assert!(made.get() <= 4 * sizes.iter().sum::<usize>());
            prop_assert_eq!(responses.budget.available(), BUDGET_MIB * MIB);
        }
    }
}
