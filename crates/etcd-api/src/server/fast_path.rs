//! The fast path for Range, Put, DeleteRange and Txn, which make up nearly all requests: it calls the service straight from the HTTP/2
//! stream. Other methods, and any unusual request, go through the axum router and tonic.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Version};
use hyper::body::{Body, Frame, SizeHint};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::etcdserverpb::kv_server::Kv;

use crate::budget::BudgetedBody;
use crate::budget::ResponseGuard;
use crate::services::ServiceContext;
use crate::transport::framing::{ENCODING, GRPC, PREFIX_BYTES, prefix, read_message};

/// The methods that have a fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FastPath {
    Range,
    Put,
    DeleteRange,
    Txn,
}

impl FastPath {
    /// Returns the request's method if the request can take the fast path.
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

    /// Serves a request whose message has at most `max_bytes`. Also returns the status code, for the metrics.
    pub async fn serve(self, context: &ServiceContext, request: Request<BudgetedBody>, max_bytes: usize) -> (Response<UnaryBody>, Code) {
        // The body holds the request's reservation, so it is kept until the response is ready.
        let (parts, mut body) = request.into_parts();
        let result = async {
            let message = read_message(&mut body, max_bytes).await?;
            match self {
                Self::Range => {
                    let request = decode_request::<RangeRequest>(parts, message)?;
                    if request.get_ref().range_end.is_empty() {
                        return encode_response(context.range(request).await?, Vec::new());
                    }
                    let (store, request) = (context.admit(&request)?, request.into_inner());
                    let read =
                        context.response_budgets.ranges.read(&store, request, async |store, request| store.range_encoded(request).await);
                    let mut found = read.await?;
                    let kvs = std::mem::take(&mut found.get_mut().1);
                    encode_response(found.map(|(found, _)| found), kvs)
                }
                Self::Put => encode_response(context.put(decode_request(parts, message)?).await?, Vec::new()),
                Self::DeleteRange => encode_response(context.delete_range(decode_request(parts, message)?).await?, Vec::new()),
                Self::Txn => encode_response(context.txn(decode_request(parts, message)?).await?, Vec::new()),
            }
        };
        match result.await {
            Ok(body) => {
                let mut response = Response::new(body);
                response.headers_mut().insert(CONTENT_TYPE, GRPC);
                (response, Code::Ok)
            }
            Err(status) => {
                let code = status.code();
                (status.into_http::<Option<()>>().map(|_| UnaryBody { message: None, rest: Vec::new().into_iter(), ended: true }), code)
            }
        }
    }
}

fn decode_request<M: Message + Default>(parts: Parts, message: Bytes) -> Result<tonic::Request<M>, Status> {
    let message = M::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    Ok(tonic::Request::from_parts(MetadataMap::from_headers(parts.headers), parts.extensions, message))
}

/// Frames a message, followed by more of its fields that are encoded already.
fn encode_response<M: Message>(response: tonic::Response<M>, mut rest: Vec<Bytes>) -> Result<UnaryBody, Status> {
    let (_, message, extensions) = response.into_parts();
    let length = message.encoded_len();
    let rest_length: usize = rest.iter().map(Bytes::len).sum();
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + length);
    out.put_slice(&prefix(length + rest_length)?);
    message.encode(&mut out).map_err(|error| Status::internal(error.to_string()))?;
    let mut message = out.freeze();
    if let Some(guard) = extensions.get::<ResponseGuard>() {
        let last = rest.last_mut().unwrap_or(&mut message);
        *last = guard.attach(std::mem::take(last));
    }
    Ok(UnaryBody { message: Some(message), rest: rest.into_iter(), ended: false })
}

/// The body of a fast-path response: one message and OK trailers. It is empty if an error status is in the headers.
pub(crate) struct UnaryBody {
    message: Option<Bytes>,
    /// Pre-encoded fields that follow the message.
    rest: std::vec::IntoIter<Bytes>,
    ended: bool,
}

impl Body for UnaryBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if let Some(chunk) = self.rest.next() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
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

/// The body of a response from the fast path or from the router.
pub(crate) enum ResponseBody {
    FastPath(UnaryBody),
    Routed(axum::body::Body),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        match self.get_mut() {
            Self::FastPath(body) => Pin::new(body).poll_frame(context).map_err(|never| match never {}),
            Self::Routed(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::FastPath(body) => body.is_end_stream(),
            Self::Routed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            // gRPC responses end with trailers and have no `Content-Length`.
            Self::FastPath(_) => SizeHint::default(),
            Self::Routed(body) => body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_plain_grpc_requests_take_the_fast_path() {
        let request =
            |path: &str, kind: &'static str| Request::post(path).version(Version::HTTP_2).header(CONTENT_TYPE, kind).body(()).unwrap();
        assert_eq!(FastPath::of(&request("/etcdserverpb.KV/Put", "application/grpc")), Some(FastPath::Put));
        assert_eq!(FastPath::of(&request("/etcdserverpb.KV/Put", "application/json")), None);
        assert_eq!(FastPath::of(&request("/etcdserverpb.KV/Compact", "application/grpc")), None);
        let mut compressed = request("/etcdserverpb.KV/Put", "application/grpc");
        compressed.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
        assert_eq!(FastPath::of(&compressed), None);
    }
}
