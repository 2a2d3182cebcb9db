//! Decompresses gzip request messages, which etcd accepts since 3.5. Responses are never compressed, a choice that gRPC leaves to the
//! server.
//!
//! tonic's decompression is not used: a kilobyte can inflate to a megabyte, which must be reserved in the budget first, and must not be
//! inflated on a thread that also sends Raft heartbeats.

use std::io::{self, Read};

use axum::body::Body;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures::stream::try_unfold;
use http::Request;
use http_body_util::BodyExt;
use tonic::Status;

use super::framing::{ENCODING, PREFIX_BYTES, too_large};
use crate::budget::{MemoryBudget, Reservation};

pub(crate) fn is_gzip(request: &Request<Body>) -> bool {
    request.headers().get(ENCODING).is_some_and(|encoding| encoding == "gzip")
}

/// Returns the request with its messages decompressed. Each is limited to `max_bytes` before and after, and is reserved in `budget`.
pub(crate) fn decompress(mut request: Request<Body>, max_bytes: usize, budget: &MemoryBudget) -> Request<Body> {
    request.headers_mut().remove(ENCODING);
    request.map(|body| {
        let messages = Decompressor { body, buffer: BytesMut::new(), max_bytes, reservation: budget.reservation() };
        Body::from_stream(try_unfold(messages, Decompressor::next))
    })
}

/// Reads a body message by message.
struct Decompressor {
    body: Body,
    /// Received bytes that have not been consumed.
    buffer: BytesMut,
    max_bytes: usize,
    reservation: Reservation,
}

impl Decompressor {
    /// Returns the next message, decompressed and with its prefix.
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        if !self.fill(PREFIX_BYTES).await? {
            return if self.buffer.is_empty() { Ok(None) } else { Err(unexpected_eof()) };
        }
        let mut prefix = &self.buffer[..PREFIX_BYTES];
        let (is_compressed, length) = (prefix.get_u8() == 1, prefix.get_u32() as usize);
        if length > self.max_bytes {
            return Err(too_large(length, self.max_bytes));
        }
        if !self.fill(PREFIX_BYTES + length).await? {
            return Err(unexpected_eof());
        }
        let message = self.buffer.split_to(PREFIX_BYTES + length).freeze();
        if is_compressed { self.inflate_message(message.slice(PREFIX_BYTES..)).await.map(Some) } else { Ok(Some((message, self))) }
    }

    /// Waits until `bytes` are buffered. Returns false if the body ends first.
    async fn fill(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.buffer.len() < bytes {
            let Some(frame) = self.body.frame().await else { return Ok(false) };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            self.buffer.put(frame.into_data().unwrap_or_default());
            // Reserve what has arrived, not the declared length: otherwise a five-byte prefix could reserve megabytes.
            self.reservation.grow_to(self.buffer.len())?;
        }
        Ok(true)
    }

    async fn inflate_message(mut self, compressed: Bytes) -> Result<(Bytes, Self), Status> {
        let failed = |error: io::Error| Status::internal(format!("grpc: failed to decompress the received message: {error}"));
        // A gzip member ends with its uncompressed length (RFC 1952, section 2.3.1).
        let length = u32::from_le_bytes(*compressed.last_chunk().ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))?);
        if length as usize > self.max_bytes {
            let text = format!("grpc: received message after decompression larger than max {}", self.max_bytes);
            return Err(Status::resource_exhausted(text));
        }
        self.reservation.grow_to(compressed.len() + length as usize)?;
        // The reservation moves into the blocking task, which keeps running if the client disconnects.
        let work = move || Ok((inflate(&compressed, length)?, self));
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other).flatten().map_err(failed)
    }
}

/// Inflates a message of `length` bytes and adds its prefix. Never produces more than the declared length.
fn inflate(compressed: &[u8], length: u32) -> io::Result<Bytes> {
    let mut message = vec![0; PREFIX_BYTES + length as usize];
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    let mut decoder = GzDecoder::new(compressed);
    decoder.read_exact(&mut message[PREFIX_BYTES..])?;
    // The read that reaches the end verifies the checksum.
    if decoder.read(&mut [0])? > 0 || !decoder.get_ref().is_empty() {
        return Err(io::Error::other("data is longer than its declared length"));
    }
    Ok(message.into())
}

