//! `find` and `findAll`, and the limits on every search in an expression.

use super::cost::{self, PATTERN_COST, check_items, producing};
use super::{count_limit, string_argument};
use crate::estimate::TRAVERSAL_COST;
use crate::regex::{compiled_bytes, find_each, is_cached, is_match};
use crate::{CallSite, Error, Estimate, EstimateFn, Overload, Run, Type, Value, meter};

/// Parsing a pattern takes about a hundred times its length in memory.
const MAX_PATTERN_BYTES: usize = 100_000;
/// The size of a compiled pattern that is built in one step.
const COMPILED_BYTES_PER_STEP: usize = 2;
/// A search takes a step for this much of the product of the lengths of its text and its pattern.
const MATCHED_BYTES_PER_STEP: usize = 16;
/// Each match can take a scan of the remaining text. That is rare, so it is charged at a discount.
const RESCANNED_BYTES_PER_STEP: usize = 64;

pub(super) fn overloads() -> Vec<Overload> {
    use Type::{Int, String as Text};
    let search = |name, params: &[Type], result, run: Run| {
        with_search_costs(Overload::member(name, params, result, run), |call| {
            producing(Estimate::new(0, cost::first_size(call)?.max), search_estimate(call)?)
        })
    };
    vec![
        search("find", &[Text, Text], Text, |args| Ok(find(args, 1)?.pop().unwrap_or_else(|| "".into()))),
        search("findAll", &[Text, Text], Type::list(Text), |args| Ok(find(args, usize::MAX)?.into())),
        search("findAll", &[Text, Text, Int], Type::list(Text), |args| Ok(find(args, count_limit(args, 2)?)?.into())),
    ]
}

/// Completes an overload whose arguments are a text and a pattern.
pub(crate) fn with_search_costs(overload: Overload, estimate: EstimateFn) -> Overload {
    overload.check_constants(check_constant).estimate(estimate).cost(|args, _| cost::search_cost(&args[0], args[1].size()))
}

pub(crate) fn search_estimate(call: &CallSite<'_>) -> Option<Estimate> {
    let (text, pattern) = (call.target.as_ref()?.size(), call.args.first()?.size());
    Some((text + Estimate::exactly(1)).scale(TRAVERSAL_COST) * pattern.scale(PATTERN_COST))
}

/// Counts the work of a search before it starts, including that of compiling the pattern, which has no cost.
pub(crate) fn admit(text: &str, pattern: &str) -> Result<(), Error> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(Error::new(format!("error parsing regexp: expression too large: the limit is {MAX_PATTERN_BYTES} bytes")));
    }
    meter::spend((text.len() * pattern.len() / MATCHED_BYTES_PER_STEP) as u64)?;
    if is_cached(pattern) { Ok(()) } else { meter::spend((compiled_bytes(pattern) / COMPILED_BYTES_PER_STEP) as u64) }
}

/// Refuses a program with an invalid constant pattern.
pub(crate) fn check_constant(constants: &[Option<&Value<'_>>]) -> Result<(), String> {
    if let Some(Value::String(pattern)) = constants[1] { compile_constant(pattern) } else { Ok(()) }
}

/// Compiles a constant pattern into the cache. All patterns of an expression share its allowance of work, whether they were cached or not.
pub(crate) fn compile_constant(pattern: &str) -> Result<(), String> {
    let within_allowance = meter::spend(0).and_then(|()| meter::scan(compiled_bytes(pattern)));
    within_allowance.map_err(|_| "the regular expressions are too large: simplify them")?;
    is_match(pattern, "").map(|_| ())
}

/// The first `limit` matches.
fn find<'a>(args: &[Value<'a>], limit: usize) -> Result<Vec<Value<'a>>, Error> {
    let (text, pattern) = (string_argument(&args[0])?, args[1].as_str()?);
    admit(text, pattern)?;
    let (mut found, mut within_limits) = (Vec::new(), Ok(()));
    let search = find_each(pattern, text, |range| {
        within_limits = check_items(found.len()).and_then(|()| meter::spend(((text.len() - range.end) / RESCANNED_BYTES_PER_STEP) as u64));
        found.push(text.slice(range).into());
        within_limits.is_ok() && found.len() < limit
    });
    search.map_err(|problem| Error::new(format!("Illegal regex: {problem}")))?;
    found.truncate(limit);
    within_limits.map(|()| found)
}
