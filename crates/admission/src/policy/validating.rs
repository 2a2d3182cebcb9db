//! What a ValidatingAdmissionPolicy decides: its violations and audit annotations, and how they are reported.

use serde_json::{Value, json};
use tricorn_cel::RUNTIME_BUDGET;
use tricorn_meta::field::truncate_to_bytes;
use tricorn_meta::json::{list, text, to_html_escaped_json};
use tricorn_meta::{Reason, Status};
use tricorn_schema::admission_cel::Usage;

use super::{Action, Binding, Denial, Policy, PolicyInput, with_causes};
use crate::AdmissionAttributes;
use crate::expression::{Bindings, Evaluated, Expression, Interrupt, OUT_OF_BUDGET, Session};

/// A longer result of a `messageExpression` is not used.
const MAX_MESSAGE_BYTES: usize = 5 << 10;
/// A longer audit annotation is truncated.
const MAX_ANNOTATION_BYTES: usize = 10 << 10;

/// The rules of a validating policy.
pub struct Validations {
    validations: Vec<Validation>,
    /// Key and value.
    annotations: Vec<(String, Expression)>,
}

struct Validation {
    expression: Expression,
    message_expression: Option<Expression>,
    /// The message if `message_expression` gives none.
    message: String,
    reason: Reason,
}

/// A validation that is false, or an expression that failed.
#[derive(Debug, PartialEq, Eq)]
pub struct Violation {
    /// What is wrong.
    pub message: String,
    /// The index of the validation.
    index: usize,
    cause: Cause,
}

#[derive(Debug, PartialEq, Eq)]
enum Cause {
    False(Reason),
    Error,
    AnnotationError,
}

/// The result of a validating policy for one request and one params object.
#[derive(Debug, Default)]
pub struct Verdict<'a> {
    /// In the order of the validations.
    pub violations: Vec<Violation>,
    /// The audit annotations, as key and value. The key lacks the policy's name.
    pub annotations: Vec<(&'a str, String)>,
}

impl Verdict<'_> {
    /// The verdict of a policy that fails as a whole.
    pub fn error(message: String) -> Self {
        Self { violations: vec![Violation { message, index: 0, cause: Cause::Error }], annotations: Vec::new() }
    }
}

impl Policy<Validations> {
    /// Compiles a ValidatingAdmissionPolicy.
    pub fn validating(policy: &Value) -> Self {
        Self::new(policy, |spec, compiler, scope| {
            let validation = |rule: &Value| {
                let (source, dynamic) = (text(rule, "expression"), text(rule, "messageExpression"));
                Validation {
                    expression: scope.compile(compiler, Usage::Validation, source),
                    message_expression: (!dynamic.is_empty()).then(|| scope.compile(compiler, Usage::Message, dynamic)),
                    message: match text(rule, "message").trim() {
                        "" => format!("failed expression: {}", source.trim()),
                        message => message.to_owned(),
                    },
                    reason: serde_json::from_value(rule["reason"].clone()).unwrap_or(Reason::Invalid),
                }
            };
            let validations = list(spec, "validations").iter().map(validation).collect();
            let annotation = |rule: &Value| {
                (text(rule, "key").to_owned(), scope.compile(compiler, Usage::AuditAnnotation, text(rule, "valueExpression")))
            };
            Validations { validations, annotations: list(spec, "auditAnnotations").iter().map(annotation).collect() }
        })
    }