fn unexpected_eof() -> Status {
    Status::internal("unexpected EOF")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use flate2::Compression;
    use flate2::bufread::GzEncoder;
    use tonic::Code;

    const MAX_MESSAGE_BYTES: usize = 100_000;

    fn compressed(message: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        GzEncoder::new(message, Compression::fast()).read_to_end(&mut compressed).unwrap();
        compressed
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
    }

    /// Decompresses `bytes`, delivered in chunks of `chunk` bytes, within a budget of `budget` bytes.
    async fn read(bytes: &[u8], chunk: usize, budget: usize) -> Result<Bytes, Status> {
        let chunks: Vec<io::Result<_>> = bytes.chunks(chunk).map(|chunk| Ok(chunk.to_vec())).collect();
        let request = Request::post("/").header(ENCODING, "gzip").body(Body::from_stream(futures::stream::iter(chunks))).unwrap();
        let request = decompress(request, MAX_MESSAGE_BYTES, &MemoryBudget::new(budget));
        assert!(request.headers().is_empty());
        Ok(request.into_body().collect().await.map_err(|error| Status::from_error(error.into()))?.to_bytes())
    }

    #[tokio::test]
    async fn messages_are_decompressed_for_any_chunking() {
        let sent = [framed(1, &compressed(b"one")), framed(0, b"two"), framed(1, &compressed(b"")), framed(0, b"")].concat();
        let expected = [&b"one"[..], b"two", b"", b""].map(|message| framed(0, message)).concat();
        for chunk in 1..=sent.len() {
            assert_eq!(read(&sent, chunk, 0).await.unwrap(), expected, "in pieces of {chunk}");
        }
    }

    #[tokio::test]
    async fn oversized_over_budget_and_corrupt_messages_are_rejected() {
        let max_bytes = compressed(&[0; MAX_MESSAGE_BYTES]);
        let changed = |from_end: usize| {
            let mut changed = max_bytes.clone();
            changed[max_bytes.len() - from_end] ^= 1;
            framed(1, &changed)
        };
        let plenty = MAX_MESSAGE_BYTES * 2;
        assert!(read(&framed(1, &max_bytes), 100, plenty).await.is_ok());
        for (sent, budget, code, text) in [
            (
                framed(1, &compressed(&[0; MAX_MESSAGE_BYTES + 1])),
                plenty,
                Code::ResourceExhausted,
                "after decompression larger than max 100000",
            ),
            (
                framed(0, &[0; MAX_MESSAGE_BYTES + 1])[..PREFIX_BYTES].to_vec(),
                plenty,
                Code::ResourceExhausted,
                "message larger than max (100001 vs.",
            ),
            (
                framed(1, &max_bytes),
                MAX_MESSAGE_BYTES / 2,
                crate::error::status_of(&tricorn_store::Error::TooManyRequests).code(),
                "too many requests",
            ),
            // The first declares 65,536 bytes too few; the second has a wrong checksum.
            (changed(2), plenty, Code::Internal, "data is longer than its declared length"),
            (changed(5), plenty, Code::Internal, "checksum"),
            (
                framed(1, &[compressed(b"one"), compressed(b"two")].concat()),
                plenty,
                Code::Internal,
                "data is longer than its declared length",
            ),
            (framed(1, b"ab"), plenty, Code::Internal, "failed to decompress"),
            (framed(1, &max_bytes)[..20].to_vec(), plenty, Code::Internal, "unexpected EOF"),
            (vec![1, 0], plenty, Code::Internal, "unexpected EOF"),
        ] {
            let refused = read(&sent, 100, budget).await.unwrap_err();
            assert!(refused.code() == code && refused.message().contains(text), "{refused} instead of {text}");
        }
    }
}
