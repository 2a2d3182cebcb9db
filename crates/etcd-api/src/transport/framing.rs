//! gRPC's length-prefixed messages.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderValue;
use hyper::body::Body;
use tonic::Status;

/// The length of a message's prefix: the compressed flag and a 32-bit length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The header that names the compression of messages.
pub(crate) const ENCODING: &str = "grpc-encoding";
pub(crate) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The prefix of an uncompressed message of `length` bytes.
pub(crate) fn prefix(length: usize) -> Result<[u8; PREFIX_BYTES], Status> {
    let [a, b, c, d] = u32::try_from(length).map_err(|_| Status::resource_exhausted("the response is larger than 4 GiB"))?.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Reads the single message of a unary request. Errors use tonic's text for a missing message and Go gRPC's for an oversized one, because
/// clients know those.
pub(crate) async fn read_message<B>(body: &mut B, max_bytes: usize) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes, Error: Into<axum::BoxError>> + Unpin,
{
    let mut buffer = Bytes::new();
    while !body.is_end_stream() {
        let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await else { break };
        let Ok(data) = frame.map_err(|error| Status::from_error(error.into()))?.into_data() else { continue };
        append(&mut buffer, data);
        message_length(&buffer, max_bytes)?;
        // A client may declare a short message and keep sending.
        if buffer.len() > PREFIX_BYTES + max_bytes {
            return Err(too_large(buffer.len() - PREFIX_BYTES, max_bytes));
        }
    }
    take_message(&mut buffer, max_bytes)?.ok_or_else(no_message)
}

/// Appends a chunk to `buffer`. The first chunk is not copied.
pub(crate) fn append(buffer: &mut Bytes, chunk: Bytes) {
    if buffer.is_empty() {
        *buffer = chunk;
    } else {
        let mut longer = BytesMut::from(std::mem::take(buffer));
        longer.extend_from_slice(&chunk);
        *buffer = longer.freeze();
    }
}

/// Removes the first message from `buffer` if it is complete.
pub(crate) fn take_message(buffer: &mut Bytes, max_bytes: usize) -> Result<Option<Bytes>, Status> {
    let length = message_length(buffer, max_bytes)?.filter(|length| buffer.len() >= PREFIX_BYTES + length);
    Ok(length.map(|length| buffer.split_to(PREFIX_BYTES + length).slice(PREFIX_BYTES..)))
}

pub(crate) fn no_message() -> Status {
    Status::internal("Missing request message.")
}

/// Validates the prefix at the start of `buffer` and returns the message's length, or `None` if the prefix is incomplete.
pub(crate) fn message_length(mut buffer: &[u8], max_bytes: usize) -> Result<Option<usize>, Status> {
    if buffer.len() < PREFIX_BYTES {
        return Ok(None);
    }
    if buffer.get_u8() != 0 {
        return Err(Status::internal("protocol error: received message with compressed-flag but no grpc-encoding was specified"));
    }
    let length = usize::try_from(buffer.get_u32()).unwrap_or(usize::MAX);
    if length > max_bytes { Err(too_large(length, max_bytes)) } else { Ok(Some(length)) }
}

pub(crate) fn too_large(found: usize, max_bytes: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {max_bytes})"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn the_prefix_is_validated() {
        assert_eq!(message_length(&[0, 0, 0, 0], 10).unwrap(), None);
        assert_eq!(message_length(&[0, 0, 0, 0, 10], 10).unwrap(), Some(10));
        let refused = message_length(&[0, 0, 0, 0, 11], 10).unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, "grpc: received message larger than max (11 vs. 10)"));
        assert_eq!(message_length(&[1, 0, 0, 0, 1], 10).unwrap_err().code(), Code::Internal);
    }
}
