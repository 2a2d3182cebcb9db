//! Streams a list response, assembling and compressing it chunk by chunk. Besides its items, a list of any length takes one chunk of
//! memory.

use crate::codec::encode;
use crate::codec::encode::TypeMeta;
use crate::codec::media::Encoding;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body::{Body, Frame, SizeHint};
use serde_json::Value;
use std::convert::Infallible;
use std::io::{self, Write};
use std::iter::Enumerate;
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::vec;
use tricorn_meta::Status;

/// A chunk ends after the item with which it reaches this size.
const CHUNK_BYTES: usize = 64 << 10;

/// The body of a list whose items are already encoded.
pub(super) struct ListStream<T> {
    encoding: Encoding,
    /// The bytes before the items, until they have been sent.
    prefix: Vec<u8>,
    items: Enumerate<vec::IntoIter<T>>,
    bytes_of: fn(&T) -> &[u8],
    suffix: Vec<u8>,
    /// The bytes not yet sent.
    remaining: usize,
}

impl<T> ListStream<T> {
    pub(super) fn new(
        encoding: Encoding,
        type_meta: &TypeMeta,
        metadata: &Value,
        items: Vec<T>,
        bytes_of: fn(&T) -> &[u8],
    ) -> Result<Self, Status> {
        let lengths = items.iter().map(|item| bytes_of(item).len());
        let [prefix, suffix] = encode::around_items(encoding, type_meta, metadata, lengths.clone())?;
        let (mut remaining, mut opening) = (prefix.len() + suffix.len(), Vec::new());
        for (number, length) in lengths.enumerate() {
            opening.clear();
            encode::open_item(encoding, number, length, &mut opening);
            remaining += opening.len() + length;
        }
        Ok(Self { encoding, prefix, items: items.into_iter().enumerate(), bytes_of, suffix, remaining })
    }

    /// The number of bytes not yet sent.
    pub(super) fn len(&self) -> usize {
        self.remaining
    }

    /// The chunks of the gzip stream. Some may be empty.
    pub(super) fn compressed(mut self) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        std::iter::from_fn(move || {
            let written = gzip.write_all(&self.next()?).and_then(|()| if self.remaining == 0 { gzip.try_finish() } else { Ok(()) });
            Some(written.map(|()| take(gzip.get_mut())))
        })
    }

    fn next(&mut self) -> Option<Bytes> {
        if self.remaining == 0 {
            return None;
        }
        let mut chunk = take(&mut self.prefix);
        chunk.reserve(self.remaining.min(CHUNK_BYTES + (4 << 10)));
        while chunk.len() < CHUNK_BYTES {
            let Some((number, item)) = self.items.next() else { break };
            let bytes = (self.bytes_of)(&item);
            encode::open_item(self.encoding, number, bytes.len(), &mut chunk);
            chunk.extend_from_slice(bytes);
        }
        if self.items.len() == 0 {
            chunk.append(&mut self.suffix);
        }
        self.remaining -= chunk.len();
        Some(chunk.into())
    }
}

impl<T: Unpin> Body for ListStream<T> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.next().map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::codec::decode;
    use futures::FutureExt;
    use http_body_util::BodyExt;
    use serde_json::json;
    use std::io::Read;

    #[test]
    fn chunks_add_up_to_the_list_and_its_size_hint() {
        let type_meta = TypeMeta { api_version: "v1".into(), kind: "ConfigMapList".into() };
        for encoding in [Encoding::Json, Encoding::Protobuf, Encoding::Cbor] {
            for (count, size) in [(0, 0), (1, 10), (3, 100_000), (2_000, 100)] {
                let object = |n: usize| json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": format!("{n}{}", "x".repeat(size))}});
                let objects: Vec<_> = (0..count).map(object).collect();
                let items: Vec<_> = objects.iter().map(|object| encode::value_item(encoding, object).unwrap()).collect();
                let chunks = || ListStream::new(encoding, &type_meta, &json!({}), items.clone(), |item| item).unwrap();
                let (mut body, length, mut whole) = (chunks(), chunks().len(), Vec::new());
                while let Some(frame) = body.frame().now_or_never().unwrap() {
                    let chunk = frame.unwrap().into_data().unwrap();
                    assert!(chunk.len() <= 2 * CHUNK_BYTES + size, "{} bytes", chunk.len());
                    whole.extend_from_slice(&chunk);
                    assert_eq!(body.size_hint().exact(), Some((length - whole.len()) as u64));
                }
                if encoding == Encoding::Protobuf {
                    // There is no decoder for lists, since clients never send them. Each item is a field with tag 2, and two empty fields
                    // end the envelope.
                    let mut fields = Vec::new();
                    for item in &items {
                        tricorn_schema::protobuf::write_item_header(item.len(), &mut fields);
                        fields.extend_from_slice(item);
                    }
                    assert!(whole.starts_with(b"k8s\0") && whole.ends_with(&[fields, b"\x1a\0\x22\0".into()].concat()));
                } else {
                    assert_eq!(decode::read_object(encoding.media(), &whole).unwrap()["items"], json!(objects));
                }
                let (packed, mut unpacked) = (chunks().compressed().flat_map(Result::unwrap).collect::<Vec<_>>(), Vec::new());
                flate2::read::GzDecoder::new(packed.as_slice()).read_to_end(&mut unpacked).unwrap();
                assert!(unpacked == whole, "{encoding:?}: {count} of {size} bytes");
            }
        }
    }
}
