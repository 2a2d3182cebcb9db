//! etcd's API as JSON over HTTP: every call has a path, a request's body is its message. What comes in is made a gRPC call
//! of the services of this very door, so that it is checked, counted and answered as any other.

mod answer;
mod headers;
pub(crate) mod json;
pub(crate) mod pages;
mod raw;
mod refusal;
pub(crate) mod socket;
mod table;
mod text;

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

use answer::{Lines, Messages, Object};
use json::Splitter;
use refusal::{chunk, refused};

use crate::deadline::{by, deadline};
use crate::error::status_of;
use crate::kv::has_pages;
use crate::room::{Claim, Room};

/// Where the paths begin. The older name is a fact of etcd's API as well.
const BASES: [&str; 2] = ["/v3", "/v3beta"];
/// JSON takes more than the message it stands for: bytes grow by a third, and fields have names.
const JSON_FACTOR: usize = 2;
/// The call that answers with a range at once, and the one that does so in parts.
const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_IN_PARTS: &str = "/etcdserverpb.KV/RangeStream";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// One path's call.
struct Call {
    services: Router,
    method: MethodDescriptor,
    path: PathAndQuery,
    /// Bytes of JSON that a message may take.
    largest: usize,
    /// Operations that a transaction may have in all.
    most_ops: usize,
    of_streams: Room,
}

/// The gateway to `services`. Fails, with the reason, when a call of the table is none of theirs.
pub(crate) fn routes(services: &Router, max_message_bytes: usize, most_ops: usize, of_streams: &Room) -> Result<Router, String> {
    let pool = DescriptorPool::decode(ETCD_DESCRIPTORS).map_err(|error| error.to_string())?;
    let mut router = Router::new();
    for (path, service, method) in table::PATHS {
        let found = pool.get_service_by_name(service).and_then(|service| service.methods().find(|found| found.name() == *method));
        let called = PathAndQuery::try_from(format!("/{service}/{method}")).map_err(|error| error.to_string())?;
        let call = Arc::new(Call {
            services: services.clone(),
            method: found.ok_or_else(|| format!("{service} has no {method}"))?,
            path: called,
            largest: max_message_bytes * JSON_FACTOR,
            most_ops,
            of_streams: of_streams.clone(),
        });
        let otherwise = call.clone();
        let handler = post(move |request| call.clone().answer(request)).fallback(move |request| otherwise.clone().not_posted(request));
        for base in BASES {
            router = router.route(&format!("{base}{path}"), handler.clone());
        }
    }
    Ok(router)
}

/// Whether a path belongs to the gateway, known or not.
pub(crate) fn owns(path: &str) -> bool {
    BASES.iter().any(|base| path.strip_prefix(base).is_some_and(|rest| rest.starts_with('/')))
}

impl Call {
    async fn not_posted(self: Arc<Self>, request: Request<Body>) -> Response {
        if socket::is_wanted(request.headers()) {
            return socket::open(self, request);
        }
        (StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n").into_response()
    }

    async fn answer(self: Arc<Self>, request: Request<Body>) -> Response {
        self.try_answer(request).await.unwrap_or_else(|status| refused(&status))
    }

    async fn try_answer(self: Arc<Self>, request: Request<Body>) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        let deadline = deadline(&parts.headers)?;
        let (path, messages) = if self.method.is_client_streaming() {
            (self.path.clone(), self.clone().messages(body).await?)
        } else {
            let message = self.message(body).await?;
            (self.path_for(&message), once(async { message }).boxed())
        };
        let in_parts = path != self.path;
        let called = by(deadline, raw::call(self.services.clone(), path, headers::metadata(&parts.headers), messages)).await;
        if self.method.is_server_streaming()
            && let Err(status) = &called
        {
            return Ok(stream_refused(status));
        }
        let messages = Messages { messages: called?, deadline };
        if self.method.is_server_streaming() {
            return Ok(Lines::new(self.method.output(), messages).into_response().await);
        }
        Object::new(self.method.output(), messages, in_parts).into_response().await
    }

    /// The call to make for a message. A range comes in parts where it can, so that nobody holds all of it.
    fn path_for(&self, message: &Bytes) -> PathAndQuery {
        let has_parts = |range: RangeRequest| !range.range_end.is_empty() && has_pages(&range);
        if self.path.as_str() == RANGE && RangeRequest::decode(message.clone()).is_ok_and(has_parts) {
            return PathAndQuery::from_static(RANGE_IN_PARTS);
        }
        self.path.clone()
    }

    /// The one message in a body.
    async fn message(&self, body: Body) -> Result<Bytes, Status> {
        let text = to_bytes(body, self.largest).await;
        let text = text.map_err(|error| Status::try_from_error(error.into()).unwrap_or_else(|_| too_large()))?;
        // To convert a million of them takes seconds, and nobody has been asked yet who he is. An operation is two objects.
        if self.path.as_str() == TXN && text.iter().filter(|byte| **byte == b'{').count() / 2 > self.most_ops {
            return Err(status_of(&tricorn_store::mvcc::Error::TooManyOps.into()));
        }
        json::to_message(&self.method.input(), &text)
    }

    /// The messages in a body, one JSON object after the other. The first is read before the call is made, so that a bad one is refused
    /// like any other request.
    async fn messages(self: Arc<Self>, body: Body) -> Result<BoxStream<'static, Bytes>, Status> {
        let mut requests =
            Requests { claim: self.of_streams.claim(), call: self, body: body.into_data_stream(), splitter: Splitter::default() };
        let first = requests.next().await?;
        // As in etcd, a bad request later on ends what is asked, not what is answered.
        let rest = unfold(requests, async |mut requests| requests.next().await.ok().flatten().map(|message| (message, requests)));
        Ok(futures::stream::iter(first.clone())
            .chain(if first.is_some() { rest.left_stream() } else { futures::stream::empty().right_stream() })
            .boxed())
    }
}

/// The path of a call as its client has made it, who knows nothing of the parts of a range.
pub(crate) fn as_called(request: &Request<Body>) -> &str {
    let path = request.uri().path();
    if path == RANGE_IN_PARTS && request.extensions().get::<raw::OfGateway>().is_some() { RANGE } else { path }
}

fn too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// The answer to a stream that has failed before it said anything.
fn stream_refused(status: &Status) -> Response {
    (refusal::http_status(status.code()), json_response(Body::from(chunk(status)))).into_response()
}

fn json_response(body: Body) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// What a client says on a stream.
struct Requests {
    call: Arc<Call>,
    body: BodyDataStream,
    splitter: Splitter,
    claim: Claim,
}

impl Requests {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            // One piece may hold a hundred thousand.
            tokio::task::consume_budget().await;
            let object = self.splitter.next()?;
            if object.as_ref().map_or(self.splitter.len(), |object| object.len()) > self.call.largest {
                return Err(too_large());
            }
            if let Some(object) = object {
                return json::to_message(&self.call.method.input(), &object).map(Some);
            }
            match self.body.next().await {
                Some(Ok(piece)) => {
                    self.claim.cover(self.splitter.len() + piece.len())?;
                    self.splitter.push(&piece);
                }
                None if self.splitter.is_empty() => return Ok(None),
                Some(Err(_)) | None => return Err(Status::invalid_argument("unexpected EOF")),
            }
        }
    }
}
