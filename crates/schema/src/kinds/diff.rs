//! Describes the changes to an immutable field, so that the user can see why an update was rejected.

use serde_json::Value;
use tricorn_meta::FieldPath;

use crate::validation::semantic_eq;

/// The description is cut off after this many lines.
const LINES_MAX: usize = 40;
/// Longer values are truncated.
const MAX_VALUE_CHARS: usize = 200;

/// One line per changed field: `-` with the old value and `+` with the new one.
pub(super) fn describe_changes(path: &FieldPath, old: &Value, new: &Value) -> String {
    let mut lines = Vec::new();
    collect(path, old, new, &mut lines);
    lines.join("\n")
}

fn collect(path: &FieldPath, old: &Value, new: &Value, lines: &mut Vec<String>) {
    if lines.len() >= LINES_MAX || semantic_eq(old, new) {
        return;
    }
    match (old, new) {
        (Value::Object(previous), Value::Object(after)) => {
            let added = after.keys().filter(|key| !previous.contains_key(key.as_str()));
            for key in previous.keys().chain(added) {
                let [was, is] = [previous, after].map(|fields| fields.get(key).unwrap_or(&Value::Null));
                collect(&path.child(key), was, is, lines);
            }
        }
        (Value::Array(previous), Value::Array(after)) => {
            for index in 0..previous.len().max(after.len()) {
                let [was, is] = [previous, after].map(|items| items.get(index).unwrap_or(&Value::Null));
                collect(&path.index(index), was, is, lines);
            }
        }
        _ => {
            let given = [('-', old), ('+', new)].into_iter().filter(|(_, value)| !value.is_null());
            lines.extend(given.map(|(sign, value)| format!("{sign}{path}: {}", truncate_value(value))));
        }
    }
}

fn truncate_value(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changes_are_listed_by_field() {
        for (old, new, expected) in [
            (json!({"a": 1, "b": []}), json!({"a": 1}), ""),
            (json!({"a": 1}), json!({"a": 2, "b": "x"}), "-s.a: 1\n+s.a: 2\n+s.b: \"x\""),
            (json!({"l": [{"n": 1}, {"n": 2}]}), json!({"l": [{"n": 1}]}), "-s.l[1]: {\"n\":2}"),
            (json!({"a": {"b": 1}}), json!({"a": "b"}), "-s.a: {\"b\":1}\n+s.a: \"b\""),
        ] {
            assert_eq!(describe_changes(&FieldPath::new("s"), &old, &new), expected, "{old} -> {new}");
        }
    }

    #[test]
    fn description_is_bounded() {
        let (old, new) = (json!(vec![1; 1000]), json!(vec![2; 1000]));
        assert_eq!(describe_changes(&FieldPath::new("s"), &old, &new).lines().count(), LINES_MAX);
        let reported = describe_changes(&FieldPath::new("s"), &json!(null), &json!("é".repeat(1000)));
        assert_eq!(reported.chars().count(), "+s: ".len() + MAX_VALUE_CHARS + "...".len());
    }
}
