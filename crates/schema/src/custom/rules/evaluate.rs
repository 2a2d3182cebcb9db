//! Evaluates compiled rules against an object, within upstream's cost budgets.

use std::ops::ControlFlow::{self, Break, Continue};

use serde_json::Value;
use tricorn_cel::{Activation, Error, PER_CALL_LIMIT, RUNTIME_BUDGET, Schema, Value as CelValue};
use tricorn_meta::field::{quote, truncate_to_bytes};
use tricorn_meta::{FieldError, FieldErrorType, FieldPath};

use super::ratcheting::Correlation;
use super::{Expression, IN_COMBINATOR, OLD_SELF, OwnRules, Rule, Rules, SELF, written_rules};
use crate::custom::lists::old_item_finder;
use crate::validation::Field;

/// The cost of about a millisecond of evaluation.
const QUICK_BUDGET: u64 = 20_000;
/// A longer result of a `messageExpression` is not used.
const MAX_MESSAGE_BYTES: usize = 5 << 10;
/// Longer error texts are truncated, because each of a thousand list items can repeat a rule's text.
const MAX_DETAIL_BYTES: usize = 16 << 10;
/// How upstream names the whole object in an error.
const ROOT: &str = "<nil>";
const NO_FURTHER_RULES: &str = "no further validation rules will be run";

/// What the rules found in an object.
#[derive(Debug, Default)]
pub struct RuleOutcome {
    /// The reasons to refuse the object.
    pub errors: Vec<FieldError>,
    /// The failed rules of values that the update did not change. They become warnings.
    pub ratcheted: Vec<FieldError>,
}

/// The error to add instead of evaluating rules, if `errors` show that the object lacks the types or bounds that the rules rely on.
pub fn skipped_rules_error(errors: &[FieldError]) -> Option<FieldError> {
    use FieldErrorType::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    let message =
        "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
    let is_blocked = errors.iter().any(|error| matches!(error.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid));
    is_blocked.then(|| FieldError::invalid(&ROOT.into(), Value::Null, message))
}

impl Rules {
    /// Validates a new object, or an update of `old`. `schema` is the one that the rules were compiled from. This can take a second.
    pub fn validate(&self, schema: &Value, new: &Value, old: Option<&Value>) -> RuleOutcome {
        self.validate_within(RUNTIME_BUDGET, schema, new, old).0
    }

    /// Like [`Self::validate`], but gives up after about a millisecond.
    pub fn validate_if_quick(&self, schema: &Value, new: &Value, old: Option<&Value>) -> Option<RuleOutcome> {
        let (outcome, flow) = self.validate_within(QUICK_BUDGET, schema, new, old);
        flow.is_continue().then_some(outcome)
    }

    fn validate_within(&self, budget: u64, schema: &Value, new: &Value, old: Option<&Value>) -> (RuleOutcome, ControlFlow<()>) {
        let mut evaluator = Evaluator::new(FieldPath::root(), budget, true);
        let flow = evaluator.visit(self, Subject { schema, new, old }, None);
        (evaluator.outcome, flow)
    }
}

/// Validates the default of a schema node, both as an unchanged and as a new value. All defaults of a schema share one `budget`. Breaks
/// if that or the limit of one call is exceeded.
pub(crate) fn check_default(rules: &Rules, schema: &Field<'_>, budget: &mut u64, errors: &mut Vec<FieldError>) -> ControlFlow<()> {
    let (default, available) = (schema.get("default"), *budget);
    for old in [Some(default.value), None] {
        let mut evaluator = Evaluator::new(default.path.clone(), available, false);
        let flow = evaluator.visit(rules, Subject { schema: schema.value, new: default.value, old }, None);
        *budget = evaluator.budget.min(*budget);
        if !evaluator.outcome.errors.is_empty() {
            errors.append(&mut evaluator.outcome.errors);
            return flow;
        }
    }
    Continue(())
}

/// A value to validate, with its schema and its counterpart in the old object.
#[derive(Clone, Copy)]
struct Subject<'a> {
    schema: &'a Value,
    new: &'a Value,
    old: Option<&'a Value>,
}

enum Segment<'a> {
    Property(&'a str),
    Key(&'a str),
    Index(usize),
}

/// Walks an object. Its methods break when no further rule may run.
struct Evaluator<'a> {
    /// The current path is `base` followed by `segments`. It is formatted only for errors.
    base: FieldPath,
    segments: Vec<Segment<'a>>,
    budget: u64,
    call_limit: u64,
    ratchets: bool,
    outcome: RuleOutcome,
}

impl<'a> Evaluator<'a> {
    fn new(base: FieldPath, budget: u64, ratchets: bool) -> Self {
        Self { base, segments: Vec::new(), budget, call_limit: budget.min(PER_CALL_LIMIT), ratchets, outcome: RuleOutcome::default() }
    }

