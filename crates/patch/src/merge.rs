//! The typed merge of server-side apply. Applied values replace live ones, and granular lists and maps merge item by item.

use std::collections::HashMap;

use serde_json::{Map, Value};

use crate::compare::is_filled_container;
use crate::typed::{MergeShape, Type, list_elements};

/// Merges `applied` over `live`.
pub(crate) fn merge(of: Type<'_>, live: &Value, applied: &Value) -> Value {
    match (live, applied) {
        (Value::Object(l), Value::Object(a)) if matches!(of.shape(applied), MergeShape::Map) => Value::Object(merge_fields(of, l, a)),
        (Value::Array(l), Value::Array(a)) => {
            let shape = of.shape(applied);
            if matches!(shape, MergeShape::Leaf) || (l.is_empty() && a.is_empty()) {
                return applied.clone();
            }
            match (list_elements(&shape, l), list_elements(&shape, a)) {
                (Ok(live_elements), Ok(applied_elements)) => {
                    Value::Array(merge_elements(of.element(), (l, &live_elements), (a, &applied_elements)))
                }
                _ => applied.clone(),
            }
        }
        // Null counts as an empty list or map, and merging that changes nothing.
        (live, Value::Null) if is_filled_container(of, live) => live.clone(),
        _ => applied.clone(),
    }
}

fn merge_fields(of: Type<'_>, live: &Map<String, Value>, applied: &Map<String, Value>) -> Map<String, Value> {
    let mut out = Map::with_capacity(live.len().max(applied.len()));
    for (name, value) in live {
        let merged = match applied.get(name) {
            Some(theirs) => merge(of.field(name).0, value, theirs),
            None => value.clone(),
        };
        out.insert(name.clone(), merged);
    }
    for (name, value) in applied {
        if !live.contains_key(name) {
            out.insert(name.clone(), value.clone());
        }
    }
    out
}

/// Merges two lists. Items in both take the applied order, and live-only items keep their position among them.
fn merge_elements(
    of: Type<'_>,
    (live, live_elements): (&[Value], &[String]),
    (applied, applied_elements): (&[Value], &[String]),
) -> Vec<Value> {
    let mut out = Vec::with_capacity(live.len().max(applied.len()));
    let in_live = first_indexes(live_elements);
    let in_applied = first_indexes(applied_elements);
    // The applied items that are also live, in applied order.
    let mut shared = (0..applied.len()).filter(|i| in_live.contains_key(applied_elements[*i].as_str())).peekable();
    let mut emitted = 0;
    let take_to = |end: usize, emitted: &mut usize, out: &mut Vec<Value>| {
        for at in *emitted..end {
            out.push(match in_live.get(applied_elements[at].as_str()) {
                Some((i, true)) => merge(of, &live[*i], &applied[at]),
                _ => applied[at].clone(),
            });
        }
        *emitted = end.max(*emitted);
    };
    for (l, path_element) in live_elements.iter().enumerate() {
        let Some((wanted, _)) = in_applied.get(path_element.as_str()) else {
            out.push(live[l].clone());
            continue;
        };
        // An item that comes later in the applied order is emitted when that position is reached.
        if shared.next_if_eq(wanted).is_some() {
            take_to(wanted + 1, &mut emitted, &mut out);
        }
    }
    take_to(applied.len(), &mut emitted, &mut out);
    out
}

/// The first index of each path element, and whether it is unique. Items with duplicate keys are replaced together instead of merged.
fn first_indexes(path_elements: &[String]) -> HashMap<&str, (usize, bool)> {
    let mut indexes = HashMap::with_capacity(path_elements.len());
    for (i, path_element) in path_elements.iter().enumerate() {
        indexes.entry(path_element.as_str()).and_modify(|(_, only)| *only = false).or_insert((i, true));
    }
    indexes
}
