//! Paths into objects as client-go reads them: its JSONPath is a dialect, and the columns of definitions in the wild are written for it.

mod parse;

use serde_json::Value;
use std::cmp::Ordering;

/// How many values a search may come by before it is given up: descents within descents find the same ones over and over.
const MAX_VISITED_VALUES: usize = 1 << 20;

/// A path that has been read.
pub(super) struct Path {
    steps: Vec<PathStep>,
}

enum PathStep {
    /// From each value on its own.
    Selector(Selector),
    /// All that the first of these paths finds, then all that the second does, and so on.
    Union(Vec<Path>),
}

enum Selector {
    /// To the field of this name.
    Field(String),
    /// To all fields, or all items.
    Each,
    /// To the value itself and all below it, but for what is empty or a mere number.
    Descend,
    /// To the item at a place; below zero counts from the end.
    Item(i64),
    /// To items from a place on, to the end if no other is given, in steps.
    Slice { start: i64, end: Option<i64>, step: i64 },
    /// To the items that a filter lets through.
    Filter(Filter),
    /// To a text, a number or a boolean, wherever one stands.
    Constant(Value),
    /// To a word without quotes. client-go knows a few in templates; in a path they lead nowhere.
    Word,
}

struct Filter {
    left: Path,
    /// Without one it is enough that there is something on the left.
    condition: Option<Condition>,
}

struct Condition {
    /// `None` for an operator that nobody knows: client-go finds out when it first compares.
    test: Option<fn(Ordering) -> bool>,
    right: Path,
}

impl Path {
    /// What the path finds in an object. `None` if a step fails, as one to an item that is not there: then nothing is found at all.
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

/// Adds to what was found, while the search may go on.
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

/// Where in a list an index points to; below zero counts from the end.
fn position(index: i64, items: &[Value]) -> i64 {
    if index < 0 { index + length(items) } else { index }
}

fn length(items: &[Value]) -> i64 {
    i64::try_from(items.len()).unwrap_or(i64::MAX)
}

fn slice(items: &[Value], start: i64, end: Option<i64>, step: i64) -> Option<Vec<&Value>> {
    let (start, end) = (position(start, items), end.map_or(length(items), |end| position(end, items)));
    if start == end {
        // Nothing is asked for, so it does not matter where.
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
            // Where a step fails, client-go has still in hand what it came from, and takes that for a find.
            return Some(found.is_none_or(|found| !found.is_empty()));
        };
        let Some(one) = only(&found?)? else { return Some(false) };
        let Some(other) = only(&condition.right.follow(vec![item], budget)?)? else { return Some(false) };
        compare(one, other, condition.test?)
    }
}

/// The value that was found, if one was. `None` if there are more: they cannot be compared.
fn only<'a>(found: &[&'a Value]) -> Option<Option<&'a Value>> {
    match found {
        [] => Some(None),
        [one] => Some(Some(*one)),
        _ => None,
    }
}

/// Whether a test holds between two values. `None` if they are not of one type; whole numbers and fractions are two.
fn compare(left: &Value, right: &Value, test: fn(Ordering) -> bool) -> Option<bool> {
    let order = match (left, right) {
        (Value::String(left), Value::String(right)) => left.cmp(right),
        // No boolean is the greater one, so only tests that do not ask for it can be made.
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
