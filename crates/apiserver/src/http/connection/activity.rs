//! Which requests are under way on a connection, and whether it is idle or its client frozen.

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http::{Response, Version};
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

/// A connection is idle when nothing has been asked on it for so long, as upstream has it.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// A client of HTTP/1 is frozen when there has been no room for more of its answer for so long. It has no pings, and a full socket is how it reads slowly.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// An answer that is no longer is given to the connection at once.
const SHORT_RESPONSE_BYTES: u64 = 64 << 10;

/// The requests of a connection.
#[derive(Clone, Default)]
pub(super) struct Requests(Arc<Counts>);

#[derive(Default)]
struct Counts {
    open: AtomicUsize,
    done: AtomicUsize,
    /// Of a long answer in HTTP/1.
    waiting_for: AtomicU8,
}

/// Whose turn it is: the server's, the client's, which has been given a piece, or the client's since the last look.
const SERVER: u8 = 0;
const CLIENT: u8 = 1;
const CLIENT_STALLED: u8 = 2;

impl Requests {
    /// One has come.
    pub fn begin(&self, version: Version) -> OpenRequest {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        OpenRequest { counts: self.0.clone(), is_http1: version < Version::HTTP_2 }
    }

    /// Waits until the connection is idle. That is seen when it has been so for up to twice as long.
    pub async fn idle(&self) {
        loop {
            let before = self.0.done.load(Ordering::Relaxed);
            tokio::time::sleep(IDLE_TIMEOUT).await;
            if self.0.open.load(Ordering::Relaxed) == 0 && self.0.done.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    /// Waits until the client is frozen. That, too, is seen when it has been so for up to twice as long.
    pub async fn stalled(&self) {
        while self.0.waiting_for.compare_exchange(CLIENT, CLIENT_STALLED, Ordering::Relaxed, Ordering::Relaxed) != Err(CLIENT_STALLED) {
            tokio::time::sleep(STALL_TIMEOUT).await;
        }
    }
}

/// A request, for as long as it is worked on.
pub(super) struct OpenRequest {
    counts: Arc<Counts>,
    /// It has the connection to itself. In HTTP/2 a client may leave one answer unread, and read others.
    is_http1: bool,
}

impl OpenRequest {
    /// The answer. While a long one is sent, or a watch goes on, the request is still under way.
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
