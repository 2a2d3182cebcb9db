//! The cost formulas that several libraries share, and the checks that a call makes before it does much work.

use crate::estimate::{LIST_COST, TRAVERSAL_COST, scale};
use crate::{CallEstimate, CallSite, Error, Estimate, MAX_VALUE_BYTES, Operand, Overload, PER_CALL_LIMIT, Type, Value, meter};

/// A pattern is taken to have one state for every four characters.
pub(super) const PATTERN_COST: f64 = 0.25;
/// The cost of a call that creates a list, apart from its items.
const NEW_LIST: u64 = LIST_COST + 1;

/// The estimate of a call whose result has no known size.
pub(super) fn costing(cost: Estimate) -> Option<CallEstimate> {
    Some(CallEstimate { cost, result_size: None })
}

/// The estimate of a call whose result has the given size.
pub(super) fn producing(size: Estimate, cost: Estimate) -> Option<CallEstimate> {
    Some(CallEstimate { cost, result_size: Some(size) })
}

/// The size of the receiver, or else of the first argument.
pub(super) fn first_size(call: &CallSite<'_>) -> Option<Estimate> {
    call.target.as_ref().or(call.args.first()).map(Operand::size)
}

/// The run-time cost of reading the first argument once.
pub(super) fn one_pass(args: &[Value<'_>], _: Option<&Value<'_>>) -> u64 {
    scale(args[0].size(), TRAVERSAL_COST)
}

/// The run-time cost of reading the first argument twice.
pub(super) fn two_passes(args: &[Value<'_>], _: Option<&Value<'_>>) -> u64 {
    scale(args[0].size(), 2.0 * TRAVERSAL_COST)
}

/// Sets the costs of a call that parses its first argument.
pub(super) fn parses_argument(overload: Overload) -> Overload {
    overload.estimate(|call| costing(first_size(call)?.scale(TRAVERSAL_COST))).cost(one_pass)
}

/// Sets the costs of a call whose result counts as large as its first argument.
pub(super) fn copies_argument(overload: Overload) -> Overload {
    overload.estimate(|call| first_size(call).and_then(|size| producing(size, size.scale(TRAVERSAL_COST)))).cost(one_pass)
}

/// Sets the costs of a call that visits everything in its receiver, a list or a string.
pub(super) fn traverses_receiver(overload: Overload) -> Overload {
    let estimate = |call: &CallSite<'_>| {
        let target = call.target.as_ref()?;
        let Some(item) = target.items() else { return costing(target.size().scale(TRAVERSAL_COST)) };
        let content =
            if matches!(item.ty(), Type::String | Type::Bytes) { item.size().scale(TRAVERSAL_COST) } else { Estimate::exactly(0) };
        costing(target.size() * (content + Estimate::exactly(1)))
    };
    overload.estimate(estimate).cost(|args, _| traversal_cost(&args[0]).unwrap_or(PER_CALL_LIMIT + 1))
}

/// Fails if the value is too large to traverse. Short strings are free, so the cost itself is no bound.
fn traversal_cost(value: &Value<'_>) -> Result<u64, Error> {
    let member = |member: Result<Value<'_>, Error>| member.map_or_else(|_| meter::spend(0).map(|()| 1), |member| traversal_cost(&member));
    match value {
        Value::String(text) => Ok(text.len() as u64 / 10),
        Value::Bytes(bytes) => Ok(bytes.len() as u64 / 10),
        Value::List(list) => list.iter().map(member).sum(),
        Value::Map(map) => map.iter().map(|(key, value)| Ok(traversal_cost(&key)? + member(value)?)).sum(),
        _ => Ok(1),
    }
}

/// The run-time cost of searching `text` with a regular expression of the given length.
pub(super) fn search_cost(text: &Value<'_>, pattern_size: u64) -> u64 {
    scale(text.size() + 1, TRAVERSAL_COST).saturating_mul(scale(pattern_size, PATTERN_COST))
}

/// The estimate of a call that creates a list of `size` items at `factor` each.
pub(super) fn new_list_estimate(size: Estimate, factor: f64) -> Option<CallEstimate> {
    producing(size, size.scale(factor) + Estimate::exactly(NEW_LIST))
}

/// The run-time cost of a call that creates a list of `size` items at `factor` each.
pub(super) fn new_list_cost(size: u64, factor: f64) -> u64 {
    ((size as f64 * factor) as u64).saturating_add(NEW_LIST)
}

/// Refuses a call that would cost more than a whole expression may.
pub(super) fn check_cost(cost: u64) -> Result<(), Error> {
    if cost > PER_CALL_LIMIT { Err(Error::cost_limit()) } else { Ok(()) }
}

/// Refuses to build a string of this length if it is too large.
pub(super) fn check_bytes(bytes: usize) -> Result<(), Error> {
    if bytes > MAX_VALUE_BYTES { Err(Error::memory_limit()) } else { Ok(()) }
}

/// Appends to a result within the limits. The work counts at once, since the call may still fail with an error that `||` absorbs.
pub(super) fn append(result: &mut String, text: &str) -> Result<(), Error> {
    check_bytes(result.len() + text.len())?;
    meter::scan(text.len()).map(|()| result.push_str(text))
}

/// Refuses to build a list of this length if it is too large.
pub(super) fn check_items(items: usize) -> Result<(), Error> {
    check_bytes(items.saturating_mul(size_of::<Value<'_>>()))
}
