//! The list functions of Kubernetes and of cel-go, apart from those that compare order.

use super::cost::{self, check_cost, check_items, new_list_cost, new_list_estimate};
use super::index_value;
use crate::estimate::TRAVERSAL_COST;
use crate::{CallEstimate, CallSite, Error, Estimate, List, Operand, Overload, Run, Type, Value};

pub(super) fn overloads() -> Vec<Overload> {
    let list = || Type::list(Type::Param("T"));
    let sum = |ty: Type, run: Run| cost::traverses_receiver(Overload::member("sum", [Type::list(ty.clone())], ty, run));
    let search =
        |name, run: Run| cost::traverses_receiver(Overload::member(name, [Type::list(Type::Param("A")), Type::Param("A")], Type::Int, run));
    let flatten = |params: &[Type], result| {
        Overload::member("flatten", params, result, flatten).unguarded().estimate(estimate_flatten).cost_if_resolved(|args, _| {
            new_list_cost(args[0].size(), args.get(1).and_then(|depth| depth.as_int().ok()).unwrap_or(1) as f64)
        })
    };
    let by_result = |overload: Overload| overload.cost_if_resolved(|_, result| new_list_cost(result.map_or(1, Value::size), 1.0));
    vec![
        sum(Type::Int, |args| sum_from(Value::Int(0), &args[0])),
        sum(Type::Uint, |args| sum_from(Value::Uint(0), &args[0])),
        sum(Type::Double, |args| sum_from(Value::Double(0.0), &args[0])),
        sum(Type::Duration, |args| sum_from(Value::Duration(0), &args[0])),
        search("indexOf", |args| find_among(args, 0..args[0].as_list()?.len())),
        search("lastIndexOf", |args| find_among(args, (0..args[0].as_list()?.len()).rev())),
        by_result(Overload::member("slice", [list(), Type::Int, Type::Int], list(), slice).estimate(estimate_slice)),
        flatten(&[Type::list(list())], list()),
        flatten(&[Type::list(Type::Dyn), Type::Int], Type::list(Type::Dyn)),
        by_result(Overload::global("lists.range", [Type::Int], Type::list(Type::Int), range))
            .estimate(|call| new_list_estimate(Estimate::exactly(literal_count(call.args.first()?).unwrap_or(u64::MAX)), 1.0)),
        by_result(Overload::member("reverse", [list()], list(), |args| Ok(args[0].as_list()?.to_vec()?.into_iter().rev().collect())))
            .estimate(|call| new_list_estimate(cost::first_size(call)?, 1.0)),
        Overload::member("distinct", [list()], list(), distinct)
            .estimate(|call| cost::first_size(call).and_then(|size| new_list_estimate(size * size, 2.0)))
            .cost_if_resolved(|args, _| pairwise_cost(&args[0])),
    ]
}

/// The cost of comparing each item of a list with each other.
pub(super) fn pairwise_cost(list: &Value<'_>) -> u64 {
    let first = list.as_list().ok().filter(|list| !list.is_empty()).and_then(|list| list.get(0).ok());
    let content = if matches!(first, Some(Value::String(_) | Value::Bytes(_))) { TRAVERSAL_COST } else { 0.0 };
    new_list_cost(list.size().saturating_mul(list.size()), 2.0 + content)
}

/// The value of an integer literal, or zero if it is negative.
fn literal_count(operand: &Operand<'_>) -> Option<u64> {
    Some(u64::try_from(operand.literal()?.as_int().ok()?).unwrap_or(0))
}

/// Whether two values are equal. Values that cannot be compared are not.
fn is_same(a: &Value<'_>, b: &Value<'_>) -> Result<bool, Error> {
    a.equals(b).or_else(|error| if error.is_abort() { Err(error) } else { Ok(false) })
}

fn sum_from<'a>(zero: Value<'a>, list: &Value<'a>) -> Result<Value<'a>, Error> {
    let overflow = || Error::new("integer overflow");
    list.as_list()?.iter().try_fold(zero, |sum, item| match (sum, item?) {
        (Value::Int(a), Value::Int(b)) => a.checked_add(b).map(Value::Int).ok_or_else(overflow),
        (Value::Uint(a), Value::Uint(b)) => a.checked_add(b).map(Value::Uint).ok_or_else(|| Error::new("unsigned integer overflow")),
        (Value::Double(a), Value::Double(b)) => Ok(Value::Double(a + b)),
        (Value::Duration(a), Value::Duration(b)) => a.checked_add(b).map(Value::Duration).ok_or_else(overflow),
        _ => Err(Error::no_such_overload()),
    })
}

fn find_among<'a>(args: &[Value<'a>], indexes: impl Iterator<Item = usize>) -> Result<Value<'a>, Error> {
    let list = args[0].as_list()?;
    for index in indexes {
        if is_same(&list.get(index)?, &args[1])? {
            return Ok(index_value(Some(index)));
        }
    }
    Ok(index_value(None))
}

fn slice<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (list, start, end) = (args[0].as_list()?, args[1].as_int()?, args[2].as_int()?);
    let problem = match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start > end => "start index must be less than or equal to end index".to_owned(),
        (Ok(_), Ok(end)) if end > list.len() => format!("list is length {}", list.len()),
        (Ok(start), Ok(end)) => return (start..end).map(|index| list.get(index)).collect(),
        _ => "negative indexes not supported".to_owned(),
    };
    Err(Error::new(format!("cannot slice({start}, {end}), {problem}")))
}

fn estimate_slice(call: &CallSite<'_>) -> Option<CallEstimate> {
    let start = literal_count(call.args.first()?).unwrap_or(0);
    let end = literal_count(call.args.get(1)?).unwrap_or(cost::first_size(call)?.max);
    new_list_estimate(Estimate::exactly(end.wrapping_sub(start)), 1.0)
}

fn flatten<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    fn append<'a>(list: &List<'a>, depth: u64, flat: &mut Vec<Value<'a>>) -> Result<(), Error> {
        list.iter().try_for_each(|item| match item? {
            Value::List(nested) if depth > 0 => append(&nested, depth - 1, flat),
            item => check_items(flat.len()).map(|()| flat.push(item)),
        })
    }
    let depth = u64::try_from(args.get(1).map_or(Ok(1), Value::as_int)?).map_err(|_| Error::new("level must be non-negative"))?;
    let mut flat = Vec::new();
    append(args[0].as_list()?, depth, &mut flat)?;
    Ok(flat.into())
}

fn estimate_flatten(call: &CallSite<'_>) -> Option<CallEstimate> {
    let depth = call.args.first().map_or(1, |depth| literal_count(depth).unwrap_or(u64::MAX));
    new_list_estimate(cost::first_size(call)?, depth as f64)
}

fn range<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let end = args[0].as_int()?;
    check_cost(u64::try_from(end).unwrap_or(0))?;
    Ok((0..end).map(Value::Int).collect())
}

fn distinct<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    check_cost(pairwise_cost(&args[0]))?;
    let mut kept: Vec<Value<'a>> = Vec::new();
    for item in args[0].as_list()?.iter() {
        let item = item?;
        if !kept.iter().try_fold(false, |seen, earlier| Ok::<_, Error>(seen || is_same(&item, earlier)?))? {
            kept.push(item);
        }
    }
    Ok(kept.into())
}
