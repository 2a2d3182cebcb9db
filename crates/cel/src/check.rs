//! The type checker. It gives each expression a type and each call its possible overloads.

mod infer;
mod literals;

use cel::common::ast::operators::{LOGICAL_AND, LOGICAL_OR, OPT_SELECT};

use self::infer::{Inference, most_general};
use crate::ast::{Call, Comprehension, Entry, Expr, ExprKind, Field};
use crate::{Env, Issue, Overload, Type, Value, meter};

pub(crate) fn check(env: &Env, expr: &mut Expr) -> Result<(), Vec<Issue>> {
    let mut checker = Checker { env, locals: Vec::new(), inference: Inference::default(), issues: Vec::new() };
    checker.check(expr);
    let mut pending = vec![&mut *expr];
    while let Some(expr) = pending.pop() {
        expr.ty = checker.inference.finish(&expr.ty);
        pending.extend(expr.children_mut());
    }
    if checker.inference.gave_up() {
        return Err(vec![Issue::new(expr.offset, "the types in the expression are nested too deeply: simplify it")]);
    }
    if checker.issues.is_empty() {
        meter::with_allowance(meter::COMPILATION_STEPS, || literals::validate(expr, &mut checker.issues));
    }
    if checker.issues.is_empty() { Ok(()) } else { Err(checker.issues) }
}

struct Checker<'e> {
    env: &'e Env,
    /// The variables of the enclosing comprehensions, innermost last.
    locals: Vec<(String, Type)>,
    inference: Inference,
    issues: Vec<Issue>,
}

