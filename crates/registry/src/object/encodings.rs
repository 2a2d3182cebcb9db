//! Caches an object's encodings other than JSON. Each is built on first use.

use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// An encoding that can be cached with an object. The bytes are opaque to this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Kubernetes' protobuf.
    Protobuf,
    /// Protobuf of the PartialObjectMetadata.
    ProtobufMetadata,
    /// CBOR.
    Cbor,
    /// CBOR of the PartialObjectMetadata.
    CborMetadata,
}

/// The number of [`Encoding`] variants.
const ENCODING_COUNT: usize = 4;

/// The cached encodings of one object. Most objects are only read as JSON, so the slots are allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct Encodings(Mutex<Option<Arc<Slots>>>);

type Slots = [OnceLock<Option<Bytes>>; ENCODING_COUNT];

impl Encodings {
    /// The total size of the cached encodings.
    pub(crate) fn bytes(&self) -> usize {
        self.0.lock().iter().flat_map(|slots| slots.iter()).filter_map(|slot| slot.get()?.as_ref()).map(Bytes::len).sum()
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the cached bytes. The first caller runs `encode` while the others wait. After a failure, every call runs `encode` again.
    pub(crate) fn get_or_encode<E>(&self, encoding: Encoding, encode: impl Fn() -> Result<Bytes, E>) -> Result<Bytes, E> {
        let slots = self.0.lock().get_or_insert_default().clone();
        let [protobuf, protobuf_metadata, cbor, cbor_metadata] = slots.as_ref();
        let slot = match encoding {
            Encoding::Protobuf => protobuf,
            Encoding::ProtobufMetadata => protobuf_metadata,
            Encoding::Cbor => cbor,
            Encoding::CborMetadata => cbor_metadata,
        };
        let mut failed = None;
        let encoded = slot.get_or_init(|| encode().map_err(|error| failed = Some(error)).ok());
        match (encoded, failed) {
            (Some(bytes), _) => Ok(bytes.clone()),
            (None, Some(error)) => Err(error),
            (None, None) => encode(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn an_encoding_is_built_once_and_shared() {
        let (encodings, encoded) = (Encodings::default(), Cell::new(0));
        let encode = || {
            encoded.set(encoded.get() + 1);
            Ok::<_, ()>(Bytes::from(vec![1, 2, 3]))
        };
        let first = encodings.get_or_encode(Encoding::Protobuf, encode);
        let second = encodings.get_or_encode(Encoding::Protobuf, encode);
        assert_eq!((&first, encoded.get()), (&second, 1));
        assert_eq!(first.map(|bytes| bytes.as_ptr()), second.map(|bytes| bytes.as_ptr()));
        assert_eq!(encodings.get_or_encode(Encoding::Cbor, || Ok::<_, ()>(Bytes::from_static(b"c"))), Ok(Bytes::from_static(b"c")));
        assert_eq!(encodings.bytes(), 4);
    }

    #[test]
    fn a_failed_encoding_returns_its_error_each_time() {
        let encodings = Encodings::default();
        for _ in 0..2 {
            assert_eq!(encodings.get_or_encode(Encoding::CborMetadata, || Err("no")), Err("no"));
        }
    }
}
