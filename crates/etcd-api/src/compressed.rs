//! Requests whose messages are compressed with gzip, which etcd takes from 3.5 on. They are made plain before anybody else sees them; answers are
//! never compressed, which gRPC leaves to the server.
//!
//! tonic could inflate them. But a kilobyte may stand for a megabyte, which must have room before it is made, and must not be made on the thread
//! that sends heartbeats.

use std::io::{self, Read};

use axum::body::Body;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures::stream::try_unfold;
use http::Request;
use http_body_util::BodyExt;
use tonic::Status;

use crate::room::{Claim, Room};
use crate::unary::{ENCODING, PREFIX, too_large};

pub(crate) fn is_gzip(request: &Request<Body>) -> bool {
    request.headers().get(ENCODING).is_some_and(|encoding| encoding == "gzip")
}

/// Such a request as it would be without gzip. A message has at most `largest` bytes, before and after, and has room before it is passed on.
pub(crate) fn plain(mut request: Request<Body>, largest: usize, room: &Room) -> Request<Body> {
    request.headers_mut().remove(ENCODING);
    request.map(|body| {
        let messages = Messages { body, came: BytesMut::new(), largest, claim: room.claim() };
        Body::from_stream(try_unfold(messages, Messages::next))
    })
}

/// The messages of a body.
struct Messages {
    body: Body,
    /// What has come of the next ones.
    came: BytesMut,
    largest: usize,
    claim: Claim,
}

impl Messages {
    /// The next one, plain and with its prefix.
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        if !self.fill(PREFIX).await? {
            return if self.came.is_empty() { Ok(None) } else { Err(cut_short()) };
        }
        let mut prefix = &self.came[..PREFIX];
        let (is_compressed, length) = (prefix.get_u8() == 1, prefix.get_u32() as usize);
        if length > self.largest {
            return Err(too_large(length, self.largest));
        }
        if !self.fill(PREFIX + length).await? {
            return Err(cut_short());
        }
        let message = self.came.split_to(PREFIX + length).freeze();
        if is_compressed { self.inflated(message.slice(PREFIX..)).await.map(Some) } else { Ok(Some((message, self))) }
    }

    /// Waits until so many bytes have come. False if the body ends first.
    async fn fill(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.came.len() < bytes {
            let Some(frame) = self.body.frame().await else { return Ok(false) };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            self.came.put(frame.into_data().unwrap_or_default());
            // Not what it says that it has: five bytes would take megabytes from the others.
            self.claim.cover(self.came.len())?;
        }
        Ok(true)
    }

    async fn inflated(mut self, packed: Bytes) -> Result<(Bytes, Self), Status> {
        let failed = |error: io::Error| Status::internal(format!("grpc: failed to decompress the received message: {error}"));
        // It ends with the length of what it holds (RFC 1952, section 2.3.1).
        let length = u32::from_le_bytes(*packed.last_chunk().ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))?);
        if length as usize > self.largest {
            let text = format!("grpc: received message after decompression larger than max {}", self.largest);
            return Err(Status::resource_exhausted(text));
        }
        self.claim.cover(packed.len() + length as usize)?;
        // The claim goes along: the work goes on when the client has given up.
        let work = move || Ok((inflate(&packed, length)?, self));
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other).flatten().map_err(failed)
    }
}

/// A message of `length` bytes, with its prefix. Of one that holds more than it says, no more is made.
fn inflate(packed: &[u8], length: u32) -> io::Result<Bytes> {
    let mut message = vec![0; PREFIX + length as usize];
    message[1..PREFIX].copy_from_slice(&length.to_be_bytes());
    let mut decoder = GzDecoder::new(packed);
    decoder.read_exact(&mut message[PREFIX..])?;
    // The checksum is looked at by the read that finds the end.
    if decoder.read(&mut [0])? > 0 || !decoder.get_ref().is_empty() {
        return Err(io::Error::other("it holds more than it says"));
    }
    Ok(message.into())
}

fn cut_short() -> Status {
    Status::internal("unexpected EOF")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use flate2::Compression;
    use flate2::bufread::GzEncoder;
    use tonic::Code;

    const LARGEST: usize = 100_000;

    fn packed(message: &[u8]) -> Vec<u8> {
        let mut packed = Vec::new();
        GzEncoder::new(message, Compression::fast()).read_to_end(&mut packed).unwrap();
        packed
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
    }

    /// What is read of bytes that come in pieces, with so much room.
    async fn read(bytes: &[u8], piece: usize, room: usize) -> Result<Bytes, Status> {
        let pieces: Vec<io::Result<_>> = bytes.chunks(piece).map(|piece| Ok(piece.to_vec())).collect();
        let request = Request::post("/").header(ENCODING, "gzip").body(Body::from_stream(futures::stream::iter(pieces))).unwrap();
        let request = plain(request, LARGEST, &Room::new(room));
        assert!(request.headers().is_empty());
        Ok(request.into_body().collect().await.map_err(|error| Status::from_error(error.into()))?.to_bytes())
    }

    #[tokio::test]
    async fn each_message_is_made_plain_however_it_is_cut() {
        let sent = [framed(1, &packed(b"one")), framed(0, b"two"), framed(1, &packed(b"")), framed(0, b"")].concat();
        let expected = [&b"one"[..], b"two", b"", b""].map(|message| framed(0, message)).concat();
        for piece in 1..=sent.len() {
            assert_eq!(read(&sent, piece, 0).await.unwrap(), expected, "in pieces of {piece}");
        }
    }

    #[tokio::test]
    async fn what_is_too_large_finds_no_room_or_lies_is_refused() {
        let largest = packed(&[0; LARGEST]);
        let changed = |from_end: usize| {
            let mut changed = largest.clone();
            changed[largest.len() - from_end] ^= 1;
            framed(1, &changed)
        };
        let plenty = LARGEST * 2;
        assert!(read(&framed(1, &largest), 100, plenty).await.is_ok());
        for (sent, room, code, text) in [
            (framed(1, &packed(&[0; LARGEST + 1])), plenty, Code::ResourceExhausted, "after decompression larger than max 100000"),
            (framed(0, &[0; LARGEST + 1])[..PREFIX].to_vec(), plenty, Code::ResourceExhausted, "message larger than max (100001 vs."),
            (framed(1, &largest), LARGEST / 2, crate::error::status_of(&tricorn_store::Error::TooManyRequests).code(), "too many requests"),
            // It says that it is 65,536 bytes shorter; then its checksum is wrong.
            (changed(2), plenty, Code::Internal, "it holds more than it says"),
            (changed(5), plenty, Code::Internal, "checksum"),
            (framed(1, &[packed(b"one"), packed(b"two")].concat()), plenty, Code::Internal, "it holds more than it says"),
            (framed(1, b"ab"), plenty, Code::Internal, "failed to decompress"),
            (framed(1, &largest)[..20].to_vec(), plenty, Code::Internal, "unexpected EOF"),
            (vec![1, 0], plenty, Code::Internal, "unexpected EOF"),
        ] {
            let refused = read(&sent, 100, room).await.unwrap_err();
            assert!(refused.code() == code && refused.message().contains(text), "{refused} in the place of {text}");
        }
    }
}
