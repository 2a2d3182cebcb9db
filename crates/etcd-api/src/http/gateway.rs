//! etcd's JSON gateway: each gRPC method has an HTTP path, and the request body is its message.
//!
//! A request becomes an in-process gRPC call, so it is authorized, limited and counted like any other.

mod error;
mod headers;
pub(crate) mod json;
mod json_writer;
mod paths;
mod raw;
mod response;
pub(crate) mod websocket;

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, BodyDataStream, to_bytes};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, once, unfold};
use http::uri::PathAndQuery;
use http::{Request, StatusCode, header};
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::Status;
use tricorn_proto::ETCD_DESCRIPTORS;
use tricorn_proto::etcdserverpb::RangeRequest;

use error::{error_line, error_response};
use json::Splitter;
use response::{StreamResponse, TimedMessages, UnaryResponse};

use crate::budget::{MemoryBudget, Reservation};
use crate::error::status_of;
use crate::services::is_pageable;
use crate::transport::deadline::{deadline, with_deadline};

/// The path prefixes. etcd also serves the older `/v3beta`.
const PATH_PREFIXES: [&str; 2] = ["/v3", "/v3beta"];
/// How much larger JSON may be than its message: base64 adds a third, and fields have names.
const JSON_SIZE_FACTOR: usize = 2;
/// The unary range method and its streaming counterpart.
const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The gRPC method behind one path.
struct Route {
    services: Router,
    method: MethodDescriptor,
    path: PathAndQuery,
    /// The limit on the JSON of one message.
    max_json_bytes: usize,
    /// The limit on a transaction's operations, nested ones included.
    max_txn_ops: usize,
    stream_budget: MemoryBudget,
}

/// Builds the gateway's routes to `services`. Fails if the path table names an unknown method.
pub(crate) fn routes(
    services: &Router,
    max_message_bytes: usize,
    max_txn_ops: usize,
    stream_budget: &MemoryBudget,
) -> Result<Router, String> {
    let pool = DescriptorPool::decode(ETCD_DESCRIPTORS).map_err(|error| error.to_string())?;
    let mut router = Router::new();
    for (path, service, method) in paths::PATHS {
        let found = pool.get_service_by_name(service).and_then(|service| service.methods().find(|found| found.name() == *method));
        let called = PathAndQuery::try_from(format!("/{service}/{method}")).map_err(|error| error.to_string())?;
        let route = Arc::new(Route {
            services: services.clone(),
            method: found.ok_or_else(|| format!("service {service} has no method {method}"))?,
            path: called,
            max_json_bytes: max_message_bytes * JSON_SIZE_FACTOR,
            max_txn_ops,
            stream_budget: stream_budget.clone(),
        });
        let otherwise = route.clone();
        let handler =
            post(move |request| route.clone().handle(request)).fallback(move |request| otherwise.clone().handle_other_method(request));
        for base in PATH_PREFIXES {
            router = router.route(&format!("{base}{path}"), handler.clone());
        }
    }
    Ok(router)
}

/// Whether a path belongs to the gateway, known or not.
pub(crate) fn owns(path: &str) -> bool {
    PATH_PREFIXES.iter().any(|base| path.strip_prefix(base).is_some_and(|rest| rest.starts_with('/')))
}

impl Route {
    async fn handle_other_method(self: Arc<Self>, request: Request<Body>) -> Response {
        if websocket::is_upgrade(request.headers()) {
            return websocket::open(self, request);
        }
        (StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n").into_response()
    }

    async fn handle(self: Arc<Self>, request: Request<Body>) -> Response {
        self.try_handle(request).await.unwrap_or_else(|status| error_response(&status))
    }

    async fn try_handle(self: Arc<Self>, request: Request<Body>) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        let deadline = deadline(&parts.headers)?;
        let (path, messages) = if self.method.is_client_streaming() {
            (self.path.clone(), self.clone().messages(body).await?)
        } else {
            let message = self.message(body).await?;
            (self.path_for(&message), once(async { message }).boxed())
        };
        let is_paged = path != self.path;
        let called = with_deadline(deadline, raw::invoke(self.services.clone(), path, headers::metadata(&parts.headers), messages)).await;
        if self.method.is_server_streaming()
            && let Err(status) = &called
        {
            return Ok(stream_error_response(status));
        }
        let messages = TimedMessages { messages: called?, deadline };
        if self.method.is_server_streaming() {
            return Ok(StreamResponse::new(self.method.output(), messages).into_response().await);
        }
        UnaryResponse::new(self.method.output(), messages, is_paged).into_response().await
    }

