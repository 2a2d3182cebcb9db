//! Answers, from their first row until the client has taken their last. A range is one message, which has to be whole before it can
//! leave: a thousand clients that list everything at once would have it in memory a thousand times. So answers share some room, and take turns.
//!
//! Nobody knows how large one is before it has been read. It takes room as it grows; one that finds no more is dropped, waits for twice what it
//! had, and is read anew. One at a time may do without room: so the largest is answered too, and none waits for ever behind smaller ones.
//! A write cannot be done anew: its answer finds a place at once, or is not given.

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

use crate::error::status_of;
use crate::room::{Claim, FREE_BYTES, Room, in_place};

/// A read that has found no room after this long is told "too many requests".
const PATIENCE: Duration = Duration::from_secs(60);

/// Each kind of answer has room of its own: a herd that lists holds up no get, and those who wait take nothing from writes.
pub(crate) struct Exits {
    /// Of ranges and their pages, and of transactions that only read.
    pub ranges: Leaving,
    /// Of single keys, and about leases, users and roles.
    pub keys: Leaving,
    pub writes: Leaving,
}

impl Exits {
    /// With so many bytes for each kind.
    pub fn new(bytes: usize) -> Self {
        Self { ranges: Leaving::new(bytes), keys: Leaving::new(bytes), writes: Leaving::new(bytes) }
    }
}

/// Where answers are until they have been taken.
pub(crate) struct Leaving {
    room: Room,
    /// The one place that has no bound.
    outside: Arc<Semaphore>,
    /// Times that a read had to wait, or a write's answer was not given.
    pub shortages: Counter,
}

/// What a response with a large message has among its extensions: the place of that message, or of the newest one of a stream.
#[derive(Clone, Default)]
pub(crate) struct Keeper(Arc<Mutex<Option<Share>>>);

/// The place of one message, until the last clone is dropped.
#[derive(Clone)]
struct Share(Arc<Mutex<Account>>);

struct Account {
    place: Place,
    /// The most that the answer has wanted.
    bytes: usize,
    is_refused: bool,
}

enum Place {
    Inside(Claim),
    Outside { _turn: OwnedSemaphorePermit },
}

impl Leaving {
    fn new(bytes: usize) -> Self {
        Self { room: Room::new(bytes), outside: Arc::new(Semaphore::new(1)), shortages: Counter::default() }
    }

    /// Has `read` put a request to `store`, more than once if need be: it must change nothing.
    pub async fn read<Q, T, F>(&self, store: &Store, request: Q, read: impl Fn(Store, Q) -> F) -> Result<Response<T>, Status>
    where
        Q: Clone,
        F: Future<Output = Result<T>>,
    {
        // Boxed, since every put would carry its room.
        Box::pin(self.in_turn(|share| read(store.metered(move |bytes| share.covers(bytes)), request.clone()))).await
    }

    /// The same for what no meter hears of, such as one key: it is weighed when it is whole.
    pub async fn read_one<T: Message, F>(&self, read: impl Fn() -> F) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T>>,
    {
        self.in_turn(|share| read().inspect_ok(move |found| _ = share.covers(found.encoded_len()))).await
    }

    /// The answer to a write. Where there is no place for it the write stands. So the error has words of its own: clients take "too many requests"
    /// for a write that has not happened, and kube-apiserver does so with "larger than max".
    pub fn written<T: Message>(&self, answer: Result<T>) -> Result<Response<T>, Status> {
        let answer = answer.map_err(|error| status_of(&error))?;
        let bytes = answer.encoded_len();
        if bytes <= FREE_BYTES {
            return Ok(Response::new(answer));
        }
        let mut claim = self.room.claim();
        let inside = claim.cover(bytes).ok().map(|()| Place::Inside(claim));
        let Some(place) = inside.or_else(|| self.outside.clone().try_acquire_owned().ok().map(|_turn| Place::Outside { _turn })) else {
            self.shortages.add(1);
            return Err(Status::resource_exhausted(
                "etcdserver: request was applied, but too many large answers are waiting for their clients",
            ));
        };
        Ok(Share::of(place).around(answer))
    }

    async fn in_turn<T, F>(&self, read: impl Fn(Share) -> F) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T>>,
    {
        let (deadline, mut place) = (Instant::now() + PATIENCE, Place::Inside(self.room.claim()));
        loop {
            let share = Share::of(place);
            let answer = read(share.clone()).await;
            let (bytes, is_refused) = share.settle();
            if !is_refused {
                let answer = answer.map_err(|error| status_of(&error))?;
                return Ok(if bytes > FREE_BYTES { share.around(answer) } else { Response::new(answer) });
            }
            // Who waited with what he has would wait for the others that do.
            drop((answer, share));
            self.shortages.add(1);
            let found = timeout_at(deadline, self.place_for(bytes)).await;
            place = found.ok().flatten().ok_or_else(|| status_of(&Error::TooManyRequests))?;
        }
    }

    /// For an answer that has outgrown its place at so many bytes.
    async fn place_for(&self, bytes: usize) -> Option<Place> {
        tokio::select! {
            biased;
            Some(claim) = self.room.claim_in_turn(bytes, bytes.saturating_mul(2)) => Some(Place::Inside(claim)),
            turn = self.outside.clone().acquire_owned() => turn.ok().map(|_turn| Place::Outside { _turn }),
        }
    }
}

