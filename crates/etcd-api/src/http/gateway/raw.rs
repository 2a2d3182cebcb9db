//! In-process gRPC calls whose messages stay encoded. tonic's client would copy each message and keep a buffer of the largest one's size
//! until the call ends.

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request, Version};
use http_body_util::BodyExt;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::transport::framing::{GRPC, append, prefix, take_message};

/// Request extension that marks calls made by the gateway.
#[derive(Clone)]
pub(super) struct FromGateway;

/// Calls the method at `path` of `services`.
pub(crate) async fn invoke(
    services: Router,
    path: PathAndQuery,
    mut metadata: HeaderMap,
    messages: impl Stream<Item = Bytes> + Send + 'static,
) -> Result<RawResponse, Status> {
    let framed = messages.map(|message| prefix(message.len()).map(|prefix| [&prefix[..], &message].concat()));
    let mut request = Request::new(Body::from_stream(framed));
    metadata.insert(CONTENT_TYPE, GRPC);
    (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (Method::POST, path.into(), metadata);
    *request.version_mut() = Version::HTTP_2;
    request.extensions_mut().insert(FromGateway);
    let Ok(response) = services.oneshot(request).await;
    check_status(response.headers())?;
    Ok(RawResponse { body: response.into_body(), buffer: Bytes::new(), has_ended: false })
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

/// The messages of a response. A large message keeps its reservation in the response budget until the next one is read.
pub(crate) struct RawResponse {
    body: Body,
    /// Received bytes that have not been consumed.
    buffer: Bytes,
    /// The trailers with an OK status have arrived.
    has_ended: bool,
}

impl RawResponse {
    /// Returns the next message, or `None` at the end.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = take_message(&mut self.buffer, usize::MAX)? {
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await else {
                return if self.has_ended { Ok(None) } else { Err(Status::internal("etcdserver: the response ended without a status")) };
            };
            match frame.map_err(|error| Status::from_error(error.into()))?.into_data() {
                Ok(chunk) => append(&mut self.buffer, chunk),
                Err(frame) => self.has_ended = frame.trailers_ref().map(check_status).transpose()?.is_some() && self.buffer.is_empty(),
            }
        }
    }
}
