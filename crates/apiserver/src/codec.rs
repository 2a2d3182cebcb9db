//! Wire formats: content negotiation, decoding of request bodies and encoding of responses.

pub(crate) mod cbor;
pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod media;
pub(crate) mod respond;
pub(crate) mod table;
