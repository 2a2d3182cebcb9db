//! The static cost of an expression.
//!
//! The estimate decides which rules a CRD may have, so it must equal Kubernetes' to the unit, oddities included.

mod path;

use std::ops::{Add, Mul};

use cel::common::ast::operators::{ADD, CONDITIONAL, INDEX, LOGICAL_AND, LOGICAL_OR};

pub(crate) use self::path::{ITEMS, KEYS, Sizes};
use self::path::{Path, Paths};
use crate::ast::{Call, Comprehension, Expr, ExprKind};
use crate::{Type, Value};

pub(crate) const LIST_COST: u64 = 10;
pub(crate) const MAP_COST: u64 = 30;
pub(crate) const OBJECT_COST: u64 = 40;
/// The cost of passing over one character.
pub(crate) const TRAVERSAL_COST: f64 = 0.1;

const ZERO: Estimate = Estimate::exactly(0);
const ONE: Estimate = Estimate::exactly(1);

/// The bounds of a size or a cost. Its arithmetic saturates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Estimate {
    pub min: u64,
    pub max: u64,
}

impl Estimate {
    /// Anything.
    pub const UNKNOWN: Estimate = Estimate::new(0, u64::MAX);

    /// From `min` to `max`.
    pub const fn new(min: u64, max: u64) -> Estimate {
        Estimate { min, max }
    }

    /// Known to be `value`.
    pub const fn exactly(value: u64) -> Estimate {
        Estimate::new(value, value)
    }

    /// Multiplies both bounds, rounding up.
    pub fn scale(self, factor: f64) -> Estimate {
        Estimate::new(scale(self.min, factor), scale(self.max, factor))
    }

    /// The bounds that hold for either.
    pub fn union(self, other: Estimate) -> Estimate {
        Estimate::new(self.min.min(other.min), self.max.max(other.max))
    }
}

/// Multiplies in floating point and rounds up, as cel-go does: 30 times 0.1 is 4.
#[inline]
pub(crate) fn scale(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

impl Add for Estimate {
    type Output = Estimate;

    fn add(self, other: Estimate) -> Estimate {
        Estimate::new(self.min.saturating_add(other.min), self.max.saturating_add(other.max))
    }
}

impl Mul for Estimate {
    type Output = Estimate;

    fn mul(self, other: Estimate) -> Estimate {
        Estimate::new(self.min.saturating_mul(other.min), self.max.saturating_mul(other.max))
    }
}

/// What is known about the operands of a call.
pub(crate) struct CallSite<'a> {
    pub target: Option<Operand<'a>>,
    pub args: Vec<Operand<'a>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Operand<'a> {
    ty: &'a Type,
    size: Option<Estimate>,
    item_size: Option<Estimate>,
    literal: Option<&'a Value<'static>>,
}

impl Operand<'_> {
    pub fn ty(&self) -> &Type {
        self.ty
    }

    pub fn size(&self) -> Estimate {
        self.size.unwrap_or(Estimate::UNKNOWN)
    }

    pub fn known_size(&self) -> Option<Estimate> {
        self.size
    }

    pub fn literal(&self) -> Option<&Value<'static>> {
        self.literal
    }

    /// Any one item, if this is a list.
    pub fn items(&self) -> Option<Operand<'_>> {
        Some(Operand { ty: self.ty.parameters().next()?, size: self.item_size, item_size: None, literal: None })
    }
}

/// The estimate for one call, without the cost of its operands.
pub(crate) struct CallEstimate {
    pub cost: Estimate,
    pub result_size: Option<Estimate>,
}

pub(crate) fn cost(expr: &Expr, sizes: Sizes<'_>) -> Estimate {
    Estimator { paths: Paths::new(sizes), locals: Vec::new() }.visit(expr).cost
}

/// What is known about an expression.
#[derive(Clone, Copy)]
struct Facts {
    cost: Estimate,
    /// A size that takes precedence over the schema's.
    size: Option<Estimate>,
    /// A size that applies if neither the schema nor the type gives one.
    fallback_size: Option<Estimate>,
    entries: Option<Entries>,
    path: Option<Path>,
}

impl Facts {
    fn costing(cost: Estimate) -> Facts {
        Facts { cost, size: None, fallback_size: None, entries: None, path: None }
    }
}

