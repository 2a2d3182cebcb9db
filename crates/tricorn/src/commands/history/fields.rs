//! Finds the fields that changed between two versions of an object, and the field manager that changed them.

use std::collections::BTreeSet;

use serde_json::Value;
use tricorn_meta::json::{list, text};

/// Fields of the metadata that change with every write.
const VOLATILE_METADATA: [&str; 3] = ["generation", "managedFields", "resourceVersion"];
const MAX_SUMMARY_FIELDS: usize = 6;
/// The keys that identify a `managedFields` entry across versions. Its field set is left out, since other writers change that.
const ENTRY_IDENTITY: [&str; 5] = ["manager", "operation", "subresource", "apiVersion", "time"];

/// The object without volatile metadata and with sorted keys, since clients send them in any order.
pub fn normalized(object: &Value) -> Value {
    let mut normalized = object.clone();
    if let Some(metadata) = normalized.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|name, _| !VOLATILE_METADATA.contains(&name.as_str()));
    }
    normalized.sort_all_objects();
    normalized
}

/// The sorted paths of the fields that differ. A list counts as one field.
pub fn between(before: &Value, after: &Value) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    compare(&normalized(before), &normalized(after), &mut Vec::new(), &mut found);
    found
}

fn compare(before: &Value, after: &Value, path: &mut Vec<String>, found: &mut Vec<Vec<String>>) {
    if before == after {
        return;
    }
    // A missing value is compared like an empty object.
    let has_fields = |value: &Value| value.is_object() || value.is_null();
    let names: BTreeSet<&String> = [before, after].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys()).collect();
    if names.is_empty() || !has_fields(before) || !has_fields(after) {
        found.push(path.clone());
        return;
    }
    for name in names {
        path.push(name.clone());
        compare(&before[name], &after[name], path, found);
        path.pop();
    }
}

/// A short list of the fields, such as `metadata.labels, spec.replicas`.
pub fn summary(fields: &[Vec<String>]) -> String {
    let mut short: Vec<String> = fields.iter().map(|path| path.iter().take(2).cloned().collect::<Vec<_>>().join(".")).collect();
    short.dedup();
    let more = short.len().saturating_sub(MAX_SUMMARY_FIELDS);
    short.truncate(MAX_SUMMARY_FIELDS);
    let named = short.join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}

/// The manager that changed `fields`, as `MANAGER (OPERATION)`. `None` if `managedFields` does not show it, as when fields were only
/// removed.
pub fn writer(before: &Value, after: &Value, fields: &[Vec<String>]) -> Option<String> {
    let (known, entries) = (list(before, "metadata.managedFields"), list(after, "metadata.managedFields"));
    let is_known = |entry: &Value| known.iter().any(|old| ENTRY_IDENTITY.iter().all(|name| old.get(name) == entry.get(name)));
    let new = entries.iter().filter(|entry| !is_known(entry));
    // Times have a resolution of one second. A second write within it adds no new entry, but its manager owns the changed fields.
    let owners = entries.iter().filter(|entry| fields.iter().any(|path| has_set(entry, after, path)));
    let entry = newest(new).or_else(|| newest(owners))?;
    let operation = [text(entry, "operation"), text(entry, "subresource")].join(" ");
    Some(format!("{} ({})", text(entry, "manager"), operation.trim_end()))
}

fn newest<'a>(entries: impl Iterator<Item = &'a Value>) -> Option<&'a Value> {
    entries.max_by(|one, other| text(one, "time").cmp(text(other, "time")))
}

/// Whether this entry's manager set the field. False for a list, from which another manager may have removed items.
fn has_set(entry: &Value, object: &Value, path: &[String]) -> bool {
    let value = path.iter().try_fold(object, |at, name| at.get(name));
    let owned = entry.get("fieldsV1").and_then(|fields| path.iter().try_fold(fields, |at, name| at.get(format!("f:{name}"))));
    owned.is_some() && value.is_some_and(|value| !value.is_array())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changed_fields_are_summarized() {
        for (before, after, expected) in [
            (json!({"spec": {"a": 1}}), json!({"spec": {"a": 3}, "metadata": {"labels": {"b": "c"}}}), "metadata.labels, spec.a"),
            (json!({"metadata": {"generation": 1}}), json!({"metadata": {"managedFields": [], "resourceVersion": "9"}}), ""),
            (json!({"spec": {"a": {"b": 1, "c": {"d": 1}}}}), json!({"spec": {"a": {"b": 2, "c": {"d": 2}}}}), "spec.a"),
            (json!({"spec": {"a": 1, "b": [1]}}), json!({"spec": {"b": [1, 2], "a": 1}}), "spec.b"),
            (json!({"spec": {"a": 1, "b": 2}}), json!({"spec": {"b": 2, "a": 1}}), ""),
            (json!({"status": {"a": 1}}), json!({}), "status.a"),
            (json!({}), json!({"status": {}}), "status"),
            (json!({"value": 1}), json!({"value": {"a": 1}}), "value"),
            (json!({}), json!({"a": 1, "b": 1, "c": 1, "d": 1, "e": 1, "f": 1, "g": 1, "h": 1}), "a, b, c, d, e, f and 2 more"),
        ] {
            assert_eq!(summary(&between(&before, &after)), expected, "{before} {after}");
        }
    }

    /// Fields that `manager` has written at this second.
    fn entry(manager: &str, second: u32, fields: &Value) -> Value {
        let time = format!("2026-05-01T10:00:{second:02}Z");
        json!({"manager": manager, "operation": "Update", "time": time, "fieldsV1": fields})
    }

    fn object(label: Option<&str>, replicas: i32, entries: &[&Value]) -> Value {
        let labels = label.map_or(json!({}), |label| json!({"a": label}));
        json!({"metadata": {"labels": labels, "managedFields": entries}, "spec": {"replicas": replicas, "list": [replicas]}})
    }

    #[test]
    fn the_manager_of_a_change_is_found_when_recorded() {
        let ann = entry("ann", 1, &json!({"f:metadata": {"f:labels": {"f:a": {}}}}));
        let bob = entry("bob", 2, &json!({"f:spec": {"f:replicas": {}}}));
        let later = entry("ann", 3, &json!({"f:spec": {"f:replicas": {}}}));
        let of_list = entry("ann", 1, &json!({"f:spec": {"f:list": {}}}));
        let mut of_status = entry("eve", 3, &json!({"f:status": {}}));
        of_status["subresource"] = json!("status");
        let both = object(Some("x"), 1, &[&ann, &bob]);
        for (case, before, after, expected) in [
            ("all is new", &Value::Null, object(Some("x"), 1, &[&ann, &bob]), Some("bob (Update)")),
            ("later", &both, object(Some("x"), 2, &[&later, &bob]), Some("ann (Update)")),
            ("a subresource", &both, object(Some("x"), 1, &[&ann, &bob, &of_status]), Some("eve (Update status)")),
            ("in the same second", &both, object(Some("x"), 2, &[&ann, &bob]), Some("bob (Update)")),
            ("in the same second, another", &both, object(Some("y"), 1, &[&ann, &bob]), Some("ann (Update)")),
            ("a label is gone", &both, object(None, 1, &[&ann, &bob]), None),
            ("a list", &object(None, 1, &[&of_list]), object(None, 2, &[&of_list]), None),
            ("no managedFields", &object(None, 1, &[]), object(None, 2, &[]), None),
        ] {
            assert_eq!(writer(before, &after, &between(before, &after)).as_deref(), expected, "{case}");
        }
    }
}
