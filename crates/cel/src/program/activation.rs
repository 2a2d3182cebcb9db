//! The values of an evaluation's variables.

use std::cell::{Cell, RefCell};

use super::Program;
use super::eval::Evaluator;
use crate::parse::MAX_DEPTH;
use crate::{Error, PER_CALL_LIMIT, RUNTIME_BUDGET, Value, meter};

/// The depths of programs that wait for each other's lazy fields add up, and this bounds the stack that they take.
const MAX_NESTED_DEPTH: usize = 2 * MAX_DEPTH;

/// A field that is computed when an expression first reads it, such as a policy's `variables.x`.
#[derive(Debug)]
pub struct LazyField {
    /// The name of the field.
    pub name: String,
    /// Its expression, or why that does not compile.
    pub program: Result<Program, String>,
}

/// Variables by name. One activation can serve many programs.
#[derive(Debug, Default)]
pub struct Activation<'a> {
    variables: Vec<(&'a str, Result<Value<'a>, Error>)>,
    lazy_fields: &'a [LazyField],
    lazy_values: RefCell<Vec<Option<Result<Value<'a>, Error>>>>,
    lazy_cost: Cell<u64>,
    lazy_bytes: Cell<usize>,
}

impl<'a> Activation<'a> {
    /// An activation without variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a variable.
    pub fn bind(&mut self, name: &'a str, value: Value<'a>) -> &mut Self {
        self.bind_result(name, Ok(value))
    }

    /// Sets a variable, or the error that reading it gives.
    pub fn bind_result(&mut self, name: &'a str, value: Result<Value<'a>, Error>) -> &mut Self {
        match self.variables.iter_mut().find(|(bound, _)| *bound == name) {
            Some(variable) => variable.1 = value,
            None => self.variables.push((name, value)),
        }
        self
    }

    /// Sets the one variable whose fields are computed on demand, in this activation. Values computed earlier are forgotten.
    pub fn bind_lazy(&mut self, name: &'a str, fields: &'a [LazyField]) -> &mut Self {
        self.lazy_fields = fields;
        self.lazy_values.get_mut().clear();
        self.lazy_values.get_mut().resize(fields.len(), None);
        self.lazy_bytes.set(0);
        self.bind(name, Value::Lazy)
    }

    /// The cost of the lazy fields that were computed since the last call.
    pub fn take_lazy_cost(&self) -> u64 {
        self.lazy_cost.take()
    }

    #[inline]
    pub(super) fn variable(&self, name: &str) -> Result<Value<'a>, Error> {
        match self.variables.iter().find(|(bound, _)| *bound == name) {
            Some((_, value)) => value.clone(),
            None => Err(Error::new(format!("no such attribute(s): {name}"))),
        }
    }

    /// The memory that the computed fields hold.
    pub(super) fn lazy_bytes(&self) -> usize {
        self.lazy_bytes.get()
    }

    /// The value of a lazy field, for a program that has this cost `limit` and `depth` levels on the stack.
    pub(super) fn lazy_field(&self, name: &str, limit: u64, depth: usize) -> Result<Option<Value<'a>>, Error> {
        meter::spend(self.lazy_fields.len() as u64 / 4)?;
        let Some(position) = self.lazy_fields.iter().position(|field| field.name == name) else { return Ok(None) };
        if let Some(known) = &self.lazy_values.borrow()[position] {
            return known.clone().map(Some);
        }
        let value = self.compute(&self.lazy_fields[position], limit, depth);
        if !value.as_ref().is_err_and(Error::is_abort) {
            self.lazy_values.borrow_mut()[position] = Some(value.clone());
        }
        value.map(Some)
    }

    fn compute(&self, LazyField { name, program }: &'a LazyField, limit: u64, depth: usize) -> Result<Value<'a>, Error> {
        let program = program.as_ref().map_err(|cause| Error::new(format!("composited variable {name:?} fails to compile: {cause}")))?;
        if depth + program.depth > MAX_NESTED_DEPTH {
            return Err(Error::abort(format!("composited variable {name:?} is reached through too many other variables")));
        }
        if self.lazy_cost.get() > limit.saturating_mul(RUNTIME_BUDGET / PER_CALL_LIMIT) {
            return Err(Error::cost_limit());
        }
        let mut evaluator = Evaluator::new(program, self, limit, depth);
        let evaluation = evaluator.run(&program.root);
        self.lazy_cost.update(|cost| cost.saturating_add(evaluation.cost));
        self.lazy_bytes.update(|bytes| bytes + evaluator.allocated_bytes());
        evaluation.result.map_err(|cause| {
            // Passing Kubernetes' own limit is an ordinary failure of the field. A lower limit is the caller's, who may try again.
            let is_ordinary = !cause.is_abort() || (cause.is_cost_limit() && limit >= PER_CALL_LIMIT);
            if is_ordinary { Error::new(format!("composited variable {name:?} fails to evaluate: {cause}")) } else { cause }
        })
    }
}