    /// The gRPC path to call. A range is streamed in pages where possible, so that it is never in memory whole.
    fn path_for(&self, message: &Bytes) -> PathAndQuery {
        let should_page = |range: RangeRequest| !range.range_end.is_empty() && is_pageable(&range);
        if self.path.as_str() == RANGE && RangeRequest::decode(message.clone()).is_ok_and(should_page) {
            return PathAndQuery::from_static(RANGE_STREAM);
        }
        self.path.clone()
    }

    /// Reads the message of a unary request.
    async fn message(&self, body: Body) -> Result<Bytes, Status> {
        let text = to_bytes(body, self.max_json_bytes).await;
        let text = text.map_err(|error| Status::try_from_error(error.into()).unwrap_or_else(|_| too_large()))?;
        // Converting a million operations takes seconds, and the client is not authenticated yet. Each operation is two JSON objects.
        if self.path.as_str() == TXN && text.iter().filter(|byte| **byte == b'{').count() / 2 > self.max_txn_ops {
            return Err(status_of(&tricorn_store::mvcc::Error::TooManyOps.into()));
        }
        json::to_message(&self.method.input(), &text)
    }

    /// Reads the JSON objects of a client stream. The first is read before the call starts, so that a bad one gets an ordinary error
    /// response.
    async fn messages(self: Arc<Self>, body: Body) -> Result<BoxStream<'static, Bytes>, Status> {
        let mut requests = RequestReader {
            reservation: self.stream_budget.reservation(),
            route: self,
            body: body.into_data_stream(),
            splitter: Splitter::default(),
        };
        let first = requests.next().await?;
        // As in etcd, a later bad message ends the request stream but not the response stream.
        let rest = unfold(requests, async |mut requests| requests.next().await.ok().flatten().map(|message| (message, requests)));
        Ok(futures::stream::iter(first.clone())
            .chain(if first.is_some() { rest.left_stream() } else { futures::stream::empty().right_stream() })
            .boxed())
    }
}

/// The gRPC path for metrics. A range that the gateway streams in pages still counts as `Range`.
pub(crate) fn metrics_path(request: &Request<Body>) -> &str {
    let path = request.uri().path();
    if path == RANGE_STREAM && request.extensions().get::<raw::FromGateway>().is_some() { RANGE } else { path }
}

fn too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// The response to a stream that failed before its first message.
fn stream_error_response(status: &Status) -> Response {
    (error::http_status(status.code()), json_response(Body::from(error_line(status)))).into_response()
}

fn json_response(body: Body) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Reads the messages of a client stream.
struct RequestReader {
    route: Arc<Route>,
    body: BodyDataStream,
    splitter: Splitter,
    reservation: Reservation,
}

impl RequestReader {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            // Yield now and then: one chunk may hold a hundred thousand objects.
            tokio::task::consume_budget().await;
            let object = self.splitter.next()?;
            if object.as_ref().map_or(self.splitter.len(), |object| object.len()) > self.route.max_json_bytes {
                return Err(too_large());
            }
            if let Some(object) = object {
                return json::to_message(&self.route.method.input(), &object).map(Some);
            }
            match self.body.next().await {
                Some(Ok(chunk)) => {
                    self.reservation.grow_to(self.splitter.len() + chunk.len())?;
                    self.splitter.push(&chunk);
                }
                None if self.splitter.is_empty() => return Ok(None),
                Some(Err(_)) | None => return Err(Status::invalid_argument("unexpected EOF")),
            }
        }
    }
}
