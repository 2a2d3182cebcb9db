//! Encodes objects as JSON, protobuf and CBOR.
//!
//! An object's encoding, called an item, is computed once and cached with the object. Bodies, lists and watch events are framed around
//! items.

use super::media::{Encoding, Format, Meta, View};
use super::{cbor, respond};
use crate::handlers::ResourceHandler;
use bytes::Bytes;
use serde_json::Value;
use tricorn_meta::{GroupVersionKind, Reason, Status};
use tricorn_registry::{Encoding as CachedEncoding, Object};
use tricorn_schema::protobuf::{self, EncodeError};

/// The `apiVersion` and `kind` of a response, which protobuf carries outside the object.
pub(crate) struct TypeMeta {
    pub api_version: String,
    pub kind: String,
}

impl TypeMeta {
    /// For a single object.
    pub(crate) fn object(handler: &ResourceHandler, view: View) -> Self {
        match view {
            View::Metadata(meta) => Self { api_version: meta.api_version().to_owned(), kind: "PartialObjectMetadata".to_owned() },
            _ => Self { api_version: handler.api_version(), kind: handler.kind.clone() },
        }
    }

    /// For a list.
    pub(crate) fn list(handler: &ResourceHandler, view: View) -> Self {
        match view {
            View::Metadata(meta) => Self { api_version: meta.api_version().to_owned(), kind: "PartialObjectMetadataList".to_owned() },
            _ => Self { api_version: handler.api_version(), kind: handler.list_kind() },
        }
    }

    /// Read from a document.
    pub(crate) fn of(document: &Value) -> Self {
        let kind = GroupVersionKind::of(document);
        Self { api_version: kind.api_version(), kind: kind.kind }
    }
}

/// Encodes an object as an item. The stored version's encoding is cached, and so is that of the metadata, which is the same in all
/// versions.
pub(crate) fn item(handler: &ResourceHandler, format: Format, object: &Object) -> Result<Bytes, Status> {
    let whole = format.view == View::Object && handler.serves_as_stored(object);
    match (format.encoding, format.view) {
        (Encoding::Json, _) if whole => return Ok(object.body().clone()),
        (Encoding::Json, View::Metadata(meta)) => return Ok(respond::partial_text(object, meta).into()),
        _ => {}
    }
    // In protobuf the version is outside the item, so both versions of the metadata share one.
    let metadata = match format.view {
        View::Metadata(meta) => meta == Meta::V1 || format.encoding == Encoding::Protobuf,
        _ => false,
    };
    let cached = match format.encoding {
        Encoding::Protobuf if whole => CachedEncoding::Protobuf,
        Encoding::Protobuf if metadata => CachedEncoding::ProtobufMetadata,
        Encoding::Cbor if whole => CachedEncoding::Cbor,
        Encoding::Cbor if metadata => CachedEncoding::CborMetadata,
        _ => return value_item(format.encoding, &respond::to_view(handler, format.view, &object.parse_uncached())),
    };
    let from_text =
        |api_version, kind, text: &[u8]| protobuf::encode_raw_text(api_version, kind, text).map(Bytes::from).map_err(encode_error);
    object.encoded(cached, || match cached {
        CachedEncoding::Protobuf => from_text(object.api_version(), handler.kind.as_str(), object.body()),
        CachedEncoding::ProtobufMetadata => {
            from_text(Meta::V1.api_version(), "PartialObjectMetadata", respond::partial_text(object, Meta::V1).as_bytes())
        }
        CachedEncoding::Cbor => value_item(format.encoding, &object.parse_uncached()),
        CachedEncoding::CborMetadata => value_item(format.encoding, &respond::partial(&object.parse_uncached(), Meta::V1)),
    })
}

/// Encodes a value as an item, without caching.
pub(crate) fn value_item(encoding: Encoding, value: &Value) -> Result<Bytes, Status> {
    Ok(match encoding {
        Encoding::Protobuf => protobuf::encode_raw(value).map_err(encode_error)?.into(),
        Encoding::Cbor => cbor::encode_item(value).into(),
        Encoding::Json | Encoding::Yaml => serde_json::to_vec(value).map_err(Status::internal)?.into(),
    })
}

/// Wraps an item as a complete response body.
pub(crate) fn body(encoding: Encoding, type_meta: &TypeMeta, item: &Bytes) -> Bytes {
    match encoding {
        Encoding::Protobuf => protobuf::wrap_in_envelope(&type_meta.api_version, &type_meta.kind, item).into(),
        Encoding::Cbor => cbor::seal(item).into(),
        Encoding::Json | Encoding::Yaml => item.clone(),
    }
}

/// The bytes of a list before and after its items, which have these lengths.
pub(crate) fn around_items(
    encoding: Encoding,
    type_meta: &TypeMeta,
    metadata: &Value,
    lengths: impl ExactSizeIterator<Item = usize>,
) -> Result<[Vec<u8>; 2], Status> {
    let TypeMeta { api_version, kind } = type_meta;
    Ok(match encoding {
        Encoding::Protobuf => protobuf::list_prefix_and_suffix(api_version, kind, metadata, lengths).map_err(encode_error)?,
        Encoding::Cbor => cbor::around_items(api_version, kind, metadata, lengths.len()),
        Encoding::Json | Encoding::Yaml => {
            [format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{metadata},"items":["#).into(), "]}\n".into()]
        }
    })
}

/// Appends the separator or header that precedes item `number` of a list.
pub(crate) fn open_item(encoding: Encoding, number: usize, length: usize, out: &mut Vec<u8>) {
    match encoding {
        Encoding::Protobuf => protobuf::write_item_header(length, out),
        Encoding::Json | Encoding::Yaml if number > 0 => out.push(b','),
        _ => {}
    }
}

/// Appends a watch event that contains `item`.
pub(crate) fn event(encoding: Encoding, event: &str, type_meta: &TypeMeta, item: &[u8], out: &mut Vec<u8>) {
    match encoding {
        Encoding::Protobuf => protobuf::write_event(event, &type_meta.api_version, &type_meta.kind, item, out),
        Encoding::Cbor => cbor::write_event(event, item, out),
        Encoding::Json | Encoding::Yaml => {
            out.extend_from_slice(b"{\"type\":\"");
            out.extend_from_slice(event.as_bytes());
            out.extend_from_slice(b"\",\"object\":");
            out.extend_from_slice(item);
            out.extend_from_slice(b"}\n");
        }
    }
}

/// A type without a protobuf message is a 406. A value that does not fit its message is a server error.
fn encode_error(error: EncodeError) -> Status {
    match error {
        EncodeError::NoMessage { .. } => Status::custom(406, Reason::NotAcceptable, error.to_string(), None),
        EncodeError::Mismatch { .. } | EncodeError::Syntax(_) => Status::internal(error),
    }
}
