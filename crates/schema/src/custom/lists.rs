//! Lists that are sets or maps: what an item is known by.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath};

/// What an item is told from others by; nothing in a list that is replaced as a whole.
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

/// The places of items that are there for the second time, each with what it is known by.
fn repeated(schema: &Value, items: &[Value]) -> Vec<(usize, Value)> {
    let mut seen: HashMap<String, usize> = HashMap::new();
    let known = items.iter().enumerate().filter_map(|(index, item)| Some((index, identity(schema, item)?)));
    known.filter(|(_, identity)| *seen.entry(identity.to_string()).and_modify(|times| *times += 1).or_insert(1) == 2).collect()
}

/// Sets have each value once, and lists that are maps each key. A list that had something twice before may go on so.
pub(super) fn single(schema: &Value, items: &[Value], old: Option<&Value>, path: &FieldPath, errors: &mut Vec<FieldError>) {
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
    let twice = repeated(schema, items);
    if !twice.is_empty() && repeated(schema, before).is_empty() {
        errors.extend(twice.into_iter().map(|(index, identity)| FieldError::duplicate(&path.index(index), identity)));
    }
}

/// Finds what an item was before: the first with its keys, in a list that is a map.
pub(super) fn counterparts<'a>(schema: &'a Value, old: Option<&'a Value>) -> impl Fn(&Value) -> Option<&'a Value> {
    let before = old.and_then(Value::as_array).into_iter().flatten().rev();
    let known: HashMap<Value, &Value> = before.filter_map(|item| Some((identity(schema, item)?, item))).collect();
    move |item| if known.is_empty() { None } else { known.get(&identity(schema, item)?).copied() }
}
