//! Entry points for fuzzing: they parse request bodies as the server does, without a socket or a store.

use std::convert::Infallible;
use std::sync::LazyLock;

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use prost_reflect::DescriptorPool;
use tonic::Status;
use tricorn_proto::ETCD_DESCRIPTORS;

use crate::budget::MemoryBudget;
use crate::http::gateway::json::{Splitter, to_message};
use crate::transport::framing::{append, no_message, take_message};
use crate::transport::gzip;

/// The size of the chunks that a body is fed in. It is odd, so that chunk boundaries fall anywhere.
const CHUNK_BYTES: usize = 7;
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Parses a gateway request stream into encoded messages of the type with the full name `kind`.
///
/// # Errors
/// The status that a client would get for the first invalid message.
pub fn inspect_json(kind: &str, body: &[u8]) -> Result<Vec<Bytes>, Status> {
    static KINDS: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| DescriptorPool::decode(ETCD_DESCRIPTORS).ok());
    let kind = KINDS.as_ref().and_then(|kinds| kinds.get_message_by_name(kind)).ok_or_else(|| Status::unimplemented(kind))?;
    let (mut splitter, mut messages) = (Splitter::default(), Vec::new());
    for chunk in body.chunks(CHUNK_BYTES) {
        splitter.push(chunk);
        while let Some(object) = splitter.next()? {
            messages.push(to_message(&kind, &object)?);
        }
    }
    if splitter.is_empty() { Ok(messages) } else { Err(no_message()) }
}

/// Splits a gRPC request body into messages. `is_gzip` stands for the `grpc-encoding` header.
///
/// # Errors
/// The status that a client would get for the first invalid message.
pub async fn inspect_grpc(body: &[u8], is_gzip: bool) -> Result<Vec<Bytes>, Status> {
    let chunks: Vec<Result<Bytes, Infallible>> = body.chunks(CHUNK_BYTES).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
    let request = Request::new(Body::from_stream(futures::stream::iter(chunks)));
    let mut body =
        if is_gzip { gzip::decompress(request, MAX_MESSAGE_BYTES, &MemoryBudget::new(2 * MAX_MESSAGE_BYTES)) } else { request }.into_body();
    let (mut buffer, mut messages) = (Bytes::new(), Vec::new());
    while let Some(frame) = body.frame().await {
        append(&mut buffer, frame.map_err(|error| Status::from_error(error.into()))?.into_data().unwrap_or_default());
        while let Some(message) = take_message(&mut buffer, MAX_MESSAGE_BYTES)? {
            messages.push(message);
        }
    }
    if buffer.is_empty() { Ok(messages) } else { Err(no_message()) }
}
