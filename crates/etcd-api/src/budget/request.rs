//! The request budget: bounds the memory and the time that partly received request bodies may take.
//!
//! Client streams (watch, lease keep-alive) have no deadline. They use a separate budget, so they cannot starve unary requests.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::memory::{MemoryBudget, Reservation};

/// Time limit for receiving a whole request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether `path` is a gRPC or gateway call on which the client may keep sending indefinitely.
pub(crate) fn is_client_stream(path: &str) -> bool {
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/watch", "/lease/keepalive"].iter().any(|end| path.ends_with(end))
}

/// A request body that fails when the budget is exhausted or [`BODY_TIMEOUT`] passes.
///
/// It never waits for the budget: its unread data would fill the connection's flow-control window and block the requests that do hold a
/// reservation.
pub(crate) struct BudgetedBody<B = Incoming> {
    body: B,
    reservation: Reservation,
    bytes: usize,
    /// Started the first time the body is pending.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<B> BudgetedBody<B> {
    pub fn new(body: B, budget: &MemoryBudget) -> Self {
        Self { body, reservation: budget.reservation(), bytes: 0, deadline: None }
    }
}

impl<B: Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static> + Unpin> Body for BudgetedBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            ready!(self.deadline.get_or_insert_with(|| Box::pin(sleep(BODY_TIMEOUT))).as_mut().poll(context));
            return Poll::Ready(Some(Err(Status::deadline_exceeded("timed out reading the request body"))));
        };
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(|error| Status::from_error(Box::new(error)))?;
            let Self { reservation, bytes, .. } = &mut *self;
            *bytes += frame.data_ref().map_or(0, Bytes::len);
            reservation.grow_to(*bytes)?;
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
    use crate::budget::memory::EXEMPT_BYTES;
    use futures::StreamExt;
    use http_body_util::BodyExt;
    use tonic::Code;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_body_holds_its_reservation_until_the_timeout_and_small_requests_still_pass() {
        let budget = MemoryBudget::new(100);
        let stalled = |bytes: usize| {
            let first = futures::stream::iter([Ok::<_, Status>(vec![0; bytes])]);
            BudgetedBody::new(axum::body::Body::from_stream(first.chain(futures::stream::pending())), &budget)
        };
        let mut holder = stalled(EXEMPT_BYTES + 100);
        holder.frame().await.unwrap().unwrap();
        stalled(EXEMPT_BYTES).frame().await.unwrap().unwrap();
        assert_eq!(stalled(EXEMPT_BYTES + 1).frame().await.unwrap().unwrap_err().message(), "etcdserver: too many requests");
        let started = tokio::time::Instant::now();
        assert_eq!(holder.collect().await.unwrap_err().code(), Code::DeadlineExceeded);
        assert_eq!((started.elapsed(), budget.available()), (BODY_TIMEOUT, 100));
    }
}
