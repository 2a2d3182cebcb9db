//! Arithmetic, comparisons, `in` and `size`.

use std::cmp::Ordering;

use cel::common::ast::operators as op;

use super::equality::{comparison_cost, estimate_comparison, estimate_equals};
use super::{A, B, built_in, estimated, unsupported};
use crate::Type::{Bool, Bytes, Double, Duration, Int, String, Timestamp, Uint};
use crate::ast::{MAP_INSERT, NOT_STRICTLY_FALSE};
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::overload::Run;
use crate::{CallEstimate, CallSite, Error, Estimate, MAX_VALUE_BYTES, Overload, Type, Value};

/// The order is cel-go's: the first overload that fits an operand of unknown type decides that type.
pub(super) fn overloads() -> Vec<Overload> {
    let (list, map) = (|| Type::list(A), || Type::map(A, B));
    let binary = |function, left, right, result, run: Run| Overload::global(function, [left, right], result, run).unguarded();
    let closed = |function, ty: Type, run| binary(function, ty.clone(), ty.clone(), ty, run);
    let concatenation = |ty| closed(op::ADD, ty, add).estimate(estimate_concatenation).cost_if_resolved(concatenation_cost);
    let mut overloads = vec![
        built_in(op::CONDITIONAL, [Bool, A, A], A),
        built_in(op::LOGICAL_AND, [Bool, Bool], Bool),
        built_in(op::LOGICAL_OR, [Bool, Bool], Bool),
        built_in(op::LOGICAL_NOT, [Bool], Bool),
        built_in(NOT_STRICTLY_FALSE, [Bool], Bool),
        built_in(op::EQUALS, [A, A], Bool).estimate(estimate_equals),
        built_in(op::NOT_EQUALS, [A, A], Bool).estimate(estimate_comparison),
        built_in(op::INDEX, [list(), Int], A),
        built_in(op::INDEX, [map(), A], B),
        built_in(MAP_INSERT, [map(), A, B], map()),
        built_in(MAP_INSERT, [map(), map()], map()),
        concatenation(Bytes),
        closed(op::ADD, Double, add),
        closed(op::ADD, Duration, add),
        binary(op::ADD, Duration, Timestamp, Timestamp, add),
        binary(op::ADD, Timestamp, Duration, Timestamp, add),
        closed(op::ADD, Int, add),
        closed(op::ADD, list(), add).estimate(|site| Some(CallEstimate { cost: Estimate::exactly(1), ..estimate_concatenation(site)? })),
        concatenation(String),
        closed(op::ADD, Uint, add),
        closed(op::SUBSTRACT, Double, subtract),
        closed(op::SUBSTRACT, Duration, subtract),
        closed(op::SUBSTRACT, Int, subtract),
        binary(op::SUBSTRACT, Timestamp, Duration, Timestamp, subtract),
        binary(op::SUBSTRACT, Timestamp, Timestamp, Duration, subtract),
        closed(op::SUBSTRACT, Uint, subtract),
        binary(op::IN, A, list(), Bool, contains)
            .estimate(|site| estimated(site.args[1].size().scale(1.0)))
            .cost_if_resolved(|args, _| args[1].size()),
        binary(op::IN, A, map(), Bool, contains),
    ];
    overloads.extend([Double, Int, Uint].map(|ty| closed(op::MULTIPLY, ty, multiply)));
    overloads.extend([Double, Int, Uint].map(|ty| closed(op::DIVIDE, ty, divide)));
    overloads.extend([Int, Uint].map(|ty| closed(op::MODULO, ty, modulo)));
    overloads.extend([Double, Int].map(|ty| Overload::global(op::NEGATE, [ty.clone()], ty, negate).unguarded()));
    for ty in [Bytes, list(), map(), String] {
        overloads
            .extend([Overload::global("size", [ty.clone()], Int, size).unguarded(), Overload::member("size", [ty], Int, size).unguarded()]);
    }
    let comparisons: [(&str, Run); 4] = [
        (op::LESS, |args| compare(op::LESS, args, Ordering::is_lt)),
        (op::LESS_EQUALS, |args| compare(op::LESS_EQUALS, args, Ordering::is_le)),
        (op::GREATER, |args| compare(op::GREATER, args, Ordering::is_gt)),
        (op::GREATER_EQUALS, |args| compare(op::GREATER_EQUALS, args, Ordering::is_ge)),
    ];
    for (function, run) in comparisons {
        let same = |ty: Type| binary(function, ty.clone(), ty, Bool, run);
        overloads.push(same(Bool));
        for [first, second, third] in [[Int, Double, Uint], [Uint, Double, Int], [Double, Int, Uint]] {
            overloads.extend([first.clone(), second, third].map(|right| binary(function, first.clone(), right, Bool, run)));
        }
        overloads.extend(
            [String, Bytes]
                .map(|ty| same(ty).estimate(estimate_comparison).cost_if_resolved(|args, _| comparison_cost(&args[0], &args[1]))),
        );
        overloads.extend([Timestamp, Duration].map(same));
    }
    overloads
}

