//! The `matchConditions` of a webhook or a policy.

use serde_json::Value;
use tricorn_cel::MATCH_CONDITIONS_BUDGET;
use tricorn_meta::field::aggregate;
use tricorn_meta::json::text;
use tricorn_schema::admission_cel::{Compiler, Usage};

use super::{Bindings, Expression, Input, Interrupt, OUT_OF_BUDGET, Scope, Session};

/// Compiled match conditions.
pub struct MatchConditions {
    conditions: Vec<Expression>,
    pub(crate) scope: Scope,
}

impl MatchConditions {
    /// Compiles a webhook's `matchConditions`, which may be null. A condition that does not compile is an error when it is evaluated.
    pub fn compile(list: &Value) -> Self {
        Self::compile_with(&Compiler::for_webhook(), list)
    }

    pub(crate) fn compile_with(compiler: &Compiler, list: &Value) -> Self {
        let mut scope = Scope::default();
        let compile = |condition| scope.compile(compiler, Usage::MatchCondition, text(condition, "expression"));
        Self { conditions: list.as_array().into_iter().flatten().map(compile).collect(), scope }
    }

    /// Whether there are no conditions, so that every request matches.
    pub fn is_empty(&self) -> bool {
        self.conditions.is_empty()
    }

    /// Whether all conditions hold. Errors count only if no condition is false. The caller applies the failure policy.
    pub fn evaluate(&self, input: Input<'_>, params: Option<&Value>, session: &mut Session) -> Result<Result<bool, String>, Interrupt> {
        // As upstream, `request.resource` is the one that the client asked for, and `namespaceObject` is null.
        let bindings = Bindings::new(&self.scope, Input { resource: &input.attributes.resource, ..input }, params, None, session);
        let Some(results) = bindings.evaluate(&self.conditions, &mut { MATCH_CONDITIONS_BUDGET }, session)? else {
            return Ok(Err(OUT_OF_BUDGET.to_owned()));
        };
        if results.iter().any(|result| matches!(result, Ok(tricorn_cel::Value::Bool(false)))) {
            return Ok(Ok(false));
        }
        let errors: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        Ok(if errors.is_empty() { Ok(true) } else { Err(aggregate(&errors)) })
    }
}
