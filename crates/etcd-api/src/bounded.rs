//! Requests that go the long way: tonic reads them, and has other words than Go's gRPC for a message that is too large.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::Error;
use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::room::Claim;
use crate::unary::{PREFIX, check};

/// A request's body. It ends with an error when a message in it says that it has more than `largest` bytes, or than its claim can cover.
pub(crate) struct Bounded {
    body: axum::body::Body,
    messages: Messages,
    largest: usize,
    claim: Option<Claim>,
}

impl Bounded {
    pub fn new(body: axum::body::Body, largest: usize, claim: Option<Claim>) -> Self {
        Self { body, messages: Messages::default(), largest, claim }
    }

    fn pass(&mut self, data: &[u8]) -> Result<(), Status> {
        self.messages.pass(data, |prefix| {
            let length = check(prefix, self.largest)?;
            self.claim.as_mut().zip(length).map_or(Ok(()), |(claim, length)| claim.cover(length))
        })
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
    use tonic::Code;

    #[test]
    fn each_message_is_measured_however_it_is_cut() {
        let small = [&[0_u8, 0, 0, 0, 3][..], b"abc", &[0, 0, 0, 0, 0], &[0, 0, 0, 0, 4], b"abcd"].concat();
        let large = [&small[..], &[0, 0, 0, 0, 5]].concat();
        for piece in 1..=large.len() {
            let pass = |bytes: &[u8]| {
                let mut body = Bounded::new(axum::body::Body::empty(), 4, None);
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
