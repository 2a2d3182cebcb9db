//! The variables, types and functions that an expression may use, and the checked expression.

use std::sync::{Arc, LazyLock};

use ahash::AHashMap;
use cel::common::ast::operators::{INDEX, OPT_INDEX, OPT_SELECT};

use crate::ast::{Expr, ExprKind};
use crate::estimate::Sizes;
use crate::types::MAX_NAME_BYTES;
use crate::value::{JSON_PATCH, OBJECT};
use crate::{CompileError, Estimate, Overload, Program, Schema, Type, check, estimate, library, parse, standard};

type Functions = AHashMap<&'static str, Vec<Overload>>;

static FUNCTIONS: LazyLock<Functions> = LazyLock::new(|| by_name(standard::overloads().into_iter().chain(library::overloads())));
static MUTATION_FUNCTIONS: LazyLock<Functions> = LazyLock::new(|| by_name(library::mutation_overloads()));

fn by_name(overloads: impl IntoIterator<Item = Overload>) -> Functions {
    let mut functions = Functions::new();
    for overload in overloads {
        functions.entry(overload.function).or_default().push(overload);
    }
    functions
}

/// Every overload of a function, in whichever environment.
pub(crate) fn overloads_of(function: &str) -> &'static [Overload] {
    FUNCTIONS.get(function).or_else(|| MUTATION_FUNCTIONS.get(function)).map_or(&[], Vec::as_slice)
}

/// Kubernetes' functions, and the variables of one kind of expression.
#[derive(Clone, Debug, Default)]
pub struct Env {
    variables: Vec<(Arc<str>, Type)>,
    mutation: bool,
    bindings: bool,
}

impl Env {
    /// Kubernetes' base environment, which has no variables.
    pub fn new() -> Env {
        Env::default()
    }

    /// Declares a variable, or replaces its declaration. The name may have dots.
    pub fn variable(mut self, name: &str, ty: Type) -> Env {
        self.variables.retain(|(declared, _)| &**declared != name);
        self.variables.push((name.into(), ty));
        self
    }

    /// Adds what mutating policies use: `Object{…}`, `Object.spec{…}`, `JSONPatch{…}` and `jsonpatch.escapeKey`.
    pub fn with_mutation_types(self) -> Env {
        Env { mutation: true, ..self }
    }

    /// Adds the macro `cel.bind(name, value, result)`.
    pub(crate) fn with_bindings(self) -> Env {
        Env { bindings: true, ..self }
    }

    /// Parses an expression, and checks its types and literals.
    pub fn check(&self, source: &str) -> Result<Checked, CompileError> {
        let mut expr = parse::parse(source, self.bindings)?;
        check::check(self, &mut expr).map_err(|issues| CompileError::from_issues(source, issues))?;
        Ok(Checked { expr })
    }

    /// Checks an expression and makes its program.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        self.check(source)?.program()
    }

    pub(crate) fn variable_type(&self, name: &str) -> Option<&Type> {
        self.variables.iter().find(|(declared, _)| &**declared == name).map(|(_, ty)| ty)
    }

    pub(crate) fn function(&self, name: &str) -> Option<&'static [Overload]> {
        FUNCTIONS.get(name).or_else(|| self.mutation.then(|| MUTATION_FUNCTIONS.get(name))?).map(Vec::as_slice)
    }

    /// The type that an identifier such as `int` names.
    pub(crate) fn named_type(&self, name: &str) -> Option<Type> {
        Some(match name {
            "bool" => Type::Bool,
            "bytes" => Type::Bytes,
            "double" => Type::Double,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "string" => Type::String,
            "null_type" => Type::Null,
            "type" => Type::Type(None),
            "list" => Type::list(Type::Dyn),
            "map" => Type::map(Type::Dyn, Type::Dyn),
            "optional_type" => Type::Opaque("optional_type"),
            "google.protobuf.Duration" => Type::Duration,
            "google.protobuf.Timestamp" => Type::Timestamp,
            JSON_PATCH if self.mutation => {
                Type::object(name, [("op", Type::String), ("path", Type::String), ("from", Type::String), ("value", Type::Dyn)])
            }
            _ if self.mutation && name.len() <= MAX_NAME_BYTES && name.split('.').next() == Some(OBJECT) => Type::open_object(name),
            _ => Type::Opaque(library::TYPE_NAMES.iter().find(|known| **known == name)?),
        })
    }
}

/// An expression without type errors.
#[derive(Debug)]
pub struct Checked {
    expr: Expr,
}

impl Checked {
    /// The type of its result.
    pub fn result_type(&self) -> &Type {
        &self.expr.ty
    }

    /// Whether the identifier appears in it.
    pub fn uses_variable(&self, name: &str) -> bool {
        self.expr.descendants().any(|(_, expr)| expr.is_ident(name))
    }

    /// The fields of `variable` that it selects, tests or indexes by a literal. `None` if it also uses the variable in another way.
    pub fn selected_fields(&self, variable: &str) -> Option<Vec<&str>> {
        let fields: Vec<&str> = self.selections(variable, &[OPT_SELECT, INDEX, OPT_INDEX]).collect();
        (fields.len() == self.expr.descendants().filter(|(_, expr)| expr.is_ident(variable)).count()).then_some(fields)
    }

    /// Whether `variable.field` or `variable.?field` appears in it.
    pub fn selects_field(&self, variable: &str, field: &str) -> bool {
        self.selections(variable, &[OPT_SELECT]).any(|selected| selected == field)
    }

    fn selections<'s>(&'s self, variable: &str, operators: &[&str]) -> impl Iterator<Item = &'s str> {
        self.expr.descendants().filter_map(move |(_, expr)| match &expr.kind {
            ExprKind::Select { operand, field, .. } if operand.is_ident(variable) => Some(field.as_str()),
            ExprKind::Call(call) if operators.contains(&call.function.as_str()) && call.args[0].is_ident(variable) => {
                call.args[1].literal()?.as_str().ok()
            }
            _ => None,
        })
    }

    /// The least and the most that an evaluation can cost, if every variable has the schema `root`.
    pub fn estimate_cost(&self, root: Option<&Schema>) -> Estimate {
        self.estimate_cost_with(Sizes::Schema(root))
    }

    pub(crate) fn estimate_cost_with(&self, sizes: Sizes<'_>) -> Estimate {
        estimate::cost(&self.expr, sizes)
    }

    /// Prepares it for evaluation. Fails if a constant part does, such as `int("x")`.
    pub fn program(&self) -> Result<Program, CompileError> {
        Program::new(&self.expr).map_err(CompileError)
    }
}
