//! Table-driven conversion of JSON text to protobuf messages, in one pass and without a tree. The output is deterministic: fields are in tag
//! order and map entries in key order.
//!
//! Go writes non-pointer fields even when they are zero. This encoder omits fields that the JSON lacks, which decodes to the same Go value.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt;
use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use tricorn_meta::Timestamp;
use tricorn_meta::excerpt::FieldName;
use tricorn_meta::json::escape_html;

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
    /// The text is not a JSON object.
    #[error("failed to parse the object: {0}")]
    Syntax(#[from] serde_json::Error),
}

/// Encodes the JSON object `text` as `message`.
pub(super) fn object(message: &'static Message, text: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let (mut out, mismatch) = (Vec::with_capacity(text.len()), Cell::new(None));
    // Checking the encoding once is faster than checking each string.
    let text = str::from_utf8(text).map_err(serde_json::Error::custom)?;
    let root = Root { message, out: &mut Writer::new(&mut out), mismatch: &mismatch };
    serde_json::Deserializer::from_str(text).deserialize_map(root).map_err(|error| mismatch.take().unwrap_or(error.into()))?;
    out.shrink_to_fit();
    Ok(out)
}

/// Carries the typed error past the JSON parser, which only passes on its own.
type MismatchSlot = Cell<Option<EncodeError>>;

struct Root<'a, 'w> {
    message: &'static Message,
    out: &'a mut Writer<'w>,
    mismatch: &'a MismatchSlot,
}

impl<'t> Visitor<'t> for Root<'_, '_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(self, object: A) -> Result<(), A::Error> {
        fields(self.message, object, self.out, self.mismatch)
    }
}

/// Writes the fields in the order of the text, and then moves them if the message has another.
fn fields<'t, A: MapAccess<'t>>(
    message: &'static Message,
    mut object: A,
    out: &mut Writer<'_>,
    mismatch: &MismatchSlot,
) -> Result<(), A::Error> {
    let (start, mut written) = (out.position(), Vec::<(&Field, Range<usize>)>::new());
    while let Some(name) = object.next_key::<FieldName<'t>>()? {
        let Some((message, field)) = find_field(message, &name) else {
            object.next_value::<IgnoredAny>()?;
            continue;
        };
        let from = out.position() - start;
        object.next_value_seed(Encoder { context: FieldContext { message, field, mismatch }, item_tag: None, out })?;
        written.push((field, from..out.position() - start));
    }
    if !written.is_sorted_by(|a, b| a.0.tag < b.0.tag) || message.fields().iter().any(|field| inlined(field).is_some()) {
        let bytes = out.split_off(start);
        write_in_tag_order(message, &written, &bytes, out);
    }
    Ok(())
}

fn write_in_tag_order(message: &Message, written: &[(&Field, Range<usize>)], bytes: &[u8], out: &mut Writer<'_>) {
    for field in message.fields() {
        if let Some(inner) = inlined(field) {
            let Ok(()) = out.message::<Infallible>(field.tag, |out| {
                write_in_tag_order(inner, written, bytes, out);
                Ok(())
            });
        } else if let Some((_, range)) = written.iter().rfind(|(one, _)| std::ptr::eq(*one, field)) {
            out.append(&bytes[range.clone()]);
        }
    }
}

/// The field with this JSON name, and the message that declares it: `message`, or one that is inlined in it.
fn find_field(message: &'static Message, name: &str) -> Option<(&'static Message, &'static Field)> {
    message.fields().iter().find_map(|field| match inlined(field) {
        Some(inner) => find_field(inner, name),
        None => (field.name == name).then_some((message, field)),
    })
}

fn inlined(field: &Field) -> Option<&'static Message> {
    if field.cardinality == Cardinality::Inline { message_of(field) } else { None }
}

fn message_of(field: &Field) -> Option<&'static Message> {
    if let Type::Message(at) = field.of { table().message(at) } else { None }
}

/// The field being encoded, for error messages.
#[derive(Clone, Copy)]
struct FieldContext<'a> {
    message: &'static Message,
    field: &'static Field,
    mismatch: &'a MismatchSlot,
}

impl FieldContext<'_> {
    fn error<E: Error>(self, problem: &'static str) -> E {
        self.mismatch.set(Some(EncodeError::Mismatch { context: format!("{}.{}", self.message.short_name(), self.field.name), problem }));
        E::custom(problem)
    }
}

