//! Response bodies that hold a concurrency permit, or another guard, until they have been sent.

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use std::io::{Error, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// A large body is sent in chunks of this size. A chunk stays in memory until the client reads it.
const CHUNK_BYTES: usize = 128 << 10;

/// Holds `permit` while the response is being sent. After `timeout`, an unread body is dropped along with the permit.
pub(crate) fn hold_permit(response: Response, permit: impl Send + 'static, timeout: Option<Duration>) -> Response {
    match (timeout, response.body().size_hint().exact()) {
        // A small response releases the permit at once. Anyone can request `/version` and never read it.
        (Some(_), Some(length)) if length <= CHUNK_BYTES as u64 => response,
        (Some(timeout), _) => response.map(|body| Body::new(TimedBody::new(body, permit, timeout))),
        // A watch or stream holds its permit for as long as its body lives.
        (None, _) => with_guard(response, permit),
    }
}

/// Attaches a value that is dropped with the response's body.
pub(crate) fn with_guard(response: Response, held: impl Send + 'static) -> Response {
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &held;
            frame
        }))
    })
}

/// The unsent part of a response.
struct Unsent {
    body: Body,
    /// The remainder of a frame that was larger than one chunk.
    pending: Bytes,
    _permit: Box<dyn Send>,
}

/// A body that is dropped if the client does not read it in time. It needs its own timer task, because a body is not polled while the
/// client reads nothing.
struct TimedBody {
    rest: Arc<Mutex<Option<Unsent>>>,
    _timer: AbortOnDropHandle<()>,
}

impl TimedBody {
    fn new(body: Body, permit: impl Send + 'static, timeout: Duration) -> Self {
        let rest = Arc::new(Mutex::new(Some(Unsent { body, pending: Bytes::new(), _permit: Box::new(permit) })));
        let watched = Arc::downgrade(&rest);
        let timer = tokio::spawn(async move {
            tokio::time::sleep(timeout).await;
            if let Some(rest) = watched.upgrade() {
                rest.lock().take();
            }
        });
        Self { rest, _timer: AbortOnDropHandle::new(timer) }
    }
}

impl HttpBody for TimedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut rest = self.rest.lock();
        let Some(rest) = rest.as_mut() else {
            let late = Error::new(ErrorKind::TimedOut, "timed out waiting for the client to read the response");
            return Poll::Ready(Some(Err(axum::Error::new(late))));
        };
        if rest.pending.is_empty() {
            match ready!(Pin::new(&mut rest.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if data.len() > CHUNK_BYTES => rest.pending = data,
                    Ok(data) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        let chunk = rest.pending.split_to(rest.pending.len().min(CHUNK_BYTES));
        // Copy, since a slice would keep the whole buffer alive.
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&chunk)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.lock().as_ref().is_some_and(|rest| rest.pending.is_empty() && rest.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let left = self.rest.lock().as_ref().and_then(|rest| Some(rest.body.size_hint().exact()? + rest.pending.len() as u64));
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::within;
    use tokio::sync::Semaphore;

    const LONG: usize = 3 * CHUNK_BYTES + 1;

    fn held_body(permits: &Arc<Semaphore>, length: usize, timeout: Duration) -> Body {
        let permit = permits.clone().try_acquire_owned().unwrap();
        hold_permit(Response::new(Body::from(vec![b'a'; length])), permit, Some(timeout)).into_body()
    }

    /// Otherwise a client that reads no responses could hold all permits.
    #[tokio::test]
    async fn an_unread_response_releases_its_permit() {
        let permits = Arc::new(Semaphore::new(1));
        let short = held_body(&permits, 10, Duration::MAX);
        assert_eq!((permits.available_permits(), short.size_hint().exact()), (1, Some(10)));
        let mut long = held_body(&permits, LONG, Duration::ZERO);
        drop(within(permits.acquire()).await.unwrap());
        assert!(within(long.frame()).await.unwrap().is_err(), "a truncated response must end in an error");
    }

    /// A compressed list is such a body.
    #[tokio::test]
    async fn an_unread_response_of_unknown_length_releases_its_permit() {
        let permits = Arc::new(Semaphore::new(1));
        let endless = Body::from_stream(futures::stream::repeat_with(|| Ok::<_, Error>("more")));
        let _unread = hold_permit(Response::new(endless), permits.clone().try_acquire_owned().unwrap(), Some(Duration::ZERO));
        drop(within(permits.acquire()).await.unwrap());
    }

    #[tokio::test]
    async fn a_large_response_is_sent_in_chunks() {
        let permits = Arc::new(Semaphore::new(1));
        let mut long = held_body(&permits, LONG, Duration::from_hours(1));
        let mut taken = 0;
        while let Some(chunk) = within(long.frame()).await {
            taken += chunk.unwrap().into_data().unwrap().len();
            let left = LONG - taken;
            assert_eq!((permits.available_permits(), long.size_hint().exact()), (0, Some(left as u64)));
            assert_eq!(long.is_end_stream(), left == 0);
        }
        assert_eq!(taken, LONG);
        drop(long);
        assert_eq!(permits.available_permits(), 1);
    }
}
