//! The short way of the calls that make up nearly all of a store's work: from the HTTP/2 stream to the service and back, with nothing
//! in between. Everything else, and every request that is in any way unusual, goes the long way through the router and tonic.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Version};
use hyper::body::{Body, Frame, SizeHint};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::etcdserverpb::kv_server::Kv;

use crate::arriving::Arriving;
use crate::leaving::Keeper;
use crate::shared::Shared;

/// The byte that says whether a message is compressed, and its length.
pub(crate) const PREFIX: usize = 5;
/// The header that says how messages are compressed.
pub(crate) const ENCODING: &str = "grpc-encoding";
pub(crate) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The calls that go the short way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Range,
    Put,
    DeleteRange,
    Txn,
}

impl Call {
    /// The call that a request makes, when it can go the short way.
    pub fn of<T>(request: &Request<T>) -> Option<Self> {
        let call = match request.uri().path() {
            "/etcdserverpb.KV/Range" => Self::Range,
            "/etcdserverpb.KV/Put" => Self::Put,
            "/etcdserverpb.KV/DeleteRange" => Self::DeleteRange,
            "/etcdserverpb.KV/Txn" => Self::Txn,
            _ => return None,
        };
        let headers = request.headers();
        let plain = headers.get(ENCODING).is_none_or(|encoding| encoding == "identity");
        let usual = request.method() == Method::POST && headers.get(CONTENT_TYPE).is_some_and(|kind| kind == GRPC);
        (plain && usual && request.version() == Version::HTTP_2).then_some(call)
    }

    /// Answers a request, and says how that went. A message has at most `largest` bytes.
    pub async fn answer(self, shared: &Shared, request: Request<Arriving>, largest: usize) -> (Response<Answer>, Code) {
        // The body has the message's room, and so is kept until the answer is there.
        let (parts, mut body) = request.into_parts();
        let answered = async {
            let message = read(&mut body, largest).await?;
            match self {
                Self::Range => {
                    let request = assembled::<RangeRequest>(parts, message)?;
                    if request.get_ref().range_end.is_empty() {
                        return framed(shared.range(request).await?, Vec::new());
                    }
                    let (store, request) = (shared.admit(&request)?, request.into_inner());
                    let read = shared.exits.ranges.read(&store, request, async |store, request| store.range_encoded(request).await);
                    let mut found = read.await?;
                    let kvs = std::mem::take(&mut found.get_mut().1);
                    framed(found.map(|(found, _)| found), kvs)
                }
                Self::Put => framed(shared.put(assembled(parts, message)?).await?, Vec::new()),
                Self::DeleteRange => framed(shared.delete_range(assembled(parts, message)?).await?, Vec::new()),
                Self::Txn => framed(shared.txn(assembled(parts, message)?).await?, Vec::new()),
            }
        };
        match answered.await {
            Ok(answer) => {
                let mut response = Response::new(answer);
                response.headers_mut().insert(CONTENT_TYPE, GRPC);
                (response, Code::Ok)
            }
            Err(status) => {
                let code = status.code();
                (status.into_http::<Option<()>>().map(|_| Answer { message: None, rest: Vec::new().into_iter(), ended: true }), code)
            }
        }
    }
}

fn assembled<M: Message + Default>(parts: Parts, message: Bytes) -> Result<tonic::Request<M>, Status> {
    let message = M::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    Ok(tonic::Request::from_parts(MetadataMap::from_headers(parts.headers), parts.extensions, message))
}

/// An answer out of a message and further fields of it, encoded already.
fn framed<M: Message>(response: tonic::Response<M>, mut rest: Vec<Bytes>) -> Result<Answer, Status> {
    let (_, message, extensions) = response.into_parts();
    let length = message.encoded_len();
    let rest_length: usize = rest.iter().map(Bytes::len).sum();
    let mut out = BytesMut::with_capacity(PREFIX + length);
    out.put_slice(&prefix(length + rest_length)?);
    message.encode(&mut out).map_err(|error| Status::internal(error.to_string()))?;
    let mut message = out.freeze();
    if let Some(keeper) = extensions.get::<Keeper>() {
        let last = rest.last_mut().unwrap_or(&mut message);
        *last = keeper.keeping(std::mem::take(last));
    }
    Ok(Answer { message: Some(message), rest: rest.into_iter(), ended: false })
}