    /// Evaluates the validations and the audit annotations, for a request that meets the match conditions.
    pub fn validate(&self, input: PolicyInput<'_>, session: &mut Session) -> Result<Verdict<'_>, Interrupt> {
        let out_of_budget = || Ok(Verdict::error(OUT_OF_BUDGET.to_owned()));
        let Validations { validations, annotations } = &self.rules;
        let bindings = Bindings::new(&self.scope, input.request, input.params, input.namespace, session);
        let mut budget = RUNTIME_BUDGET;
        let Some(results) = bindings.evaluate(validations.iter().map(|rule| &rule.expression), &mut budget, session)? else {
            return out_of_budget();
        };
        let holds = |result: Evaluated<'_>| result.map(|value| matches!(value, tricorn_cel::Value::Bool(true)));
        let results: Vec<Result<bool, String>> = results.into_iter().map(holds).collect();

        let bindings = bindings.without_authorizer();
        let mut verdict = Verdict::default();
        for (index, (rule, result)) in validations.iter().zip(results).enumerate() {
            let (cause, message) = match result {
                Ok(true) => continue,
                Ok(false) => match bindings.evaluate(&rule.message_expression, &mut budget, session)? {
                    Some(messages) => (Cause::False(rule.reason), rule.message(messages.first())),
                    None => (Cause::Error, format!("failed messageExpression: {OUT_OF_BUDGET}")),
                },
                Err(error) => (Cause::Error, error),
            };
            verdict.violations.push(Violation { message, index, cause });
        }

        let Some(values) = bindings.evaluate(annotations.iter().map(|(_, value)| value), &mut { RUNTIME_BUDGET }, session)? else {
            return out_of_budget();
        };
        for ((key, _), value) in annotations.iter().zip(values) {
            match value.as_ref().map(|value| value.as_str().unwrap_or_default().trim()) {
                Ok("") => {}
                Ok(value) => verdict.annotations.push((key, truncate_to_bytes(value, MAX_ANNOTATION_BYTES).to_owned())),
                Err(error) => verdict.violations.push(Violation { message: error.clone(), index: 0, cause: Cause::AnnotationError }),
            }
        }
        Ok(verdict)
    }

    /// What is done about a violation under `binding`.
    pub fn actions<'a>(&self, binding: &'a Binding, violation: &Violation) -> &'a [Action] {
        match (&violation.cause, self.ignores_errors) {
            (Cause::False(_), _) | (Cause::Error, false) => &binding.actions,
            (Cause::Error, true) => &[Action::Allow],
            // As upstream, even if the binding only warns or audits.
            (Cause::AnnotationError, false) => &[Action::Deny],
            (Cause::AnnotationError, true) => &[],
        }
    }
}

impl Validation {
    /// The message of a violation, given the result of the `messageExpression`.
    fn message(&self, evaluated: Option<&Evaluated<'_>>) -> String {
        let dynamic = evaluated.and_then(|result| result.as_ref().ok()?.as_str().ok()).map(str::trim);
        dynamic.filter(|text| (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n')).unwrap_or(&self.message).to_owned()
    }
}

impl Violation {
    /// The key of the audit annotation for [`Action::Audit`].
    pub const ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

    /// The denial for [`Action::Deny`].
    pub fn denial<'a>(&self, binding: &'a Binding) -> Denial<'a> {
        let reason = if let Cause::False(reason) = self.cause { Some(reason) } else { None };
        Denial { policy: &binding.policy, binding: Some(&binding.name), message: self.message.clone(), reason }
    }

    /// The warning for [`Action::Warn`].
    pub fn warning(&self, binding: &Binding) -> String {
        format!("Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}", binding.policy, binding.name, self.message)
    }

    /// The value of the audit annotation for [`Action::Audit`].
    pub fn annotation(&self, binding: &Binding) -> String {
        let actions: Vec<&str> = binding.actions.iter().map(|action| action.as_str()).collect();
        to_html_escaped_json(&json!([{
            "message": self.message,
            "policy": binding.policy,
            "binding": binding.name,
            "expressionIndex": self.index,
            "validationActions": actions,
        }]))
    }
}

/// The response to a request that a validating policy denies.
pub fn validation_denied(request: &AdmissionAttributes<'_>, denial: &Denial<'_>) -> Status {
    let binding = denial.binding.map(|binding| format!(" with binding '{binding}'")).unwrap_or_default();
    let message = format!("ValidatingAdmissionPolicy '{}'{binding} denied request: {}", denial.policy, denial.message);
    let reason = denial.reason.unwrap_or(Reason::Invalid);
    let code = match reason {
        Reason::Unauthorized => 401,
        Reason::Forbidden => 403,
        Reason::RequestEntityTooLarge => 413,
        _ => 422,
    };
    let forbidden = request.forbidden(&message);
    with_causes(&forbidden, code, reason, forbidden.message(), [message])
}
