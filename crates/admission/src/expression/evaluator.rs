//! Evaluates a list of expressions within a cost budget.

use std::sync::Arc;

use serde_json::Value as Json;
use tricorn_cel::library::authz::{self, AccessCheck};
use tricorn_cel::{Activation, PER_CALL_LIMIT, Value};

use super::session::KnownDecisions;
use super::{Expression, Input, Interrupt, Scope, Session};

/// The error of a list of expressions that has used up its budget.
pub(crate) const OUT_OF_BUDGET: &str = "validation failed due to running out of cost budget, no further validation rules will be run";

/// The value or error of one expression.
pub(crate) type Evaluated<'a> = Result<Value<'a>, String>;

/// The values of the variables of a [`Scope`].
pub(crate) struct Bindings<'a> {
    scope: &'a Scope,
    input: Input<'a>,
    params: Option<&'a Json>,
    namespace: Option<&'a Json>,
    request: Option<Arc<Json>>,
    authorizer: Option<Arc<KnownDecisions>>,
}

impl<'a> Bindings<'a> {
    pub(crate) fn new(
        scope: &'a Scope,
        input: Input<'a>,
        params: Option<&'a Json>,
        namespace: Option<&'a Json>,
        session: &mut Session,
    ) -> Self {
        let request = scope.uses_request.then(|| session.request(input));
        Self { scope, input, params, namespace, request, authorizer: scope.uses_authorizer.then(|| session.authorizer()) }
    }

    /// Unbinds `authorizer`, which messages and audit annotations cannot use, even through a variable.
    pub(crate) fn without_authorizer(self) -> Self {
        Self { authorizer: None, ..self }
    }

    /// Evaluates all `expressions` and subtracts their cost from `budget`. Returns `None` if that runs out. Each of the scope's `variables`
    /// is evaluated at most once.
    pub(crate) fn evaluate<'e>(
        &'e self,
        expressions: impl IntoIterator<Item = &'e Expression>,
        budget: &mut u64,
        session: &mut Session,
    ) -> Result<Option<Vec<Evaluated<'e>>>, Interrupt> {
        let (mut results, mut activation) = (Vec::new(), None);
        for Expression { source, program } in expressions {
            let program = match program {
                Ok(program) => program,
                Err(error) => {
                    results.push(Err(format!("compilation error: {error}")));
                    continue;
                }
            };
            let activation = activation.get_or_insert_with(|| self.activation());
            let evaluation = program.eval_with_limit(activation, session.inline_cost.unwrap_or(PER_CALL_LIMIT));
            let cost = evaluation.cost.saturating_add(activation.take_lazy_cost());
            if let Some(check) = self.authorizer.as_ref().and_then(|authorizer| authorizer.missing.get()) {
                return Err(Interrupt::Authorize(Box::new(check.clone())));
            }
            if let Some(left) = &mut session.inline_cost {
                let was_stopped = evaluation.result.as_ref().is_err_and(tricorn_cel::Error::is_cost_limit);
                *left = left.checked_sub(cost).filter(|_| !was_stopped).ok_or(Interrupt::TooLong)?;
            }
            let Some(left) = budget.checked_sub(cost) else { return Ok(None) };
            *budget = left;
            results.push(evaluation.result.map_err(|error| format!("expression '{source}' resulted in error: {error}")));
        }
        Ok(Some(results))
    }

    fn activation(&self) -> Activation<'_> {
        let mut activation = Activation::new();
        for (name, json) in [
            ("object", self.input.object),
            ("oldObject", self.input.old_object),
            ("params", self.params),
            ("namespaceObject", self.namespace),
            ("request", self.request.as_deref()),
        ] {
            activation.bind(name, json.map_or(Value::Null, Value::json));
        }
        activation.bind_lazy("variables", &self.scope.variables);
        if let Some(authorizer) = &self.authorizer {
            let request = self.input.attributes;
            let own = AccessCheck {
                group: request.resource.group.as_str().into(),
                resource: request.resource.resource.as_str().into(),
                subresource: request.subresource.into(),
                namespace: request.namespace.into(),
                name: request.name.into(),
                ..AccessCheck::default()
            };
            activation.bind("authorizer", authz::authorizer(authorizer.clone()));
            activation.bind("authorizer.requestResource", authz::resource_check(authorizer.clone(), own));
        }
        activation
    }
}
