//! The function libraries that Kubernetes adds to standard CEL: its own, and cel-go's extensions for strings, sets and lists.
//!
//! Each overload has upstream's cost estimate and run-time cost. A call is charged after it returns, so one whose work or result can be far
//! larger than its arguments checks the limits first.

pub mod authz;
mod cost;
mod format;
mod lists;
mod named_formats;
mod net;
pub(crate) mod quantity;
pub(crate) mod regex;
pub(crate) mod semver;
mod sets;
mod sorting;
mod strings;
#[cfg(test)]
mod tests;
mod url;

use std::cmp::Ordering;

use crate::{Error, Opaque, Overload, Type, Value};

/// The types that an expression can name, as in `type(x) == net.IP`.
pub(crate) const TYPE_NAMES: &[&str] = &[net::IP_TYPE, net::CIDR_TYPE];

/// The overloads of every environment. Where names are shared, the order is upstream's.
pub(crate) fn overloads() -> Vec<Overload> {
    let libraries = [
        url::overloads,
        regex::overloads,
        lists::overloads,
        sorting::overloads,
        authz::overloads,
        quantity::overloads,
        strings::overloads,
        format::overloads,
        sets::overloads,
        net::overloads,
        named_formats::overloads,
        semver::overloads,
    ];
    libraries.into_iter().flat_map(|library| library()).collect()
}

/// The overloads that only mutating admission policies have.
pub(crate) fn mutation_overloads() -> Vec<Overload> {
    let escape = Overload::global("jsonpatch.escapeKey", [Type::String], Type::String, |args| {
        Ok(args[0].as_str()?.replace('~', "~0").replace('/', "~1").into())
    });
    vec![cost::copies_argument(escape)]
}

/// The comparison functions of an ordered type.
fn comparisons<T: Opaque + Ord>(ty: &Type) -> [Overload; 3] {
    fn compare<T: Opaque + Ord>(args: &[Value<'_>]) -> Result<Ordering, Error> {
        Ok(args[0].downcast::<T>()?.cmp(args[1].downcast::<T>()?))
    }
    let pair = || [ty.clone(), ty.clone()];
    [
        Overload::member("isGreaterThan", pair(), Type::Bool, |args| Ok(compare::<T>(args)?.is_gt().into())),
        Overload::member("isLessThan", pair(), Type::Bool, |args| Ok(compare::<T>(args)?.is_lt().into())),
        Overload::member("compareTo", pair(), Type::Int, |args| Ok(Value::Int(compare::<T>(args)? as i64))),
    ]
}

/// A position as a value, with -1 for none.
fn index_value<'a>(index: Option<usize>) -> Value<'a> {
    Value::Int(index.and_then(|index| i64::try_from(index).ok()).unwrap_or(-1))
}

/// The optional argument at `position` that limits a number of results. A negative or missing limit means none.
fn count_limit(args: &[Value<'_>], position: usize) -> Result<usize, Error> {
    args.get(position).map_or(Ok(usize::MAX), |limit| Ok(usize::try_from(limit.as_int()?).unwrap_or(usize::MAX)))
}

/// The argument as a string that can be sliced without copying.
fn string_argument<'v, 'a>(value: &'v Value<'a>) -> Result<&'v crate::Str<'a>, Error> {
    if let Value::String(text) = value { Ok(text) } else { Err(Error::no_such_overload()) }
}
