//! Equality and order.

use std::cmp::Ordering;

use super::Value;
use super::json::json_equals;
use crate::{Error, meter};

impl Value<'_> {
    /// The result of `self == other`. Numbers of different types can be equal; other values of different types are not.
    pub fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        match (self, other) {
            (Value::String(a), Value::String(b)) => bytes_equal(a.as_bytes(), b.as_bytes()),
            (Value::Int(a), Value::Int(b)) | (Value::Duration(a), Value::Duration(b)) => Ok(a == b),
            (Value::Bool(a), Value::Bool(b)) => Ok(a == b),
            (Value::Null, Value::Null) | (Value::Lazy, Value::Lazy) | (Value::Optional(None), Value::Optional(None)) => Ok(true),
            (_, Value::Null) => Ok(false),
            (Value::Int(_) | Value::Uint(_) | Value::Double(_), _) => Ok(compare_numbers(self, other) == Some(Some(Ordering::Equal))),
            (Value::Bytes(a), Value::Bytes(b)) => bytes_equal(a, b),
            (Value::Timestamp(a), Value::Timestamp(b)) => Ok(a.unix_nanos() == b.unix_nanos()),
            (Value::List(a), Value::List(b)) => a.equals(b),
            (Value::Map(a), Value::Map(b)) => a.equals(b),
            (Value::List(list), _) if list.has_schema() => Err(Error::no_such_overload()),
            (Value::Map(map), _) if map.has_schema() => Err(Error::no_such_overload()),
            (Value::Optional(Some(a)), Value::Optional(Some(b))) => a.equals(b),
            (Value::Type(a), Value::Type(b)) => Ok(**a == **b),
            (Value::Object(a), Value::Object(b)) => a.equals(b),
            (Value::Opaque(opaque), _) => opaque.equals(other),
            (Value::Unknown(a), Value::Unknown(b)) => json_equals(a, b),
            (Value::Unknown(json), _) => Value::json(json).equals(other),
            _ => Ok(false),
        }
    }

    /// Equality of two elements of containers. cel-go's own containers take elements that cannot be compared as equal; those with a schema fail.
    pub(super) fn equals_as_element(&self, other: &Value<'_>, has_schema: bool) -> Result<bool, Error> {
        self.equals(other).or_else(|error| if has_schema || error.is_abort() { Err(error) } else { Ok(true) })
    }

    /// The order that `<` and `>` use.
    pub fn compare(&self, other: &Value<'_>) -> Result<Ordering, Error> {
        let bytes = |a: &[u8], b: &[u8]| meter::scan(a.len().min(b.len())).map(|()| a.cmp(b));
        match (self, other) {
            (Value::Int(a), Value::Int(b)) | (Value::Duration(a), Value::Duration(b)) => Ok(a.cmp(b)),
            (Value::Bool(a), Value::Bool(b)) => Ok(a.cmp(b)),
            (Value::String(a), Value::String(b)) => bytes(a.as_bytes(), b.as_bytes()),
            (Value::Bytes(a), Value::Bytes(b)) => bytes(a, b),
            (Value::Timestamp(a), Value::Timestamp(b)) => Ok(a.unix_nanos().cmp(&b.unix_nanos())),
            _ => match compare_numbers(self, other) {
                Some(Some(order)) => Ok(order),
                None if !matches!(self, Value::Double(number) if number.is_nan()) => Err(Error::no_such_overload()),
                _ => Err(Error::new("NaN values cannot be ordered")),
            },
        }
    }
}

#[inline]
fn bytes_equal(a: &[u8], b: &[u8]) -> Result<bool, Error> {
    if a.len() == b.len() { meter::scan(a.len()).map(|()| a == b) } else { Ok(false) }
}

/// `None` unless both are numbers, and `Some(None)` if one is NaN.
fn compare_numbers(a: &Value<'_>, b: &Value<'_>) -> Option<Option<Ordering>> {
    let integer = |value: &Value<'_>| match value {
        Value::Int(number) => Some(i128::from(*number)),
        Value::Uint(number) => Some(i128::from(*number)),
        _ => None,
    };
    if let (Some(a), Some(b)) = (integer(a), integer(b)) {
        return Some(Some(a.cmp(&b)));
    }
    let double =
        |value: &Value<'_>| if let Value::Double(number) = value { Some(*number) } else { integer(value).map(|number| number as f64) };
    Some(double(a)?.partial_cmp(&double(b)?))
}