    /// `enclosing` is the closest ancestor that has an old counterpart. It decides about ratcheting if the value itself has none.
    fn visit(&mut self, rules: &'a Rules, subject: Subject<'a>, enclosing: Option<&Correlation<'a>>) -> ControlFlow<()> {
        let Subject { schema, new, .. } = subject;
        if new.is_null() {
            return Continue(());
        }
        let old = subject.old.filter(|old| !old.is_null());
        let own = old.filter(|_| self.ratchets).map(|old| Correlation::new(schema, new, old));
        let correlation = own.as_ref().or(enclosing);
        self.check_node(&rules.own, Subject { old, ..subject }, correlation)?;

        let old_field = |name: &str| old?.get(name);
        for (name, rules) in &rules.properties {
            if let Some(new) = new.get(name) {
                let subject = Subject { schema: &schema["properties"][name], new, old: old_field(name) };
                self.descend(Segment::Property(name), rules, subject, correlation)?;
            }
        }
        if let (Some(rules), Some(entries)) = (&rules.additional_properties, new.as_object()) {
            let schema = &schema["additionalProperties"];
            for (key, new) in entries {
                self.descend(Segment::Key(key), rules, Subject { schema, new, old: old_field(key) }, correlation)?;
            }
        }
        if let (Some(rules), Some(items)) = (&rules.items, new.as_array()) {
            let (old_item, schema) = (old_item_finder(schema, old), &schema["items"]);
            for (index, new) in items.iter().enumerate() {
                self.descend(Segment::Index(index), rules, Subject { schema, new, old: old_item(new) }, correlation)?;
            }
        }
        Continue(())
    }

    fn descend(
        &mut self,
        segment: Segment<'a>,
        rules: &'a Rules,
        subject: Subject<'a>,
        enclosing: Option<&Correlation<'a>>,
    ) -> ControlFlow<()> {
        self.segments.push(segment);
        let flow = self.visit(rules, subject, enclosing);
        self.segments.pop();
        flow
    }

    fn check_node(&mut self, own: &'a OwnRules, subject: Subject<'a>, correlation: Option<&Correlation<'a>>) -> ControlFlow<()> {
        let problem = match own {
            OwnRules::None => return Continue(()),
            OwnRules::Compiled(typed, rules) => return self.check_rules(typed, rules, subject, correlation),
            OwnRules::Untyped => "failed to convert to declType for CEL validation rules",
            OwnRules::InCombinator => IN_COMBINATOR,
        };
        self.refuse(subject, &format!("rule compiler initialization error: {problem}"))
    }

