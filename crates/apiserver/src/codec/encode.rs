//! Objects in JSON, protobuf and CBOR. An object's own bytes are made once for each encoding and kept with it; answers, lists and events of
//! watches are put around them.

use super::media::{Encoding, Format, Meta, View};
use super::{cbor, respond};
use crate::handlers::ResourceHandler;
use bytes::Bytes;
use serde_json::Value;
use tricorn_meta::{GroupVersionKind, Reason, Status};
use tricorn_registry::{Encoding as CachedEncoding, Object};
use tricorn_schema::protobuf::{self, EncodeError};

/// The version and kind of what is type_meta, which protobuf has beside the object.
pub(crate) struct TypeMeta {
    pub api_version: String,
    pub kind: String,
}

impl TypeMeta {
    /// Of one object.
    pub(crate) fn object(handler: &ResourceHandler, view: View) -> Self {
        match view {
            View::Metadata(meta) => Self { api_version: meta.api_version().to_owned(), kind: "PartialObjectMetadata".to_owned() },
            _ => Self { api_version: handler.api_version(), kind: handler.kind.clone() },
        }
    }

    /// Of a list.
    pub(crate) fn list(handler: &ResourceHandler, view: View) -> Self {
        match view {
            View::Metadata(meta) => Self { api_version: meta.api_version().to_owned(), kind: "PartialObjectMetadataList".to_owned() },
            _ => Self { api_version: handler.api_version(), kind: handler.list_kind() },
        }
    }

    /// Of a document that says so itself.
    pub(crate) fn of(document: &Value) -> Self {
        let kind = GroupVersionKind::of(document);
        Self { api_version: kind.api_version(), kind: kind.kind }
    }
}

/// An object's own bytes. Those of the stored version are kept, and so are those of the metadata, which no version changes.
pub(crate) fn item(handler: &ResourceHandler, form: Format, object: &Object) -> Result<Bytes, Status> {
    let whole = form.view == View::Object && handler.serves_as_stored(object);
    match (form.encoding, form.view) {
        (Encoding::Json, _) if whole => return Ok(object.body().clone()),
        (Encoding::Json, View::Metadata(meta)) => return Ok(respond::partial_text(object, meta).into()),
        _ => {}
    }
    // In protobuf the version stands beside the object.
    let metadata = match form.view {
        View::Metadata(meta) => meta == Meta::V1 || form.encoding == Encoding::Protobuf,
        _ => false,
    };
    let cached = match form.encoding {
        Encoding::Protobuf if whole => CachedEncoding::Protobuf,
        Encoding::Protobuf if metadata => CachedEncoding::ProtobufMetadata,
        Encoding::Cbor if whole => CachedEncoding::Cbor,
        Encoding::Cbor if metadata => CachedEncoding::CborMetadata,
        _ => return value_item(form.encoding, &respond::to_view(handler, form.view, &object.glance())),
    };
    if metadata {
        return object.encoded(cached, |value| value_item(form.encoding, &respond::partial(value, Meta::V1)));
    }
    object.encoded(cached, |value| value_item(form.encoding, value))
}

/// The same of a document that nobody keeps.
pub(crate) fn value_item(encoding: Encoding, value: &Value) -> Result<Bytes, Status> {
    Ok(match encoding {
        Encoding::Protobuf => protobuf::encode_raw(value).map_err(encode_error)?.into(),
        Encoding::Cbor => cbor::encode_item(value).into(),
        Encoding::Json | Encoding::Yaml => serde_json::to_vec(value).map_err(Status::internal)?.into(),
    })
}

/// A whole answer around an item.
pub(crate) fn body(encoding: Encoding, type_meta: &TypeMeta, item: &Bytes) -> Bytes {
    match encoding {
        Encoding::Protobuf => protobuf::seal(&type_meta.api_version, &type_meta.kind, item).into(),
        Encoding::Cbor => cbor::seal(item).into(),
        Encoding::Json | Encoding::Yaml => item.clone(),
    }
}

/// What a list has before and behind its items, which have these lengths.
pub(crate) fn around_items(
    encoding: Encoding,
    type_meta: &TypeMeta,
    metadata: &Value,
    lengths: impl ExactSizeIterator<Item = usize>,
) -> Result<[Vec<u8>; 2], Status> {
    let TypeMeta { api_version, kind } = type_meta;
    Ok(match encoding {
        Encoding::Protobuf => protobuf::around_items(api_version, kind, metadata, lengths).map_err(encode_error)?,
        Encoding::Cbor => cbor::around_items(api_version, kind, metadata, lengths.len()),
        Encoding::Json | Encoding::Yaml => {
            [format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{metadata},"items":["#).into(), "]}\n".into()]
        }
    })
}

/// Appends what a list has before the item with this number and length.
pub(crate) fn open_item(encoding: Encoding, number: usize, length: usize, out: &mut Vec<u8>) {
    match encoding {
        Encoding::Protobuf => protobuf::open_item(length, out),
        Encoding::Json | Encoding::Yaml if number > 0 => out.push(b','),
        _ => {}
    }
}

/// Appends one event of a watch around an item.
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

/// What has no protobuf form is no failure of the server; what should have one and has not, is.
fn encode_error(error: EncodeError) -> Status {
    match error {
        EncodeError::NoMessage { .. } => Status::custom(406, Reason::NotAcceptable, error.to_string(), None),
        EncodeError::Mismatch { .. } => Status::internal(error),
    }
}
