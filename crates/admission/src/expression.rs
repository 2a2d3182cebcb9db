//! Evaluation of the CEL expressions of admission policies and match conditions.
//!
//! Evaluation is synchronous and has no side effects. When it needs the authorizer or takes long, it ends with an [`Interrupt`]. The caller
//! passes that to [`Session::resume`] and evaluates again.

mod evaluator;
mod input;
mod match_conditions;
mod session;

pub(crate) use evaluator::{Bindings, Evaluated, OUT_OF_BUDGET};
pub use input::Input;
pub use match_conditions::MatchConditions;
pub use session::{Interrupt, Session};

use std::collections::HashSet;

use serde_json::Value;
use tricorn_cel::{LazyField, Program};
use tricorn_meta::json::{list, text};
use tricorn_schema::admission_cel::{Compiler, Usage};

/// An expression and its program. A stored expression that does not compile is an error whenever it is evaluated.
pub(crate) struct Expression {
    pub source: String,
    program: Result<Program, String>,
}

/// What a set of expressions shares: their `variables`, and which of the costly inputs any of them reads.
#[derive(Default)]
pub(crate) struct Scope {
    variables: Vec<LazyField>,
    uses_request: bool,
    uses_authorizer: bool,
    pub uses_namespace: bool,
    /// The error of the first expression that does not compile.
    pub compile_error: Option<String>,
}

impl Scope {
    /// Compiles the `variables` of a policy, and declares them in `compiler`.
    pub(crate) fn with_variables(compiler: &mut Compiler, spec: &Value) -> Self {
        let mut scope = Self::default();
        for variable in list(spec, "variables") {
            let name = text(variable, "name");
            let program = compiler.add_variable(name, text(variable, "expression"));
            scope.record(&program);
            scope.variables.push(LazyField { name: name.to_owned(), program });
        }
        // Of two variables with one name, the last counts.
        let mut seen = HashSet::new();
        scope.variables.reverse();
        scope.variables.retain(|variable| seen.insert(variable.name.clone()));
        scope
    }

    pub(crate) fn compile(&mut self, compiler: &Compiler, usage: Usage, source: &str) -> Expression {
        let program = compiler.compile(usage, source);
        self.record(&program);
        Expression { source: source.to_owned(), program }
    }

    fn record(&mut self, program: &Result<Program, String>) {
        match program {
            Ok(program) => {
                self.uses_request |= program.uses_variable("request");
                self.uses_namespace |= program.uses_variable("namespaceObject");
                self.uses_authorizer |= program.uses_variable("authorizer") || program.uses_variable("authorizer.requestResource");
            }
            Err(error) => _ = self.compile_error.get_or_insert_with(|| error.clone()),
        }
    }
}
