//! Requests that go the long way: tonic reads them, and has other words than Go's gRPC for a message that is too large.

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
}

impl Bounded {
    pub fn new(body: axum::body::Body, largest: usize, claim: Option<Claim>) -> Self {
        Self { body, messages: Messages { largest, claim, prefix: Vec::with_capacity(PREFIX), left: 0 } }
    }
}

impl Body for Bounded {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.messages.pass(data)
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
struct Messages {
    largest: usize,
    claim: Option<Claim>,
    /// What has come of the next message's prefix.
    prefix: Vec<u8>,
    /// Bytes of the present message that are still to come.
    left: usize,
}

impl Messages {
    fn pass(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while !data.is_empty() {
            let inside = self.left.min(data.len());
            self.left -= inside;
            data.advance(inside);
            let (start, rest) = data.split_at((PREFIX - self.prefix.len()).min(data.len()));
            self.prefix.extend_from_slice(start);
            data = rest;
            if let Some(length) = check(&self.prefix, self.largest)? {
                self.claim.as_mut().map_or(Ok(()), |claim| claim.cover(length))?;
                self.left = length;
                self.prefix.clear();
            }
        }
        Ok(())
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
                let mut messages = Messages { largest: 4, claim: None, prefix: Vec::new(), left: 0 };
                bytes.chunks(piece).try_for_each(|piece| messages.pass(piece))
            };
            assert!(pass(&small).is_ok(), "in pieces of {piece}");
            let refused = pass(&large).unwrap_err();
            assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, "grpc: received message larger than max (5 vs. 4)"));
        }
    }
}
