//! Values as text: CEL's `string(x)`, and how Go shows them in error messages.

use std::fmt::{self, Write};

use super::{Str, Value};
use crate::Error;
use crate::time::{NANOS_PER_SECOND, duration_in};

/// A displayed value is cut here, since a small expression can build a huge one.
const MAX_DISPLAYED_BYTES: usize = 16_384;

/// Formats a double like Go's `%g`: `0.5`, `1e+06`, `+Inf`.
fn format_double(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let scientific = format!("{number:e}");
    match scientific.split_once('e').and_then(|(mantissa, exponent)| Some((mantissa, exponent.parse::<i32>().ok()?))) {
        Some((mantissa, exponent)) if !(-4..6).contains(&exponent) => format!("{mantissa}e{exponent:+03}"),
        _ => number.to_string(),
    }
}

impl<'a> Value<'a> {
    /// The result of `string(self)`, for the standard types.
    pub(crate) fn to_cel_string(&self) -> Result<Str<'a>, Error> {
        Ok(match self {
            Value::String(text) => text.clone(),
            Value::Null | Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Timestamp(_) => {
                self.to_string().into()
            }
            Value::Bytes(bytes) => {
                Str::Shared(str::from_utf8(bytes).map_err(|_| Error::new("invalid UTF-8 in bytes, cannot convert to string"))?.into())
            }
            Value::Duration(nanos) => format!("{}s", duration_in(*nanos, NANOS_PER_SECOND)).into(),
            Value::Type(name) => name.clone(),
            _ => return Err(self.conversion_error("string")),
        })
    }

    pub(crate) fn conversion_error(&self, target: &str) -> Error {
        Error::new(format!("type conversion error from '{}' to '{target}'", self.type_name()))
    }

    /// The Go type of the value in cel-go, which some of its messages name.
    pub(crate) fn go_type(&self) -> &str {
        match self {
            Value::Null => "types.Null",
            Value::Bool(_) => "types.Bool",
            Value::Int(_) => "types.Int",
            Value::Uint(_) => "types.Uint",
            Value::Double(_) => "types.Double",
            Value::String(_) => "types.String",
            Value::Bytes(_) => "types.Bytes",
            Value::Duration(_) => "types.Duration",
            Value::Timestamp(_) => "types.Timestamp",
            Value::List(_) => "*types.baseList",
            Value::Map(_) => "*types.baseMap",
            Value::Optional(_) => "*types.Optional",
            Value::Type(_) => "*types.Type",
            _ => self.type_name(),
        }
    }

    /// The Go type of the value in an unstructured object.
    pub(super) fn go_native_type(&self) -> &str {
        match self {
            Value::Int(_) => "int64",
            Value::Uint(_) => "uint64",
            Value::Double(_) => "float64",
            Value::List(_) => "[]interface {}",
            Value::Map(_) => "map[string]interface {}",
            _ => self.type_name(),
        }
    }

    fn write(&self, out: &mut Bounded<'_, '_>) -> fmt::Result {
        let separator = |position: usize| if position == 0 { "" } else { ", " };
        let nested = |value: Result<Value<'_>, Error>, out: &mut Bounded<'_, '_>| match value {
            Ok(value) => value.write(out),
            Err(error) => out.write_str(error.message()),
        };
        match self {
            Value::Null => out.write_str("null"),
            Value::Bool(value) => write!(out, "{value}"),
            Value::Int(number) => write!(out, "{number}"),
            Value::Uint(number) => write!(out, "{number}"),
            Value::Double(number) => out.write_str(&format_double(*number)),
            Value::String(text) | Value::Type(text) => out.write_str(text),
            Value::Bytes(bytes) => out.write_str(&format!("{:?}", &bytes[..bytes.len().min(MAX_DISPLAYED_BYTES)]).replace(',', "")),
            Value::Duration(nanos) => write!(out, "{}s", duration_in(*nanos, NANOS_PER_SECOND)),
            Value::Timestamp(time) => write!(out, "{time}"),
            Value::List(list) => {
                out.write_char('[')?;
                list.iter()
                    .enumerate()
                    .try_for_each(|(position, item)| out.write_str(separator(position)).and_then(|()| nested(item, out)))?;
                out.write_char(']')
            }
            Value::Map(map) => {
                out.write_char('{')?;
                for (position, (key, value)) in map.iter().enumerate() {
                    out.write_str(separator(position)).and_then(|()| key.write(out))?;
                    out.write_str(": ").and_then(|()| nested(value, out))?;
                }
                out.write_char('}')
            }
            Value::Optional(None) => out.write_str("optional.none()"),
            Value::Optional(Some(inner)) => out.write_str("optional(").and_then(|()| inner.write(out)).and_then(|()| out.write_char(')')),
            Value::Unknown(json) => Value::json(json).write(out),
            Value::Object(_) | Value::Opaque(_) | Value::Lazy => out.write_str(self.type_name()),
        }
    }
}

/// A writer that fails once it has cut the text.
struct Bounded<'f, 'w> {
    inner: &'f mut fmt::Formatter<'w>,
    bytes_left: Option<usize>,
}

impl Write for Bounded<'_, '_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let left = self.bytes_left.ok_or(fmt::Error)?;
        self.inner.write_str(&text[..text.floor_char_boundary(left)])?;
        self.bytes_left = left.checked_sub(text.len());
        self.bytes_left.map(|_| ()).ok_or(fmt::Error)
    }
}

/// For error messages: a long value is cut.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = Bounded { inner: f, bytes_left: Some(MAX_DISPLAYED_BYTES) };
        let written = self.write(&mut out);
        if out.bytes_left.is_none() { f.write_str("...") } else { written }
    }
}
