//! `contains`, `startsWith`, `endsWith` and `matches`.

use super::{estimated, traversal_cost, unsupported, validate_literal};
use crate::Type::{Bool, String};
use crate::ast::Expr;
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::overload::{Run, Specialized};
use crate::{Error, Estimate, Issue, Overload, Value, library, meter, regex};

/// A pattern is taken to have one state for every four characters.
const PATTERN_COST: f64 = 0.25;
/// Of the product of the lengths of a text and a pattern.
const MATCHED_BYTES_PER_STEP: u64 = 16;

pub(super) fn overloads() -> Vec<Overload> {
    let test = |function, run: Run| Overload::member(function, [String, String], Bool, run).unguarded();
    let affix =
        |function, run| test(function, run).estimate(|site| estimated(site.args[0].size().scale(TRAVERSAL_COST))).cost(traversal_cost);
    vec![
        affix("startsWith", |args| Ok(args[0].as_str()?.starts_with(args[1].as_str()?).into())),
        affix("endsWith", |args| Ok(args[0].as_str()?.ends_with(args[1].as_str()?).into())),
        test("contains", |args| Ok(args[0].as_str()?.contains(args[1].as_str()?).into()))
            .estimate(|site| estimated(site.target?.size().scale(TRAVERSAL_COST) * site.args[0].size().scale(TRAVERSAL_COST)))
            .cost(|args, _| scale(args[0].size(), TRAVERSAL_COST) * scale(args[1].size(), TRAVERSAL_COST)),
        // cel-go charges only 1 for this form, and validates its first argument as the pattern.
        Overload::global("matches", [String, String], Bool, matches).unguarded().specialize(check_constant).validate(validate_pattern),
        test("matches", matches)
            .specialize(check_constant)
            .validate(validate_pattern)
            .estimate(|site| {
                estimated((site.target?.size() + Estimate::exactly(1)).scale(TRAVERSAL_COST) * site.args[0].size().scale(PATTERN_COST))
            })
            .cost(matching_cost),
    ]
}

fn matching_cost(args: &[Value<'_>], _result: Option<&Value<'_>>) -> u64 {
    scale(args[0].size() + 1, TRAVERSAL_COST) * scale(args[1].size(), PATTERN_COST)
}

fn validate_pattern(call: &Expr) -> Option<Issue> {
    validate_literal(call, |pattern| pattern.as_str().is_ok_and(|pattern| compile_constant(pattern).is_ok()))
}

fn check_constant(constants: &[Option<&Value<'_>>]) -> Result<Option<Specialized>, std::string::String> {
    if let Some(Value::String(pattern)) = constants[1] { compile_constant(pattern).map(|()| None) } else { Ok(None) }
}

/// Compiles a constant pattern into the cache. All patterns of an expression share its allowance of work, whether they were cached or not.
pub(crate) fn compile_constant(pattern: &str) -> Result<(), std::string::String> {
    let within_allowance = meter::spend(0).and_then(|()| meter::scan(regex::compiled_bytes(pattern)));
    within_allowance.map_err(|_| "the regular expressions are too large: simplify them")?;
    regex::is_match(pattern, "").map(|_| ())
}

fn matches<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (text, pattern) = (args[0].as_str().map_err(|_| unsupported("matches", &args[0]))?, args[1].as_str()?);
    // The cost is only charged afterwards.
    meter::spend(text.len() as u64 * pattern.len() as u64 / MATCHED_BYTES_PER_STEP)?;
    library::regex::admit(pattern)?;
    regex::is_match(pattern, text).map(Value::Bool).map_err(Error::new)
}
