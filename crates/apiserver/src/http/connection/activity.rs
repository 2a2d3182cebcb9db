//! Tracks a connection's open requests, to detect that it is idle or that its client has stopped reading.

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http::{Response, Version};
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

/// A connection without requests for this long is idle, as upstream.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// An HTTP/1 client that has read nothing of a response for this long is stalled. HTTP/1 has no pings, and a full socket buffer alone only
/// means a slow reader.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// A response up to this size is handed to the connection at once, and not tracked.
const SHORT_RESPONSE_BYTES: u64 = 64 << 10;

/// The requests of a connection.
#[derive(Clone, Default)]
pub(super) struct Requests(Arc<Counts>);

#[derive(Default)]
struct Counts {
    open: AtomicUsize,
    done: AtomicUsize,
    /// Which side a large HTTP/1 response is waiting for.
    waiting_for: AtomicU8,
}

/// The values of `waiting_for`: the server's next frame, the client reading a frame, or the client ever since the last check.
const SERVER: u8 = 0;
const CLIENT: u8 = 1;
const CLIENT_STALLED: u8 = 2;

impl Requests {
    /// Registers a new request.
    pub fn begin(&self, version: Version) -> OpenRequest {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        OpenRequest { counts: self.0.clone(), is_http1: version < Version::HTTP_2 }
    }

    /// Resolves when the connection is idle. Detection can take twice the timeout.
    pub async fn idle(&self) {
        loop {
            let before = self.0.done.load(Ordering::Relaxed);
            tokio::time::sleep(IDLE_TIMEOUT).await;
            if self.0.open.load(Ordering::Relaxed) == 0 && self.0.done.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    /// Resolves when the client is stalled. Detection can take twice the timeout.
    pub async fn stalled(&self) {
        while self.0.waiting_for.compare_exchange(CLIENT, CLIENT_STALLED, Ordering::Relaxed, Ordering::Relaxed) != Err(CLIENT_STALLED) {
            tokio::time::sleep(STALL_TIMEOUT).await;
        }
    }
}

/// Counts a request as open until it is dropped.
pub(super) struct OpenRequest {
    counts: Arc<Counts>,
    /// Only HTTP/1 stalls. An HTTP/2 client may leave one response unread and read others.
    is_http1: bool,
}

impl OpenRequest {
    /// Keeps the request open while a large response or a watch is being sent.
    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        match response.body().size_hint().exact() {
            Some(length) if length <= SHORT_RESPONSE_BYTES => response,
            _ => response.map(|body| Body::new(Sending { body, open_request: self })),
        }
    }

    fn wait_for(&self, to: u8) {
        if self.is_http1 {
            self.counts.waiting_for.store(to, Ordering::Relaxed);
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.wait_for(SERVER);
        self.counts.done.fetch_add(1, Ordering::Relaxed);
        self.counts.open.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Sending {
    body: Body,
    open_request: OpenRequest,
}

impl HttpBody for Sending {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.open_request.wait_for(if frame.is_ready() { CLIENT } else { SERVER });
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