/// The sizes of the keys and values of a list or map that the expression builds.
#[derive(Clone, Copy)]
struct Entries {
    is_list: bool,
    keys: Estimate,
    values: Estimate,
}

fn union_entries(a: &Facts, b: &Facts) -> Option<Entries> {
    let (a, b) = (a.entries?, b.entries?);
    Some(Entries { keys: a.keys.union(b.keys), values: a.values.union(b.values), ..a })
}

fn is_scalar(ty: &Type) -> bool {
    match ty {
        Type::Optional(inner) => is_scalar(inner),
        _ => matches!(ty, Type::Bool | Type::Int | Type::Uint | Type::Double | Type::Duration | Type::Timestamp),
    }
}

struct Estimator<'e> {
    paths: Paths<'e>,
    locals: Vec<(&'e str, Facts)>,
}

impl<'e> Estimator<'e> {
    fn visit(&mut self, expr: &'e Expr) -> Facts {
        match &expr.kind {
            ExprKind::Literal(value) => Facts { size: Some(Estimate::exactly(value.size())), ..Facts::costing(ZERO) },
            ExprKind::Ident(name) | ExprKind::TypeName(name) => match self.locals.iter().rev().find(|(local, _)| local == name) {
                Some((_, facts)) => Facts { cost: ONE, ..*facts },
                None => Facts { path: Some(self.paths.extend(None, name)), ..Facts::costing(ONE) },
            },
            ExprKind::Select { operand, test: true, .. } => Facts::costing(self.visit(operand).cost),
            ExprKind::Select { operand, field, .. } => {
                let facts = self.visit(operand);
                let own = if matches!(operand.ty, Type::Map(..) | Type::Object(_)) { ONE } else { ZERO };
                Facts { path: Some(self.paths.extend(facts.path, field)), ..Facts::costing(facts.cost + own) }
            }
            ExprKind::Call(call) => self.call(call, &expr.ty),
            ExprKind::List(items) => self.container(items.iter().map(|item| (None, &item.value)).collect(), true),
            ExprKind::Map(entries) => self.container(entries.iter().map(|(key, entry)| (Some(key), &entry.value)).collect(), false),
            ExprKind::Struct { fields, .. } => {
                Facts::costing(fields.iter().fold(Estimate::exactly(OBJECT_COST), |cost, field| cost + self.visit(&field.entry.value).cost))
            }
            ExprKind::Comprehension(fold) => self.comprehension(fold),
        }
    }

    fn size(&self, facts: &Facts, ty: &Type) -> Option<Estimate> {
        facts.size.or_else(|| self.paths.size(facts.path?, None)).or_else(|| is_scalar(ty).then_some(ONE)).or(facts.fallback_size)
    }

    /// Visits `expr` and fixes its size at once, before a later expression can change its path.
    fn visit_sized(&mut self, expr: &'e Expr) -> Facts {
        let facts = self.visit(expr);
        Facts { size: self.size(&facts, &expr.ty), ..facts }
    }

    fn container(&mut self, entries: Vec<(Option<&'e Expr>, &'e Expr)>, is_list: bool) -> Facts {
        let mut cost = Estimate::exactly(if is_list { LIST_COST } else { MAP_COST });
        let (mut keys, mut values) = (None, None);
        for (key, value) in &entries {
            let (key, value) = (key.map(|key| (self.visit(key), key)), (self.visit(value), *value));
            for (sizes, (facts, expr)) in key.map(|key| (&mut keys, key)).into_iter().chain([(&mut values, value)]) {
                let size = self.size(&facts, &expr.ty).unwrap_or(Estimate::UNKNOWN);
                *sizes = Some(sizes.map_or(size, |earlier: Estimate| earlier.union(size)));
                cost = cost + facts.cost;
            }
        }
        let sizes = Entries { is_list, keys: if is_list { ONE } else { keys.unwrap_or(ZERO) }, values: values.unwrap_or(ZERO) };
        Facts { size: Some(Estimate::exactly(entries.len() as u64)), entries: Some(sizes), ..Facts::costing(cost) }
    }

