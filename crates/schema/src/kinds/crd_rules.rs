//! Validates the CEL rules in a CRD's schema: their form, their compilation, their estimated cost, and the defaults that they apply to.

use std::cmp::Reverse;
use std::ops::ControlFlow::{self, Continue};

use serde_json::{Value, json};
use tricorn_cel::RUNTIME_BUDGET;
use tricorn_meta::{FieldError, FieldPath};

use crate::custom::field_path;
use crate::custom::rules::{IN_COMBINATOR, OwnRules, Rule, Rules, VALIDATIONS, check_default};
use crate::validation::{ErrorList, Field};

/// The limit for the estimated cost of one expression, over all values that it can apply to in an object.
const MAX_EXPRESSION_COST: u64 = 10_000_000;
/// The limit for the sum of those costs in one schema.
const MAX_SCHEMA_COST: u64 = 100_000_000;
/// How many of the most expensive expressions are named when a schema exceeds its limit.
const MAX_NAMED_EXPRESSIONS: usize = 4;
/// The request size from which the length of unbounded lists and maps is estimated.
const MAX_REQUEST_BYTES: u64 = 3 << 20;
const REASONS: [&str; 4] = ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates the rules of a version's schema. If `errors` has others for that schema, only their form is checked.
pub(super) fn validate(schema: &Field<'_>, errors: &mut ErrorList) {
    if errors.len() >= FieldError::MAX_REPORTED {
        return;
    }
    let Some(rules) = Rules::compile(schema.value) else { return };
    let is_valid = !errors.iter().any(|error| error.path.as_str().starts_with(schema.path.as_str()));
    let found = errors.len();
    if is_valid {
        let _out_of_budget = validate_defaults(&rules, schema, &mut { RUNTIME_BUDGET }, errors);
    }
    let mut checker = Checker { checks_expressions: is_valid && errors.len() == found, costs: Vec::new(), errors };
    checker.visit(&rules, schema, Some(1), None);
    validate_total_cost(schema, checker.costs, errors);
}

/// Defaults must satisfy the rules. As upstream, those under `additionalProperties` are skipped.
fn validate_defaults(rules: &Rules, schema: &Field<'_>, budget: &mut u64, errors: &mut ErrorList) -> ControlFlow<()> {
    if schema.get("default").is_set() {
        check_default(rules, schema, budget, errors)?;
    }
    if let Some(items) = &rules.items {
        validate_defaults(items, &schema.get("items"), budget, errors)?;
    }
    for (name, rules) in &rules.properties {
        validate_defaults(rules, &property(schema, name), budget, errors)?;
    }
    Continue(())
}

fn property<'a>(schema: &Field<'a>, name: &str) -> Field<'a> {
    Field { value: &schema.value["properties"][name], path: schema.path.child("properties").key(name) }
}

struct Checker<'e> {
    checks_expressions: bool,
    /// The estimated cost of each expression.
    costs: Vec<(FieldPath, u64)>,
    errors: &'e mut ErrorList,
}

impl Checker<'_> {
    /// `occurrences` is how many values of an object the node can describe, if the schema bounds that. `uncorrelatable` is the outermost
    /// enclosing list whose items have no old counterpart. Returns whether all rules of the subtree are well-formed.
    fn visit(&mut self, rules: &Rules, schema: &Field<'_>, occurrences: Option<u64>, uncorrelatable: Option<&FieldPath>) -> bool {
        let below = occurrences.zip(max_elements(schema)).map(|(occurrences, elements)| occurrences.saturating_mul(elements));
        let mut is_well_formed = true;
        if let Some(values) = &rules.additional_properties {
            is_well_formed &= self.visit(values, &schema.get("additionalProperties"), below, uncorrelatable);
        }
        for (name, rules) in &rules.properties {
            is_well_formed &= self.visit(rules, &property(schema, name), below, uncorrelatable);
        }
        if let Some(items) = &rules.items {
            let this_list = (schema.get("x-kubernetes-list-type").text() != "map").then_some(&schema.path);
            is_well_formed &= self.visit(items, &schema.get("items"), below, uncorrelatable.or(this_list));
        }
        let (list, found) = (schema.get(VALIDATIONS), self.errors.len());
        list.items().for_each(|written| validate_form(&written, schema, self.errors));
        is_well_formed &= self.errors.len() == found;
        match &rules.own {
            OwnRules::Compiled(typed, compiled) if is_well_formed && self.checks_expressions => {
                // Each further value takes at least a comma.
                let occurrences = occurrences.unwrap_or(MAX_REQUEST_BYTES / (typed.min_serialized_size() + 1));
                compiled.iter().zip(list.items()).for_each(|(rule, written)| self.check_rule(rule, &written, occurrences, uncorrelatable));
            }
            OwnRules::Untyped if is_well_formed && self.checks_expressions => {
                let message = "internal error: failed to construct type information for x-kubernetes-validations rules: \
                               unable to convert structural schema to CEL declarations";
                self.errors.push(FieldError::internal(&list.path, message));
            }
            OwnRules::InCombinator if self.checks_expressions => schema.forbidden(IN_COMBINATOR, self.errors),
            _ => {}
        }
        is_well_formed
    }

    fn check_rule(&mut self, rule: &Rule, written: &Field<'_>, occurrences: u64, uncorrelatable: Option<&FieldPath>) {
        // Upstream does not multiply the cost of a message expression.
        for (key, expression, times) in
            [("rule", Some(&rule.condition), occurrences), ("messageExpression", rule.message_expression.as_ref(), 1)]
        {
            let field = written.get(key);
            match expression {
                None => {}
                Some(Err(problem)) => field.invalid_with_value(internal_form(written), problem, self.errors),
                Some(Ok(expression)) => {
                    let cost = expression.max_cost.saturating_mul(times);
                    if cost > MAX_EXPRESSION_COST {
                        field.forbidden(&cost_message(&format!("estimated {key} cost"), cost, MAX_EXPRESSION_COST), self.errors);
                    }
                    self.costs.push((field.path, cost));
                }
            }
        }
        let optional = written.get("optionalOldSelf");
        if let Some(list) = uncorrelatable.filter(|_| rule.uses_old_self) {
            written
                .get("rule")
                .invalid(format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}"), self.errors);
        } else if optional.is_set() && !rule.uses_old_self {
            optional.invalid("may not be set if oldSelf is not used in rule", self.errors);
        }
    }
}

