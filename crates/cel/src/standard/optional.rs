//! Optional values: `optional.of(x)`, `a[?k]`, `orValue` and the like.

use cel::common::ast::operators::{INDEX, OPT_INDEX};

use super::{A, B, built_in};
use crate::{Error, Overload, Type, Value};

/// Go's zero time: the start of the year 1.
const ZERO_TIME_SECONDS: i64 = -62_135_596_800;

pub(super) fn overloads() -> Vec<Overload> {
    let (optional, list, map) = (|| Type::optional(A), || Type::list(A), || Type::map(B, A));
    vec![
        Overload::global("optional.of", [A], optional(), |args| Ok(Value::some(args[0].clone()))),
        Overload::global("optional.ofNonZeroValue", [A], optional(), |args| {
            Ok(Value::optional((!is_zero(&args[0])).then(|| args[0].clone())))
        }),
        Overload::global("optional.none", [], optional(), |_| Ok(Value::Optional(None))),
        Overload::member("hasValue", [optional()], Type::Bool, |args| Ok(matches!(args[0], Value::Optional(Some(_))).into())),
        Overload::member("value", [optional()], A, |args| match &args[0] {
            Value::Optional(Some(inner)) => Ok(Value::clone(inner)),
            _ => Err(Error::new("optional.none() dereference")),
        }),
        Overload { is_member: true, ..built_in("or", [optional(), optional()], optional()) },
        Overload { is_member: true, ..built_in("orValue", [optional(), A], A) },
        built_in(OPT_INDEX, [list(), Type::Int], optional()),
        built_in(OPT_INDEX, [Type::optional(list()), Type::Int], optional()),
        built_in(OPT_INDEX, [map(), B], optional()),
        built_in(OPT_INDEX, [Type::optional(map()), B], optional()),
        built_in(INDEX, [Type::optional(list()), Type::Int], optional()),
        built_in(INDEX, [Type::optional(map()), B], optional()),
        Overload::member("first", [list()], optional(), |args| Ok(Value::optional(args[0].as_list()?.iter().next().transpose()?))),
        Overload::member("last", [list()], optional(), |args| Ok(Value::optional(args[0].as_list()?.iter().next_back().transpose()?))),
        Overload::global("optional.unwrap", [Type::list(optional())], list(), unwrap_all),
        Overload::member("unwrapOpt", [Type::list(optional())], list(), unwrap_all),
    ]
}

fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Bool(false) | Value::Int(0) | Value::Uint(0) | Value::Double(0.0) | Value::Duration(0) => true,
        Value::String(text) => text.is_empty(),
        Value::Bytes(bytes) => bytes.is_empty(),
        Value::Timestamp(time) => time.seconds == ZERO_TIME_SECONDS && time.nanos == 0,
        // Kubernetes' lists and maps with a schema are never zero.
        Value::List(list) => list.is_empty() && !list.has_schema(),
        Value::Map(map) => map.is_empty() && !map.has_schema(),
        Value::Object(object) => object.fields.is_empty(),
        _ => false,
    }
}

fn unwrap_all<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let mut values = Vec::new();
    for item in args[0].as_list()?.iter() {
        match item? {
            Value::Optional(inner) => values.extend(inner.as_deref().cloned()),
            other => return Err(Error::new(format!("value {other} is not optional"))),
        }
    }
    Ok(values.into())
}
