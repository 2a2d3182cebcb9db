//! Serves streaming calls without tonic's encoder.
//!
//! tonic encodes a stream into one buffer that keeps the size of its largest message, so a watch that once caught up would hold megabytes
//! forever. This encoder keeps nothing after it is sent, and buffers little for a client that does not read.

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

use super::framing::{ENCODING, GRPC, PREFIX_BYTES, no_message, prefix};

/// Ready messages are coalesced into chunks of about this size. A pre-encoded part at least this large is sent without copying.
const CHUNK_BYTES: usize = 32 << 10;
/// The initial size of the decode buffer. Requests on streams are small.
const DECODE_BUFFER_BYTES: usize = 128;

/// A message of a response stream, some of whose fields may be encoded already.
pub(crate) trait StreamMessage: Unpin {
    /// The fields that still need encoding.
    fn head(&self) -> &impl Message;

    /// The pre-encoded parts that follow the head, numbered from 0.
    fn part(&self, _number: usize) -> Option<&Bytes> {
        None
    }
}

impl<M: Message + Unpin> StreamMessage for M {
    fn head(&self) -> &impl Message {
        self
    }
}

/// Builds the route of a streaming call. Request sizes are limited by a layer in front of it.
pub(crate) fn serve<Q, S, T, F>(call: impl FnOnce(Request<Streaming<Q>>) -> F + Clone + Send + Sync + 'static) -> MethodRouter
where
    Q: Message + Default + 'static,
    F: Future<Output = Result<Response<S>, Status>> + Send + 'static,
    S: Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
    T: StreamMessage + Send + 'static,
{
    any(move |request: http::Request<Body>| async move {
        if let Some(encoding) = request.headers().get(ENCODING).filter(|encoding| *encoding != "identity") {
            let mut response =
                Status::unimplemented(format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}")).into_http();
            response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity,gzip"));
            return response;
        }
        let decoder = ProstDecoder::new(BufferSettings::new(DECODE_BUFFER_BYTES, DECODE_BUFFER_BYTES));
        let request = request.map(|body| Streaming::new_request(decoder, body, None, Some(usize::MAX)));
        let (_, messages, extensions) = match call(Request::from_http(request)).await {
            Ok(response) => response.into_parts(),
            Err(status) => return status.into_http(),
        };
        let mut response = http::Response::new(Body::new(StreamBody::new(messages)));
        response.headers_mut().insert(CONTENT_TYPE, GRPC);
        *response.extensions_mut() = extensions;
        response
    })
}

/// Reads the single request of a server-streaming call.
pub(crate) async fn single_request<Q>(request: Request<Streaming<Q>>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, mut messages) = request.into_parts();
    let message = messages.message().await?.ok_or_else(no_message)?;
    // Dropping a request body before its end would reset the stream.
    messages.trailers().await?;
    Ok(Request::from_parts(metadata, extensions, message))
}

/// The body of a streaming response.
struct StreamBody<S, T> {
    messages: S,
    /// The message whose head has been written, and the number of its next part.
    current: Option<(T, usize)>,
    /// Set when the stream has ended. The status is taken out when the trailers are sent.
    end: Option<Option<Status>>,
}

impl<T: StreamMessage, S: Stream<Item = Result<T, Status>> + Unpin> StreamBody<S, T> {
    fn new(messages: S) -> Self {
        Self { messages, current: None, end: None }
    }

    /// Coalesces whatever is ready into one chunk.
    fn next_chunk(&mut self, context: &mut Context<'_>) -> Bytes {
        let mut chunk = BytesMut::new();
        while self.end.is_none() && chunk.len() < CHUNK_BYTES {
            let Some((message, next)) = &mut self.current else {
                let Poll::Ready(next) = self.messages.poll_next_unpin(context) else { break };
                match next.unwrap_or_else(|| Err(Status::ok(""))).and_then(|message| write_head(&message, &mut chunk).map(|()| message)) {
                    Ok(message) => self.current = message.part(0).is_some().then_some((message, 0)),
                    Err(status) => self.end = Some(Some(status)),
                }
                continue;
            };
            match message.part(*next) {
                None => self.current = None,
                Some(part) if part.len() < CHUNK_BYTES => {
                    chunk.put_slice(part);
                    *next += 1;
                }
                Some(part) if chunk.is_empty() => {
                    *next += 1;
                    return part.clone();
                }
                Some(_) => break,
            }
        }
        chunk.freeze()
    }
}