impl Checker<'_> {
    fn fail(&mut self, offset: usize, message: String) -> Type {
        self.issues.push(Issue { offset, message });
        Type::Error
    }

    fn undeclared(&mut self, offset: usize, name: &str) -> Type {
        self.fail(offset, format!("undeclared reference to '{name}' (in container '')"))
    }

    /// Reports a mismatch unless `expr` can be assigned to `expected`.
    fn expect(&mut self, expr: &Expr, expected: &Type) -> bool {
        let fits = self.inference.assign(expected, &expr.ty);
        if !fits {
            self.issues.push(literals::mismatch(expr, expected, &expr.ty));
        }
        fits
    }

    fn check(&mut self, expr: &mut Expr) {
        if self.resolve_name(expr) {
            return;
        }
        let offset = expr.offset;
        expr.ty = match &mut expr.kind {
            ExprKind::Literal(value) => literal_type(value),
            ExprKind::Ident(name) | ExprKind::TypeName(name) => self.undeclared(offset, name),
            ExprKind::Select { operand, field, test } => {
                let ty = self.select(offset, operand, field, false);
                if *test { Type::Bool } else { ty }
            }
            ExprKind::Call(call) => self.call(offset, call),
            ExprKind::List(items) => self.list(items),
            ExprKind::Map(entries) => self.map(entries),
            ExprKind::Struct { type_name, fields } => self.object(offset, type_name, fields),
            ExprKind::Comprehension(fold) => self.comprehension(fold),
        };
    }

    /// If `expr` is the name of a variable or a type, perhaps with dots, makes it one identifier.
    fn resolve_name(&self, expr: &mut Expr) -> bool {
        let Some(name) = expr.qualified_name() else { return false };
        let name = name.strip_prefix('.').unwrap_or(&name);
        let local = self.locals.iter().rev().find(|(local, _)| local == name).map(|(_, ty)| ty);
        (expr.kind, expr.ty) = match (local.or_else(|| self.env.variable_type(name)), self.env.named_type(name)) {
            (Some(ty), _) => (ExprKind::Ident(name.to_owned()), ty.clone()),
            (None, Some(ty)) => (ExprKind::TypeName(name.to_owned()), Type::type_of(ty)),
            (None, None) => return false,
        };
        true
    }

    fn select(&mut self, offset: usize, operand: &mut Expr, field: &str, optional: bool) -> Type {
        self.check(operand);
        let (target, optional) = match self.inference.resolve(&operand.ty) {
            Type::Optional(inner) => (Type::clone(&inner), true),
            other => (other, optional),
        };
        let ty = match &target {
            Type::Map(_, value) => Type::clone(value),
            Type::Object(object) => object.field(field).unwrap_or_else(|| self.fail(offset, format!("undefined field '{field}'"))),
            Type::Dyn | Type::Any | Type::Error | Type::Var(_) => {
                self.inference.assign(&Type::Dyn, &target);
                Type::Dyn
            }
            _ => {
                self.fail(offset, format!("type '{target}' does not support field selection"));
                Type::Dyn
            }
        };
        if optional { Type::optional(ty) } else { ty }
    }

    fn call(&mut self, offset: usize, call: &mut Call) -> Type {
        if let (OPT_SELECT, [operand, field]) = (call.function.as_str(), call.args.as_mut_slice()) {
            field.ty = Type::String;
            return self.select(offset, operand, field.literal().and_then(|name| name.as_str().ok()).unwrap_or_default(), true);
        }
        for arg in &mut call.args[usize::from(call.member)..] {
            self.check(arg);
        }
        if call.member && !self.resolve_namespace(call) {
            self.check(&mut call.args[0]);
        }
        let Some(overloads) = self.env.function(call.function.trim_start_matches('.')) else {
            return self.undeclared(offset, &call.function);
        };
        overloads[0].function.clone_into(&mut call.function);
        if call.function == LOGICAL_AND || call.function == LOGICAL_OR {
            let mistakes = call.args.iter().filter(|arg| !self.expect(arg, &Type::Bool)).count();
            return if mistakes == 0 { Type::Bool } else { Type::Error };
        }
        self.resolve_overloads(offset, call, overloads)
    }

    /// If the receiver is the first part of a function's name, as in `sets.contains(a, b)`, makes the call a global one.
    fn resolve_namespace(&self, call: &mut Call) -> bool {
        let name = call.args[0].qualified_name().map(|namespace| format!("{namespace}.{}", call.function));
        let Some(name) = name.filter(|name| self.env.function(name.trim_start_matches('.')).is_some()) else { return false };
        (call.function, call.member) = (name, false);
        call.args.remove(0);
        true
    }

    fn resolve_overloads(&mut self, offset: usize, call: &mut Call, overloads: &'static [Overload]) -> Type {
        let mut result: Option<Type> = None;
        for overload in overloads.iter().filter(|overload| overload.is_member == call.member) {
            let Some(ty) = self.inference.apply(overload, &call.args) else { continue };
            call.overloads.push(overload);
            result = Some(if result.is_none_or(|earlier| earlier == ty) { ty } else { Type::Dyn });
        }
        result.unwrap_or_else(|| {
            let mut types: Vec<String> = call.args.iter().map(|arg| self.inference.finish(&arg.ty).to_string()).collect();
            let receiver = if call.member { types.remove(0) + "." } else { String::new() };
            self.fail(offset, format!("found no matching overload for '{}' applied to '{receiver}({})'", call.function, types.join(", ")))
        })
    }

    /// The type that an entry adds to its literal.
    fn entry(&mut self, entry: &mut Entry) -> Type {
        self.check(&mut entry.value);
        match &entry.value.ty {
            Type::Optional(inner) if entry.optional => Type::clone(inner),
            ty => {
                if entry.optional && !ty.is_dyn() {
                    self.issues.push(literals::mismatch(&entry.value, &Type::optional(ty.clone()), ty));
                }
                ty.clone()
            }
        }
    }

    fn join(&mut self, joined: &mut Option<Type>, next: Type) {
        *joined = Some(match joined.take() {
            None => next,
            Some(earlier) if self.inference.assign(&earlier, &next) => most_general(&earlier, &next).clone(),
            Some(_) => Type::Dyn,
        });
    }

    fn list(&mut self, items: &mut [Entry]) -> Type {
        let mut joined = None;
        for item in items {
            let ty = self.entry(item);
            self.join(&mut joined, ty);
        }
        Type::list(joined.unwrap_or_else(|| self.inference.new_variable()))
    }

    fn map(&mut self, entries: &mut [(Expr, Entry)]) -> Type {
        let (mut keys, mut values) = (None, None);
        for (key, entry) in entries {
            self.check(key);
            self.join(&mut keys, key.ty.clone());
            let ty = self.entry(entry);
            self.join(&mut values, ty);
        }
        Type::map(keys.unwrap_or_else(|| self.inference.new_variable()), values.unwrap_or_else(|| self.inference.new_variable()))
    }

    fn object(&mut self, offset: usize, type_name: &mut String, fields: &mut [Field]) -> Type {
        let name = type_name.trim_start_matches('.');
        let object = match (self.env.variable_type(name), self.env.named_type(name)) {
            (Some(ty), _) => return self.fail(offset, format!("'{}' is not a type", ty.runtime_name())),
            (None, Some(Type::Object(object))) => object,
            (None, Some(ty)) => return self.fail(offset, format!("'{}' is not a message type", ty.runtime_name())),
            (None, None) => return self.undeclared(offset, type_name),
        };
        object.name().clone_into(type_name);
        for Field { name, offset, entry } in fields {
            let ty = self.entry(entry);
            let expected = object.field(name).unwrap_or_else(|| self.fail(*offset, format!("undefined field '{name}'")));
            if !self.inference.assign(&expected, &ty) {
                self.fail(*offset, format!("expected type of field '{name}' is '{expected}' but provided type is '{ty}'"));
            }
        }
        Type::Object(object)
    }

    fn comprehension(&mut self, fold: &mut Comprehension) -> Type {
        self.check(&mut fold.range);
        self.check(&mut fold.init);
        let outer = self.locals.len();
        self.declare_variables(fold);
        self.check(&mut fold.condition);
        self.expect(&fold.condition, &Type::Bool);
        self.check(&mut fold.step);
        self.expect(&fold.step, &fold.init.ty);
        self.locals.truncate(outer + 1);
        self.check(&mut fold.result);
        self.locals.truncate(outer);
        self.inference.resolve(&fold.result.ty)
    }

    fn declare_variables(&mut self, fold: &Comprehension) {
        let types = match &self.inference.resolve(&fold.range.ty) {
            Type::List(item) if fold.variables.len() == 1 => [Type::clone(item), Type::Error],
            Type::List(item) => [Type::Int, Type::clone(item)],
            Type::Map(key, value) => [Type::clone(key), Type::clone(value)],
            range @ (Type::Dyn | Type::Error | Type::Var(_)) => {
                self.inference.assign(&Type::Dyn, range);
                [Type::Dyn, Type::Dyn]
            }
            range => {
                let message = format!("expression of type '{range}' cannot be range of a comprehension (must be list, map, or dynamic)");
                [self.fail(fold.range.offset, message), Type::Error]
            }
        };
        self.locals.push((fold.accumulator.clone(), fold.init.ty.clone()));
        self.locals.extend(fold.variables.iter().cloned().zip(types));
    }
}

fn literal_type(value: &Value<'_>) -> Type {
    match value {
        Value::Bool(_) => Type::Bool,
        Value::Int(_) => Type::Int,
        Value::Uint(_) => Type::Uint,
        Value::Double(_) => Type::Double,
        Value::String(_) => Type::String,
        Value::Bytes(_) => Type::Bytes,
        _ => Type::Null,
    }
}
