//! The list functions that compare order: `isSorted`, `min`, `max`, `sort`, and the function behind the `sortBy` macro.

use std::cmp::Ordering;
use std::mem::discriminant;

use super::cost::{self, new_list_estimate};
use super::lists::pairwise_cost;
use crate::estimate::TRAVERSAL_COST;
use crate::{CallSite, Error, EstimateFn, Overload, Type, Value, meter};

pub(super) fn overloads() -> Vec<Overload> {
    let types = [Type::Int, Type::Uint, Type::Double, Type::Bool, Type::Duration, Type::Timestamp, Type::String, Type::Bytes];
    let for_type = |ty: Type| {
        let (list, any_list) = (|| Type::list(ty.clone()), || Type::list(Type::Param("T")));
        let estimate: EstimateFn = match ty {
            Type::String | Type::Bytes => |call| estimate_sort(call, 2.0 + TRAVERSAL_COST),
            _ => |call| estimate_sort(call, 2.0),
        };
        let sorts = |overload: Overload| overload.estimate(estimate).cost_if_resolved(|args, _| pairwise_cost(&args[args.len() - 1]));
        [
            cost::traverses_receiver(Overload::member("isSorted", [list()], Type::Bool, is_sorted)),
            cost::traverses_receiver(Overload::member("min", [list()], ty.clone(), |args| extreme("min", Ordering::Less, &args[0]))),
            cost::traverses_receiver(Overload::member("max", [list()], ty.clone(), |args| extreme("max", Ordering::Greater, &args[0]))),
            sorts(Overload::member("sort", [list()], list(), |args| sort_by_keys(&args[0], &args[0]))),
            sorts(Overload::member("@sortByAssociatedKeys", [any_list(), list()], any_list(), |args| sort_by_keys(&args[0], &args[1]))),
        ]
    };
    types.into_iter().flat_map(for_type).collect()
}

fn estimate_sort(call: &CallSite<'_>, factor: f64) -> Option<crate::CallEstimate> {
    let keys = call.args.first().or(call.target.as_ref())?.size();
    new_list_estimate(keys * keys, factor)
}

fn is_ordered_type(value: &Value<'_>) -> bool {
    use Value::{Bool, Bytes, Double, Duration, Int, String, Timestamp, Uint};
    matches!(value, Int(_) | Uint(_) | Double(_) | Bool(_) | Duration(_) | Timestamp(_) | String(_) | Bytes(_))
}

/// The items of a list, each of which must be of an ordered type.
fn ordered_items<'a>(list: &Value<'a>) -> Result<Vec<Value<'a>>, Error> {
    Some(list.as_list()?.to_vec()?).filter(|items| items.iter().all(is_ordered_type)).ok_or_else(Error::no_such_overload)
}

/// Like upstream, this passes over neighbours that cannot be compared.
fn is_sorted<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(ordered_items(&args[0])?.is_sorted_by(|a, b| !a.compare(b).is_ok_and(Ordering::is_gt)).into())
}

fn extreme<'a>(name: &str, wanted: Ordering, list: &Value<'a>) -> Result<Value<'a>, Error> {
    let better = |best: Value<'a>, item: Value<'a>| if item.compare(&best).is_ok_and(|order| order == wanted) { item } else { best };
    ordered_items(list)?.into_iter().reduce(better).ok_or_else(|| Error::new(format!("{name} called on empty list")))
}

fn sort_by_keys<'a>(list: &Value<'a>, keys: &Value<'a>) -> Result<Value<'a>, Error> {
    let mut pairs: Vec<_> = keys.as_list()?.to_vec()?.into_iter().zip(list.as_list()?.to_vec()?).collect();
    let Some((first, _)) = pairs.first() else { return Ok(list.clone()) };
    if !is_ordered_type(first) {
        return Err(Error::new("list elements must be comparable"));
    }
    if pairs.iter().any(|(key, _)| discriminant(key) != discriminant(first)) {
        return Err(Error::new("list elements must have the same type"));
    }
    // Sorting an untyped list costs 1 upstream, so the cost limit does not bound it.
    let work_per_round: u64 = pairs.iter().map(|(key, _)| 1 + key.size() / 64).sum();
    meter::spend(work_per_round.saturating_mul(u64::from(pairs.len().ilog2())))?;
    // NaN goes last, because the sort requires a total order.
    let is_nan = |key: &Value<'_>| matches!(key, Value::Double(number) if number.is_nan());
    pairs.sort_by(|(a, _), (b, _)| is_nan(a).cmp(&is_nan(b)).then_with(|| a.compare(b).unwrap_or(Ordering::Equal)));
    Ok(pairs.into_iter().map(|(_, item)| item).collect())
}
