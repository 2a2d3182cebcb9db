//! A list, put together and compressed piece by piece while it is sent: a list of any length takes the room of one piece beside its objects.

use crate::encoded::{self, Shown};
use crate::media::Encoding;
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

/// A piece ends behind the object that it comes to this many bytes with.
const PIECE: usize = 64 << 10;

/// The bytes of a list, from those of its items, which are there already.
pub(super) struct Pieces<T> {
    encoding: Encoding,
    /// What comes before the items, until it has been sent.
    before: Vec<u8>,
    items: Enumerate<vec::IntoIter<T>>,
    bytes_of: fn(&T) -> &[u8],
    behind: Vec<u8>,
    /// Bytes still to come.
    left: usize,
}

impl<T> Pieces<T> {
    pub(super) fn new(
        encoding: Encoding,
        shown: &Shown,
        metadata: &Value,
        items: Vec<T>,
        bytes_of: fn(&T) -> &[u8],
    ) -> Result<Self, Status> {
        let lengths = items.iter().map(|item| bytes_of(item).len());
        let [before, behind] = encoded::around_items(encoding, shown, metadata, lengths.clone())?;
        let (mut left, mut opening) = (before.len() + behind.len(), Vec::new());
        for (number, length) in lengths.enumerate() {
            opening.clear();
            encoded::open_item(encoding, number, length, &mut opening);
            left += opening.len() + length;
        }
        Ok(Self { encoding, before, items: items.into_iter().enumerate(), bytes_of, behind, left })
    }

    /// How many bytes are to come.
    pub(super) fn len(&self) -> usize {
        self.left
    }

    /// The same in gzip. Some pieces may be empty.
    pub(super) fn compressed(mut self) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        std::iter::from_fn(move || {
            let written = gzip.write_all(&self.next()?).and_then(|()| if self.left == 0 { gzip.try_finish() } else { Ok(()) });
            Some(written.map(|()| take(gzip.get_mut())))
        })
    }

    fn next(&mut self) -> Option<Bytes> {
        if self.left == 0 {
            return None;
        }
        let mut piece = take(&mut self.before);
        piece.reserve(self.left.min(PIECE + (4 << 10)));
        while piece.len() < PIECE {
            let Some((number, item)) = self.items.next() else { break };
            let bytes = (self.bytes_of)(&item);
            encoded::open_item(self.encoding, number, bytes.len(), &mut piece);
            piece.extend_from_slice(bytes);
        }
        if self.items.len() == 0 {
            piece.append(&mut self.behind);
        }
        self.left -= piece.len();
        Some(piece.into())
    }
}

impl<T: Unpin> Body for Pieces<T> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.next().map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::FutureExt;
    use http_body_util::BodyExt;
    use serde_json::json;
    use std::io::Read;

    #[test]
    fn pieces_are_the_whole_and_as_long_as_they_say() {
        let shown = Shown { api_version: "v1".into(), kind: "ConfigMapList".into() };
        for encoding in [Encoding::Json, Encoding::Protobuf, Encoding::Cbor] {
            for (count, size) in [(0, 0), (1, 10), (3, 100_000), (2_000, 100)] {
                let object = |n: usize| json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": format!("{n}{}", "x".repeat(size))}});
                let objects: Vec<_> = (0..count).map(object).collect();
                let items: Vec<_> = objects.iter().map(|object| encoded::value_item(encoding, object).unwrap()).collect();
                let pieces = || Pieces::new(encoding, &shown, &json!({}), items.clone(), |item| item).unwrap();
                let (mut body, length, mut whole) = (pieces(), pieces().len(), Vec::new());
                while let Some(frame) = body.frame().now_or_never().unwrap() {
                    let piece = frame.unwrap().into_data().unwrap();
                    assert!(piece.len() <= 2 * PIECE + size, "{} bytes", piece.len());
                    whole.extend_from_slice(&piece);
                    assert_eq!(body.size_hint().exact(), Some((length - whole.len()) as u64));
                }
                if encoding == Encoding::Protobuf {
                    // Nobody sends lists, so there is no reader of them: each item is a field with tag 2, and two empty ones end the envelope.
                    let mut fields = Vec::new();
                    for item in &items {
                        tricorn_schema::protobuf::open_item(item.len(), &mut fields);
                        fields.extend_from_slice(item);
                    }
                    assert!(whole.starts_with(b"k8s\0") && whole.ends_with(&[fields, b"\x1a\0\x22\0".into()].concat()));
                } else {
                    assert_eq!(crate::body::read_object(encoding.media(), &whole).unwrap()["items"], json!(objects));
                }
                let (packed, mut unpacked) = (pieces().compressed().flat_map(Result::unwrap).collect::<Vec<_>>(), Vec::new());
                flate2::read::GzDecoder::new(packed.as_slice()).read_to_end(&mut unpacked).unwrap();
                assert!(unpacked == whole, "{encoding:?}: {count} of {size} bytes");
            }
        }
    }
}
