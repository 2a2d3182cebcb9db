//! Encodes JSON as CBOR.

use super::SELF_DESCRIBED;
use ciborium_ll::{Encoder, Header, simple};
use serde_json::{Number, Value};

/// Encodes a bare item, to be wrapped in a body, a list or a watch event.
pub(crate) fn encode_item(value: &Value) -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    item(value, &mut out);
    out
}

/// Wraps an item as a complete body.
pub(crate) fn seal(item: &[u8]) -> Vec<u8> {
    [&SELF_DESCRIBED, item].concat()
}

/// The bytes of a list before and after its `count` items.
pub(crate) fn around_items(api_version: &str, kind: &str, metadata: &Value, count: usize) -> [Vec<u8>; 2] {
    let mut out = SELF_DESCRIBED.to_vec();
    // The keys are written in sorted order.
    push(&mut out, Header::Map(Some(4)));
    text("kind", &mut out);
    text(kind, &mut out);
    text("items", &mut out);
    push(&mut out, Header::Array(Some(count)));
    let before = std::mem::take(&mut out);
    text("metadata", &mut out);
    item(metadata, &mut out);
    text("apiVersion", &mut out);
    text(api_version, &mut out);
    [before, out]
}

/// Appends a watch event. The object inside it is a complete body with its own tag.
pub(crate) fn write_event(event: &str, object: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&SELF_DESCRIBED);
    push(out, Header::Map(Some(2)));
    text("type", out);
    text(event, out);
    text("object", out);
    out.extend_from_slice(&SELF_DESCRIBED);
    out.extend_from_slice(object);
}

fn item(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Null => push(out, Header::Simple(simple::NULL)),
        Value::Bool(false) => push(out, Header::Simple(simple::FALSE)),
        Value::Bool(true) => push(out, Header::Simple(simple::TRUE)),
        Value::Number(value) => number(value, out),
        Value::String(value) => text(value, out),
        Value::Array(items) => {
            push(out, Header::Array(Some(items.len())));
            items.iter().for_each(|value| item(value, out));
        }
        Value::Object(fields) => {
            push(out, Header::Map(Some(fields.len())));
            let mut sorted: Vec<_> = fields.iter().collect();
            // Sort by encoded bytes, which start with the length.
            sorted.sort_unstable_by_key(|(name, _)| (name.len(), *name));
            for (name, value) in sorted {
                text(name, out);
                item(value, out);
            }
        }
    }
}

fn number(number: &Number, out: &mut Vec<u8>) {
    match number.as_i64() {
        Some(positive @ 0..) => push(out, Header::Positive(positive as u64)),
        // CBOR counts down from -1.
        Some(negative) => push(out, Header::Negative(!(negative as u64))),
        // Uses the shortest width that preserves the value. Integers beyond i64 become floats, because Go clients would reject them and
        // with them the whole list.
        None => push(out, Header::Float(number.as_f64().unwrap_or_default())),
    }
}

fn text(text: &str, out: &mut Vec<u8>) {
    push(out, Header::Bytes(Some(text.len())));
    out.extend_from_slice(text.as_bytes());
}

fn push(out: &mut Vec<u8>, header: Header) {
    let written = Encoder::from(out).push(header);
    debug_assert!(written.is_ok(), "memory can always be appended to");
}
