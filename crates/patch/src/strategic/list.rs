//! Merges lists in a strategic merge patch, by value or by merge key.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::order::{arrange, first_indexes, identity, is_consistent_order};
use super::{MergeRules, PATCH, merge_map, without_directives};

/// The maximum number of patch items with the same merge key. Each one traverses the whole target item.
const MAX_ELEMENTS_PER_KEY: usize = 64;

/// Merges the patch's `items` into `existing`. `order` is the `$setElementOrder` directive, and defaults to the order of `items`.
pub(crate) fn merge_list(
    rules: MergeRules<'_>,
    name: &str,
    existing: Vec<Value>,
    items: &[Value],
    order: Option<&[Value]>,
) -> Result<Vec<Value>, String> {
    let of_objects = items.iter().chain(&existing).chain(order.unwrap_or_default()).any(Value::is_object);
    let key = rules.merge_key.filter(|_| of_objects);
    if order.is_some_and(|order| !is_consistent_order(items, order, key)) {
        return Err(format!("The order in patch list {name} doesn't match setElementOrder list"));
    }
    let (before, is_new) = (first_indexes(&existing, key), existing.is_empty() && order.is_none());
    let merged = match key {
        Some(key) => merge_objects(rules, key, existing, items)?,
        None if of_objects => return Err(format!("cannot merge list {name} without a declared merge key")),
        None => merge_scalars(existing, items),
    };
    // Reordering a new list would group items that share a key.
    Ok(if is_new { merged } else { arrange(merged, order.unwrap_or(items), &before, key) })
}

fn merge_scalars(existing: Vec<Value>, items: &[Value]) -> Vec<Value> {
    let mut seen = HashSet::with_capacity(existing.len() + items.len());
    existing.into_iter().chain(items.iter().cloned()).filter(|value| seen.insert(value.to_string())).collect()
}

/// Merges objects by `key`. Deletions are applied first, wherever they are in the patch.
fn merge_objects(rules: MergeRules<'_>, key: &str, mut existing: Vec<Value>, items: &[Value]) -> Result<Vec<Value>, String> {
    let identify =
        |item: &Value| identity(item, Some(key)).ok_or_else(|| format!("map: {item} does not contain declared merge key: {key}"));
    let (mut plain, mut deleted) = (Vec::with_capacity(items.len()), HashSet::new());
    for item in items {
        match item.get(PATCH) {
            None => plain.push(item),
            Some(directive) if directive == "delete" => {
                deleted.insert(identify(item)?);
            }
            Some(directive) if directive == "replace" => existing.clear(),
            Some(other) => return Err(format!("unknown patch type: {other} in map: {item}")),
        }
    }
    existing.retain(|item| identity(item, Some(key)).is_none_or(|id| !deleted.contains(&id)));
    if existing.is_empty() {
        // With nothing to merge into, items that share a key (one port for two protocols) are all kept.
        return Ok(plain.into_iter().filter_map(without_directives).collect());
    }
    let element = rules.node.and_then(|n| n.items());
    let mut known = first_indexes(&existing, Some(key));
    let mut mentions = HashMap::new();
    for item in plain {
        let id = identify(item)?;
        if *mentions.entry(id.clone()).and_modify(|count| *count += 1).or_insert(1) > MAX_ELEMENTS_PER_KEY {
            return Err(format!("more than {MAX_ELEMENTS_PER_KEY} elements of a list in the patch have the same {key}"));
        }
        match (known.get(&id).and_then(|at| existing.get_mut(*at)), item) {
            (Some(Value::Object(target)), Value::Object(patch)) => merge_map(element, target, patch)?,
            _ => {
                known.insert(id, existing.len());
                existing.extend(without_directives(item));
            }
        }
    }
    Ok(existing)
}