    fn check_rules(
        &mut self,
        typed: &'a Schema,
        rules: &'a [Rule],
        subject: Subject<'a>,
        correlation: Option<&Correlation<'a>>,
    ) -> ControlFlow<()> {
        let old = subject.old.filter(|_| rules.iter().any(|rule| rule.uses_old_self)).map(|old| CelValue::typed(old, typed));
        let bind = |old: Option<Result<CelValue<'a>, Error>>| {
            let mut variables = Activation::new();
            variables.bind_result(SELF, CelValue::typed(subject.new, typed));
            if let Some(old) = old {
                variables.bind_result(OLD_SELF, old);
            }
            variables
        };
        let (variables, mut with_optional) = (bind(old.clone()), None);
        for (index, rule) in rules.iter().enumerate() {
            let written = || &written_rules(subject.schema)[index];
            let condition = match &rule.condition {
                Ok(condition) => condition,
                Err(problem) => {
                    self.refuse(subject, &format!("rule compile error: {problem}"))?;
                    continue;
                }
            };
            let bound = if rule.is_old_self_optional {
                let optional = || old.clone().map_or(Ok(CelValue::Optional(None)), |old| old.map(CelValue::some));
                &*with_optional.get_or_insert_with(|| bind(Some(optional())))
            } else if rule.uses_old_self && old.is_none() {
                continue;
            } else {
                &variables
            };
            match self.run(condition, bound) {
                Some(Ok(CelValue::Bool(true))) => {}
                Some(Ok(_)) => {
                    let is_ratcheted = !rule.uses_old_self && correlation.is_some_and(Correlation::is_unchanged);
                    // As upstream, `oldSelf` is never optional in a message expression.
                    self.report_failure(rule, written(), subject, &variables, is_ratcheted)?;
                }
                Some(Err(error)) => {
                    self.refuse(subject, &describe_error(&error, rule_name(written())))?;
                    if error.is_abort() {
                        return Break(());
                    }
                }
                None => return self.stop(subject, &format!("validation failed due to running out of cost budget, {NO_FURTHER_RULES}")),
            }
        }
        Continue(())
    }

    /// Evaluates an expression and charges its cost. Returns `None` if that exceeds the budget.
    fn run(&mut self, expression: &'a Expression, variables: &Activation<'a>) -> Option<Result<CelValue<'a>, Error>> {
        let evaluation = expression.program.eval_with_limit(variables, self.call_limit);
        // A constant expression costs nothing upstream, which would leave the number of evaluations unbounded.
        self.budget = self.budget.checked_sub(evaluation.cost.max(1))?;
        Some(evaluation.result)
    }

    /// Reports a rule that evaluated to false.
    fn report_failure(
        &mut self,
        rule: &'a Rule,
        written: &Value,
        subject: Subject<'a>,
        variables: &Activation<'a>,
        is_ratcheted: bool,
    ) -> ControlFlow<()> {
        let path = self.path(rule.field_path.as_ref());
        let detail = match self.message(rule, written, variables) {
            Ok(detail) => detail,
            // Upstream ratchets this error too, and so accepts an object whose remaining rules never ran.
            Err(exceeded) => {
                self.outcome.errors.push(evaluation_error(&path, subject, &exceeded));
                return Break(());
            }
        };
        let errors = if is_ratcheted { &mut self.outcome.ratcheted } else { &mut self.outcome.errors };
        if errors.len() < FieldError::MAX_REPORTED {
            push_violation(Field { value: subject.new, path }, subject.schema, &written["reason"], &detail, errors);
        }
        self.check_error_count()
    }

    /// The message for a failed rule. Fails if its `messageExpression` exceeds a cost limit.
    fn message(&mut self, rule: &'a Rule, written: &Value, variables: &Activation<'a>) -> Result<String, String> {
        if let Some(Ok(expression)) = &rule.message_expression {
            match self.run(expression, variables) {
                None => return Err(format!("messageExpression evaluation failed due to running out of cost budget, {NO_FURTHER_RULES}")),
                Some(Err(error)) if error.is_abort() => {
                    let source = quote(written["messageExpression"].as_str().unwrap_or_default());
                    return Err(format!("{NO_FURTHER_RULES} due to call cost exceeds limit for messageExpression: {source}"));
                }
                Some(Ok(CelValue::String(text))) if is_usable_message(text.trim()) => return Ok(text.trim().to_owned()),
                Some(_) => {}
            }
        }
        Ok(static_message(written).map_or_else(|| format!("failed rule: {}", rule_name(written)), str::to_owned))
    }

    /// Reports a rule that could not be evaluated. Such errors are never ratcheted.
    fn refuse(&mut self, subject: Subject<'_>, detail: &str) -> ControlFlow<()> {
        self.outcome.errors.push(evaluation_error(&self.path(None), subject, detail));
        self.check_error_count()
    }

    fn stop(&mut self, subject: Subject<'_>, detail: &str) -> ControlFlow<()> {
        self.refuse(subject, detail)?;
        Break(())
    }

    fn check_error_count(&self) -> ControlFlow<()> {
        if self.outcome.errors.len() < FieldError::MAX_REPORTED { Continue(()) } else { Break(()) }
    }

    /// The path of the current value, or of a field below it.
    fn path(&self, below: Option<&FieldPath>) -> FieldPath {
        let path = self.segments.iter().fold(self.base.clone(), |path, segment| match *segment {
            Segment::Property(name) => path.child(name),
            Segment::Key(key) => path.key(key),
            Segment::Index(index) => path.index(index),
        });
        match below {
            Some(below) => path.child(below.as_str()),
            None if path.as_str().is_empty() => ROOT.into(),
            None => path,
        }
    }
}

fn is_usable_message(text: &str) -> bool {
    (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n')
}

fn static_message(written: &Value) -> Option<&str> {
    written["message"].as_str().filter(|message| !message.is_empty()).map(str::trim)
}

/// How errors refer to a rule: by its message, or else by its source.
fn rule_name(written: &Value) -> &str {
    static_message(written).unwrap_or_else(|| written["rule"].as_str().unwrap_or_default().trim())
}

fn describe_error(error: &Error, rule: &str) -> String {
    if error.is_cost_limit() {
        format!("'{error}': {NO_FURTHER_RULES} due to call cost exceeds limit for rule: {rule}")
    } else if error.message().starts_with("no such overload") {
        format!("'{error}': call arguments did not match a supported operator, function or macro signature for rule: {rule}")
    } else {
        format!("{error} evaluating rule: {rule}")
    }
}

/// An error that shows the schema's type in place of the value.
fn evaluation_error(path: &FieldPath, subject: Subject<'_>, detail: &str) -> FieldError {
    FieldError::invalid(path, subject.schema["type"].as_str().unwrap_or_default(), truncate_to_bytes(detail, MAX_DETAIL_BYTES))
}

/// Adds the error of the type that a rule's `reason` selects. Objects and lists are not shown.
fn push_violation(field: Field<'_>, schema: &Value, reason: &Value, detail: &str, errors: &mut Vec<FieldError>) {
    let (kind, detail) = match (reason.as_str(), truncate_to_bytes(detail, MAX_DETAIL_BYTES)) {
        (Some("FieldValueForbidden"), detail) => return field.forbidden(detail, errors),
        (Some("FieldValueRequired"), detail) => return field.required(detail, errors),
        (Some("FieldValueDuplicate"), _) => (FieldErrorType::Duplicate, ""),
        (_, detail) => (FieldErrorType::Invalid, detail),
    };
    let bad_value = if matches!(schema["type"].as_str(), Some("object" | "array")) { None } else { field.value_to_report(errors) };
    errors.push(FieldError { kind, path: field.path, bad_value, detail: detail.to_owned() });
}
