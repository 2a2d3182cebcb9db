//! The CEL expressions of the authentication and authorization configurations. Each sees one variable.

use crate::blocking;
use serde_json::Value as Json;
use tricorn_cel::{Activation, Checked, Env, Program, Type, Value};
use tricorn_meta::{FieldError, FieldPath};

/// An evaluation that costs more is repeated where it does not stall other requests.
const INLINE_COST_LIMIT: u64 = 10_000;

/// The variable that expressions see.
pub(super) struct Scope {
    variable: &'static str,
    env: Env,
}

impl Scope {
    pub(super) fn new(variable: &'static str, ty: Type) -> Self {
        Self { variable, env: Env::new().variable(variable, ty) }
    }

    /// Compiles an expression of any type, or adds an error for the field at `path`.
    pub(super) fn value(&self, source: &str, path: &FieldPath, errors: &mut Vec<FieldError>) -> Option<Expression> {
        if source.trim().is_empty() {
            errors.push(FieldError::required(path, ""));
            return None;
        }
        self.compile(source).map_err(|why| errors.push(FieldError::invalid(path, source, why))).ok()
    }

    /// Like [`Self::value`], for a boolean expression.
    pub(super) fn condition(&self, source: &str, path: &FieldPath, errors: &mut Vec<FieldError>) -> Option<Expression> {
        let expression = self.value(source, path, errors)?;
        let found = expression.program.result_type();
        if *found != Type::Bool {
            errors.push(FieldError::invalid(path, source, format!("must evaluate to bool but got {}", found.name())));
            return None;
        }
        Some(expression)
    }

    fn compile(&self, source: &str) -> Result<Expression, String> {
        let checked = self.env.check(source).map_err(|error| format!("compilation failed: {error}"))?;
        let program = checked.program().map_err(|error| format!("program instantiation failed: {error}"))?;
        Ok(Expression { source: source.to_owned(), variable: self.variable, checked, program })
    }
}

/// A compiled expression.
pub(super) struct Expression {
    pub source: String,
    variable: &'static str,
    program: Program,
    checked: Checked,
}

impl Expression {
    /// Whether it reads this field of its variable.
    pub(super) fn selects(&self, field: &str) -> bool {
        self.checked.selects_field(self.variable, field)
    }

    /// Evaluates the expression with its variable set to `input`, and converts the result with `read`.
    pub(super) fn evaluate<T>(&self, input: &Json, read: impl Fn(&Value<'_>) -> Result<T, String>) -> Result<T, String> {
        let mut activation = Activation::new();
        activation.bind(self.variable, Value::json(input));
        let result = match self.program.eval_with_limit(&activation, INLINE_COST_LIMIT).result {
            Err(error) if error.is_cost_limit() => blocking::run(|| self.program.eval(&activation).result),
            result => result,
        };
        read(&result.map_err(|error| format!("expression '{}' resulted in error: {error}", self.source))?)
    }

    /// Evaluates a condition.
    pub(super) fn holds(&self, input: &Json) -> Result<bool, String> {
        self.evaluate(input, |value| value.as_bool().map_err(|_| "validation expression must return a boolean".to_owned()))
    }
}

/// The fields of a user that both configurations know, after the one for its name.
pub(super) fn user_fields(name: &'static str) -> [(&'static str, Type); 4] {
    let strings = Type::list(Type::String);
    [(name, Type::String), ("uid", Type::String), ("groups", strings.clone()), ("extra", Type::map(Type::String, strings))]
}
