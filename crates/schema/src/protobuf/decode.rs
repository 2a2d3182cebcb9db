//! Table-driven decoding of protobuf messages to JSON. Depth and value count are limited, so that a client cannot exhaust the stack or
//! memory.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Number, Value};
use tricorn_meta::Timestamp;
use tricorn_meta::json::MAX_DEPTH;

use super::table::{Cardinality, Field, Form, Message, Type, table};
use super::wire::{Malformed, Raw, Reader};

/// The maximum number of values in an object. A value takes far more memory than its two bytes on the wire.
const MAX_VALUES: usize = 500_000;
/// The seconds of 0001-01-01T00:00:00Z and of 9999-12-31T23:59:59Z.
const VALID_SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// Why a request body could not be decoded.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(String);

/// What is wrong with a field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Problem {
    Malformed(Malformed),
    Utf8,
    Json,
    Range,
    TooDeep,
    TooMany,
    Encoding,
}

impl Problem {
    fn text(self) -> String {
        let text = match self {
            Self::Malformed(Malformed::Truncated) => "the message is truncated",
            Self::Malformed(Malformed::Varint) => "a number is longer than 64 bits",
            Self::Malformed(Malformed::Tag) => "a tag is out of range",
            Self::Malformed(Malformed::WireType(wire)) => return format!("unexpected wire type {wire}"),
            Self::Utf8 => "the string is not valid UTF-8",
            Self::Json => "the embedded object is not valid JSON",
            Self::Range => "the value is out of range",
            Self::TooDeep => return format!("the object nests deeper than {MAX_DEPTH} levels"),
            Self::TooMany => return format!("the object has more than {MAX_VALUES} values"),
            Self::Encoding => "content encodings are not supported",
        };
        text.to_owned()
    }
}

impl DecodeError {
    /// `problem` with a field, or with the message as a whole if `field` is empty.
    pub(super) fn at(message: &str, field: &str, problem: Problem) -> Self {
        let dot = if field.is_empty() { "" } else { "." };
        Self(format!("{message}{dot}{field}: {}", problem.text()))
    }

    pub(super) fn unknown_kind(api_version: &str, kind: &str) -> Self {
        Self(format!("no kind {kind:?} is registered for version {api_version:?}"))
    }

    pub(super) fn no_magic() -> Self {
        Self("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]".to_owned())
    }

    pub(super) fn no_kind() -> Self {
        Self("Object 'Kind' or 'apiVersion' is missing in the protobuf message".to_owned())
    }
}

/// Decodes a message into `out`.
pub(super) fn object(message: &Message, bytes: &[u8], out: &mut Map<String, Value>) -> Result<(), DecodeError> {
    Decoder { left: MAX_VALUES }.fields(message, bytes, out, 1)
}

/// Tracks how many more values may be decoded.
struct Decoder {
    left: usize,
}

