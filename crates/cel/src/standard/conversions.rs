//! Conversions between types, such as `int("7")`.

use super::{A, traversal_cost, validate_literal};
use crate::Type::{Bool, Bytes, Double, Duration, Dyn, Int, String, Timestamp, Uint};
use crate::estimate::TRAVERSAL_COST;
use crate::overload::Run;
use crate::{CallEstimate, Error, Estimate, Overload, Type, Value, time};

const TWO_TO_THE_63: f64 = (1u64 << 63) as f64;

pub(super) fn overloads() -> Vec<Overload> {
    let to_string: Run = |args| args[0].to_cel_string().map(Value::String);
    let mut overloads = vec![
        Overload::global("type", [A], Type::type_of(A), |args| Ok(Value::Type(args[0].type_name().to_owned().into()))),
        Overload::global("dyn", [A], Dyn, |args| Ok(args[0].clone())),
        Overload::global("bytes", [Bytes], Bytes, |args| Ok(args[0].clone())),
        Overload::global("bytes", [String], Bytes, |args| Ok(Value::Bytes(args[0].as_str()?.as_bytes().into())))
            .cost_if_resolved(traversal_cost)
            .estimate(|site| traversal(site.args[0].size(), |size| Estimate::new(size.min, size.max.wrapping_mul(4)))),
        Overload::global("string", [String], String, to_string),
        Overload::global("string", [Bool], String, to_string),
        Overload::global("string", [Bytes], String, to_string)
            .cost_if_resolved(traversal_cost)
            .estimate(|site| traversal(site.args[0].size(), |size| Estimate::new(size.min / 4, size.max))),
    ];
    overloads.extend([Double, Duration, Int, Timestamp, Uint].map(|from| Overload::global("string", [from], String, to_string)));
    overloads.extend([Bool, String].map(|from| Overload::global("bool", [from], Bool, to_bool)));
    overloads.extend([Double, Int, String, Uint].map(|from| Overload::global("double", [from], Double, to_double)));
    overloads.extend([Int, Double, Duration, String, Timestamp, Uint].map(|from| Overload::global("int", [from], Int, to_int)));
    overloads.extend([Uint, Double, Int, String].map(|from| Overload::global("uint", [from], Uint, to_uint)));
    overloads.extend([Duration, Int, String].map(|from| {
        Overload::global("duration", [from], Duration, to_duration)
            .validate(|call| validate_literal(call, |value| to_duration(std::slice::from_ref(value)).is_ok()))
    }));
    overloads.extend([Timestamp, Int, String].map(|from| {
        Overload::global("timestamp", [from], Timestamp, to_timestamp)
            .validate(|call| validate_literal(call, |value| to_timestamp(std::slice::from_ref(value)).is_ok()))
    }));
    overloads
}

fn traversal(size: Estimate, result_size: fn(Estimate) -> Estimate) -> Option<CallEstimate> {
    Some(CallEstimate { cost: size.scale(TRAVERSAL_COST), result_size: Some(result_size(size)) })
}

fn to_bool<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        Value::Bool(value) => Ok(Value::Bool(*value)),
        Value::String(text) if matches!(&**text, "1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(Value::Bool(true)),
        Value::String(text) if matches!(&**text, "0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(Value::Bool(false)),
        other => Err(other.conversion_error("bool")),
    }
}

fn to_double<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let number = match &args[0] {
        Value::Double(number) => Some(*number),
        Value::Int(number) => Some(*number as f64),
        Value::Uint(number) => Some(*number as f64),
        // Rust reads digits that are out of range as infinity, and takes a sign before NaN. Go refuses both.
        Value::String(text) => text.parse().ok().filter(|number: &f64| match number {
            _ if number.is_nan() => text.eq_ignore_ascii_case("nan"),
            _ => number.is_finite() || !text.contains(|c: char| c.is_ascii_digit()),
        }),
        _ => None,
    };
    number.map(Value::Double).ok_or_else(|| args[0].conversion_error("double"))
}

fn to_int<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let number = match &args[0] {
        Value::Int(number) | Value::Duration(number) => Some(*number),
        Value::Uint(number) => i64::try_from(*number).ok(),
        Value::Double(number) => (number.abs() < TWO_TO_THE_63).then_some(*number as i64),
        Value::Timestamp(time) => Some(time.seconds),
        other => Some(other.as_str()?.parse().map_err(|_| other.conversion_error("int"))?),
    };
    number.map(Value::Int).ok_or_else(|| Error::new("integer overflow"))
}

fn to_uint<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let number = match &args[0] {
        Value::Uint(number) => Some(*number),
        Value::Int(number) => u64::try_from(*number).ok(),
        Value::Double(number) => (0.0..2.0 * TWO_TO_THE_63).contains(number).then_some(*number as u64),
        other => {
            let text = other.as_str()?;
            Some(text.parse().ok().filter(|_| !text.starts_with('+')).ok_or_else(|| other.conversion_error("uint"))?)
        }
    };
    number.map(Value::Uint).ok_or_else(|| Error::new("unsigned integer overflow"))
}

fn to_duration<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let nanos = match &args[0] {
        Value::Duration(nanos) => Some(*nanos),
        Value::String(text) => time::parse_duration(text),
        _ => None,
    };
    nanos.map(Value::Duration).ok_or_else(|| args[0].conversion_error(Duration.runtime_name()))
}

fn to_timestamp<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let time = match &args[0] {
        Value::Timestamp(_) => return Ok(args[0].clone()),
        Value::Int(seconds) => Some(crate::Timestamp { seconds: *seconds, nanos: 0, offset_seconds: 0 }),
        other => time::parse_rfc3339(other.as_str()?),
    };
    time.ok_or_else(|| args[0].conversion_error(Timestamp.runtime_name()))?.in_range().map(Value::Timestamp)
}
