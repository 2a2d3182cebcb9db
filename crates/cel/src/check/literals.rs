//! Checks of literals: the elements of a list or map have one type, and a function's literal arguments are valid.

use crate::ast::{Entry, Expr, ExprKind};
use crate::{Issue, Type};

/// Its list of arguments may mix types.
const FORMAT: &str = "format";

pub(super) fn mismatch(expr: &Expr, expected: &Type, found: &Type) -> Issue {
    Issue::new(expr.offset, format!("expected type '{expected}' but found '{found}'"))
}

pub(super) fn validate(root: &Expr, issues: &mut Vec<Issue>) {
    let mut pending = vec![(root, false)];
    while let Some((expr, mut may_mix)) = pending.pop() {
        match &expr.kind {
            ExprKind::Call(call) => {
                may_mix |= call.function == FORMAT;
                issues.extend(call.overloads.iter().find_map(|overload| overload.validate).and_then(|validate| validate(expr)));
            }
            ExprKind::List(items) if !may_mix => issues.extend(mismatches(items.iter().map(element)).next()),
            ExprKind::Map(entries) if !may_mix => {
                issues.extend(mismatches(entries.iter().map(|(key, _)| (key, &key.ty))));
                issues.extend(mismatches(entries.iter().map(|(_, entry)| element(entry))));
            }
            _ => {}
        }
        pending.extend(expr.children().into_iter().rev().map(|child| (child, may_mix)));
    }
}

fn element(entry: &Entry) -> (&Expr, &Type) {
    match &entry.value.ty {
        Type::Optional(inner) if entry.optional => (&entry.value, inner),
        ty => (&entry.value, ty),
    }
}

/// The elements whose type is not that of the first.
fn mismatches<'e>(mut elements: impl Iterator<Item = (&'e Expr, &'e Type)>) -> impl Iterator<Item = Issue> {
    let first = elements.next();
    elements.filter_map(move |(expr, ty)| first.filter(|(_, expected)| *expected != ty).map(|(_, expected)| mismatch(expr, expected, ty)))
}
