//! The order of a merged list.

use std::collections::HashMap;

use serde_json::Value;

use super::PATCH;

/// Orders `merged`: elements that `order` names come in that order. The others, which only the server has, keep their places among
/// those by where they were `before`, and stand behind what was not there. `key` is the merge key for lists of objects.
pub(crate) fn arrange(merged: Vec<Value>, order: &[Value], before: &HashMap<String, usize>, key: Option<&str>) -> Vec<Value> {
    let order = places(order, key);
    let mut named: Vec<(usize, Option<usize>, Value)> = Vec::with_capacity(merged.len());
    let mut others: Vec<(Option<usize>, Value)> = Vec::new();
    for item in merged {
        let id = identity(&item, key);
        let was = id.as_ref().and_then(|id| before.get(id)).copied();
        match id.as_ref().and_then(|id| order.get(id)) {
            Some(place) => named.push((*place, was, item)),
            None => others.push((was, item)),
        }
    }
    named.sort_by_key(|(place, ..)| *place);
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

/// Whether `order` has the `items` of a patch, directives aside, and has them in their order. One that is empty asks for nothing.
pub(super) fn follows(items: &[Value], order: &[Value], key: Option<&str>) -> bool {
    let mut left = order.iter().filter_map(|item| identity(item, key));
    let mut wanted = items.iter().filter(|item| item.get(PATCH).is_none()).filter_map(|item| identity(item, key));
    order.is_empty() || wanted.all(|id| left.any(|next| next == id))
}

/// What makes an element the one it is: the value of its merge key, or itself. `None` for an element without the key.
pub(super) fn identity(item: &Value, key: Option<&str>) -> Option<String> {
    match key {
        Some(key) => item.get(key).filter(|id| !id.is_null()).map(Value::to_string),
        None => Some(item.to_string()),
    }
}

/// The first place of each element.
pub(super) fn places(list: &[Value], key: Option<&str>) -> HashMap<String, usize> {
    let mut places = HashMap::with_capacity(list.len());
    for (i, id) in list.iter().enumerate().filter_map(|(i, item)| Some((i, identity(item, key)?))) {
        places.entry(id).or_insert(i);
    }
    places
}
