//! What a call answers, as text that is made while the client reads it: however long it is, little of it is held.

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

use super::raw::Raw;
use super::refusal::chunk;
use super::text::{PIECE, Text};
use super::{json_response, stream_refused};
use crate::deadline::by;

/// A line of up to so many bytes is one chunk of HTTP, as with etcd: clients such as etcd3gw take each chunk for a document. That is room for the
/// largest value and the one before it.
const LINE_BYTES: usize = 6 << 20;

/// The messages of an answer, until the client's deadline if it has one.
pub(crate) struct Messages {
    pub messages: Raw,
    pub deadline: Option<Instant>,
}

impl Messages {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        by(self.deadline, self.messages.message()).await
    }
}

/// An answer that is one object.
pub(crate) struct Object {
    messages: Messages,
    /// The messages are parts of a range.
    in_parts: bool,
    text: Text,
    begun: bool,
    ended: bool,
}

impl Object {
    pub fn new(kind: MessageDescriptor, messages: Messages, in_parts: bool) -> Self {
        Self { messages, in_parts, text: Text::new(kind, Bytes::new()), begun: false, ended: false }
    }

    /// A short one comes whole, or is refused. Whoever has been told that all is well hears of a failure by an answer that breaks off.
    pub async fn into_response(mut self) -> Result<Response, Status> {
        let first = self.piece().await?;
        if self.ended {
            return Ok(json_response(Body::from(first)));
        }
        let rest = unfold(self, async |mut object| {
            if object.ended {
                return None;
            }
            let piece = object.piece().await;
            object.ended |= piece.is_err();
            Some((piece, object))
        });
        Ok(json_response(Body::from_stream(once(async { Ok(first) }).chain(rest))))
    }

    async fn piece(&mut self) -> Result<Bytes, Status> {
        let mut piece = Vec::new();
        while self.text.write(&mut piece, PIECE)? {
            let Some(message) = self.messages.next().await? else {
                self.text.end(&mut piece)?;
                self.ended = true;
                break;
            };
            let goes_on = std::mem::replace(&mut self.begun, true);
            self.text.push(if self.in_parts { part(message, goes_on)? } else { message });
        }
        Ok(piece.into())
    }
}

/// A part of a range. If it goes on with one, its keys come before all else: they belong behind those before them.
fn part(message: Bytes, goes_on: bool) -> Result<Bytes, Status> {
    let message = RangeStreamResponse::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    let mut part = message.range_response.unwrap_or_default();
    let kvs = if goes_on { std::mem::take(&mut part.kvs) } else { Vec::new() };
    Ok([RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec(), part.encode_to_vec()].concat().into())
}

/// An answer that is a stream: each message has its line.
pub(crate) struct Lines {
    kind: MessageDescriptor,
    messages: Messages,
    /// The line that is being written.
    line: Option<Text>,
    ended: bool,
}

impl Lines {
    pub fn new(kind: MessageDescriptor, messages: Messages) -> Self {
        Self { kind, messages, line: None, ended: false }
    }

    /// HTTP's status is that of the first message, so it is awaited.
    pub async fn into_response(mut self) -> Response {
        let first = match self.piece().await {
            Ok(Some(piece)) => piece,
            Ok(None) => return json_response(Body::empty()),
            Err(status) => return stream_refused(&status),
        };
        let rest = unfold(self, async |mut lines| {
            if lines.ended {
                return None;
            }
            let piece = match lines.piece().await {
                Ok(piece) => piece?,
                Err(status) => {
                    lines.ended = true;
                    chunk(&status).into()
                }
            };
            Some((piece, lines))
        });
        json_response(Body::from_stream(once(async { first }).chain(rest).map(Ok::<_, Infallible>)))
    }

    async fn piece(&mut self) -> Result<Option<Bytes>, Status> {
        let mut piece = Vec::new();
        let most = if self.line.is_none() { LINE_BYTES } else { PIECE };
        let mut line = match self.line.take() {
            Some(line) => line,
            None => {
                let Some(message) = self.messages.next().await? else { return Ok(None) };
                piece.extend_from_slice(br#"{"result":"#);
                Text::new(self.kind.clone(), message)
            }
        };
        if line.write(&mut piece, most)? {
            line.end(&mut piece)?;
            piece.extend_from_slice(b"}\n");
        } else {
            self.line = Some(line);
        }
        Ok(Some(piece.into()))
    }
}
