//! client-go's dialect of JSONPath, which the printer columns of existing CRDs are written for.

mod parse;

use serde_json::Value;
use std::cmp::Ordering;

/// Evaluation gives up after visiting this many values. Nested recursive descents revisit the same values exponentially often.
const MAX_VISITED_VALUES: usize = 1 << 20;

/// A parsed JSONPath.
pub(super) struct Path {
    steps: Vec<PathStep>,
}

enum PathStep {
    /// Applied to each current value.
    Selector(Selector),
    /// The results of each path in turn.
    Union(Vec<Path>),
}

enum Selector {
    /// The field with this name.
    Field(String),
    /// All fields or items.
    Each,
    /// The value and all its descendants, except empty values, numbers and booleans.
    Descend,
    /// The item at an index. A negative one counts from the end.
    Item(i64),
    /// A slice of items. Without `end` it runs to the end of the list.
    Slice { start: i64, end: Option<i64>, step: i64 },
    /// The items that match a filter.
    Filter(Filter),
    /// A string, number or boolean literal.
    Constant(Value),
    /// An unquoted identifier. client-go knows a few in templates; in a path they fail.
    Word,
}

struct Filter {
    left: Path,
    /// Without a condition, the filter tests whether `left` finds anything.
    condition: Option<Condition>,
}

struct Condition {
    /// `None` for an unknown operator, which client-go rejects only at the first comparison.
    test: Option<fn(Ordering) -> bool>,
    right: Path,
}

impl Path {
    /// Evaluates the path. Returns `None` if any step fails, such as an index out of range.
    pub(super) fn find<'a>(&'a self, object: &'a Value) -> Option<Vec<&'a Value>> {
        let mut budget = MAX_VISITED_VALUES;
        self.follow(vec![object], &mut budget)
    }

    fn follow<'a>(&'a self, mut from: Vec<&'a Value>, budget: &mut usize) -> Option<Vec<&'a Value>> {
        for step in &self.steps {
            if from.is_empty() {
                break;
            }
            let mut found = Vec::new();
            match step {
                PathStep::Selector(step) => {
                    for value in from {
                        add(&mut found, step.next(value, budget)?, budget)?;
                    }
                }
                PathStep::Union(paths) => {
                    for path in paths {
                        add(&mut found, path.follow(from.clone(), budget)?, budget)?;
                    }
                }
            }
            from = found;
        }
        Some(from)
    }
}

/// Appends results and charges them to the budget. Returns `None` when it is used up.
fn add<'a>(found: &mut Vec<&'a Value>, more: Vec<&'a Value>, budget: &mut usize) -> Option<()> {
    *budget = budget.saturating_sub(1 + more.len());
    found.extend(more);
    (*budget > 0).then_some(())
}

impl Selector {
    fn next<'a>(&'a self, value: &'a Value, budget: &mut usize) -> Option<Vec<&'a Value>> {
        match (self, value) {
            (Self::Constant(constant), _) => Some(vec![constant]),
            (Self::Filter(filter), Value::Array(items)) => filter.select(items, budget),
            (Self::Filter(_) | Self::Word, _) => None,
            (_, Value::Null) => Some(Vec::new()),
            (Self::Field(name), _) => Some(value.get(name).into_iter().collect()),
            (Self::Each, _) => Some(children(value).collect()),
            (Self::Descend, _) => {
                let mut all = Vec::new();
                descend(value, &mut all, budget)?;
                Some(all)
            }
            (Self::Item(index), Value::Array(items)) => {
                let position = usize::try_from(position(*index, items)).ok()?;
                Some(vec![items.get(position)?])
            }
            (Self::Slice { start, end, step }, Value::Array(items)) => slice(items, *start, *end, *step),
            (Self::Item(_) | Self::Slice { .. }, _) => None,
        }
    }
}

/// The fields or items of a value.
fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let fields = value.as_object().into_iter().flatten().map(|(_, field)| field);
    fields.chain(value.as_array().into_iter().flatten())
}

fn descend<'a>(value: &'a Value, all: &mut Vec<&'a Value>, budget: &mut usize) -> Option<()> {
    *budget = budget.checked_sub(1)?;
    if children(value).next().is_some() || value.as_str().is_some_and(|text| !text.is_empty()) {
        all.push(value);
        for child in children(value) {
            descend(child, all, budget)?;
        }
    }
    Some(())
}

/// Resolves a negative index from the end of the list.
fn position(index: i64, items: &[Value]) -> i64 {
    if index < 0 { index + length(items) } else { index }
}

fn length(items: &[Value]) -> i64 {
    i64::try_from(items.len()).unwrap_or(i64::MAX)
}

fn slice(items: &[Value], start: i64, end: Option<i64>, step: i64) -> Option<Vec<&Value>> {
    let (start, end) = (position(start, items), end.map_or(length(items), |end| position(end, items)));
    if start == end {
        // An empty slice is valid even out of bounds.
        return Some(Vec::new());
    }
    let range = usize::try_from(start).ok()?..usize::try_from(end).ok()?;
    let step = usize::try_from(step).ok().filter(|step| *step > 0)?;
    Some(items.get(range)?.iter().step_by(step).collect())
}

impl Filter {
    fn select<'a>(&'a self, items: &'a [Value], budget: &mut usize) -> Option<Vec<&'a Value>> {
        let mut through = Vec::new();
        for item in items {
            *budget = budget.checked_sub(1)?;
            if self.matches(item, budget)? {
                through.push(item);
            }
        }
        Some(through)
    }

    fn matches<'a>(&'a self, item: &'a Value, budget: &mut usize) -> Option<bool> {
        let found = self.left.follow(vec![item], budget);
        let Some(condition) = &self.condition else {
            // When a step fails, client-go keeps the step's input and counts that as a match.
            return Some(found.is_none_or(|found| !found.is_empty()));
        };
        let Some(one) = only(&found?)? else { return Some(false) };
        let Some(other) = only(&condition.right.follow(vec![item], budget)?)? else { return Some(false) };
        compare(one, other, condition.test?)
    }
}

/// The single result, if any. The outer `None` means several results, which cannot be compared.
fn only<'a>(found: &[&'a Value]) -> Option<Option<&'a Value>> {
    match found {
        [] => Some(None),
        [one] => Some(Some(*one)),
        _ => None,
    }
}

/// Compares two values. Returns `None` if their types differ; integers and floats are different types.
fn compare(left: &Value, right: &Value, test: fn(Ordering) -> bool) -> Option<bool> {
    let order = match (left, right) {
        (Value::String(left), Value::String(right)) => left.cmp(right),
        // Booleans are unordered, so only `==` and `!=` apply.
        (Value::Bool(left), Value::Bool(right)) if test(Ordering::Less) == test(Ordering::Greater) => left.cmp(right),
        (Value::Number(left), Value::Number(right)) => match (left.as_i64(), right.as_i64()) {
            (Some(left), Some(right)) => left.cmp(&right),
            (None, None) => left.as_f64()?.partial_cmp(&right.as_f64()?)?,
            _ => return None,
        },
        _ => return None,
    };
    Some(test(order))
}

#[cfg(test)]
mod tests;
