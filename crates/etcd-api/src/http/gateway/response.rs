//! Response bodies of the gateway. The JSON is produced as the client reads it, so little of a large response is in memory at once.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{StreamExt, once, unfold};
use prost::Message;
use prost_reflect::MessageDescriptor;
use tokio::time::Instant;
use tonic::Status;
use tricorn_proto::etcdserverpb::{RangeResponse, RangeStreamResponse};

use super::error::error_line;
use super::json_writer::{CHUNK_BYTES, JsonWriter};
use super::raw::RawResponse;
use super::{json_response, stream_error_response};
use crate::transport::deadline::with_deadline;

/// A line up to this size is sent as one HTTP chunk, as in etcd, because clients such as etcd3gw parse each chunk as a document. It fits an
/// event with the largest value and its previous value.
const MAX_LINE_CHUNK_BYTES: usize = 6 << 20;

/// The messages of a gRPC response, read under the client's deadline.
pub(crate) struct TimedMessages {
    pub messages: RawResponse,
    pub deadline: Option<Instant>,
}

impl TimedMessages {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        with_deadline(self.deadline, self.messages.message()).await
    }
}

/// The response to a unary call: one JSON object.
pub(crate) struct UnaryResponse {
    messages: TimedMessages,
    /// The messages are the pages of a streamed range.
    is_paged: bool,
    writer: JsonWriter,
    started: bool,
    ended: bool,
}

impl UnaryResponse {
    pub fn new(kind: MessageDescriptor, messages: TimedMessages, is_paged: bool) -> Self {
        Self { messages, is_paged, writer: JsonWriter::new(kind, Bytes::new()), started: false, ended: false }
    }

    /// A short response is sent whole or fails with an error status. Once the 200 has been sent, a failure aborts the body.
    pub async fn into_response(mut self) -> Result<Response, Status> {
        let first = self.next_chunk().await?;
        if self.ended {
            return Ok(json_response(Body::from(first)));
        }
        let rest = unfold(self, async |mut object| {
            if object.ended {
                return None;
            }
            let chunk = object.next_chunk().await;
            object.ended |= chunk.is_err();
            Some((chunk, object))
        });
        Ok(json_response(Body::from_stream(once(async { Ok(first) }).chain(rest))))
    }

    async fn next_chunk(&mut self) -> Result<Bytes, Status> {
        let mut chunk = Vec::new();
        while self.writer.write(&mut chunk, CHUNK_BYTES)? {
            let Some(message) = self.messages.next().await? else {
                self.writer.end(&mut chunk)?;
                self.ended = true;
                break;
            };
            let is_continuation = std::mem::replace(&mut self.started, true);
            self.writer.push(if self.is_paged { page(message, is_continuation)? } else { message });
        }
        Ok(chunk.into())
    }
}

/// Converts a page of a streamed range. In later pages the keys are encoded first, so that they continue the open JSON array.
fn page(message: Bytes, is_continuation: bool) -> Result<Bytes, Status> {
    let message = RangeStreamResponse::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    let mut page = message.range_response.unwrap_or_default();
    let kvs = if is_continuation { std::mem::take(&mut page.kvs) } else { Vec::new() };
    Ok([RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec(), page.encode_to_vec()].concat().into())
}

/// The response to a streaming call: one line of JSON for each message.
pub(crate) struct StreamResponse {
    kind: MessageDescriptor,
    messages: TimedMessages,
    /// The line that is being written.
    line: Option<JsonWriter>,
    ended: bool,
}

impl StreamResponse {
    pub fn new(kind: MessageDescriptor, messages: TimedMessages) -> Self {
        Self { kind, messages, line: None, ended: false }
    }

    /// Waits for the first message, which decides the HTTP status.
    pub async fn into_response(mut self) -> Response {
        let first = match self.next_chunk().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return json_response(Body::empty()),
            Err(status) => return stream_error_response(&status),
        };
        let rest = unfold(self, async |mut lines| {
            if lines.ended {
                return None;
            }
            let chunk = match lines.next_chunk().await {
                Ok(chunk) => chunk?,
                Err(status) => {
                    lines.ended = true;
                    error_line(&status).into()
                }
            };
            Some((chunk, lines))
        });
        json_response(Body::from_stream(once(async { first }).chain(rest).map(Ok::<_, Infallible>)))
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        let mut chunk = Vec::new();
        let limit = if self.line.is_none() { MAX_LINE_CHUNK_BYTES } else { CHUNK_BYTES };
        let mut line = match self.line.take() {
            Some(line) => line,
            None => {
                let Some(message) = self.messages.next().await? else { return Ok(None) };
                chunk.extend_from_slice(br#"{"result":"#);
                JsonWriter::new(self.kind.clone(), message)
            }
        };
        if line.write(&mut chunk, limit)? {
            line.end(&mut chunk)?;
            chunk.extend_from_slice(b"}\n");
        } else {
            self.line = Some(line);
        }
        Ok(Some(chunk.into()))
    }
}
