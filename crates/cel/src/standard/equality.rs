//! The cost of comparing two values.

use super::estimated;
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::{CallEstimate, CallSite, Estimate, Value};

/// What Kubernetes takes to be the size of a named format.
const FORMAT_SIZE: u64 = 64;

/// A comparison passes over the smaller operand.
#[inline]
pub(crate) fn comparison_cost(a: &Value<'_>, b: &Value<'_>) -> u64 {
    let smaller = match (a, b) {
        (Value::Optional(Some(inner)), other) | (other, Value::Optional(Some(inner))) => return comparison_cost(inner, other),
        (Value::String(a), Value::String(b)) if a.len().min(b.len()) <= 10 => return u64::from(!a.is_empty() && !b.is_empty()),
        (Value::String(a), Value::String(b)) if a.len() < b.len() => characters_up_to(b, a.chars().count() as u64),
        (Value::String(text), other) | (other, Value::String(text)) => characters_up_to(text, other.size()),
        _ => a.size().min(b.size()),
    };
    scale(smaller, TRAVERSAL_COST)
}

/// Counts no further than needed, so that comparing a short string with a long one stays quick.
fn characters_up_to(text: &str, limit: u64) -> u64 {
    if text.len() as u64 >= limit.saturating_mul(4) { limit } else { limit.min(text.chars().count() as u64) }
}

pub(super) fn estimate_comparison(site: &CallSite<'_>) -> Option<CallEstimate> {
    let smaller = site.args[0].size().max.min(site.args[1].size().max);
    estimated(Estimate::new(smaller.min(1), smaller).scale(TRAVERSAL_COST))
}

/// `==` has costs of its own for the types of Kubernetes' libraries. `!=` does not.
pub(super) fn estimate_equals(site: &CallSite<'_>) -> Option<CallEstimate> {
    let (left, right) = (&site.args[0], &site.args[1]);
    let size = match left.ty().runtime_name() {
        name if name != right.ty().runtime_name() => return estimate_comparison(site),
        "net.IP" | "net.CIDR" | "kubernetes.Quantity" | "kubernetes.Semver" => 1,
        name if name.starts_with("kubernetes.authorization.") => 1,
        "kubernetes.NamedFormat" => FORMAT_SIZE,
        "kubernetes.URL" => right.known_size().map_or(1, |size| size.max),
        _ => return estimate_comparison(site),
    };
    estimated(Estimate::new(1, size).scale(TRAVERSAL_COST))
}