impl Decoder {
    /// Decodes a message's fields into `out`, which is `depth` levels deep and can already have some of them.
    fn fields(&mut self, message: &Message, bytes: &[u8], out: &mut Map<String, Value>, depth: usize) -> Result<(), DecodeError> {
        let mut reader = Reader::new(bytes);
        let to_error = |malformed| DecodeError::at(message.short_name(), "", Problem::Malformed(malformed));
        while let Some(tag) = reader.tag().map_err(to_error)? {
            let Some(field) = message.field(tag.number) else {
                reader.value(tag).map_err(to_error)?;
                continue;
            };
            let context = FieldContext { message, field };
            let raw = reader.value(tag).map_err(|malformed| context.malformed(malformed))?;
            self.charge(context, 1)?;
            match field.cardinality {
                Cardinality::One => self.one(context, raw, out, depth)?,
                Cardinality::List => {
                    let list = out.entry(field.name).or_insert_with(|| Value::Array(Vec::new()));
                    if let Value::Array(list) = list {
                        self.item(context, raw, list, deeper(context, depth)?)?;
                    }
                }
                Cardinality::Map => {
                    let map = out.entry(field.name).or_insert_with(|| Value::Object(Map::new()));
                    if let Value::Object(map) = map {
                        self.entry(context, raw, map, deeper(context, depth)?)?;
                    }
                }
                Cardinality::Inline => {
                    let bytes = raw.bytes().map_err(|malformed| context.malformed(malformed))?;
                    if let Type::Message(at) = field.of
                        && let Some(inner) = table().message(at)
                    {
                        // Inlining adds no JSON level, but it does add a stack frame.
                        self.fields(inner, bytes, out, deeper(context, depth)?)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Decodes a singular field. If it occurs twice, protobuf merges messages and keeps the last scalar.
    fn one(&mut self, context: FieldContext<'_>, raw: Raw<'_>, out: &mut Map<String, Value>, depth: usize) -> Result<(), DecodeError> {
        let name = context.field.name;
        let before = match out.get_mut(name) {
            Some(value @ Value::Object(_)) => value.take(),
            _ => Value::Null,
        };
        let value = self.value(context, raw, before, depth)?;
        if value.is_null() || (context.field.omit_zero && is_zero(&value)) {
            out.remove(name);
        } else {
            out.insert(name.to_owned(), value);
        }
        Ok(())
    }

    fn item(&mut self, context: FieldContext<'_>, raw: Raw<'_>, list: &mut Vec<Value>, depth: usize) -> Result<(), DecodeError> {
        let numbers = matches!(context.field.of, Type::Int32 | Type::Int64 | Type::Bool);
        if let (true, Raw::Bytes(packed)) = (numbers, raw) {
            let mut reader = Reader::new(packed);
            while let Some(number) = reader.packed().map_err(|malformed| context.malformed(malformed))? {
                self.charge(context, 1)?;
                list.push(self.value(context, Raw::Varint(number), Value::Null, depth)?);
            }
            return Ok(());
        }
        list.push(self.value(context, raw, Value::Null, depth)?);
        Ok(())
    }

    /// Decodes a map entry, `{1: key, 2: value}`. A missing key or value is empty.
    fn entry(&mut self, context: FieldContext<'_>, raw: Raw<'_>, map: &mut Map<String, Value>, depth: usize) -> Result<(), DecodeError> {
        let to_error = |malformed| context.malformed(malformed);
        let mut reader = Reader::new(raw.bytes().map_err(to_error)?);
        let (mut key, mut value) = ("", Raw::Bytes(&[]));
        while let Some(tag) = reader.tag().map_err(to_error)? {
            let raw = reader.value(tag).map_err(to_error)?;
            match tag.number {
                1 => key = text(context, raw)?,
                2 => value = raw,
                _ => {}
            }
        }
        let value = self.value(context, value, Value::Null, depth)?;
        map.insert(key.to_owned(), value);
        Ok(())
    }

    /// Decodes one value. `before` is the object to merge a message into. Returns null if JSON would omit the value.
    fn value(&mut self, context: FieldContext<'_>, raw: Raw<'_>, before: Value, depth: usize) -> Result<Value, DecodeError> {
        let to_error = |malformed| context.malformed(malformed);
        Ok(match context.field.of {
            Type::String => Value::from(text(context, raw)?),
            Type::Bytes => Value::from(STANDARD.encode(raw.bytes().map_err(to_error)?)),
            Type::Json => self.json(context, raw.bytes().map_err(to_error)?, depth)?,
            Type::Bool => Value::from(raw.varint().map_err(to_error)? != 0),
            // Negative numbers are encoded in 64 bits, and Go keeps the low 32.
            Type::Int32 => Value::from(raw.varint().map_err(to_error)? as i32),
            Type::Int64 => Value::from(raw.varint().map_err(to_error)? as i64),
            Type::Double => double(context, raw)?,
            Type::Message(at) => match table().message(at) {
                Some(message) => self.message(context, message, raw.bytes().map_err(to_error)?, before, depth)?,
                None => Value::Null,
            },
        })
    }

    fn message(
        &mut self,
        context: FieldContext<'_>,
        message: &Message,
        bytes: &[u8],
        before: Value,
        depth: usize,
    ) -> Result<Value, DecodeError> {
        let mut fields = match before {
            Value::Object(fields) if message.form == Form::Object => fields,
            _ => Map::new(),
        };
        self.fields(message, bytes, &mut fields, deeper(context, depth)?)?;
        let int = |name: &str| fields.get(name).and_then(Value::as_i64).unwrap_or(0);
        Ok(match message.form {
            Form::Object => Value::Object(fields),
            Form::Bare => bare(message, fields),
            // Go's zero time is an empty message.
            Form::Time | Form::MicroTime if bytes.is_empty() => Value::Null,
            Form::Time | Form::MicroTime => {
                time(message.form, int("seconds"), int("nanos")).ok_or_else(|| context.error(Problem::Range))?
            }
            Form::IntOrString => match int("type") {
                0 => Value::from(int("intVal")),
                1 => fields.remove("strVal").unwrap_or_else(|| Value::from("")),
                _ => return Err(context.error(Problem::Range)),
            },
        })
    }

    /// Parses embedded JSON. Empty bytes are null.
    fn json(&mut self, context: FieldContext<'_>, bytes: &[u8], depth: usize) -> Result<Value, DecodeError> {
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        let value = tricorn_meta::json::parse(bytes).map_err(|_| context.error(Problem::Json))?;
        self.count(context, &value, depth)?;
        Ok(value)
    }

    /// Charges the values of embedded JSON to the limits. The parser has already bounded the recursion.
    fn count(&mut self, context: FieldContext<'_>, value: &Value, depth: usize) -> Result<(), DecodeError> {
        self.charge(context, 1)?;
        match value {
            Value::Array(items) => {
                let depth = deeper(context, depth)?;
                items.iter().try_for_each(|item| self.count(context, item, depth))
            }
            Value::Object(fields) => {
                let depth = deeper(context, depth)?;
                fields.values().try_for_each(|field| self.count(context, field, depth))
            }
            _ => Ok(()),
        }
    }

    fn charge(&mut self, context: FieldContext<'_>, values: usize) -> Result<(), DecodeError> {
        self.left = self.left.checked_sub(values).ok_or_else(|| context.error(Problem::TooMany))?;
        Ok(())
    }
}

/// The field being decoded, for error messages.
#[derive(Clone, Copy)]
struct FieldContext<'a> {
    message: &'a Message,
    field: &'a Field,
}

impl FieldContext<'_> {
    fn error(self, problem: Problem) -> DecodeError {
        let field = if self.field.cardinality == Cardinality::Inline { "" } else { self.field.name };
        DecodeError::at(self.message.short_name(), field, problem)
    }

    fn malformed(self, malformed: Malformed) -> DecodeError {
        self.error(Problem::Malformed(malformed))
    }
}

fn deeper(context: FieldContext<'_>, depth: usize) -> Result<usize, DecodeError> {
    if depth < MAX_DEPTH { Ok(depth + 1) } else { Err(context.error(Problem::TooDeep)) }
}

fn text<'a>(context: FieldContext<'_>, raw: Raw<'a>) -> Result<&'a str, DecodeError> {
    let bytes = raw.bytes().map_err(|malformed| context.malformed(malformed))?;
    std::str::from_utf8(bytes).map_err(|_| context.error(Problem::Utf8))
}

/// Decodes a double. Like Go, integral values have no fraction. Infinity and NaN are errors, because JSON lacks them.
fn double(context: FieldContext<'_>, raw: Raw<'_>) -> Result<Value, DecodeError> {
    let Raw::Fixed64(bits) = raw else { return Err(context.malformed(Malformed::WireType(raw.wire_type()))) };
    let number = f64::from_bits(bits);
    if number.fract() == 0.0 && number.abs() < 1e15 {
        return Ok(Value::from(number as i64));
    }
    Number::from_f64(number).map(Value::Number).ok_or_else(|| context.error(Problem::Range))
}

fn time(form: Form, seconds: i64, nanos: i64) -> Option<Value> {
    if !VALID_SECONDS.contains(&seconds) || !(0..1_000_000_000).contains(&nanos) {
        return None;
    }
    let text = Timestamp::from_seconds(seconds).rfc3339();
    Some(match form {
        // `Time` has whole seconds in JSON, so upstream also drops the fraction here.
        Form::Time => Value::from(text),
        _ => Value::from(format!("{}.{:06}Z", text.trim_end_matches('Z'), nanos / 1000)),
    })
}

/// The value of the last field that is present. A message with a single absent list or string field gives an empty one.
fn bare(message: &Message, mut fields: Map<String, Value>) -> Value {
    let present = message.fields().iter().rev().find_map(|field| fields.remove(field.name));
    present.unwrap_or_else(|| match message.fields() {
        [only] if only.cardinality == Cardinality::List => Value::Array(Vec::new()),
        [only] if only.of == Type::String => Value::from(""),
        _ => Value::Null,
    })
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Bool(on) => !on,
        Value::Number(number) => number.as_i64() == Some(0),
        _ => false,
    }
}
