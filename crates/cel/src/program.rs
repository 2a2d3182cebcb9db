//! A compiled expression: a tree with its overloads and variables resolved and its constants folded.

mod activation;
mod eval;
mod node;
mod plan;

use std::fmt;

pub use self::activation::{Activation, LazyField};
use self::eval::Evaluator;
use self::node::Node;
use crate::ast::Expr;
use crate::{Error, PER_CALL_LIMIT, Type, Value, meter};

/// How many steps of work an evaluation may take for each unit of its cost limit.
const STEPS_PER_COST: u64 = 100;
/// Enough to compare two objects of the largest size, which costs almost nothing.
const MIN_STEPS: u64 = 4_000_000;
/// Work beyond this raises the reported cost, so that a budget also bounds the time of many cheap but slow expressions.
const FREE_STEPS: u64 = 1_000_000;

/// An expression that is ready to be evaluated, on any thread.
pub struct Program {
    root: Node,
    result_type: Type,
    variables: Vec<String>,
    /// How many variables of comprehensions are alive at once.
    slots: usize,
    depth: usize,
}

/// The outcome of an evaluation.
#[derive(Debug)]
pub struct Evaluation<'a> {
    /// The value of the expression.
    pub result: Result<Value<'a>, Error>,
    /// What it cost, also if it failed. Lazy fields are counted by the activation.
    pub cost: u64,
}

impl Program {
    pub(crate) fn new(expr: &Expr) -> Result<Program, String> {
        meter::with_allowance(meter::COMPILATION_STEPS, || plan::plan(expr))
    }

    /// The type of its result.
    pub fn result_type(&self) -> &Type {
        &self.result_type
    }

    /// Whether it may read the variable, which otherwise need not be bound.
    pub fn uses_variable(&self, name: &str) -> bool {
        self.variables.iter().any(|used| used == name)
    }

    /// Evaluates it within Kubernetes' cost limit for one expression.
    pub fn eval<'a>(&'a self, activation: &Activation<'a>) -> Evaluation<'a> {
        self.eval_with_limit(activation, PER_CALL_LIMIT)
    }

    /// Evaluates it, and stops with [`Error::cost_limit`] once it costs more than `limit`.
    pub fn eval_with_limit<'a>(&'a self, activation: &Activation<'a>, limit: u64) -> Evaluation<'a> {
        let allowance = limit.saturating_mul(STEPS_PER_COST).max(MIN_STEPS);
        meter::with_allowance(allowance, || {
            let Evaluation { result, cost } = Evaluator::new(self, activation, limit, 0).run(&self.root);
            let steps = allowance - meter::steps_left();
            Evaluation { result, cost: cost.max(steps.saturating_sub(FREE_STEPS) / STEPS_PER_COST) }
        })
    }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program").field("result_type", &self.result_type).field("variables", &self.variables).finish_non_exhaustive()
    }
}
