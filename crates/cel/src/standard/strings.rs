//! `contains`, `startsWith`, `endsWith` and `matches`.

use super::{estimated, traversal_cost, unsupported, validate_literal};
use crate::Type::{Bool, String};
use crate::ast::Expr;
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::library::regex::{admit, check_constant, compile_constant, search_estimate, with_search_costs};
use crate::overload::Run;
use crate::{Error, Issue, Overload, Value, regex};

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
        Overload::global("matches", [String, String], Bool, matches).unguarded().check_constants(check_constant).validate(validate_pattern),
        with_search_costs(test("matches", matches).validate(validate_pattern), |site| estimated(search_estimate(site)?)),
    ]
}

fn validate_pattern(call: &Expr) -> Option<Issue> {
    validate_literal(call, |pattern| pattern.as_str().is_ok_and(|pattern| compile_constant(pattern).is_ok()))
}

fn matches<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (text, pattern) = (args[0].as_str().map_err(|_| unsupported("matches", &args[0]))?, args[1].as_str()?);
    admit(text, pattern)?;
    regex::is_match(pattern, text).map(Value::Bool).map_err(Error::new)
}