/// Writes a message's prefix and head, and reserves space for the parts that will be copied after them.
fn write_head(message: &impl StreamMessage, chunk: &mut BytesMut) -> Result<(), Status> {
    let (head, mut parts, mut copied) = (message.head().encoded_len(), 0, 0);
    for part in (0..).map_while(|number| message.part(number)) {
        if copied == parts && copied < CHUNK_BYTES && part.len() < CHUNK_BYTES {
            copied += part.len();
        }
        parts += part.len();
    }
    let prefix = prefix(head + parts)?;
    chunk.reserve(PREFIX_BYTES + head + copied);
    chunk.put_slice(&prefix);
    message.head().encode(chunk).map_err(|error| Status::internal(error.to_string()))
}

impl<T: StreamMessage, S: Stream<Item = Result<T, Status>> + Unpin> hyper::body::Body for StreamBody<S, T> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let chunk = self.next_chunk(context);
        if !chunk.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        let Some(end) = &mut self.end else { return Poll::Pending };
        Poll::Ready(end.take().map(|status| {
            let mut trailers = HeaderMap::new();
            // The code is inserted first and the message is percent-encoded, so this cannot fail.
            let _ = status.add_header(&mut trailers);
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

    impl StreamMessage for Parts {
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
    fn sent_chunks_are_not_retained_and_large_parts_are_not_copied() {
        let encoded = Bytes::from(put(1 << 20).encode_to_vec());
        let mut body =
            StreamBody::new(iter([Ok(Parts(put(1 << 20), Vec::new())), Ok(Parts(put(0), vec![encoded.clone()]))]).chain(pending()));
        let mut next = || body.frame().now_or_never().map(|frame| frame.unwrap().unwrap().into_data().unwrap());
        assert!(next().unwrap().is_unique());
        assert_eq!((next().unwrap().len(), next().unwrap().as_ptr(), next()), (PREFIX_BYTES, encoded.as_ptr(), None));
        assert!(encoded.is_unique());
    }

    #[test]
    fn small_parts_are_copied_one_chunk_at_a_time() {
        let mut body = StreamBody::new(iter([Ok(Parts(put(0), vec![put(10_000).encode_to_vec().into(); 100]))]));
        let first = body.frame().now_or_never().unwrap().unwrap().unwrap().into_data().unwrap();
        assert!((CHUNK_BYTES..2 * CHUNK_BYTES).contains(&first.len()), "{}", first.len());
    }

    proptest! {
        #[test]
        fn tonic_decodes_every_message_and_the_final_status(
            sizes in prop::collection::vec(prop::collection::vec(prop::sample::select(&[1, 100, CHUNK_BYTES / 2, CHUNK_BYTES][..]), 1..4), 0..8),
            fails: bool,
        ) {
            let sent = sizes.iter().map(|sizes| Ok(Parts(put(sizes[0]), sizes[1..].iter().map(|size| put(*size).encode_to_vec().into()).collect())));
            let sent: Vec<_> = sent.chain(fails.then(|| Err(Status::unavailable("no\nmore")))).collect();
            let read = Streaming::new_response(ProstDecoder::<PutRequest>::default(), StreamBody::new(iter(sent)), http::StatusCode::OK, None, None);
            let read: Vec<_> = read.map(|read| read.map(|put| put.value.len()).map_err(|status| status.message().to_owned())).collect().now_or_never().unwrap();
            // Of a field that comes twice the last one counts.
            let expected = sizes.iter().map(|sizes| Ok(*sizes.last().unwrap())).chain(fails.then(|| Err("no\nmore".to_owned())));
            prop_assert_eq!(read, expected.collect::<Vec<_>>());
        }
    }
}
