//! Item identity in lists with `x-kubernetes-list-type` `set` or `map`.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath};

/// The value or key fields that identify an item; `None` in an atomic list.
fn identity(schema: &Value, item: &Value) -> Option<Value> {
    let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match schema["x-kubernetes-list-type"].as_str() {
        Some("set") => {
            let mut item = item.clone();
            item.sort_all_objects();
            Some(item)
        }
        Some("map") => Some(keys.map(|key| (key.to_owned(), item[key].clone())).collect()),
        _ => None,
    }
}

/// The index and identity of the second occurrence of each duplicated item.
fn duplicates(schema: &Value, items: &[Value]) -> Vec<(usize, Value)> {
    let mut seen: HashMap<String, usize> = HashMap::new();
    let known = items.iter().enumerate().filter_map(|(index, item)| Some((index, identity(schema, item)?)));
    known.filter(|(_, identity)| *seen.entry(identity.to_string()).and_modify(|times| *times += 1).or_insert(1) == 2).collect()
}

/// Rejects duplicate values in a set and duplicate keys in a map list, unless the old list already had duplicates.
pub(super) fn validate_unique(schema: &Value, items: &[Value], old: Option<&Value>, path: &FieldPath, errors: &mut Vec<FieldError>) {
    if schema["x-kubernetes-list-type"] == "map"
        && let Some(index) = items.iter().position(|item| !item.is_object() && !item.is_null())
    {
        return errors.push(FieldError::invalid(
            &path.index(index),
            items[index].clone(),
            "must be an object for an array of list-type map",
        ));
    }
    let before = old.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let twice = duplicates(schema, items);
    if !twice.is_empty() && duplicates(schema, before).is_empty() {
        errors.extend(twice.into_iter().map(|(index, identity)| FieldError::duplicate(&path.index(index), identity)));
    }
}

/// Returns a function that finds the old version of an item: the first item in `old` with the same keys. As upstream, only a map list has any.
pub(super) fn old_item_finder<'a>(schema: &'a Value, old: Option<&'a Value>) -> impl Fn(&Value) -> Option<&'a Value> {
    let before = old.filter(|_| schema["x-kubernetes-list-type"] == "map").and_then(Value::as_array).into_iter().flatten().rev();
    let known: HashMap<Value, &Value> = before.filter_map(|item| Some((identity(schema, item)?, item))).collect();
    move |item| if known.is_empty() { None } else { known.get(&identity(schema, item)?).copied() }
}
