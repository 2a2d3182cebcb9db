//! Macros: `has`, the comprehensions with one and two variables, `optMap`, `sortBy` and `cel.bind`.
//!
//! Type errors and costs follow from the shape of an expansion, so each has the shape that cel-go gives it.

use cel::common::ast::operators::{ADD, CONDITIONAL, EQUALS, LOGICAL_AND, LOGICAL_NOT, LOGICAL_OR};

use crate::ast::{ACCUMULATOR, Call, Comprehension, Entry, Expr, ExprKind, MAP_INSERT, NOT_STRICTLY_FALSE};
use crate::{Issue, Value};

/// `optMap` copies its receiver, so a chain of them doubles the tree at each link.
const MAX_COPIED_NODES: usize = 20_000;
const MAX_COPIED_BYTES: usize = 4 << 20;
const SORT_INPUT: &str = "@__sortBy_input__";

pub(super) struct Macros {
    bindings: bool,
    copied_nodes: usize,
    copied_bytes: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Fold {
    All,
    Exists,
    ExistsOne,
    Filter,
    ToList,
    ToMap,
    ToEntries,
}

impl Macros {
    pub fn new(bindings: bool) -> Self {
        Macros { bindings, copied_nodes: 0, copied_bytes: 0 }
    }

    /// The expansion of `call`, or the call itself if it is no macro.
    pub fn expand(&mut self, call: Call, offset: usize) -> Result<Expr, Issue> {
        let build = Builder(offset);
        let (fold, variables) = match (call.member, call.function.as_str(), call.args.len() - usize::from(call.member)) {
            (false, "has", 1) => return build.presence_test(call.args),
            (true, "optMap" | "optFlatMap", 2) => return self.optional_map(call, build),
            (true, "sortBy", 2) => return build.sort_by(call.args),
            (true, "bind", 3) if self.bindings && call.args[0].is_ident("cel") => return build.binding(call.args),
            (true, "all", count @ (2 | 3)) => (Fold::All, count - 1),
            (true, "exists", count @ (2 | 3)) => (Fold::Exists, count - 1),
            (true, "exists_one" | "existsOne", count @ (2 | 3)) => (Fold::ExistsOne, count - 1),
            (true, "filter", 2) => (Fold::Filter, 1),
            (true, "map", 2 | 3) => (Fold::ToList, 1),
            (true, "transformList", 3 | 4) => (Fold::ToList, 2),
            (true, "transformMap", 3 | 4) => (Fold::ToMap, 2),
            (true, "transformMapEntry", 3 | 4) => (Fold::ToEntries, 2),
            _ => return Ok(build.expr(ExprKind::Call(call))),
        };
        build.fold(fold, variables, call.args)
    }

    fn optional_map(&mut self, Call { function, mut args, .. }: Call, build: Builder) -> Result<Expr, Issue> {
        let (body, variable, target) = (args.remove(2), args.remove(1), args.remove(0));
        let ExprKind::Ident(name) = &variable.kind else {
            return Err(Issue::new(variable.offset, format!("{function}() variable name must be a simple identifier")));
        };
        for (_, expr) in target.descendants() {
            self.copied_nodes += 1;
            self.copied_bytes += name_bytes(expr);
        }
        if self.copied_nodes > MAX_COPIED_NODES || self.copied_bytes > MAX_COPIED_BYTES {
            return Err(Issue::new(build.0, format!("too many chained calls of {function}(): use fewer in one expression")));
        }
        let mut mapped = build.bind(name, build.member("value", vec![target.clone()]), body);
        if function == "optMap" {
            mapped = build.call("optional.of", vec![mapped]);
        }
        Ok(build.call(CONDITIONAL, vec![build.member("hasValue", vec![target]), mapped, build.call("optional.none", vec![])]))
    }
}

/// The length of the names that a copy of the node allocates.
fn name_bytes(expr: &Expr) -> usize {
    match &expr.kind {
        ExprKind::Ident(name) | ExprKind::Select { field: name, .. } | ExprKind::Call(Call { function: name, .. }) => name.len(),
        ExprKind::Struct { type_name, fields } => type_name.len() + fields.iter().map(|field| field.name.len()).sum::<usize>(),
        ExprKind::Comprehension(fold) => fold.accumulator.len() + fold.variables.iter().map(String::len).sum::<usize>(),
        _ => 0,
    }
}

/// Makes expressions at the offset of the macro's call.
#[derive(Clone, Copy)]
struct Builder(usize);

impl Builder {
    fn expr(self, kind: ExprKind) -> Expr {
        Expr::new(self.0, kind)
    }

    fn literal(self, value: impl Into<Value<'static>>) -> Expr {
        self.expr(ExprKind::Literal(value.into()))
    }

    fn ident(self, name: &str) -> Expr {
        self.expr(ExprKind::Ident(name.to_owned()))
    }

    fn list(self, item: Option<Expr>) -> Expr {
        self.expr(ExprKind::List(item.into_iter().map(|value| Entry { value, optional: false }).collect()))
    }

    fn call(self, function: &str, args: Vec<Expr>) -> Expr {
        self.expr(ExprKind::Call(Call { function: function.to_owned(), member: false, args, overloads: Vec::new() }))
    }