/// An answer that has a place already, and keeps it until it has been taken.
pub(crate) fn within<T>(claim: Claim, answer: T) -> Response<T> {
    Share::of(Place::Inside(claim)).around(answer)
}

impl Share {
    fn of(place: Place) -> Self {
        Self(Arc::new(Mutex::new(Account { place, bytes: 0, is_refused: false })))
    }

    fn around<T>(self, answer: T) -> Response<T> {
        Keeper(Arc::new(Mutex::new(Some(self)))).of(answer)
    }

    fn account(&self) -> MutexGuard<'_, Account> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the answer may grow to so many bytes.
    fn covers(&self, bytes: usize) -> bool {
        let Account { place, bytes: most, is_refused } = &mut *self.account();
        *most = bytes.max(*most);
        if let Place::Inside(claim) = place {
            *is_refused |= claim.cover(bytes).is_err();
        }
        !*is_refused
    }

    /// Gives back what was waited for and not needed. Says how large the answer has become, and whether it found no room for that.
    fn settle(&self) -> (usize, bool) {
        let Account { place, bytes, is_refused } = &mut *self.account();
        if let Place::Inside(claim) = place {
            claim.shrink_to(*bytes);
        }
        (*bytes, *is_refused)
    }
}

impl Keeper {
    /// The response with that message, or that stream.
    pub fn of<T>(self, answer: T) -> Response<T> {
        let mut response = Response::new(answer);
        response.extensions_mut().insert(self);
        response
    }

    fn share(&self) -> MutexGuard<'_, Option<Share>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has a stream go on with the message that `read` gives. The place of the last one is kept only by what has not been taken of it.
    pub async fn next<T>(&self, read: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        *self.share() = None;
        let (_, message, extensions) = read.await?.into_parts();
        *self.share() = extensions.get::<Self>().and_then(|its| its.share().take());
        Ok(message)
    }

    /// A part of the answer, which keeps its place for as long as it is anywhere: HTTP/2 may hold it for longer than the body that it came from.
    pub fn keeping(&self, part: Bytes) -> Bytes {
        match self.share().clone() {
            Some(share) => in_place(part, share),
            None => part,
        }
    }
}

/// Has the parts of an answer that tonic has encoded keep its place.
pub(crate) fn kept(response: http::Response<Body>) -> http::Response<Body> {
    let Some(keeper) = response.extensions().get::<Keeper>().cloned() else { return response };
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(|part| keeper.keeping(part)))))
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

    /// Reads so many mebibytes one after the other, each of which `made` hears of, and returns how many.
    async fn read(leaving: &Leaving, size: usize, made: &Cell<usize>) -> Result<Response<usize>, Status> {
        let grow = async |share: Share| {
            for so_far in 1..=size {
                if !share.covers(so_far * MIB) {
                    return Err(mvcc::Error::Abandoned.into());
                }
                made.set(made.get() + 1);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(size)
        };
        leaving.in_turn(grow).await
    }

    #[tokio::test(start_paused = true)]
    async fn who_finds_no_room_waits_for_it_and_not_for_ever() {
        let (leaving, made) = (Leaving::new(10 * MIB), Cell::new(0));
        let (inside, outside) = (read(&leaving, 10, &made).await.unwrap(), read(&leaving, 50, &made).await.unwrap());
        assert_eq!((made.get(), leaving.shortages.get()), (60, 1));
        assert!(read(&leaving, 0, &made).await.unwrap().extensions().is_empty(), "a short one needs no room");
        let begun = Instant::now();
        assert_eq!(read(&leaving, 1, &made).await.unwrap_err().message(), "etcdserver: too many requests");
        assert_eq!(begun.elapsed(), PATIENCE);

        let part = inside.extensions().get::<Keeper>().unwrap().keeping("the last".into());
        drop(inside);
        let mut waiting = Box::pin(read(&leaving, 3, &made));
        assert!(timeout_at(Instant::now() + PATIENCE / 2, &mut waiting).await.is_err());
        drop(part);
        let third = waiting.await.unwrap();
        assert_eq!(leaving.room.left(), 7 * MIB + FREE_BYTES);
        drop((third, outside));
        assert_eq!((leaving.room.left(), leaving.outside.available_permits()), (10 * MIB, 1));
    }

    #[tokio::test]
    async fn another_failure_is_told_at_once() {
        let leaving = Leaving::new(MIB);
        let failed = leaving.in_turn(async |_| Err::<(), _>(Error::NoLeader)).now_or_never().unwrap();
        assert_eq!(failed.unwrap_err().message(), "etcdserver: no leader");
    }

    proptest! {
        #[test]
        fn all_of_a_herd_are_answered_within_the_room_and_with_little_work_in_vain(sizes in prop::collection::vec(0..40_usize, 1..50)) {
            const ROOM: usize = 30;
            let (leaving, made, held) = (Leaving::new(ROOM * MIB), Cell::new(0), Cell::new(0));
            let client = async |size: &usize| {
                let answer = read(&leaving, *size, &made).await.unwrap();
                held.set(held.get() + answer.get_ref());
                assert!(held.get() <= ROOM + sizes.iter().max().unwrap(), "{} MiB are held", held.get());
                tokio::time::sleep(Duration::from_millis(100)).await;
                held.set(held.get() - size);
            };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
            runtime.block_on(futures::future::join_all(sizes.iter().map(client)));
            prop_assert!(made.get() <= 4 * sizes.iter().sum::<usize>());
            prop_assert_eq!(leaving.room.left(), ROOM * MIB);
        }
    }
}
