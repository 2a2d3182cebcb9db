//! Compresses a streaming list: a watch that starts with the existing objects.
//!
//! The body is one gzip stream. Large chunks, which are mostly the initial events, are compressed. The others are framed as stored blocks,
//! so that an open watch holds no compressor and an event costs only a checksum.

use super::{MIN_GZIP_BYTES, accepts_gzip, with_gzip_headers};
use crate::blocking;
use crate::context::RequestContext;
use axum::body::Body;
use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};
use futures::{StreamExt, stream};
use http::Response;
use std::io::{self, Write};
use std::mem::take;

/// A gzip header without a name or time (RFC 1952, section 2.3).
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// An empty stored block. Go's decompressor holds data back until it reads one.
const SYNC_BLOCK: [u8; 5] = [0, 0, 0, 255, 255];
/// An empty stored block that ends the stream.
const FINAL_BLOCK: [u8; 5] = [1, 0, 0, 255, 255];

/// Compresses the response of a streaming list if the client accepts gzip.
pub(crate) fn compress_watch(context: &RequestContext, response: Response<Body>) -> Response<Body> {
    if accepts_gzip(context) { with_gzip_headers(response.map(compressed)) } else { response }
}

fn compressed(events: Body) -> Body {
    let blocks = stream::unfold(Some((events.into_data_stream(), Crc::new())), |state| async move {
        let (mut events, mut checksum) = state?;
        Some(match events.next().await {
            Some(Ok(chunk)) => {
                checksum.update(&chunk);
                (blocks(&chunk), Some((events, checksum)))
            }
            Some(Err(err)) => (Err(io::Error::other(err)), None),
            None => (Ok([&FINAL_BLOCK[..], &checksum.sum().to_le_bytes(), &checksum.amount().to_le_bytes()].concat()), None),
        })
    });
    Body::from_stream(stream::iter([Ok(HEADER.to_vec())]).chain(blocks))
}

/// The deflate blocks of one chunk, which a client can decode without waiting for more.
fn blocks(chunk: &[u8]) -> io::Result<Vec<u8>> {
    if chunk.len() >= MIN_GZIP_BYTES {
        return blocking::run_if_large(chunk.len(), || {
            let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(chunk)?;
            encoder.flush()?;
            Ok(take(encoder.get_mut()))
        });
    }
    let mut out = Vec::with_capacity(chunk.len() + 2 * SYNC_BLOCK.len());
    for part in chunk.chunks(u16::MAX.into()) {
        let length = u16::try_from(part.len()).map_err(io::Error::other)?;
        out.push(0);
        out.extend(length.to_le_bytes().into_iter().chain((!length).to_le_bytes()));
        out.extend_from_slice(part);
    }
    out.extend(SYNC_BLOCK);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::write::GzDecoder;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_chunk_can_be_decoded_as_it_arrives() {
        let chunks = [MIN_GZIP_BYTES, 10, MIN_GZIP_BYTES - 1, 2 * MIN_GZIP_BYTES, 1].map(|length| vec![b'a'; length]);
        let mut parts = compressed(Body::from_stream(stream::iter(chunks.clone().map(io::Result::Ok)))).into_data_stream();
        let mut decoder = GzDecoder::new(Vec::new());
        decoder.write_all(&parts.next().await.unwrap().unwrap()).unwrap();
        for chunk in chunks {
            let part = parts.next().await.unwrap().unwrap();
            assert_eq!(part.len() < chunk.len(), chunk.len() >= MIN_GZIP_BYTES);
            decoder.write_all(&part).and_then(|()| decoder.flush()).unwrap();
            assert!(take(decoder.get_mut()) == chunk, "{} bytes", chunk.len());
        }
        decoder.write_all(&parts.next().await.unwrap().unwrap()).unwrap();
        // This verifies the checksum.
        assert!(decoder.finish().unwrap().is_empty() && parts.next().await.is_none());
    }
}
