//! Decides whether an update left a value unchanged, in which case a rule that the value breaks gives only a warning.

use std::cell::OnceCell;

use serde_json::Value;

use crate::custom::lists::old_item_finder;

/// A value of the new object and its counterpart in the old one. They are compared at most once, and only if a rule fails.
pub(super) struct Correlation<'a> {
    schema: &'a Value,
    new: &'a Value,
    old: &'a Value,
    is_unchanged: OnceCell<bool>,
}

impl<'a> Correlation<'a> {
    pub fn new(schema: &'a Value, new: &'a Value, old: &'a Value) -> Self {
        Self { schema, new, old, is_unchanged: OnceCell::new() }
    }

    pub fn is_unchanged(&self) -> bool {
        *self.is_unchanged.get_or_init(|| is_unchanged(self.schema, self.new, self.old))
    }
}

fn is_map_list(schema: &Value) -> bool {
    schema["x-kubernetes-list-type"] == "map"
}

/// The order of a map list does not matter. As upstream, an object with a field that its schema does not declare counts as changed. That
/// includes the whole object, because of its metadata.
fn is_unchanged(schema: &Value, new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            let additional = schema.get("additionalProperties").filter(|additional| additional.is_object());
            let is_same = |(name, new): (&String, &Value)| {
                schema["properties"].get(name).or(additional).zip(old.get(name)).is_some_and(|(schema, old)| is_unchanged(schema, new, old))
            };
            new.len() == old.len() && new.iter().all(is_same)
        }
        (Value::Array(items), Value::Array(old_items)) if is_map_list(schema) && items.len() == old_items.len() => {
            let counterpart = old_item_finder(schema, Some(old));
            items.iter().all(|item| counterpart(item).is_some_and(|old| is_unchanged(&schema["items"], item, old)))
        }
        _ => new == old,
    }
}