/// How many values each child schema can describe in one value of `schema`, or `None` if there is no bound.
fn max_elements(schema: &Field<'_>) -> Option<u64> {
    let keyword = match schema.get("type").text() {
        "array" => "maxItems",
        "object" if schema.get("additionalProperties").is_set() => "maxProperties",
        _ => return Some(1),
    };
    schema.get(keyword).int().map(|limit| u64::try_from(limit).unwrap_or(0))
}

/// A rule as upstream shows it in an error: with the field names of its Go type.
fn internal_form(written: &Field<'_>) -> Value {
    let text = |key: &str| written.get(key).text();
    json!({
        "Rule": text("rule"), "Message": text("message"), "MessageExpression": text("messageExpression"),
        "Reason": written.value["reason"], "FieldPath": text("fieldPath"), "OptionalOldSelf": written.value["optionalOldSelf"],
    })
}

fn validate_form(written: &Field<'_>, schema: &Field<'_>, errors: &mut ErrorList) {
    let [rule, message, expression, path] = ["rule", "message", "messageExpression", "fieldPath"].map(|key| written.get(key));
    let is_blank = |field: &Field<'_>| !field.is_empty() && field.text().trim().is_empty();
    let has_line_breaks = |text: &str| text.contains(['\n', '\r']);
    if rule.text().trim().is_empty() {
        rule.required("rule is not specified", errors);
    } else if is_blank(&message) {
        message.invalid("must be non-empty if specified", errors);
    } else if has_line_breaks(message.text().trim()) {
        message.invalid("must not contain line breaks", errors);
    } else if message.is_empty() && has_line_breaks(rule.text().trim()) {
        message.required("message must be specified if rule contains line breaks", errors);
    }
    if is_blank(&expression) {
        expression.required("messageExpression must be non-empty if specified", errors);
    }
    written.get("reason").check_one_of_if_set(&REASONS, errors);
    if is_blank(&path) {
        path.invalid("must be non-empty if specified", errors);
    }
    if has_line_breaks(path.text()) {
        path.invalid("must not contain line breaks", errors);
    }
    if field_path::resolve(schema.value, path.text(), true).is_err() {
        path.invalid("must be a valid path", errors);
    }
}

fn validate_total_cost(schema: &Field<'_>, mut costs: Vec<(FieldPath, u64)>, errors: &mut ErrorList) {
    let total = costs.iter().map(|(_, cost)| *cost).fold(0, u64::saturating_add);
    if total <= MAX_SCHEMA_COST {
        return;
    }
    costs.sort_by_key(|(_, cost)| Reverse(*cost));
    for (path, _) in costs.iter().take(MAX_NAMED_EXPRESSIONS).filter(|(_, cost)| *cost >= MAX_SCHEMA_COST / 100) {
        errors
            .push(FieldError::forbidden(path, "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema"));
    }
    let name = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    schema.forbidden(&cost_message(name, total, MAX_SCHEMA_COST), errors);
}

fn cost_message(name: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor @ ..1.5 => format!("{factor:.6}x"),
        factor @ ..=100.0 => format!("{factor:.1}x"),
        _ => "more than 100x".to_owned(),
    };
    format!(
        "{name} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where \
         arrays, maps, and strings are declared)"
    )
}
