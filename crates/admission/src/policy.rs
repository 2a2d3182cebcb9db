//! Validating and mutating admission policies and their bindings: their compiled form, and what they decide about a request.
//!
//! The API server selects the policies of a request, reads their params and carries out the decisions.

mod binding;
mod mutating;
mod param_access;
mod validating;

pub use binding::{Action, Binding, ParamQuery, ParamSelection};
pub use mutating::{Mutation, Mutations, mutation_denied};
pub use param_access::ParamAccess;
pub use validating::{Validations, Verdict, Violation, validation_denied};

use serde_json::Value;
use tricorn_meta::gvk::split_api_version;
use tricorn_meta::json::text;
use tricorn_meta::{GroupVersionKind, Reason, Status, StatusCause};
use tricorn_schema::admission_cel::Compiler;

use crate::Matcher;
use crate::expression::{Input, MatchConditions, OUT_OF_BUDGET, Scope};

/// A compiled policy. `R` is [`Validations`] or [`Mutations`].
pub struct Policy<R> {
    /// `metadata.name`.
    pub name: String,
    /// `matchConstraints`.
    pub matcher: Matcher,
    /// `matchConditions`.
    pub conditions: MatchConditions,
    /// `paramKind`.
    pub param_kind: Option<GroupVersionKind>,
    /// Whether `failurePolicy` is `Ignore`.
    pub ignores_errors: bool,
    scope: Scope,
    rules: R,
}

impl<R> Policy<R> {
    fn new(policy: &Value, rules: impl FnOnce(&Value, &Compiler, &mut Scope) -> R) -> Self {
        let spec = &policy["spec"];
        let mut compiler = Compiler::for_policy(spec);
        let mut scope = Scope::with_variables(&mut compiler, spec);
        Self {
            name: text(policy, "metadata.name").to_owned(),
            matcher: Matcher::of_match_resources(&spec["matchConstraints"]),
            conditions: MatchConditions::compile_with(&compiler, &spec["matchConditions"]),
            param_kind: param_kind(policy),
            ignores_errors: spec["failurePolicy"] == "Ignore",
            rules: rules(spec, &compiler, &mut scope),
            scope,
        }
    }

    /// Whether [`PolicyInput::namespace`] is needed.
    pub fn uses_namespace(&self) -> bool {
        self.scope.uses_namespace
    }

    /// The error of an expression that does not compile, if there is one.
    pub fn compile_error(&self) -> Option<&str> {
        self.conditions.scope.compile_error.as_deref().or(self.scope.compile_error.as_deref())
    }
}

/// The `paramKind` of a policy.
pub fn param_kind(policy: &Value) -> Option<GroupVersionKind> {
    let kind = policy["spec"].get("paramKind").filter(|kind| kind.is_object())?;
    let (group, version) = split_api_version(text(kind, "apiVersion"));
    Some(GroupVersionKind::new(group, version, text(kind, "kind")))
}

/// What one evaluation of a policy sees.
#[derive(Clone, Copy)]
pub struct PolicyInput<'a> {
    /// The request.
    pub request: Input<'a>,
    /// The variable `params`.
    pub params: Option<&'a Value>,
    /// The variable `namespaceObject`.
    pub namespace: Option<&'a Value>,
}

/// A policy's reason to reject a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial<'a> {
    /// The policy's name.
    pub policy: &'a str,
    /// The binding's name, unless the policy itself is misconfigured.
    pub binding: Option<&'a str>,
    /// What is wrong.
    pub message: String,
    /// The reason in the response, if it is not the default for this kind of policy.
    pub reason: Option<Reason>,
}

impl<'a> Denial<'a> {
    /// The denial of a policy or binding that cannot be evaluated, for example for lack of params.
    pub fn misconfigured(policy: &'a str, binding: Option<&'a str>, why: impl std::fmt::Display) -> Self {
        let what = if binding.is_some() { "binding" } else { "policy" };
        Self { policy, binding, message: format!("failed to configure {what}: {why}"), reason: None }
    }
}

/// The details of `forbidden`, with another code, reason and message, and these causes.
fn with_causes(forbidden: &Status, code: u16, reason: Reason, message: &str, causes: impl IntoIterator<Item = String>) -> Status {
    let mut details = forbidden.details().cloned().unwrap_or_default();
    details.causes.extend(causes.into_iter().map(|message| StatusCause { reason: String::new(), message, field: String::new() }));
    Status::custom(code, reason, message, Some(details))
}

/// The `error_type` label of the policy metrics for a failure with this message.
pub fn error_type(message: &str) -> &'static str {
    match message {
        OUT_OF_BUDGET => "out_of_budget",
        _ if message.starts_with("compilation") => "compile_error",
        _ => "invalid_error",
    }
}
