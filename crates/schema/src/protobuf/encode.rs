//! Table-driven encoding of JSON to protobuf messages. The output is deterministic: fields are in tag order and map entries in key order.
//!
//! Go writes non-pointer fields even when they are zero. This encoder omits fields that the JSON lacks, which decodes to the same Go value.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use tricorn_meta::Timestamp;

use super::table::{Cardinality, Field, Form, Message, Type, table};
use super::wire::Writer;

/// Why an object has no protobuf form.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The kind has no protobuf message: custom resources, and documents without a kind.
    #[error("object {kind} does not implement the protobuf marshalling interface and cannot be encoded to a protobuf message")]
    NoMessage {
        /// The kind, in place of the Go type that upstream's message shows.
        kind: String,
    },
    /// A value has the wrong type. The API server never stores such an object.
    #[error("{context}: {problem}")]
    Mismatch {
        /// `Message.field`.
        context: String,
        /// What is wrong.
        problem: &'static str,
    },
}

/// Encodes an object as `message`.
pub(super) fn object(message: &Message, object: &Map<String, Value>) -> Result<Vec<u8>, EncodeError> {
    let mut out = Vec::with_capacity(512);
    fields(message, object, &mut Writer::new(&mut out))?;
    Ok(out)
}

fn fields(message: &Message, object: &Map<String, Value>, out: &mut Writer<'_>) -> Result<(), EncodeError> {
    for field in message.fields() {
        let context = FieldContext { message, field };
        if field.cardinality == Cardinality::Inline {
            if let Type::Message(at) = field.of
                && let Some(inner) = table().message(at)
            {
                out.message(field.tag, |out| fields(inner, object, out))?;
            }
            continue;
        }
        match object.get(field.name) {
            None | Some(Value::Null) => {}
            Some(value) => encode_field(context, value, out)?,
        }
    }
    Ok(())
}

fn encode_field(context: FieldContext<'_>, value: &Value, out: &mut Writer<'_>) -> Result<(), EncodeError> {
    let tag = context.field.tag;
    match context.field.cardinality {
        Cardinality::One | Cardinality::Inline => one(context, tag, value, out),
        Cardinality::List => {
            let items = value.as_array().ok_or_else(|| context.error("a list is expected"))?;
            items.iter().try_for_each(|item| one(context, tag, item, out))
        }
        Cardinality::Map => {
            let map = value.as_object().ok_or_else(|| context.error("a map is expected"))?;
            let mut entries: Vec<_> = map.iter().collect();
            entries.sort_unstable_by_key(|(key, _)| *key);
            for (key, value) in entries {
                out.message(tag, |out| {
                    out.bytes(1, key.as_bytes());
                    one(context, 2, value, out)
                })?;
            }
            Ok(())
        }
    }
}

/// Encodes one value under `tag`. Null, which list items and map values can be, becomes the zero value.
fn one(context: FieldContext<'_>, tag: u32, value: &Value, out: &mut Writer<'_>) -> Result<(), EncodeError> {
    match context.field.of {
        Type::String => out.bytes(tag, text(context, value)?.as_bytes()),
        Type::Bytes => out.bytes(tag, &base64(context, value)?),
        // Clients compare a ControllerRevision's data byte for byte with Go's encoding.
        Type::Json => out.bytes(tag, tricorn_meta::json::to_html_escaped_json(value).as_bytes()),
        Type::Bool => {
            let on = value.as_bool().or(value.is_null().then_some(false)).ok_or_else(|| context.error("a boolean is expected"))?;
            out.varint(tag, u64::from(on));
        }
        Type::Int32 => {
            let number = i32::try_from(int(context, value)?).map_err(|_| context.error("the number is out of range"))?;
            out.varint(tag, i64::from(number) as u64);
        }
        Type::Int64 => out.varint(tag, int(context, value)? as u64),
        Type::Double => {
            let number = value.as_f64().or(value.is_null().then_some(0.0)).ok_or_else(|| context.error("a number is expected"))?;
            out.fixed64(tag, number.to_bits());
        }
        Type::Message(at) => {
            if let Some(inner) = table().message(at) {
                out.message(tag, |out| message(context, inner, value, out))?;
            }
        }
    }
    Ok(())
}

