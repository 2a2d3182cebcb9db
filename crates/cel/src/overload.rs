//! How a library declares a function: its signature, its implementation and its costs.

use std::fmt;

use crate::ast::Expr;
use crate::{CallEstimate, CallSite, Error, Issue, Type, Value};

/// An implementation. A member's receiver is the first argument.
pub(crate) type Run = for<'a> fn(&[Value<'a>]) -> Result<Value<'a>, Error>;
/// The cost of a finished call. The result is `None` if it failed, and an argument that failed is null.
pub(crate) type CostFn = fn(args: &[Value<'_>], result: Option<&Value<'_>>) -> u64;
/// The estimated cost of a call, without that of its arguments. `None` stands for 1.
pub(crate) type EstimateFn = fn(&CallSite<'_>) -> Option<CallEstimate>;
type CheckConstantsFn = fn(constants: &[Option<&Value<'_>>]) -> Result<(), String>;

/// One signature of a function.
pub(crate) struct Overload {
    pub function: &'static str,
    pub is_member: bool,
    pub params: Vec<Type>,
    pub result: Type,
    pub run: Run,
    /// Whether `run` is only called with arguments that fit `params`.
    pub is_guarded: bool,
    pub estimate: Option<EstimateFn>,
    pub cost: Option<CostFn>,
    pub cost_if_resolved: Option<CostFn>,
    pub check_constants: Option<CheckConstantsFn>,
    pub validate: Option<fn(call: &Expr) -> Option<Issue>>,
}

impl Overload {
    /// A function that is called as `function(a, b)`. The name may have dots.
    pub fn global(function: &'static str, params: impl Into<Vec<Type>>, result: Type, run: Run) -> Overload {
        Overload {
            function,
            is_member: false,
            params: params.into(),
            result,
            run,
            is_guarded: true,
            estimate: None,
            cost: None,
            cost_if_resolved: None,
            check_constants: None,
            validate: None,
        }
    }

    /// A function that is called as `a.function(b)`.
    pub fn member(function: &'static str, params: impl Into<Vec<Type>>, result: Type, run: Run) -> Overload {
        Overload { is_member: true, ..Overload::global(function, params, result, run) }
    }

    /// For a function whose overloads share one implementation, which checks the types itself.
    pub fn unguarded(self) -> Self {
        Overload { is_guarded: false, ..self }
    }

    pub fn estimate(self, estimate: EstimateFn) -> Self {
        Overload { estimate: Some(estimate), ..self }
    }

    /// The cost at run time, instead of 1. If `dyn` arguments leave several overloads possible, that of the first is used.
    pub fn cost(self, cost: CostFn) -> Self {
        Overload { cost: Some(cost), ..self }
    }

    /// The cost at run time if the checker left only this overload possible.
    pub fn cost_if_resolved(self, cost: CostFn) -> Self {
        Overload { cost_if_resolved: Some(cost), ..self }
    }

    /// Checks those arguments of a call that are constant once folded, such as a regular expression. An error refuses the program.
    pub fn check_constants(self, check: CheckConstantsFn) -> Self {
        Overload { check_constants: Some(check), ..self }
    }

    /// Checks the literal arguments of a call that has no type errors.
    pub fn validate(self, validate: fn(call: &Expr) -> Option<Issue>) -> Self {
        Overload { validate: Some(validate), ..self }
    }

    pub fn accepts(&self, args: &[Value<'_>]) -> bool {
        args.len() == self.params.len() && (!self.is_guarded || args.iter().zip(&self.params).all(|(arg, param)| arg.fits(param)))
    }
}

impl fmt::Debug for Overload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{:?}", self.function, self.params)
    }
}
