//! cel-go's functions that treat lists as sets.

use super::cost::{check_cost, costing};
use crate::{CallEstimate, CallSite, Error, Estimate, Overload, Run, Type, Value};

pub(super) fn overloads() -> Vec<Overload> {
    let list = || Type::list(Type::Param("T"));
    let function = |name, run: Run| Overload::global(name, [list(), list()], Type::Bool, run);
    vec![
        function("sets.contains", |args| Ok((!has_item(&args[1], &args[0], false)?).into()))
            .estimate(estimate::<1>)
            .cost_if_resolved(cost::<1>),
        function("sets.intersects", |args| Ok(has_item(&args[0], &args[1], true)?.into()))
            .estimate(estimate::<1>)
            .cost_if_resolved(cost::<1>),
        function("sets.equivalent", |args| Ok((!has_item(&args[1], &args[0], false)? && !has_item(&args[0], &args[1], false)?).into()))
            .estimate(estimate::<2>)
            .cost_if_resolved(cost::<2>),
    ]
}

fn estimate<const PASSES: u8>(call: &CallSite<'_>) -> Option<CallEstimate> {
    costing((call.args.first()?.size() * call.args.get(1)?.size()).scale(f64::from(PASSES)) + Estimate::exactly(1))
}

fn cost<const PASSES: u8>(args: &[Value<'_>], _: Option<&Value<'_>>) -> u64 {
    args[0].size().saturating_mul(args[1].size()).saturating_mul(u64::from(PASSES)).saturating_add(1)
}

/// Whether `list` has an item that `other` contains or, if `is_contained` is false, lacks.
fn has_item(list: &Value<'_>, other: &Value<'_>, is_contained: bool) -> Result<bool, Error> {
    check_cost(list.size().saturating_mul(other.size()))?;
    let other = other.as_list()?;
    for item in list.as_list()?.iter() {
        if other.contains(&item?)? == is_contained {
            return Ok(true);
        }
    }
    Ok(false)
}