/// A JSON value, as far as a field without parts needs to know it.
#[derive(Clone, Copy)]
enum Scalar<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(&'a str),
    /// A list or an object.
    Other,
}

/// Encodes one JSON value.
struct Encoder<'a, 'w> {
    context: FieldContext<'a>,
    /// The tag of a list item or map value. `None` for the value of the field itself.
    item_tag: Option<u32>,
    out: &'a mut Writer<'w>,
}

impl<'t> DeserializeSeed<'t> for Encoder<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'t>>(self, text: D) -> Result<(), D::Error> {
        let field = self.context.field;
        let wrapper = message_of(field).filter(|message| message.form == Form::Bare);
        if self.cardinality() != Cardinality::One || (field.of != Type::Json && wrapper.is_none()) {
            return text.deserialize_any(self);
        }
        let (text, tag, context) = (<&RawValue>::deserialize(text)?.get(), self.tag(), self.context);
        match wrapper {
            _ if text == "null" => self.scalar(Scalar::Null),
            Some(wrapper) => self.out.message(tag, |out| bare(context, wrapper, text, out)),
            None => {
                // Clients compare a ControllerRevision's data byte for byte with Go's encoding.
                self.out.bytes(tag, escape_html(text).as_bytes());
                Ok(())
            }
        }
    }
}

impl<'t> Visitor<'t> for Encoder<'_, '_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.scalar(Scalar::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(Scalar::Bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.scalar(Scalar::Int(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.scalar(i64::try_from(value).map_or(Scalar::Float(value as f64), Scalar::Int))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.scalar(Scalar::Float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.scalar(Scalar::Text(value))
    }

    fn visit_seq<A: SeqAccess<'t>>(self, mut items: A) -> Result<(), A::Error> {
        if self.cardinality() != Cardinality::List {
            return self.scalar(Scalar::Other);
        }
        let (context, item_tag) = (self.context, Some(self.tag()));
        while items.next_element_seed(Encoder { context, item_tag, out: self.out })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'t>>(self, object: A) -> Result<(), A::Error> {
        match (self.cardinality(), message_of(self.context.field)) {
            (Cardinality::Map, _) => self.map(object),
            (Cardinality::One, Some(message)) if message.form == Form::Object => {
                self.out.message(self.tag(), |out| fields(message, object, out, self.context.mismatch))
            }
            _ => self.scalar(Scalar::Other),
        }
    }
}

impl Encoder<'_, '_> {
    fn tag(&self) -> u32 {
        self.item_tag.unwrap_or(self.context.field.tag)
    }

    fn cardinality(&self) -> Cardinality {
        if self.item_tag.is_some() { Cardinality::One } else { self.context.field.cardinality }
    }

    fn map<'t, A: MapAccess<'t>>(self, mut object: A) -> Result<(), A::Error> {
        let (context, tag, out) = (self.context, self.tag(), self.out);
        let (start, mut entries) = (out.position(), Vec::new());
        while let Some(key) = object.next_key::<FieldName<'t>>()? {
            let from = out.position() - start;
            out.message(tag, |out| {
                out.bytes(1, key.as_bytes());
                object.next_value_seed(Encoder { context, item_tag: Some(2), out })
            })?;
            entries.push((key, from..out.position() - start));
        }
        if !entries.is_sorted_by(|a, b| *a.0 <= *b.0) {
            entries.sort_by(|a, b| str::cmp(&a.0, &b.0));
            let bytes = out.split_off(start);
            entries.into_iter().for_each(|(_, range)| out.append(&bytes[range]));
        }
        Ok(())
    }

    /// A field that is null is left out. A list item or map value that is null becomes the zero value.
    fn scalar<E: Error>(self, value: Scalar<'_>) -> Result<(), E> {
        let written = match (self.cardinality(), value) {
            (_, Scalar::Null) if self.item_tag.is_none() => Ok(()),
            (Cardinality::List, _) => Err("a list is expected"),
            (Cardinality::Map, _) => Err("a map is expected"),
            _ => one(self.context.field, self.tag(), value, self.out),
        };
        written.map_err(|problem| self.context.error(problem))
    }
}

/// Encodes one value under `tag`, or says what is wrong with it.
fn one(field: &Field, tag: u32, value: Scalar<'_>, out: &mut Writer<'_>) -> Result<(), &'static str> {
    match (field.of, value) {
        (Type::String, _) => out.bytes(tag, text(value)?.as_bytes()),
        (Type::Bytes, _) => out.bytes(tag, &base64(text(value)?)?),
        // Any other value has been written as text.
        (Type::Json, _) => out.bytes(tag, b"null"),
        (Type::Bool, Scalar::Bool(on)) => out.varint(tag, u64::from(on)),
        (Type::Bool, Scalar::Null) => out.varint(tag, 0),
        (Type::Bool, _) => return Err("a boolean is expected"),
        (Type::Int32, _) => out.varint(tag, int32(value)?),
        (Type::Int64, _) => out.varint(tag, int(value)? as u64),
        (Type::Double, Scalar::Float(number)) => out.fixed64(tag, number.to_bits()),
        (Type::Double, _) => out.fixed64(tag, (int(value).map_err(|_| "a number is expected")? as f64).to_bits()),
        (Type::Message(_), _) => {
            out.message(tag, |out| message_of(field).map_or(Ok(()), |inner| scalar_message(inner.form, value, out)))?
        }
    }
    Ok(())
}

