//! Conversion between CBOR (`application/cbor`) and JSON, by the rules of upstream's `runtime/serializer/cbor`.
//!
//! Output is deterministic (RFC 8949, section 4.2.1) and starts with the self-describing tag 55799. Strings are written as byte strings, as
//! Go clients write them because they do not validate UTF-8. Both string types are accepted.

mod decode;
mod encode;

#[cfg(test)]
mod tests;

pub(crate) use decode::decode;
pub(crate) use encode::{around_items, encode_item, seal, write_event};

/// The media type of one item.
pub(crate) const MEDIA_TYPE: &str = "application/cbor";
/// The media type of a watch: a sequence of items.
pub(crate) const SEQUENCE: &str = "application/cbor-seq";

/// The tag that starts every body and every watch event.
const SELF_DESCRIBED: [u8; 3] = [0xd9, 0xd9, 0xf7];
