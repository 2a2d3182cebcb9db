//! Requests that go the long way: tonic reads them, and has other words than Go's gRPC for a message that is too large.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::Error;
use bytes::{Buf, Bytes};
use futures::TryFutureExt;
use futures::stream::iter;
use hyper::body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::room::Claim;
use crate::unary::{PREFIX, check, prefix, read};

/// The body of a call that has one message, which is passed on when the body has ended. tonic would decode it first and then wait for the end:
/// a transaction may so take a hundred times its bytes, for as long as its client likes.
pub(crate) fn whole(mut body: axum::body::Body, largest: usize) -> axum::body::Body {
    let pieces = async move {
        let message = read(&mut body, largest).await?;
        Ok::<_, Status>(iter([Bytes::copy_from_slice(&prefix(message.len())?), message].map(Ok::<_, Status>)))
    };
    axum::body::Body::from_stream(pieces.try_flatten_stream())
}

/// The body of a stream. It ends with an error when a message in it says that it has more than `largest` bytes, or than its claim can cover.
pub(crate) struct Bounded {
    body: axum::body::Body,
    messages: Messages,
    largest: usize,
    claim: Claim,
}

impl Bounded {
    pub fn new(body: axum::body::Body, largest: usize, claim: Claim) -> Self {
        Self { body, messages: Messages::default(), largest, claim }
    }

    fn pass(&mut self, data: &[u8]) -> Result<(), Status> {
        self.messages.pass(data, |prefix| self.claim.cover(check(prefix, self.largest)?.unwrap_or(0)))
    }
}

impl Body for Bounded {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.pass(data)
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

/// Follows the messages in a body.
#[derive(Default)]
pub(crate) struct Messages {
    /// What has come of the next message's prefix.
    prefix: [u8; PREFIX],
    known: usize,
    /// Bytes of the present message that are still to come.
    left: usize,
}

impl Messages {
    /// Shows `begins` the prefix of each message that begins in the next piece.
    pub fn pass<E>(&mut self, mut data: &[u8], mut begins: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        loop {
            let inside = self.left.min(data.len());
            self.left -= inside;
            data.advance(inside);
            let more = (PREFIX - self.known).min(data.len());
            data.copy_to_slice(&mut self.prefix[self.known..][..more]);
            self.known += more;
            if self.known < PREFIX {
                return Ok(());
            }
            begins(&self.prefix)?;
            (self.known, self.left) = (0, (&self.prefix[1..]).get_u32() as usize);
        }
    }

    /// How many begin in it.
    pub fn count(&mut self, data: &[u8]) -> u64 {
        let mut count = 0;
        let Ok(()) = self.pass(data, |_| {
            count += 1;
            Ok::<(), Infallible>(())
        });
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::room::Room;
    use futures::{FutureExt, StreamExt};
    use http_body_util::BodyExt;
    use tonic::Code;

    #[test]
    fn nothing_of_a_request_is_passed_on_before_its_end() {
        let sent = || iter([Ok::<_, Status>(&[0_u8, 0, 0, 0, 1, 7][..])]);
        let mut open = whole(axum::body::Body::from_stream(sent().chain(futures::stream::pending())), 10);
        assert!(open.frame().now_or_never().is_none());
        let ended = whole(axum::body::Body::from_stream(sent()), 10).collect().now_or_never().and_then(Result::ok);
        assert_eq!(ended.map(|all| all.to_bytes().to_vec()), Some(vec![0, 0, 0, 0, 1, 7]));
    }

    #[test]
    fn each_message_is_measured_however_it_is_cut() {
        let small = [&[0_u8, 0, 0, 0, 3][..], b"abc", &[0, 0, 0, 0, 0], &[0, 0, 0, 0, 4], b"abcd"].concat();
        let large = [&small[..], &[0, 0, 0, 0, 5]].concat();
        for piece in 1..=large.len() {
            let pass = |bytes: &[u8]| {
                let mut body = Bounded::new(axum::body::Body::empty(), 4, Room::new(0).claim());
                bytes.chunks(piece).try_for_each(|piece| body.pass(piece))
            };
            let mut messages = Messages::default();
            assert_eq!(large.chunks(piece).map(|piece| messages.count(piece)).sum::<u64>(), 4);
            assert!(pass(&small).is_ok(), "in pieces of {piece}");
            let refused = pass(&large).unwrap_err();
            assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, "grpc: received message larger than max (5 vs. 4)"));
        }
    }
}