fn message(context: FieldContext<'_>, message: &Message, value: &Value, out: &mut Writer<'_>) -> Result<(), EncodeError> {
    match (message.form, value) {
        // The zero value of a message is empty.
        (_, Value::Null) => Ok(()),
        (Form::Object, Value::Object(object)) => fields(message, object, out),
        (Form::Object, _) => Err(context.error("an object is expected")),
        (Form::Bare, value) => bare(context, message, value, out),
        (Form::Time | Form::MicroTime, value) => {
            let time = value.as_str().and_then(Timestamp::parse).ok_or_else(|| context.error("a time is expected"))?;
            out.varint(1, time.seconds() as u64);
            // `Time` has whole seconds, as when upstream parses it from JSON.
            let nanos = if message.form == Form::Time { 0 } else { time.nanos() / 1000 * 1000 };
            out.varint(2, u64::from(nanos));
            Ok(())
        }
        (Form::IntOrString, value) => {
            let (which, number, text) = match value {
                Value::String(text) => (1, 0, text.as_str()),
                number => (0, int(context, number)?, ""),
            };
            let number = i32::try_from(number).map_err(|_| context.error("the number is out of range"))?;
            out.varint(1, which);
            out.varint(2, i64::from(number) as u64);
            out.bytes(3, text.as_bytes());
            Ok(())
        }
    }
}

/// Encodes a value into the field of a wrapper message that matches its JSON type.
fn bare(context: FieldContext<'_>, message: &Message, value: &Value, out: &mut Writer<'_>) -> Result<(), EncodeError> {
    let takes = |field: &&Field| match (field.cardinality, field.of) {
        (Cardinality::List, _) => value.is_array(),
        (_, Type::Json) => true,
        // A quantity may be written as a number.
        (_, Type::String) => value.is_string() || value.is_number(),
        (_, Type::Bool) => value.is_boolean(),
        (_, Type::Message(_)) => value.is_object(),
        _ => false,
    };
    let field = message.fields().iter().find(takes).ok_or_else(|| context.error("the value has an unexpected type"))?;
    // In `JSONSchemaPropsOrBool`, Go also sets the boolean when there is a schema.
    for other in message.fields().iter().filter(|other| other.of == Type::Bool && other.tag < field.tag) {
        out.varint(other.tag, 1);
    }
    let inner = FieldContext { message, field };
    match value {
        Value::Number(number) if field.of == Type::String => {
            out.bytes(field.tag, number.to_string().as_bytes());
            Ok(())
        }
        value => encode_field(inner, value, out),
    }
}

/// The field being encoded, for error messages.
#[derive(Clone, Copy)]
struct FieldContext<'a> {
    message: &'a Message,
    field: &'a Field,
}

impl FieldContext<'_> {
    fn error(self, problem: &'static str) -> EncodeError {
        EncodeError::Mismatch { context: format!("{}.{}", self.message.short_name(), self.field.name), problem }
    }
}

fn text<'a>(context: FieldContext<'_>, value: &'a Value) -> Result<&'a str, EncodeError> {
    match value {
        Value::String(text) => Ok(text),
        Value::Null => Ok(""),
        _ => Err(context.error("a string is expected")),
    }
}

fn int(context: FieldContext<'_>, value: &Value) -> Result<i64, EncodeError> {
    value.as_i64().or(value.is_null().then_some(0)).ok_or_else(|| context.error("an integer is expected"))
}

fn base64(context: FieldContext<'_>, value: &Value) -> Result<Vec<u8>, EncodeError> {
    let text = text(context, value)?;
    // Like Go, allow line breaks.
    let decoded = STANDARD.decode(text).or_else(|_| STANDARD.decode(text.replace(['\r', '\n'], "")));
    decoded.map_err(|_| context.error("base64 is expected"))
}
