//! Type inference: which types can be assigned to which, and what that says about the type variables in them.

use std::mem::discriminant;

use crate::ast::Expr;
use crate::{Overload, Type};

/// How many types one question may visit. A short expression can have a type of exponential size, such as `x.map(a, {a: a}).map(a, {a: a})…`.
const MAX_STEPS: usize = 600;

#[derive(Default)]
pub(super) struct Inference {
    /// What each [`Type::Var`] stands for, if that is known.
    bindings: Vec<Option<Type>>,
    /// The bindings that the current question has overwritten.
    undo: Vec<(usize, Option<Type>)>,
    steps: usize,
    gave_up: bool,
}

impl Inference {
    /// Whether some type was too large, so that the answers are worthless.
    pub fn gave_up(&self) -> bool {
        self.gave_up
    }

    fn step(&mut self) -> bool {
        self.steps += 1;
        self.gave_up |= self.steps > MAX_STEPS;
        !self.gave_up
    }

    pub fn new_variable(&mut self) -> Type {
        self.bindings.push(None);
        Type::Var(self.bindings.len() - 1)
    }

    /// `ty`, with what is known about its variables filled in.
    pub fn resolve(&mut self, ty: &Type) -> Type {
        self.steps = 0;
        self.substitute(ty, false)
    }

    /// `ty`, with its unknown variables as `dyn`.
    pub fn finish(&mut self, ty: &Type) -> Type {
        self.steps = 0;
        self.substitute(ty, true)
    }

    fn substitute(&mut self, ty: &Type, unknown_as_dyn: bool) -> Type {
        match ty {
            _ if !self.step() => Type::Error,
            Type::Var(variable) => match self.bindings[*variable].clone() {
                Some(bound) => self.substitute(&bound, unknown_as_dyn),
                None if unknown_as_dyn => Type::Dyn,
                None => ty.clone(),
            },
            _ => ty.map_parameters(|parameter| self.substitute(parameter, unknown_as_dyn)),
        }
    }

    /// Whether the types are compatible. If so, their variables are bound to make them so.
    pub fn assign(&mut self, a: &Type, b: &Type) -> bool {
        self.attempt(|inference| inference.unify(a, b))
    }

    /// The type of the result, if `overload` takes these arguments.
    pub fn apply(&mut self, overload: &Overload, args: &[Expr]) -> Option<Type> {
        let mut variables = Vec::new();
        let params: Vec<Type> = overload.params.iter().map(|param| self.instantiate(param, &mut variables)).collect();
        let result = self.instantiate(&overload.result, &mut variables);
        let fits = args.len() == params.len()
            && self.attempt(|inference| args.iter().zip(&params).all(|(arg, param)| inference.unify(&arg.ty, param)));
        fits.then(|| self.resolve(&result))
    }

    /// Replaces each type parameter with a new variable.
    fn instantiate(&mut self, ty: &Type, variables: &mut Vec<(&'static str, Type)>) -> Type {
        let Type::Param(name) = ty else { return ty.map_parameters(|parameter| self.instantiate(parameter, variables)) };
        if let Some((_, variable)) = variables.iter().find(|(known, _)| known == name) {
            return variable.clone();
        }
        let variable = self.new_variable();
        variables.push((name, variable.clone()));
        variable
    }

    fn attempt(&mut self, question: impl FnOnce(&mut Self) -> bool) -> bool {
        self.steps = 0;
        self.undo.clear();
        let answer = question(self);
        while !answer && let Some((variable, earlier)) = self.undo.pop() {
            self.bindings[variable] = earlier;
        }
        answer
    }

    fn unify(&mut self, a: &Type, b: &Type) -> bool {
        if !self.step() {
            return false;
        }
        if let Type::Var(variable) = b {
            let was_bound = self.bindings[*variable].is_some();
            let bound = self.bind(*variable, a);
            if bound || was_bound {
                return bound;
            }
        }
        match (a, b) {
            (Type::Var(variable), _) => self.bind(*variable, b),
            (Type::Dyn | Type::Any | Type::Error, _) | (_, Type::Dyn | Type::Any | Type::Error) | (Type::Type(_), Type::Type(_)) => true,
            (Type::Null, other) | (other, Type::Null) => {
                matches!(other, Type::Null | Type::Object(_) | Type::Opaque(_) | Type::Optional(_) | Type::Duration | Type::Timestamp)
            }
            _ => same_constructor(a, b) && a.parameters().zip(b.parameters()).all(|(a, b)| self.unify(a, b)),
        }
    }

    /// Lets `variable` stand for `ty`. If it already stands for a compatible type, the more general of the two is kept.
    fn bind(&mut self, variable: usize, ty: &Type) -> bool {
        let earlier = self.bindings[variable].clone();
        let general = match &earlier {
            _ if *ty == Type::Var(variable) => return true,
            Some(earlier) if earlier == ty => return true,
            Some(earlier) if self.unify(ty, earlier) => most_general(ty, earlier),
            Some(_) => return false,
            None => ty,
        };
        if self.occurs(variable, general) {
            return earlier.is_some();
        }
        let overwritten = self.bindings[variable].replace(general.clone());
        self.undo.push((variable, overwritten));
        true
    }

    fn occurs(&mut self, variable: usize, ty: &Type) -> bool {
        match ty {
            _ if !self.step() => true,
            Type::Var(other) => *other == variable || self.bindings[*other].clone().is_some_and(|bound| self.occurs(variable, &bound)),
            _ => ty.parameters().any(|parameter| self.occurs(variable, parameter)),
        }
    }
}

fn same_constructor(a: &Type, b: &Type) -> bool {
    discriminant(a) == discriminant(b) && a.runtime_name() == b.runtime_name()
}

/// Of two compatible types, the one that says less.
pub(super) fn most_general<'t>(a: &'t Type, b: &'t Type) -> &'t Type {
    fn says_no_more(a: &Type, b: &Type) -> bool {
        match (a, b) {
            (Type::Dyn | Type::Any | Type::Var(_), _) | (Type::Type(_), Type::Type(_)) => true,
            _ => same_constructor(a, b) && a.parameters().zip(b.parameters()).all(|(a, b)| says_no_more(a, b)),
        }
    }
    if says_no_more(a, b) { a } else { b }
}
