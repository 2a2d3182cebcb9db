//! What the door makes of the bodies of requests, without a socket and a store: for those who try it with bytes that nobody meant.

use std::convert::Infallible;
use std::sync::LazyLock;

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use prost_reflect::DescriptorPool;
use tonic::Status;
use tricorn_proto::ETCD_DESCRIPTORS;

use crate::compressed;
use crate::gateway::json::{Splitter, to_message};
use crate::room::Room;
use crate::unary::{append, no_message, take_message};

/// Bytes of a body that come at once. It is odd, so that pieces end anywhere.
const PIECE: usize = 7;
/// Bytes of a message.
const LARGEST: usize = 1 << 20;

/// The messages in a stream of the gateway's JSON objects, which are of the kind with this full name.
///
/// # Errors
/// What a client would be told of the first that is none.
pub fn inspect_json(kind: &str, body: &[u8]) -> Result<Vec<Bytes>, Status> {
    static KINDS: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| DescriptorPool::decode(ETCD_DESCRIPTORS).ok());
    let kind = KINDS.as_ref().and_then(|kinds| kinds.get_message_by_name(kind)).ok_or_else(|| Status::unimplemented(kind))?;
    let (mut splitter, mut messages) = (Splitter::default(), Vec::new());
    for piece in body.chunks(PIECE) {
        splitter.push(piece);
        while let Some(object) = splitter.next()? {
            messages.push(to_message(&kind, &object)?);
        }
    }
    if splitter.is_empty() { Ok(messages) } else { Err(no_message()) }
}

/// The messages in a body of gRPC, whose headers say whether it `is_gzip`.
///
/// # Errors
/// The same.
pub async fn inspect_grpc(body: &[u8], is_gzip: bool) -> Result<Vec<Bytes>, Status> {
    let pieces: Vec<Result<Bytes, Infallible>> = body.chunks(PIECE).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
    let request = Request::new(Body::from_stream(futures::stream::iter(pieces)));
    let mut body = if is_gzip { compressed::plain(request, LARGEST, &Room::new(2 * LARGEST)) } else { request }.into_body();
    let (mut came, mut messages) = (Bytes::new(), Vec::new());
    while let Some(frame) = body.frame().await {
        append(&mut came, frame.map_err(|error| Status::from_error(error.into()))?.into_data().unwrap_or_default());
        while let Some(message) = take_message(&mut came, LARGEST)? {
            messages.push(message);
        }
    }
    if came.is_empty() { Ok(messages) } else { Err(no_message()) }
}