    fn call(&mut self, call: &'e Call, ty: &Type) -> Facts {
        let mut operands = Vec::with_capacity(call.args.len());
        for arg in &call.args[usize::from(call.member)..] {
            operands.push(self.visit_sized(arg));
        }
        if call.member {
            operands.insert(0, self.visit_sized(&call.args[0]));
        }
        match (call.function.as_str(), operands.as_slice()) {
            ("dyn", [inner]) => Facts { size: inner.size, entries: inner.entries, ..Facts::costing(inner.cost + ONE) },
            (LOGICAL_AND | LOGICAL_OR, [left, right]) => Facts::costing(Estimate::new(left.cost.min, (left.cost + right.cost).max)),
            (CONDITIONAL, [condition, then, otherwise]) => Facts {
                size: Some(then.size.unwrap_or(Estimate::UNKNOWN).union(otherwise.size.unwrap_or(Estimate::UNKNOWN))),
                entries: union_entries(then, otherwise),
                ..Facts::costing(condition.cost + then.cost.union(otherwise.cost))
            },
            _ => self.overloads(call, ty, &operands),
        }
    }

    /// The union of the estimates of the overloads that the call may run.
    fn overloads(&mut self, call: &'e Call, ty: &Type, operands: &[Facts]) -> Facts {
        let mut described = call.args.iter().zip(operands).map(|(arg, facts)| Operand {
            ty: &arg.ty,
            size: facts.size,
            item_size: facts.path.and_then(|path| self.paths.size(path, Some(ITEMS))),
            literal: arg.literal(),
        });
        let site = CallSite { target: if call.member { described.next() } else { None }, args: described.collect() };
        let (mut facts, mut own_cost) = (Facts::costing(ZERO), None);
        for overload in &call.overloads {
            let estimate = overload.estimate.and_then(|estimate| estimate(&site)).unwrap_or(CallEstimate { cost: ONE, result_size: None });
            own_cost = Some(own_cost.map_or(estimate.cost, |earlier: Estimate| earlier.union(estimate.cost)));
            facts.size = facts.size.into_iter().chain(estimate.result_size).reduce(Estimate::union);
            match (overload.function, overload.params.first()) {
                (INDEX, Some(Type::List(_) | Type::Map(..))) => {
                    facts.size = operands[0].entries.map(|entries| entries.values);
                    facts.path = Some(self.paths.extend(operands[0].path, ITEMS));
                }
                (ADD, Some(Type::List(_) | Type::String | Type::Bytes)) => facts.entries = union_entries(&operands[0], &operands[1]),
                _ => {}
            }
            facts.size = self.size(&facts, ty);
        }
        Facts { cost: operands.iter().fold(own_cost.unwrap_or(ONE), |cost, operand| cost + operand.cost), ..facts }
    }

    fn comprehension(&mut self, fold: &'e Comprehension) -> Facts {
        let (range, init) = (self.visit(&fold.range), self.visit_sized(&fold.init));
        let outer = self.locals.len();
        self.locals.push((&fold.accumulator, Facts { size: None, fallback_size: init.size, ..init }));
        self.declare_variables(fold, &range);
        let (condition, step) = (self.visit(&fold.condition), self.visit(&fold.step));
        self.locals.truncate(outer + 1);
        let result = self.visit_sized(&fold.result);
        self.locals.truncate(outer);
        let iterations = self.size(&range, &fold.range.ty).unwrap_or(Estimate::UNKNOWN);
        let facts = Facts::costing(range.cost + init.cost + result.cost + iterations * (condition.cost + step.cost));
        match fold.init.kind {
            _ if fold.variables.is_empty() => Facts { size: result.size, entries: result.entries, ..facts },
            ExprKind::Literal(_) => Facts { size: init.size, ..facts },
            _ => Facts { size: Some(iterations), entries: step.entries, ..facts },
        }
    }

    fn declare_variables(&mut self, fold: &'e Comprehension, range: &Facts) {
        let is_list = range.entries.map_or(matches!(fold.range.ty, Type::List(_)), |entries| entries.is_list);
        let key = (if is_list { "@indices" } else { KEYS }, range.entries.map(|entries| entries.keys));
        let value = (ITEMS, range.entries.map(|entries| entries.values));
        let roles = if is_list && fold.variables.len() == 1 { [value, value] } else { [key, value] };
        for (name, (segment, fallback_size)) in fold.variables.iter().zip(roles) {
            let path = Some(self.paths.extend(range.path, segment));
            self.locals.push((name, Facts { path, fallback_size, ..Facts::costing(ZERO) }));
        }
    }
}
