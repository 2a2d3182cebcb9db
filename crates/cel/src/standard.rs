//! The operators and functions of CEL itself.

mod calendar;
mod conversions;
pub(crate) mod equality;
mod operators;
mod optional;
pub(crate) mod strings;

use crate::ast::{Expr, ExprKind};
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::{CallEstimate, Error, Estimate, Issue, Overload, Type, Value};

const A: Type = Type::Param("A");
const B: Type = Type::Param("B");

pub(crate) fn overloads() -> Vec<Overload> {
    [operators::overloads(), conversions::overloads(), strings::overloads(), calendar::overloads(), optional::overloads()]
        .into_iter()
        .flatten()
        .collect()
}

/// An operator that only the checker looks up, because the evaluator has a node of its own for it.
fn built_in(function: &'static str, params: impl Into<Vec<Type>>, result: Type) -> Overload {
    Overload::global(function, params, result, |_| Err(Error::no_such_overload()))
}

/// The error for a first operand whose type has no such operation at all.
fn unsupported(function: &str, operand: &Value<'_>) -> Error {
    match operand {
        Value::String(_) | Value::Duration(_) | Value::Timestamp(_) => Error::no_such_overload(),
        _ => Error::new(format!("no such overload: {function}")),
    }
}

/// The cost of one pass over the first argument.
fn traversal_cost(args: &[Value<'_>], _result: Option<&Value<'_>>) -> u64 {
    scale(args[0].size(), TRAVERSAL_COST)
}

fn estimated(cost: Estimate) -> Option<CallEstimate> {
    Some(CallEstimate { cost, result_size: None })
}

/// Refuses a call whose first argument after the receiver is a literal that is not valid.
fn validate_literal(expr: &Expr, is_valid: impl FnOnce(&Value<'_>) -> bool) -> Option<Issue> {
    let ExprKind::Call(call) = &expr.kind else { return None };
    let argument = call.args.get(usize::from(call.member))?;
    (!is_valid(argument.literal()?)).then(|| Issue::new(argument.offset, format!("invalid {} argument", call.function)))
}