    fn member(self, function: &str, args: Vec<Expr>) -> Expr {
        self.expr(ExprKind::Call(Call { function: function.to_owned(), member: true, args, overloads: Vec::new() }))
    }

    /// `result`, with `name` standing for `init`.
    fn bind(self, name: &str, init: Expr, result: Expr) -> Expr {
        let (range, condition, step) = (self.list(None), self.literal(false), self.ident(name));
        let fold = Comprehension { range, variables: Vec::new(), accumulator: name.to_owned(), init, condition, step, result };
        self.expr(ExprKind::Comprehension(Box::new(fold)))
    }

    fn binding(self, mut args: Vec<Expr>) -> Result<Expr, Issue> {
        let (result, init, variable) = (args.remove(3), args.remove(2), args.remove(1));
        match &variable.kind {
            ExprKind::Ident(name) => Ok(self.bind(name, init, result)),
            _ => Err(Issue::new(variable.offset, "cel.bind() variable names must be simple identifiers")),
        }
    }

    fn presence_test(self, mut args: Vec<Expr>) -> Result<Expr, Issue> {
        let argument = args.remove(0);
        match argument.kind {
            ExprKind::Select { operand, field, .. } => Ok(self.expr(ExprKind::Select { operand, field, test: true })),
            _ => Err(Issue::new(argument.offset, "invalid argument to has() macro")),
        }
    }

    fn sort_by(self, mut args: Vec<Expr>) -> Result<Expr, Issue> {
        let target = std::mem::replace(&mut args[0], self.ident(SORT_INPUT));
        if matches!(target.kind, ExprKind::Literal(_) | ExprKind::Map(_) | ExprKind::Struct { .. }) {
            return Err(Issue::new(
                target.offset,
                "sortBy can only be applied to a list, identifier, comprehension, call or select expression",
            ));
        }
        let keys = self.fold(Fold::ToList, 1, args)?;
        Ok(self.bind(SORT_INPUT, target, self.member("@sortByAssociatedKeys", vec![self.ident(SORT_INPUT), keys])))
    }

    /// `args` are the range, `variable_count` variables, perhaps a filter, and the body.
    fn fold(self, fold: Fold, variable_count: usize, mut args: Vec<Expr>) -> Result<Expr, Issue> {
        let variables = variable_names(&args[1..=variable_count], variable_count == 1 && matches!(fold, Fold::Filter | Fold::ToList))?;
        let body = args.remove(args.len() - 1);
        let filter = if args.len() > variable_count + 1 { args.pop() } else { None };
        let (first_variable, range) = (args.remove(1), args.remove(0));
        let accumulator = || self.ident(ACCUMULATOR);
        let append = |item| self.call(ADD, vec![accumulator(), self.list(Some(item))]);
        let empty_map = || self.expr(ExprKind::Map(Vec::new()));
        let (init, filter, step) = match fold {
            Fold::All => (self.literal(true), None, self.call(LOGICAL_AND, vec![accumulator(), body])),
            Fold::Exists => (self.literal(false), None, self.call(LOGICAL_OR, vec![accumulator(), body])),
            Fold::ExistsOne => (self.literal(0i64), Some(body), self.call(ADD, vec![accumulator(), self.literal(1i64)])),
            Fold::Filter => (self.list(None), Some(body), append(first_variable)),
            Fold::ToList => (self.list(None), filter, append(body)),
            Fold::ToMap => (empty_map(), filter, self.call(MAP_INSERT, vec![accumulator(), self.ident(&variables[0]), body])),
            Fold::ToEntries => (empty_map(), filter, self.call(MAP_INSERT, vec![accumulator(), body])),
        };
        let step = match filter {
            Some(filter) => self.call(CONDITIONAL, vec![filter, step, accumulator()]),
            None => step,
        };
        let condition = match fold {
            Fold::All => self.call(NOT_STRICTLY_FALSE, vec![accumulator()]),
            Fold::Exists => self.call(NOT_STRICTLY_FALSE, vec![self.call(LOGICAL_NOT, vec![accumulator()])]),
            _ => self.literal(true),
        };
        let result = if fold == Fold::ExistsOne { self.call(EQUALS, vec![accumulator(), self.literal(1i64)]) } else { accumulator() };
        let fold = Comprehension { range, variables, accumulator: ACCUMULATOR.to_owned(), init, condition, step, result };
        Ok(self.expr(ExprKind::Comprehension(Box::new(fold))))
    }
}

fn variable_names(variables: &[Expr], builds_list: bool) -> Result<Vec<String>, Issue> {
    let mut names = Vec::new();
    for variable in variables {
        let message = match &variable.kind {
            ExprKind::Ident(name) if names.contains(name) => format!("duplicate variable name: {name}"),
            ExprKind::Ident(name) if name == "__result__" => "iteration variable overwrites accumulator variable".to_owned(),
            ExprKind::Ident(name) => {
                names.push(name.clone());
                continue;
            }
            _ if builds_list => "argument is not an identifier".to_owned(),
            _ => "argument must be a simple name".to_owned(),
        };
        return Err(Issue::new(variable.offset, message));
    }
    Ok(names)
}
