//! Strategic merge patch: a merge patch that knows which lists are merged by key, with directives inside the patch.

mod list;
mod order;

use std::collections::HashSet;

use serde_json::{Map, Value};
use tricorn_meta::Status;
use tricorn_schema::SchemaNode;

use crate::json::remove_nulled;
use list::merge_list;

pub(crate) const PATCH: &str = "$patch";
pub(crate) const RETAIN_KEYS: &str = "$retainKeys";
pub(crate) const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
pub(crate) const SET_ORDER: &str = "$setElementOrder/";

/// Merges `patch` into `target`, using the merge keys and patch strategies of the schema `node`.
///
/// Supports the directives `$patch: replace|delete`, `$retainKeys`, `$deleteFromPrimitiveList/LIST` and `$setElementOrder/LIST`. An invalid
/// patch is a 400 and can leave `target` partly modified, so patch a copy.
pub fn strategic_merge(node: SchemaNode<'_>, target: &mut Value, patch: &Value) -> Result<(), Status> {
    let patch = patch.as_object().ok_or_else(|| Status::bad_request("error decoding patch: a strategic merge patch must be an object"))?;
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(object) = target else { return Ok(()) };
    merge_map(Some(node), object, patch).map_err(Status::bad_request)
}

/// The patch strategy of one field.
#[derive(Clone, Copy, Default)]
pub(crate) struct MergeRules<'a> {
    pub(crate) node: Option<SchemaNode<'a>>,
    pub(crate) merge_key: Option<&'a str>,
    pub(crate) merge: bool,
    pub(crate) replace: bool,
}

pub(crate) fn merge_rules<'a>(node: Option<SchemaNode<'a>>, name: &str) -> MergeRules<'a> {
    let Some(field) = node.and_then(|n| n.field(name).or_else(|| n.additional_properties())) else { return MergeRules::default() };
    let strategies = field.patch_strategies();
    MergeRules { node: Some(field), merge_key: field.patch_merge_key(), merge: strategies.merge, replace: strategies.replace }
}

/// Merges one object.
pub(crate) fn merge_map(node: Option<SchemaNode<'_>>, target: &mut Map<String, Value>, patch: &Map<String, Value>) -> Result<(), String> {
    match patch.get(PATCH) {
        None => {}
        Some(Value::String(directive)) => match directive.as_str() {
            "replace" => {
                let mut new = patch.clone();
                new.shift_remove(PATCH);
                *target = new;
                return Ok(());
            }
            "delete" => {
                target.clear();
                return Ok(());
            }
            other => return Err(format!("unknown patch type: {other} in map: {}", Value::Object(patch.clone()))),
        },
        Some(other) => return Err(format!("unexpected {PATCH} value {other}: it must be a string")),
    }
    retain_keys(target, patch)?;
    for name in list_names(patch) {
        let rules = merge_rules(node, name);
        merge_list_field(rules, name, target, patch)?;
    }
    for (name, value) in patch {
        if is_directive_name(name) || value.is_array() {
            continue;
        }
        merge_field(merge_rules(node, name), name, target, value)?;
    }
    remove_nulled(target, patch);
    Ok(())
}

/// The names of the lists that the patch mentions, directly or in a directive, in order of first mention.
fn list_names(patch: &Map<String, Value>) -> Vec<&str> {
    let mut seen = HashSet::new();
    let mut names: Vec<&str> = Vec::new();
    for (name, value) in patch {
        let list = name.strip_prefix(SET_ORDER).or_else(|| name.strip_prefix(DELETE_FROM));
        let list = list.or_else(|| (value.is_array() && !is_directive_name(name)).then_some(name.as_str()));
        names.extend(list.filter(|list| seen.insert(*list)));
    }
    names
}

/// Merges a field that is not a list. A deleted field is set to null, and [`merge_map`] removes it.
fn merge_field(rules: MergeRules<'_>, name: &str, target: &mut Map<String, Value>, value: &Value) -> Result<(), String> {
    match (target.get_mut(name), value) {
        (Some(Value::Object(children)), Value::Object(patch)) if !rules.replace => merge_map(rules.node, children, patch)?,
        _ => {
            target.insert(name.to_owned(), without_directives(value).unwrap_or_default());
        }
    }
    Ok(())
}

fn merge_list_field(rules: MergeRules<'_>, name: &str, target: &mut Map<String, Value>, patch: &Map<String, Value>) -> Result<(), String> {
    let directive = |prefix: &str| match patch.get(&format!("{prefix}{name}")) {
        None => Ok(None),
        Some(Value::Array(list)) => Ok(Some(list.as_slice())),
        Some(_) => Err(format!("invalid value of {prefix}{name}: it must be a list")),
    };
    let order = directive(SET_ORDER)?;
    // Deletion also applies to lists without the merge strategy, such as `args`.
    if let (Some(gone), Some(Value::Array(existing))) = (directive(DELETE_FROM)?, target.get_mut(name)) {
        let gone: HashSet<&Value> = gone.iter().filter(|value| !value.is_object()).collect();
        existing.retain(|value| !gone.contains(value));
    }
    let items = match patch.get(name) {
        Some(Value::Array(list)) => Some(list.as_slice()),
        // Null and non-list values are merged like any other field.
        Some(_) => return Ok(()),
        None => None,
    };
    if !rules.merge {
        if let Some(items) = items {
            let items: Vec<Value> = items.iter().filter_map(without_directives).collect();
            target.insert(name.to_owned(), Value::Array(items));
        }
        return Ok(());
    }
    let existing = match target.get_mut(name) {
        Some(Value::Array(existing)) => std::mem::take(existing),
        _ if items.is_none() => return Ok(()),
        _ => Vec::new(),
    };
    let merged = merge_list(rules, name, existing, items.unwrap_or_default(), order)?;
    target.insert(name.to_owned(), Value::Array(merged));
    Ok(())
}

/// Applies `$retainKeys`: drops the target's other keys, which makes the members of a union mutually exclusive.
fn retain_keys(target: &mut Map<String, Value>, patch: &Map<String, Value>) -> Result<(), String> {
    let Some(keys) = patch.get(RETAIN_KEYS) else { return Ok(()) };
    let keys: HashSet<&str> = keys.as_array().ok_or("$retainKeys must be a list")?.iter().filter_map(Value::as_str).collect();
    for name in patch.iter().filter(|(_, v)| !v.is_null()).map(|(name, _)| name) {
        if !is_directive_name(name) && !keys.contains(name.as_str()) {
            return Err(format!("{RETAIN_KEYS} directive must contain all fields present in the patch: {name} is missing"));
        }
    }
    target.retain(|name, _| keys.contains(name.as_str()));
    Ok(())
}

/// Strips directives and nulls from a patch value that has no counterpart in the target. Returns `None` for an object with a `$patch`
/// directive.
pub(crate) fn without_directives(value: &Value) -> Option<Value> {
    Some(match value {
        Value::Object(object) => {
            if object.contains_key(PATCH) {
                return None;
            }
            let kept = object.iter().filter(|(name, value)| !is_directive_name(name) && !value.is_null());
            Value::Object(kept.filter_map(|(name, value)| Some((name.clone(), without_directives(value)?))).collect())
        }
        Value::Array(list) => Value::Array(list.iter().filter_map(without_directives).collect()),
        other => other.clone(),
    })
}

fn is_directive_name(name: &str) -> bool {
    name == RETAIN_KEYS || name.starts_with(SET_ORDER) || name.starts_with(DELETE_FROM)
}

#[cfg(test)]
mod tests;
