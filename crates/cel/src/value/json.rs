//! Values from JSON, with or without a schema, and back.

use std::sync::Arc;

use base64::Engine;
use serde_json::Value as Json;

use super::{List, Map, Value};
use crate::schema::Kind;
use crate::{Error, MAX_VALUE_BYTES, Schema, formats, meter, time};

/// What one JSON value counts towards [`MAX_VALUE_BYTES`], beside its text.
const JSON_VALUE_BYTES: usize = size_of::<Json>();
/// Up to here, a double holds every integer.
const MAX_EXACT_INTEGER: f64 = (1u64 << 53) as f64;

impl<'a> Value<'a> {
    /// Reads JSON without a schema: a whole number is an `int`, and an object is a map.
    #[inline]
    pub fn json(json: &'a Json) -> Value<'a> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(value) => Value::Bool(*value),
            Json::Number(number) => number.as_i64().map_or_else(|| Value::Double(number.as_f64().unwrap_or(f64::NAN)), Value::Int),
            Json::String(text) => text.as_str().into(),
            Json::Array(items) => Value::List(List::from_json(items, None)),
            Json::Object(object) => Value::Map(Map::from_json(object, None)),
        }
    }

    /// Reads JSON as the type that `schema` gives it. Nested values are converted when an expression reads them.
    pub fn typed(json: &'a Json, schema: &'a Schema) -> Result<Value<'a>, Error> {
        let value = match (schema.kind, json) {
            (_, Json::Null) => schema.nullable.then_some(Value::Null),
            (Kind::String | Kind::IntOrString, Json::String(text)) => Some(text.as_str().into()),
            (Kind::Object, Json::Object(object)) => Some(Value::Map(Map::from_json(object, Some(schema)))),
            (Kind::List, Json::Array(items)) => Some(Value::List(List::from_json(items, Some(schema)))),
            (Kind::Bool, Json::Bool(value)) => Some(Value::Bool(*value)),
            (Kind::Int | Kind::IntOrString, Json::Number(number)) => number.as_i64().map(Value::Int),
            (Kind::Double, Json::Number(number)) => number.as_f64().map(Value::Double),
            (Kind::Bytes | Kind::Date | Kind::DateTime | Kind::Duration, Json::String(text)) => return parse_format(text, schema.kind),
            (Kind::Unknown, _) => Some(Value::Unknown(json)),
            _ => None,
        };
        value.ok_or_else(|| mismatch(json, schema.kind))
    }

    pub(super) fn read(json: &'a Json, schema: Option<&'a Arc<Schema>>) -> Result<Value<'a>, Error> {
        schema.map_or_else(|| Ok(Value::json(json)), |schema| Value::typed(json, schema))
    }

    /// Converts it to JSON. Bytes become base64, and durations and timestamps strings. Fails if the result would be too large.
    pub fn to_json(&self) -> Result<Json, Error> {
        let mut bytes_left = MAX_VALUE_BYTES;
        self.to_json_within(&mut bytes_left)
    }

    fn to_json_within(&self, bytes_left: &mut usize) -> Result<Json, Error> {
        let unsupported = || Error::new(format!("type conversion error from '{}' to JSON", self.type_name()));
        let mut entry = |key: &str, value: &Value<'_>| {
            *bytes_left = bytes_left.saturating_sub(key.len());
            Ok((key.to_owned(), value.to_json_within(bytes_left)?))
        };
        let json = match self {
            Value::Null => Json::Null,
            Value::Bool(value) => (*value).into(),
            Value::Int(number) => (*number).into(),
            Value::Uint(number) => (*number).into(),
            // Go writes 2.0 as 2, which integer fields accept.
            Value::Double(number) if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER => (*number as i64).into(),
            Value::Double(number) => serde_json::Number::from_f64(*number).ok_or_else(unsupported)?.into(),
            Value::String(_) | Value::Duration(_) | Value::Timestamp(_) => (*self.to_cel_string()?).into(),
            Value::Bytes(bytes) => base64::engine::general_purpose::STANDARD.encode(bytes).into(),
            Value::List(list) => list.iter().map(|item| item?.to_json_within(bytes_left)).collect::<Result<_, Error>>()?,
            Value::Map(map) => Json::Object(match map.as_json() {
                Some(object) => object.iter().map(|(key, value)| entry(key, &Value::json(value))).collect::<Result<_, Error>>()?,
                None => map.iter().map(|(key, value)| entry(string_key(&key)?, &value?)).collect::<Result<_, Error>>()?,
            }),
            Value::Object(object) => {
                Json::Object(object.fields.iter().map(|(name, value)| entry(name, value)).collect::<Result<_, Error>>()?)
            }
            Value::Optional(inner) => {
                return inner.as_ref().ok_or_else(|| Error::new("optional.none() dereference"))?.to_json_within(bytes_left);
            }
            Value::Unknown(json) => return Value::json(json).to_json_within(bytes_left),
            Value::Opaque(opaque) => opaque.to_json().ok_or_else(unsupported)?,
            Value::Type(_) | Value::Lazy => return Err(unsupported()),
        };
        *bytes_left = bytes_left.checked_sub(JSON_VALUE_BYTES + json.as_str().map_or(0, str::len)).ok_or_else(Error::memory_limit)?;
        Ok(json)
    }
}

fn string_key<'v>(key: &'v Value<'_>) -> Result<&'v str, Error> {
    key.as_str().map_err(|_| Error::new(format!("map key {key} is of type {}, not string", key.go_type())))
}

fn parse_format<'a>(text: &str, kind: Kind) -> Result<Value<'a>, Error> {
    meter::spend(text.len() as u64 / 8)?;
    let (name, parsed) = match kind {
        Kind::Bytes => ("byte formatted string", formats::parse_base64(text).map(|bytes| Value::Bytes(bytes.into()))),
        Kind::Date => {
            let date = time::parse_date(text).ok_or_else(|| format!("parsing time {text:?} as \"2006-01-02\""));
            ("date formatted string", date.map(Value::Timestamp))
        }
        Kind::DateTime => ("date-time formatted string", formats::parse_date_time(text).map(Value::Timestamp)),
        _ => ("duration", formats::parse_duration(text).map(Value::Duration)),
    };
    parsed.map_err(|cause| Error::new(format!("Invalid {name} {text}: {cause}")))
}

#[cold]
fn mismatch(json: &Json, kind: Kind) -> Error {
    let got = |expected: &str| format!("expected {expected}, got {}", Value::json(json).go_native_type());
    let detail = match kind {
        _ if json.is_null() => "got null for schema with nullable=false".to_owned(),
        Kind::IntOrString => "expected XIntOrString value to be either a string or integer".to_owned(),
        Kind::Object => "expected a map for the provided schema with type=object".to_owned(),
        Kind::List => "expected an array for the provided schema with type=array".to_owned(),
        Kind::Bool => got("bool"),
        Kind::Int => got("int"),
        Kind::Double => got("float"),
        _ => got("string"),
    };
    Error::new(format!("invalid data, {detail}"))
}

/// Equality of plain JSON, with its work counted.
pub(super) fn json_equals(a: &Json, b: &Json) -> Result<bool, Error> {
    Value::json(a).equals(&Value::json(b))
}
