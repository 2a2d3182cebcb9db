//! Replaces the HTTP/2 request headers of a plugin that registers.
//!
//! Go's gRPC client sends the path of the socket as `:authority` when a plugin dials it directly, as most do, and the HTTP/2 library resets
//! such a request. The socket has a single method, so each header block is replaced by a fixed one, without being decoded.

use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

/// The length of the client's connection preface, and the frame types and flags of RFC 9113.
const PREFACE_BYTES: u64 = 24;
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const FIELDS: [(&str, &str); 6] = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/v1beta1.Registration/Register"),
    (":authority", "localhost"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
];

/// Passes a connection on to the gRPC server, until either side closes it.
pub(super) async fn relay(mut plugin: UnixStream, server: DuplexStream) -> io::Result<()> {
    let ((from_plugin, mut to_plugin), (mut from_server, to_server)) = (plugin.split(), io::split(server));
    tokio::select! {
        ended = replace_headers(from_plugin, to_server) => ended,
        ended = io::copy(&mut from_server, &mut to_plugin) => ended.map(drop),
    }
}

async fn replace_headers(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream @ ..] = head;
        let mut payload = (&mut from).take(u32::from_be_bytes([0, high, middle, low]).into());
        if kind == HEADERS {
            to.write_all(&frame(HEADERS, (flags & END_STREAM) | END_HEADERS, stream, &header_block(&FIELDS))).await?;
        }
        if matches!(kind, HEADERS | CONTINUATION) {
            io::copy(&mut payload, &mut io::sink()).await?;
        } else {
            to.write_all(&head).await?;
            io::copy(&mut payload, &mut to).await?;
        }
    }
}

pub(super) fn frame(kind: u8, flags: u8, stream: [u8; 4], payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream, payload].concat()
}

/// Encodes names and values of fewer than 127 bytes as literals without indexing (RFC 7541, 6.2.2).
pub(super) fn header_block(fields: &[(&str, &str)]) -> Vec<u8> {
    let encode =
        |(name, value): &(&str, &str)| [&[0, name.len() as u8][..], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat();
    fields.iter().flat_map(encode).collect()
}
