//! Converts between JSON and Kubernetes' protobuf encoding (`application/vnd.kubernetes.protobuf`).
//!
//! The format is that of upstream's `runtime/serializer/protobuf`: four magic bytes, then a `runtime.Unknown` that names the kind and holds
//! the object. Field tags come from `tables/protobuf`. An object's message without the envelope is called raw. Lists and watch events are
//! assembled from raw messages, so each object is encoded only once.
//!
//! Zero values follow Go's JSON output. Go encodes non-pointer fields even when they are zero, and `omitempty` then drops them from JSON,
//! while a zero behind a pointer (`replicas: 0`) stays. The table marks the fields of the first type.

mod decode;
mod encode;
mod envelope;
mod table;
mod wire;

#[cfg(test)]
mod encode_tests;
#[cfg(test)]
mod tests;

use serde_json::{Map, Value};

pub use decode::DecodeError;
pub use encode::EncodeError;

use wire::{Writer, field_length};

/// The media type of such bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// Decodes a request body: a built-in kind, `DeleteOptions` or a review.
///
/// # Errors
/// Malformed input (the error names the message and field), an unknown kind, or an object that exceeds the depth or size limit.
pub fn decode(body: &[u8]) -> Result<Value, DecodeError> {
    let envelope = envelope::parse(body)?;
    let Some(message) = table::table().kind(&envelope.api_version, &envelope.kind) else {
        return Err(DecodeError::unknown_kind(&envelope.api_version, &envelope.kind));
    };
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), Value::from(envelope.api_version));
    object.insert("kind".to_owned(), Value::from(envelope.kind));
    decode::object(message, envelope.raw, &mut object)?;
    Ok(Value::Object(object))
}

/// Encodes a response body: an object, or a meta type such as `Status`.
///
/// # Errors
/// The kind has no protobuf form, or a value has the wrong type.
pub fn encode(object: &Value) -> Result<Vec<u8>, EncodeError> {
    let (api_version, kind) = kind_of(object);
    Ok(envelope::wrap(api_version, kind, &encode_raw(object)?))
}

/// Encodes only the object's message, without the envelope that names its kind.
///
/// # Errors
/// The same as for [`encode`].
pub fn encode_raw(object: &Value) -> Result<Vec<u8>, EncodeError> {
    let (api_version, kind) = kind_of(object);
    encode_raw_text(api_version, kind, &serde_json::to_vec(object)?)
}

/// Like [`encode_raw`], from the JSON text of an object of this kind.
///
/// # Errors
/// The same as for [`encode`].
pub fn encode_raw_text(api_version: &str, kind: &str, text: &[u8]) -> Result<Vec<u8>, EncodeError> {
    match table::table().response_kind(api_version, kind) {
        Some(message) => encode::object(message, text),
        None => Err(EncodeError::NoMessage { kind: if kind.is_empty() { "without a kind".to_owned() } else { kind.to_owned() } }),
    }
}

/// Wraps a raw message in the envelope, which makes it a complete body.
pub fn wrap_in_envelope(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    envelope::wrap(api_version, kind, raw)
}

/// The bytes of a list body before and after its items, whose raw messages have these `lengths`. The caller writes an item header before
/// each item.
///
/// # Errors
/// `metadata` is not a valid ListMeta.
pub fn list_prefix_and_suffix(
    api_version: &str,
    kind: &str,
    metadata: &Value,
    lengths: impl Iterator<Item = usize>,
) -> Result<[Vec<u8>; 2], EncodeError> {
    let mut head = Vec::new();
    if let Some(message) = table::table().list_metadata().filter(|_| metadata.is_object()) {
        head = encode::object(message, &serde_json::to_vec(metadata)?)?;
    }
    let length = field_length(1, head.len()) + lengths.map(|length| field_length(2, length)).sum::<usize>();
    let (mut before, mut suffix) = (Vec::new(), Vec::new());
    envelope::wrap_into(api_version, kind, length, &mut suffix, |out| {
        Writer::new(out).bytes(1, &head);
        before = std::mem::take(out);
    });
    Ok([before, suffix])
}

/// Appends the header of a list item whose raw message has `length` bytes.
pub fn write_item_header(length: usize, out: &mut Vec<u8>) {
    Writer::new(out).length_prefix(2, length);
}

/// Appends a framed watch event for a raw message.
pub fn write_event(event: &str, api_version: &str, kind: &str, raw: &[u8], out: &mut Vec<u8>) {
    envelope::frame(event, api_version, kind, raw, out);
}

fn kind_of(object: &Value) -> (&str, &str) {
    let text = |name: &str| object.get(name).and_then(Value::as_str).unwrap_or_default();
    (text("apiVersion"), text("kind"))
}