fn scalar_message(form: Form, value: Scalar<'_>, out: &mut Writer<'_>) -> Result<(), &'static str> {
    match (form, value) {
        // The zero value of a message is empty.
        (_, Scalar::Null) => {}
        (Form::Object | Form::Bare, _) => return Err("an object is expected"),
        (Form::Time | Form::MicroTime, _) => {
            let time = text(value).ok().and_then(Timestamp::parse).ok_or("a time is expected")?;
            out.varint(1, time.seconds() as u64);
            // `Time` has whole seconds, as when upstream parses it from JSON.
            let nanos = if form == Form::Time { 0 } else { time.nanos() / 1000 * 1000 };
            out.varint(2, u64::from(nanos));
        }
        (Form::IntOrString, _) => {
            let (which, number, text) = if let Scalar::Text(text) = value { (1, 0, text) } else { (0, int32(value)?, "") };
            out.varint(1, which);
            out.varint(2, number);
            out.bytes(3, text.as_bytes());
        }
    }
    Ok(())
}

/// Encodes the JSON value `text` into the field of a wrapper message that matches its type.
fn bare<E: Error>(context: FieldContext<'_>, message: &'static Message, text: &str, out: &mut Writer<'_>) -> Result<(), E> {
    let is_number = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
    let takes = |field: &&Field| match (field.cardinality, field.of) {
        (Cardinality::List, _) => text.starts_with('['),
        (_, Type::Json) => true,
        // A quantity may be written as a number.
        (_, Type::String) => text.starts_with('"') || is_number,
        (_, Type::Bool) => matches!(text, "true" | "false"),
        (_, Type::Message(_)) => text.starts_with('{'),
        _ => false,
    };
    let field = message.fields().iter().find(takes).ok_or_else(|| context.error::<E>("the value has an unexpected type"))?;
    // In `JSONSchemaPropsOrBool`, Go also sets the boolean when there is a schema.
    for other in message.fields().iter().filter(|other| other.of == Type::Bool && other.tag < field.tag) {
        out.varint(other.tag, 1);
    }
    match field.of {
        Type::Json if field.cardinality == Cardinality::One => out.bytes(field.tag, escape_html(text).as_bytes()),
        Type::String if is_number => out.bytes(field.tag, text.as_bytes()),
        _ => {
            let encoder = Encoder { context: FieldContext { message, field, ..context }, item_tag: None, out };
            encoder.deserialize(&mut serde_json::Deserializer::from_str(text)).map_err(E::custom)?;
        }
    }
    Ok(())
}

fn text(value: Scalar<'_>) -> Result<&str, &'static str> {
    match value {
        Scalar::Text(text) => Ok(text),
        Scalar::Null => Ok(""),
        _ => Err("a string is expected"),
    }
}

fn int(value: Scalar<'_>) -> Result<i64, &'static str> {
    match value {
        Scalar::Int(number) => Ok(number),
        Scalar::Null => Ok(0),
        _ => Err("an integer is expected"),
    }
}

/// The varint of a 32-bit integer.
fn int32(value: Scalar<'_>) -> Result<u64, &'static str> {
    Ok(i64::from(i32::try_from(int(value)?).map_err(|_| "the number is out of range")?) as u64)
}

fn base64(text: &str) -> Result<Vec<u8>, &'static str> {
    // Like Go, allow line breaks.
    STANDARD.decode(text).or_else(|_| STANDARD.decode(text.replace(['\r', '\n'], ""))).map_err(|_| "base64 is expected")
}