/// What stands before a message of so many bytes.
pub(crate) fn prefix(length: usize) -> Result<[u8; PREFIX], Status> {
    let [a, b, c, d] = u32::try_from(length).map_err(|_| Status::resource_exhausted("the answer is larger than 4 GiB"))?.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Reads the one message of a request. Where there is none to be had, that is said in the words of tonic, and in those of Go's gRPC when it
/// is too large: clients know them.
pub(crate) async fn read<B>(body: &mut B, largest: usize) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes, Error: Into<axum::BoxError>> + Unpin,
{
    let mut whole = Bytes::new();
    while !body.is_end_stream() {
        let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await else { break };
        let Ok(data) = frame.map_err(|error| Status::from_error(error.into()))?.into_data() else { continue };
        append(&mut whole, data);
        check(&whole, largest)?;
        // Who says that it is short may go on sending.
        if whole.len() > PREFIX + largest {
            return Err(too_large(whole.len() - PREFIX, largest));
        }
    }
    take_message(&mut whole, largest)?.ok_or_else(no_message)
}

/// Adds a piece to what has come of a body. The first one is not copied.
pub(crate) fn append(came: &mut Bytes, piece: Bytes) {
    if came.is_empty() {
        *came = piece;
    } else {
        let mut longer = BytesMut::from(std::mem::take(came));
        longer.extend_from_slice(&piece);
        *came = longer.freeze();
    }
}

/// Takes the first message out of that, if all of it has come.
pub(crate) fn take_message(came: &mut Bytes, largest: usize) -> Result<Option<Bytes>, Status> {
    let length = check(came, largest)?.filter(|length| came.len() >= PREFIX + length);
    Ok(length.map(|length| came.split_to(PREFIX + length).slice(PREFIX..)))
}

pub(crate) fn no_message() -> Status {
    Status::internal("Missing request message.")
}

/// The length of the message that begins here, once it is known.
pub(crate) fn check(mut whole: &[u8], largest: usize) -> Result<Option<usize>, Status> {
    if whole.len() < PREFIX {
        return Ok(None);
    }
    if whole.get_u8() != 0 {
        return Err(Status::internal("protocol error: received message with compressed-flag but no grpc-encoding was specified"));
    }
    let length = usize::try_from(whole.get_u32()).unwrap_or(usize::MAX);
    if length > largest { Err(too_large(length, largest)) } else { Ok(Some(length)) }
}

pub(crate) fn too_large(found: usize, largest: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {largest})"))
}

/// The body of an answer: one message and the status that all is well, or nothing, when the status is in the headers.
pub(crate) struct Answer {
    message: Option<Bytes>,
    /// What follows it as it is.
    rest: std::vec::IntoIter<Bytes>,
    ended: bool,
}

impl Body for Answer {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if let Some(piece) = self.rest.next() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if std::mem::replace(&mut self.ended, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

/// The body of any answer.
pub(crate) enum Either {
    Short(Answer),
    Long(axum::body::Body),
}

impl Body for Either {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        match self.get_mut() {
            Self::Short(answer) => Pin::new(answer).poll_frame(context).map_err(|never| match never {}),
            Self::Long(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Short(answer) => answer.is_end_stream(),
            Self::Long(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            // Calls say where they end in their trailers, not in a length.
            Self::Short(_) => SizeHint::default(),
            Self::Long(body) => body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_usual_requests_go_the_short_way() {
        let request =
            |path: &str, kind: &'static str| Request::post(path).version(Version::HTTP_2).header(CONTENT_TYPE, kind).body(()).unwrap();
        assert_eq!(Call::of(&request("/etcdserverpb.KV/Put", "application/grpc")), Some(Call::Put));
        assert_eq!(Call::of(&request("/etcdserverpb.KV/Put", "application/json")), None);
        assert_eq!(Call::of(&request("/etcdserverpb.KV/Compact", "application/grpc")), None);
        let mut compressed = request("/etcdserverpb.KV/Put", "application/grpc");
        compressed.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
        assert_eq!(Call::of(&compressed), None);
    }

    #[test]
    fn messages_say_how_long_they_are() {
        assert_eq!(check(&[0, 0, 0, 0], 10).unwrap(), None);
        assert_eq!(check(&[0, 0, 0, 0, 10], 10).unwrap(), Some(10));
        let refused = check(&[0, 0, 0, 0, 11], 10).unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, "grpc: received message larger than max (11 vs. 10)"));
        assert_eq!(check(&[1, 0, 0, 0, 1], 10).unwrap_err().code(), Code::Internal);
    }
}
