//! Drains request bodies that no handler has read, as when a request is rejected early.
//!
//! In HTTP/1 the next request follows that body, so hyper would close the connection unannounced. A client that sends headers and body
//! separately, as Python's do, would then fail on its next request.

use crate::http::request_body::MAX_BODY_BYTES;
use axum::body::Body;
use bytes::Bytes;
use futures::TryStreamExt;
use http::header::{CONNECTION, EXPECT, HeaderValue};
use http::{Request, Response, Version};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;

/// The limits on draining a body. A client that is disconnected while it sends never sees the error response.
const MAX_DRAIN_BYTES: usize = MAX_BODY_BYTES;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A body that is sent back to [`UnreadBody`] if it is dropped before its end.
struct RecoverableBody(Option<(Incoming, oneshot::Sender<Incoming>)>);

/// Receives the rest of a body that the handler dropped.
pub(super) struct UnreadBody {
    body: oneshot::Receiver<Incoming>,
    /// With `Expect: 100-continue`, the client sends the body only when asked to.
    expects_continue: bool,
}

/// Wraps the body of an HTTP/1 request, so that its unread part can be drained.
pub(super) fn track(request: Request<Incoming>) -> (Request<Body>, Option<UnreadBody>) {
    if request.version() > Version::HTTP_11 || request.body().is_end_stream() {
        return (request.map(Body::new), None);
    }
    let (back, body) = oneshot::channel();
    let unread = UnreadBody { body, expects_continue: request.headers().contains_key(EXPECT) };
    (request.map(|body| Body::new(RecoverableBody(Some((body, back))))), Some(unread))
}

impl UnreadBody {
    /// Reads the rest of the body, or else adds `Connection: close` to the response.
    pub(super) async fn drain(mut self, response: &mut Response<Body>) {
        let Ok(rest) = self.body.try_recv() else { return };
        let read = Limited::new(rest, MAX_DRAIN_BYTES).into_data_stream().try_for_each(|_| std::future::ready(Ok(())));
        if self.expects_continue || !matches!(tokio::time::timeout(DRAIN_TIMEOUT, read).await, Ok(Ok(()))) {
            response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
    }
}

impl http_body::Body for RecoverableBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = self.0.as_mut().map_or(Poll::Ready(None), |(body, _)| Pin::new(body).poll_frame(context));
        if matches!(frame, Poll::Ready(None)) {
            self.0 = None;
        }
        frame
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for RecoverableBody {
    fn drop(&mut self) {
        if let Some((body, back)) = self.0.take() {
            let _already_responded = back.send(body);
        }
    }
}
