//! Calls that last. tonic writes all of a stream into one buffer, which keeps the size of the largest message until the end: a watch that has once
//! caught up would hold megabytes for ever. Here nothing is kept of what has left, and little is made ready for a client that does not read.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::routing::{MethodRouter, any};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use hyper::body::Frame;
use prost::Message;
use tonic::codec::BufferSettings;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstDecoder;

use crate::unary::{ENCODING, GRPC, PREFIX, no_message, prefix};

/// What is there already leaves together, until it is so many bytes. A part that is as large leaves as it is.
const PIECE_BYTES: usize = 32 << 10;
/// Room for requests to begin with. Those of streams are short.
const REQUEST_BYTES: usize = 128;

/// What a stream says.
pub(crate) trait Said: Unpin {
    /// A message.
    fn head(&self) -> &impl Message;

    /// Further fields of it that are encoded already, from 0 on.
    fn part(&self, _number: usize) -> Option<&Bytes> {
        None
    }
}

impl<M: Message + Unpin> Said for M {
    fn head(&self) -> &impl Message {
        self
    }
}

/// Serves such a call. How large a request may be is not looked at here.
pub(crate) fn serve<Q, S, T, F>(call: impl FnOnce(Request<Streaming<Q>>) -> F + Clone + Send + Sync + 'static) -> MethodRouter
where
    Q: Message + Default + 'static,
    F: Future<Output = Result<Response<S>, Status>> + Send + 'static,
    S: Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
    T: Said + Send + 'static,
{
    any(move |request: http::Request<Body>| async move {
        if let Some(encoding) = request.headers().get(ENCODING).filter(|encoding| *encoding != "identity") {
            let mut refusal =
                Status::unimplemented(format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}")).into_http();
            refusal.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity,gzip"));
            return refusal;
        }
        let decoder = ProstDecoder::new(BufferSettings::new(REQUEST_BYTES, REQUEST_BYTES));
        let request = request.map(|body| Streaming::new_request(decoder, body, None, Some(usize::MAX)));
        let (_, messages, extensions) = match call(Request::from_http(request)).await {
            Ok(response) => response.into_parts(),
            Err(status) => return status.into_http(),
        };
        let mut response = http::Response::new(Body::new(Told::new(messages)));
        response.headers_mut().insert(CONTENT_TYPE, GRPC);
        *response.extensions_mut() = extensions;
        response
    })
}

/// The request of a call that has one.
pub(crate) async fn only<Q>(request: Request<Streaming<Q>>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, mut messages) = request.into_parts();
    let message = messages.message().await?.ok_or_else(no_message)?;
    // Who leaves before the end of a request has the stream reset.
    messages.trailers().await?;
    Ok(Request::from_parts(metadata, extensions, message))
}

/// The body of an answer.
struct Told<S, T> {
    messages: S,
    /// The message whose head has left, and the number of its next part.
    begun: Option<(T, usize)>,
    /// How it has ended, until that has been said.
    end: Option<Option<Status>>,
}

impl<T: Said, S: Stream<Item = Result<T, Status>> + Unpin> Told<S, T> {
    fn new(messages: S) -> Self {
        Self { messages, begun: None, end: None }
    }

    /// What can leave now.
    fn gather(&mut self, context: &mut Context<'_>) -> Bytes {
        let mut piece = BytesMut::new();
        while self.end.is_none() && piece.len() < PIECE_BYTES {
            let Some((message, next)) = &mut self.begun else {
                let Poll::Ready(next) = self.messages.poll_next_unpin(context) else { break };
                match next.unwrap_or_else(|| Err(Status::ok(""))).and_then(|message| begin(&message, &mut piece).map(|()| message)) {
                    Ok(message) => self.begun = message.part(0).is_some().then_some((message, 0)),
                    Err(status) => self.end = Some(Some(status)),
                }
                continue;
            };
            match message.part(*next) {
                None => self.begun = None,
                Some(part) if part.len() < PIECE_BYTES => {
                    piece.put_slice(part);
                    *next += 1;
                }
                Some(part) if piece.is_empty() => {
                    *next += 1;
                    return part.clone();
                }
                Some(_) => break,
            }
        }
        piece.freeze()
    }
}

