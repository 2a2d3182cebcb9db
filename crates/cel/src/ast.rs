//! The syntax tree, after macros are expanded. The checker fills in types and overloads.

use crate::{Overload, Type, Value};

/// The variable in which a comprehension builds its result. Source text cannot name it.
pub(crate) const ACCUMULATOR: &str = "@result";
pub(crate) const NOT_STRICTLY_FALSE: &str = "@not_strictly_false";
pub(crate) const MAP_INSERT: &str = "cel.@mapInsert";

#[derive(Clone, Debug)]
pub(crate) struct Expr {
    pub kind: ExprKind,
    pub ty: Type,
    /// Where errors point: in bytes from the start of the source.
    pub offset: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum ExprKind {
    Literal(Value<'static>),
    Ident(String),
    /// An identifier that the checker found to name a type.
    TypeName(String),
    Select {
        operand: Box<Expr>,
        field: String,
        /// `has(operand.field)`.
        test: bool,
    },
    Call(Call),
    List(Vec<Entry>),
    Map(Vec<(Expr, Entry)>),
    Struct {
        type_name: String,
        fields: Vec<Field>,
    },
    Comprehension(Box<Comprehension>),
}

/// A call of a function or an operator, such as `_+_`.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub function: String,
    pub member: bool,
    /// The receiver of a member call comes first.
    pub args: Vec<Expr>,
    /// The overloads that the arguments' types allow.
    pub overloads: Vec<&'static Overload>,
}

/// A value in a list, map or struct literal.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub value: Expr,
    /// Written with `?`: the value is an optional, and is left out if that is empty.
    pub optional: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Field {
    pub name: String,
    pub offset: usize,
    pub entry: Entry,
}

/// A fold: `accumulator` starts as `init`, and becomes `step` for each element of `range` while `condition` holds.
#[derive(Clone, Debug)]
pub(crate) struct Comprehension {
    pub range: Expr,
    /// An item or key; or an index or key, and its value. With none, the fold only binds the accumulator for `result`.
    pub variables: Vec<String>,
    pub accumulator: String,
    pub init: Expr,
    pub condition: Expr,
    pub step: Expr,
    pub result: Expr,
}

macro_rules! children {
    ($expr:expr, $iter:ident $(, $mutable:tt)?) => {
        match &$($mutable)? $expr.kind {
            ExprKind::Literal(_) | ExprKind::Ident(_) | ExprKind::TypeName(_) => Vec::new(),
            ExprKind::Select { operand, .. } => vec![&$($mutable)? **operand],
            ExprKind::Call(call) => call.args.$iter().collect(),
            ExprKind::List(items) => items.$iter().map(|item| &$($mutable)? item.value).collect(),
            ExprKind::Map(entries) => entries.$iter().flat_map(|(key, entry)| [key, &$($mutable)? entry.value]).collect(),
            ExprKind::Struct { fields, .. } => fields.$iter().map(|field| &$($mutable)? field.entry.value).collect(),
            ExprKind::Comprehension(fold) => {
                let Comprehension { range, init, condition, step, result, .. } = &$($mutable)? **fold;
                vec![range, init, condition, step, result]
            }
        }
    };
}

impl Expr {
    pub fn new(offset: usize, kind: ExprKind) -> Expr {
        Expr { kind, ty: Type::Error, offset }
    }

    pub fn children(&self) -> Vec<&Expr> {
        children!(self, iter)
    }

    pub fn children_mut(&mut self) -> Vec<&mut Expr> {
        children!(self, iter_mut, mut)
    }

    /// This expression and all inside it, each with its depth.
    pub fn descendants(&self) -> impl Iterator<Item = (usize, &Expr)> {
        let mut pending = vec![(1, self)];
        std::iter::from_fn(move || {
            let (depth, expr) = pending.pop()?;
            pending.extend(expr.children().into_iter().rev().map(|child| (depth + 1, child)));
            Some((depth, expr))
        })
    }

    pub fn is_ident(&self, name: &str) -> bool {
        matches!(&self.kind, ExprKind::Ident(ident) if ident == name)
    }

    pub fn literal(&self) -> Option<&Value<'static>> {
        if let ExprKind::Literal(value) = &self.kind { Some(value) } else { None }
    }

    /// `a.b.c`, if the expression is nothing but that.
    pub fn qualified_name(&self) -> Option<String> {
        match &self.kind {
            ExprKind::Ident(name) => Some(name.clone()),
            ExprKind::Select { operand, field, test: false } => Some(operand.qualified_name()? + "." + field),
            _ => None,
        }
    }
}
