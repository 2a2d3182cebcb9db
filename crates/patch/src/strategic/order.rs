//! The order of a merged list.

use std::collections::HashMap;

use serde_json::Value;

use super::PATCH;

/// Orders `merged`. Items listed in `order` take that order. Server-only items keep their relative position according to `before`, and come
/// after newly added items. `key` is the merge key for lists of objects.
pub(crate) fn arrange(merged: Vec<Value>, order: &[Value], before: &HashMap<String, usize>, key: Option<&str>) -> Vec<Value> {
    let order = first_indexes(order, key);
    let mut named: Vec<(usize, Option<usize>, Value)> = Vec::with_capacity(merged.len());
    let mut others: Vec<(Option<usize>, Value)> = Vec::new();
    for item in merged {
        let id = identity(&item, key);
        let was = id.as_ref().and_then(|id| before.get(id)).copied();
        match id.as_ref().and_then(|id| order.get(id)) {
            Some(index) => named.push((*index, was, item)),
            None => others.push((was, item)),
        }
    }
    named.sort_by_key(|(index, ..)| *index);
    others.sort_by_key(|(was, _)| was.unwrap_or(usize::MAX));
    let mut out = Vec::with_capacity(named.len() + others.len());
    let mut named = named.into_iter().map(|(_, was, item)| (was, item)).peekable();
    let mut others = others.into_iter().peekable();
    while let (Some((name, _)), Some((other, _))) = (named.peek(), others.peek()) {
        let other_first = matches!((other, name), (Some(other), Some(name)) if other < name);
        out.extend(if other_first { others.next() } else { named.next() });
    }
    out.into_iter().chain(named).chain(others).map(|(_, item)| item).collect()
}

/// Whether the patch's `items`, ignoring directives, are a subsequence of `order`. An empty `order` allows anything.
pub(super) fn is_consistent_order(items: &[Value], order: &[Value], key: Option<&str>) -> bool {
    let mut left = order.iter().filter_map(|item| identity(item, key));
    let mut wanted = items.iter().filter(|item| item.get(PATCH).is_none()).filter_map(|item| identity(item, key));
    order.is_empty() || wanted.all(|id| left.any(|next| next == id))
}

/// The identity of an item: the value of its merge key, or the item itself. `None` if it lacks the key.
pub(super) fn identity(item: &Value, key: Option<&str>) -> Option<String> {
    match key {
        Some(key) => item.get(key).filter(|id| !id.is_null()).map(Value::to_string),
        None => Some(item.to_string()),
    }
}

/// The first index of each identity.
pub(super) fn first_indexes(list: &[Value], key: Option<&str>) -> HashMap<String, usize> {
    let mut indexes = HashMap::with_capacity(list.len());
    for (i, id) in list.iter().enumerate().filter_map(|(i, item)| Some((i, identity(item, key)?))) {
        indexes.entry(id).or_insert(i);
    }
    indexes
}