/// Writes what comes before the parts of a message, and makes room for those that will follow it there.
fn begin(message: &impl Said, piece: &mut BytesMut) -> Result<(), Status> {
    let (head, mut parts, mut copied) = (message.head().encoded_len(), 0, 0);
    for part in (0..).map_while(|number| message.part(number)) {
        if copied == parts && copied < PIECE_BYTES && part.len() < PIECE_BYTES {
            copied += part.len();
        }
        parts += part.len();
    }
    let prefix = prefix(head + parts)?;
    piece.reserve(PREFIX + head + copied);
    piece.put_slice(&prefix);
    message.head().encode(piece).map_err(|error| Status::internal(error.to_string()))
}

impl<T: Said, S: Stream<Item = Result<T, Status>> + Unpin> hyper::body::Body for Told<S, T> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = self.gather(context);
        if !piece.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let Some(end) = &mut self.end else { return Poll::Pending };
        Poll::Ready(end.take().map(|status| {
            let mut trailers = HeaderMap::new();
            // Its code comes first, and the words are escaped.
            let _cannot_fail = status.add_header(&mut trailers);
            Ok(Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.end, Some(None))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::FutureExt;
    use futures::stream::{iter, pending};
    use http_body_util::BodyExt;
    use proptest::prelude::*;
    use tricorn_proto::etcdserverpb::PutRequest;

    struct Parts(PutRequest, Vec<Bytes>);

    impl Said for Parts {
        fn head(&self) -> &impl Message {
            &self.0
        }

        fn part(&self, number: usize) -> Option<&Bytes> {
            self.1.get(number)
        }
    }

    fn put(bytes: usize) -> PutRequest {
        PutRequest { value: vec![7; bytes].into(), ..PutRequest::default() }
    }

    #[test]
    fn nothing_is_kept_of_what_has_left_and_large_parts_are_not_copied() {
        let shared = Bytes::from(put(1 << 20).encode_to_vec());
        let mut body = Told::new(iter([Ok(Parts(put(1 << 20), Vec::new())), Ok(Parts(put(0), vec![shared.clone()]))]).chain(pending()));
        let mut next = || body.frame().now_or_never().map(|frame| frame.unwrap().unwrap().into_data().unwrap());
        assert!(next().unwrap().is_unique());
        assert_eq!((next().unwrap().len(), next().unwrap().as_ptr(), next()), (PREFIX, shared.as_ptr(), None));
        assert!(shared.is_unique());
    }

    #[test]
    fn many_small_parts_are_copied_as_they_are_taken() {
        let mut body = Told::new(iter([Ok(Parts(put(0), vec![put(10_000).encode_to_vec().into(); 100]))]));
        let first = body.frame().now_or_never().unwrap().unwrap().unwrap().into_data().unwrap();
        assert!((PIECE_BYTES..2 * PIECE_BYTES).contains(&first.len()), "{}", first.len());
    }

    proptest! {
        #[test]
        fn tonic_reads_all_that_was_said_and_then_how_it_ended(
            sizes in prop::collection::vec(prop::collection::vec(prop::sample::select(&[1, 100, PIECE_BYTES / 2, PIECE_BYTES][..]), 1..4), 0..8),
            fails: bool,
        ) {
            let said = sizes.iter().map(|sizes| Ok(Parts(put(sizes[0]), sizes[1..].iter().map(|size| put(*size).encode_to_vec().into()).collect())));
            let said: Vec<_> = said.chain(fails.then(|| Err(Status::unavailable("no\nmore")))).collect();
            let read = Streaming::new_response(ProstDecoder::<PutRequest>::default(), Told::new(iter(said)), http::StatusCode::OK, None, None);
            let read: Vec<_> = read.map(|read| read.map(|put| put.value.len()).map_err(|status| status.message().to_owned())).collect().now_or_never().unwrap();
            // Of a field that comes twice the last one counts.
            let expected = sizes.iter().map(|sizes| Ok(*sizes.last().unwrap())).chain(fails.then(|| Err("no\nmore".to_owned())));
            prop_assert_eq!(read, expected.collect::<Vec<_>>());
        }
    }
}