fn estimate_concatenation(site: &CallSite<'_>) -> Option<CallEstimate> {
    let size = site.args[0].size() + site.args[1].size();
    Some(CallEstimate { cost: size.scale(TRAVERSAL_COST), result_size: Some(size) })
}

fn concatenation_cost(args: &[Value<'_>], _result: Option<&Value<'_>>) -> u64 {
    scale(args[0].size() + args[1].size(), TRAVERSAL_COST)
}

fn signed(result: Option<i64>) -> Result<i64, Error> {
    result.ok_or_else(|| Error::new("integer overflow"))
}

fn unsigned<'a>(result: Option<u64>) -> Result<Value<'a>, Error> {
    result.map(Value::Uint).ok_or_else(|| Error::new("unsigned integer overflow"))
}

/// The error for operands that do not go together. Numbers have every operator but `%`.
fn mismatch(function: &str, args: &[Value<'_>]) -> Error {
    match (&args[0], function) {
        (Value::Double(_), op::MODULO) => unsupported(function, &args[0]),
        (Value::Int(_) | Value::Uint(_) | Value::Double(_), _) | (Value::Bytes(_) | Value::List(_), op::ADD) => Error::no_such_overload(),
        (other, _) => unsupported(function, other),
    }
}

fn add<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let fits = |bytes: usize| if bytes > MAX_VALUE_BYTES { Err(Error::memory_limit()) } else { Ok(()) };
    match args {
        [Value::Int(a), Value::Int(b)] => signed(a.checked_add(*b)).map(Value::Int),
        [Value::Uint(a), Value::Uint(b)] => unsigned(a.checked_add(*b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a + b)),
        [Value::String(a), Value::String(b)] => fits(a.len() + b.len()).map(|()| [&**a, &**b].concat().into()),
        [Value::Bytes(a), Value::Bytes(b)] => fits(a.len() + b.len()).map(|()| Value::Bytes([&**a, &**b].concat().into())),
        [Value::List(a), Value::List(b)] => a.concat(b).map(Value::List),
        [Value::Duration(a), Value::Duration(b)] => signed(a.checked_add(*b)).map(Value::Duration),
        [Value::Timestamp(time), Value::Duration(nanos)] | [Value::Duration(nanos), Value::Timestamp(time)] => {
            time.plus_nanos(i128::from(*nanos)).map(Value::Timestamp)
        }
        _ => Err(mismatch(op::ADD, args)),
    }
}

fn subtract<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match args {
        [Value::Int(a), Value::Int(b)] => signed(a.checked_sub(*b)).map(Value::Int),
        [Value::Uint(a), Value::Uint(b)] => unsigned(a.checked_sub(*b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a - b)),
        [Value::Duration(a), Value::Duration(b)] => signed(a.checked_sub(*b)).map(Value::Duration),
        [Value::Timestamp(time), Value::Duration(nanos)] => time.plus_nanos(signed(nanos.checked_neg())?.into()).map(Value::Timestamp),
        [Value::Timestamp(a), Value::Timestamp(b)] => signed((a.unix_nanos() - b.unix_nanos()).try_into().ok()).map(Value::Duration),
        _ => Err(mismatch(op::SUBSTRACT, args)),
    }
}

fn multiply<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match args {
        [Value::Int(a), Value::Int(b)] => signed(a.checked_mul(*b)).map(Value::Int),
        [Value::Uint(a), Value::Uint(b)] => unsigned(a.checked_mul(*b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a * b)),
        _ => Err(mismatch(op::MULTIPLY, args)),
    }
}

fn divide<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => Err(Error::new("division by zero")),
        [Value::Int(a), Value::Int(b)] => signed(a.checked_div(*b)).map(Value::Int),
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(a / b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a / b)),
        _ => Err(mismatch(op::DIVIDE, args)),
    }
}

fn modulo<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => Err(Error::new("modulus by zero")),
        [Value::Int(a), Value::Int(b)] => signed(a.checked_rem(*b)).map(Value::Int),
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(a % b)),
        _ => Err(mismatch(op::MODULO, args)),
    }
}

fn negate<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        Value::Int(number) => signed(number.checked_neg()).map(Value::Int),
        Value::Double(number) => Ok(Value::Double(-number)),
        Value::Duration(nanos) => signed(nanos.checked_neg()).map(Value::Duration),
        Value::Bool(_) => Err(Error::no_such_overload()),
        other => Err(unsupported(op::NEGATE, other)),
    }
}

#[inline]
fn compare<'a>(function: &str, args: &[Value<'a>], holds: fn(Ordering) -> bool) -> Result<Value<'a>, Error> {
    match args[0].compare(&args[1]) {
        Ok(order) => Ok(Value::Bool(holds(order))),
        Err(error) if matches!(args[0], Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Bytes(_)) => Err(error),
        Err(_) => Err(unsupported(function, &args[0])),
    }
}

fn contains<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[1] {
        Value::List(list) => list.contains(&args[0]).map(Value::Bool),
        Value::Map(map) => Ok(Value::Bool(map.get(&args[0])?.is_some())),
        _ => Err(Error::no_such_overload()),
    }
}

fn size<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        sized @ (Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_)) => Ok(Value::Int(sized.size() as i64)),
        other => Err(unsupported("size", other)),
    }
}
