//! Calls of gRPC whose messages stay bytes: the services behind know them as types, the gateway as JSON. tonic's client would copy each, and keep room
//! for the largest until the call ends.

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

use crate::unary::{GRPC, append, prefix, take_message};

/// Marks the calls that are made here.
#[derive(Clone)]
pub(super) struct OfGateway;

/// Calls one of `services`.
pub(crate) async fn call(
    services: Router,
    path: PathAndQuery,
    mut metadata: HeaderMap,
    messages: impl Stream<Item = Bytes> + Send + 'static,
) -> Result<Raw, Status> {
    let framed = messages.map(|message| prefix(message.len()).map(|prefix| [&prefix[..], &message].concat()));
    let mut request = Request::new(Body::from_stream(framed));
    metadata.insert(CONTENT_TYPE, GRPC);
    (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (Method::POST, path.into(), metadata);
    *request.version_mut() = Version::HTTP_2;
    request.extensions_mut().insert(OfGateway);
    let Ok(response) = services.oneshot(request).await;
    outcome(response.headers())?;
    Ok(Raw { body: response.into_body(), came: Bytes::new(), has_ended: false })
}

fn outcome(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

/// The messages of an answer. Its body has the place of a large one, until the next is asked for.
pub(crate) struct Raw {
    body: Body,
    /// What has come of the next ones.
    came: Bytes,
    /// The service has said that all is well.
    has_ended: bool,
}

impl Raw {
    /// The next one; none at the end.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = take_message(&mut self.came, usize::MAX)? {
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await else {
                return if self.has_ended { Ok(None) } else { Err(Status::internal("etcdserver: the answer broke off")) };
            };
            match frame.map_err(|error| Status::from_error(error.into()))?.into_data() {
                Ok(piece) => append(&mut self.came, piece),
                Err(frame) => self.has_ended = frame.trailers_ref().map(outcome).transpose()?.is_some() && self.came.is_empty(),
            }
        }
    }
}
