//! Requests that have begun and are not yet whole. They share some room, and none may take long. Streams on which clients go on sending have no
//! deadline, and so a room apart: to fill it keeps no request out.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::room::{Claim, Room};

/// A request must have come in after this long.
const PATIENCE: Duration = Duration::from_secs(60);

/// Whether the client of a call goes on sending for as long as it likes.
pub(crate) fn is_endless(path: &str) -> bool {
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/watch", "/lease/keepalive"].iter().any(|end| path.ends_with(end))
}

/// A request's body. It ends with an error when it finds no room or is late. It does not wait for room: what it left unread would fill the
/// connection's window, and those that have room could not end.
pub(crate) struct Arriving<B = Incoming> {
    body: B,
    claim: Claim,
    bytes: usize,
    /// From when it is first waited for.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<B> Arriving<B> {
    pub fn new(body: B, room: &Room) -> Self {
        Self { body, claim: room.claim(), bytes: 0, deadline: None }
    }
}

impl<B: Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static> + Unpin> Body for Arriving<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            ready!(self.deadline.get_or_insert_with(|| Box::pin(sleep(PATIENCE))).as_mut().poll(context));
            return Poll::Ready(Some(Err(Status::deadline_exceeded("the request did not come in in time"))));
        };
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(|error| Status::from_error(Box::new(error)))?;
            let Self { claim, bytes, .. } = &mut *self;
            *bytes += frame.data_ref().map_or(0, Bytes::len);
            claim.cover(*bytes)?;
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::room::FREE_BYTES;
    use futures::StreamExt;
    use http_body_util::BodyExt;
    use tonic::Code;

    #[tokio::test(start_paused = true)]
    async fn who_stops_halfway_holds_room_for_a_while_and_keeps_no_small_request_out() {
        let room = Room::new(100);
        let stalled = |bytes: usize| {
            let first = futures::stream::iter([Ok::<_, Status>(vec![0; bytes])]);
            Arriving::new(axum::body::Body::from_stream(first.chain(futures::stream::pending())), &room)
        };
        let mut holder = stalled(FREE_BYTES + 100);
        holder.frame().await.unwrap().unwrap();
        stalled(FREE_BYTES).frame().await.unwrap().unwrap();
        assert_eq!(stalled(FREE_BYTES + 1).frame().await.unwrap().unwrap_err().message(), "etcdserver: too many requests");
        let begun = tokio::time::Instant::now();
        assert_eq!(holder.collect().await.unwrap_err().code(), Code::DeadlineExceeded);
        assert_eq!((begun.elapsed(), room.left()), (PATIENCE, 100));
    }
}
