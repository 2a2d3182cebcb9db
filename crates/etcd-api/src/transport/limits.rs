//! Message size limits for requests that tonic decodes. They are checked here because clients expect the error text of Go's gRPC for an
//! oversized message, and tonic's differs.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::Error;
use bytes::{Buf, Bytes};
use futures::TryFutureExt;
use futures::stream::iter;
use hyper::body::{Body, Frame, SizeHint};
use tonic::Status;

use super::framing::{PREFIX_BYTES, message_length, prefix, read_message};
use crate::budget::Reservation;

/// Buffers the body of a unary call and yields its message only after the body has ended. tonic would decode the message first and then
/// wait for the end, and a decoded transaction can take a hundred times its wire size for as long as the client stalls.
pub(crate) fn buffer_unary(mut body: axum::body::Body, max_bytes: usize) -> axum::body::Body {
    let chunks = async move {
        let message = read_message(&mut body, max_bytes).await?;
        Ok::<_, Status>(iter([Bytes::copy_from_slice(&prefix(message.len())?), message].map(Ok::<_, Status>)))
    };
    axum::body::Body::from_stream(chunks.try_flatten_stream())
}

/// The body of a client stream. Fails when a message declares more than `max_bytes`, or more than the budget can reserve.
pub(crate) struct LimitedStream {
    body: axum::body::Body,
    messages: MessageScanner,
    max_bytes: usize,
    reservation: Reservation,
}

impl LimitedStream {
    pub fn new(body: axum::body::Body, max_bytes: usize, reservation: Reservation) -> Self {
        Self { body, messages: MessageScanner::default(), max_bytes, reservation }
    }

    fn scan(&mut self, data: &[u8]) -> Result<(), Status> {
        self.messages.scan(data, |prefix| self.reservation.grow_to(message_length(prefix, self.max_bytes)?.unwrap_or(0)))
    }
}

impl Body for LimitedStream {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.scan(data)
        {
            return Poll::Ready(Some(Err(Error::new(status))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Tracks the boundaries of gRPC messages in a body.
#[derive(Default)]
pub(crate) struct MessageScanner {
    /// The next message's prefix, of which `prefix_len` bytes have arrived.
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// Bytes of the current message that have not arrived yet.
    remaining: usize,
}

impl MessageScanner {
    /// Calls `on_prefix` with the prefix of each message that starts in `data`.
    pub fn scan<E>(&mut self, mut data: &[u8], mut on_prefix: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        loop {
            let inside = self.remaining.min(data.len());
            self.remaining -= inside;
            data.advance(inside);
            let more = (PREFIX_BYTES - self.prefix_len).min(data.len());
            data.copy_to_slice(&mut self.prefix[self.prefix_len..][..more]);
            self.prefix_len += more;
            if self.prefix_len < PREFIX_BYTES {
                return Ok(());
            }
            on_prefix(&self.prefix)?;
            (self.prefix_len, self.remaining) = (0, (&self.prefix[1..]).get_u32() as usize);
        }
    }

    /// Returns the number of messages that start in `data`.
    pub fn count(&mut self, data: &[u8]) -> u64 {
        let mut count = 0;
        let Ok(()) = self.scan(data, |_| {
            count += 1;
            Ok::<(), Infallible>(())
        });
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::MemoryBudget;
    use futures::{FutureExt, StreamExt};
    use http_body_util::BodyExt;
    use tonic::Code;

    #[test]
    fn a_unary_message_is_withheld_until_the_body_ends() {
        let sent = || iter([Ok::<_, Status>(&[0_u8, 0, 0, 0, 1, 7][..])]);
        let mut open = buffer_unary(axum::body::Body::from_stream(sent().chain(futures::stream::pending())), 10);
        assert!(open.frame().now_or_never().is_none());
        let ended = buffer_unary(axum::body::Body::from_stream(sent()), 10).collect().now_or_never().and_then(Result::ok);
        assert_eq!(ended.map(|all| all.to_bytes().to_vec()), Some(vec![0, 0, 0, 0, 1, 7]));
    }

    #[test]
    fn every_message_size_is_checked_for_any_chunking() {
        let small = [&[0_u8, 0, 0, 0, 3][..], b"abc", &[0, 0, 0, 0, 0], &[0, 0, 0, 0, 4], b"abcd"].concat();
        let large = [&small[..], &[0, 0, 0, 0, 5]].concat();
        for chunk in 1..=large.len() {
            let scan = |bytes: &[u8]| {
                let mut body = LimitedStream::new(axum::body::Body::empty(), 4, MemoryBudget::new(0).reservation());
                bytes.chunks(chunk).try_for_each(|chunk| body.scan(chunk))
            };
            let mut messages = MessageScanner::default();
            assert_eq!(large.chunks(chunk).map(|chunk| messages.count(chunk)).sum::<u64>(), 4);
            assert!(scan(&small).is_ok(), "in pieces of {chunk}");
            let refused = scan(&large).unwrap_err();
            assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, "grpc: received message larger than max (5 vs. 4)"));
        }
    }
}
