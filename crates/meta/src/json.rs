//! Helpers for unstructured JSON objects: access by dotted path, safe parsing, and Go-compatible formatting.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// Up to this many fields, a linear scan is faster than hashing the name.
const MAX_LINEAR_SCAN_FIELDS: usize = 24;

/// A field of an object. Same result as [`Value::get`], but faster for small objects.
pub fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    match value.as_object()? {
        fields if fields.len() <= MAX_LINEAR_SCAN_FIELDS => fields.iter().find_map(|(key, value)| (key == name).then_some(value)),
        fields => fields.get(name),
    }
}

/// The value at a dotted path such as `spec.nodeName`; list indexes are numbers (`spec.containers.0.name`).
pub fn get<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(value, |at, key| match at {
        Value::Array(items) => key.parse::<usize>().ok().and_then(|i| items.get(i)),
        _ => field(at, key),
    })
}

/// The string at a dotted path; `""` if there is none.
pub fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    get(value, path).and_then(Value::as_str).unwrap_or_default()
}

/// The integer at a dotted path.
pub fn int(value: &Value, path: &str) -> Option<i64> {
    get(value, path).and_then(Value::as_i64)
}

/// The boolean at a dotted path; false if there is none.
pub fn flag(value: &Value, path: &str) -> bool {
    get(value, path).and_then(Value::as_bool).unwrap_or(false)
}

/// The list at a dotted path; empty if there is none.
pub fn list<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    get(value, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// The object at a dotted path.
pub fn object<'a>(value: &'a Value, path: &str) -> Option<&'a Map<String, Value>> {
    get(value, path).and_then(Value::as_object)
}

/// The map of strings at a dotted path; empty if there is none. Entries that are not strings are skipped.
pub fn strings(value: &Value, path: &str) -> BTreeMap<String, String> {
    let entries = object(value, path).into_iter().flatten();
    entries.filter_map(|(k, v)| v.as_str().map(|v| (k.clone(), v.to_owned()))).collect()
}

/// The object at a dotted path, created if missing. `None` if a value on the path is not an object.
pub fn ensure_object<'a>(value: &'a mut Value, path: &str) -> Option<&'a mut Map<String, Value>> {
    let mut at = value;
    for key in path.split('.').filter(|k| !k.is_empty()) {
        let map = at.as_object_mut()?;
        let entry = map.entry(key).or_insert(Value::Null);
        if entry.is_null() {
            *entry = Value::Object(Map::new());
        }
        at = entry;
    }
    at.as_object_mut()
}

/// Sets the value at a dotted path, creating missing parent objects.
pub fn set(value: &mut Value, path: &str, new: impl Into<Value>) {
    let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
    if let Some(map) = ensure_object(value, parent) {
        map.insert(key.to_owned(), new.into());
    }
}

/// Removes and returns the value at a dotted path of objects.
pub fn remove(value: &mut Value, path: &str) -> Option<Value> {
    let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
    let parent = parent.split('.').filter(|k| !k.is_empty()).try_fold(value, |at, key| at.get_mut(key))?;
    parent.as_object_mut()?.remove(key)
}

/// Deep equality, optimized for objects whose fields are in the same order (one derived from the other). It only hashes keys when the order
/// differs.
pub fn equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|((name, value), (other_name, other))| {
                    if name == other_name { equal(value, other) } else { b.get(name).is_some_and(|other| equal(value, other)) }
                })
        }
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| equal(a, b)),
        _ => a == b,
    }
}

/// The maximum nesting depth of an object. JSON parsers stop at 127 levels, and lists, watch events and tables add a few around the object.
pub const MAX_DEPTH: usize = 120;

/// Whether `value` nests more than `levels` arrays and objects deep.
#[must_use]
pub fn exceeds_depth(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(|item| exceeds_depth(item, levels - 1)),
        Value::Object(fields) => levels == 0 || fields.values().any(|field| exceeds_depth(field, levels - 1)),
        _ => false,
    }
}

/// Counts the objects that are list items, at any depth.
#[must_use]
pub fn count_list_objects(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| usize::from(item.is_object()) + count_list_objects(item)).sum(),
        Value::Object(fields) => fields.values().map(count_list_objects).sum(),
        _ => 0,
    }
}

/// serde_json parses the string under this key as nested JSON and resets its depth counter for it, so a few hundred kilobytes of input can
/// overflow the stack.
const RAW_VALUE_KEY: &str = "$serde_json::private::RawValue";

/// Parses untrusted JSON that is embedded in another value, such as an annotation.
///
/// # Errors
/// If `text` is not JSON, or contains serde_json's private raw value key.
pub fn parse(text: &[u8]) -> Result<Value, serde_json::Error> {
    if unescaped(&String::from_utf8_lossy(text)).contains(RAW_VALUE_KEY) {
        Err(serde::de::Error::custom(format_args!("{RAW_VALUE_KEY:?} is reserved")))
    } else {
        serde_json::from_slice(text)
    }
}

/// Replaces `\u00XX` escapes with their characters. Allocates only if there are any.
fn unescaped(text: &str) -> Cow<'_, str> {
    let Some((first, rest)) = text.split_once("\\u00") else { return text.into() };
    let mut plain = first.to_owned();
    for part in rest.split("\\u00") {
        let escaped = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        plain.extend(escaped.map(char::from));
        plain.push_str(if escaped.is_some() { &part[2..] } else { part });
    }
    plain.into()
}

/// Returns why `object` could not be parsed again after being stored, or `None` if it could.
#[must_use]
pub fn unreadable_reason(object: &Value) -> Option<String> {
    fn find_problem(value: &Value, levels: usize) -> Option<String> {
        match value {
            Value::Array(_) | Value::Object(_) if levels == 0 => Some(format!("nests deeper than {MAX_DEPTH} levels")),
            Value::Array(items) => items.iter().find_map(|item| find_problem(item, levels - 1)),
            Value::Object(fields) => fields.iter().find_map(|(key, field)| match key.as_str() {
                RAW_VALUE_KEY => Some(format!("has the reserved key {RAW_VALUE_KEY:?}")),
                _ => find_problem(field, levels - 1),
            }),
            _ => None,
        }
    }
    find_problem(object, MAX_DEPTH)
}

/// Serializes like Go's `encoding/json`, which escapes the characters that are special in HTML or JavaScript.
#[must_use]
pub fn to_html_escaped_json(value: &Value) -> String {
    escape_html(&value.to_string()).into_owned()
}

/// Like [`to_html_escaped_json`], for JSON text.
#[must_use]
pub fn escape_html(text: &str) -> Cow<'_, str> {
    const ESCAPES: [(char, &str); 5] =
        [('<', r"\u003c"), ('>', r"\u003e"), ('&', r"\u0026"), ('\u{2028}', r"\u2028"), ('\u{2029}', r"\u2029")];
    // One pass that the compiler vectorizes. 0xe2 starts the last two characters.
    if !text.bytes().fold(false, |found, byte| found | matches!(byte, b'<' | b'>' | b'&' | 0xe2)) {
        return text.into();
    }
    ESCAPES.iter().fold(text.to_owned(), |text, (character, escape)| text.replace(*character, escape)).into()
}

/// Removes the fields that are null, at any depth. In Go's configuration files, a key without a value is an absent one.
pub fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// Formats like Go's `%v`, which some upstream error messages use.
#[must_use]
pub fn format_like_go(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(format_like_go).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().map(|(name, value)| format!("{name}:{}", format_like_go(value))).collect();
            fields.sort();
            format!("map[{}]", fields.join(" "))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_formatted_like_go() {
        let value = json!({"spec": {"replicas": "x", "list": [1, null, {"b": true, "a": ""}]}});
        assert_eq!(format_like_go(&value), "map[spec:map[list:[1 <nil> map[a: b:true]] replicas:x]]");
    }

    #[test]
    fn field_lookup_works_in_small_and_large_objects() {
        for count in [1, MAX_LINEAR_SCAN_FIELDS, MAX_LINEAR_SCAN_FIELDS + 1] {
            let value: Value = (0..count).map(|number| (number.to_string(), number)).collect();
            for name in (0..=count).map(|number| number.to_string()) {
                assert_eq!(field(&value, &name), value.get(&name));
            }
        }
        assert_eq!(field(&json!(["0"]), "0"), None);
    }

    #[test]
    fn get_set_and_remove_by_dotted_path() {
        let mut v = json!({"spec": {"items": [{"name": "a"}]}});
        assert_eq!(text(&v, "spec.items.0.name"), "a");
        set(&mut v, "status.phase", "Active");
        assert_eq!(v["status"]["phase"], "Active");
        assert_eq!(remove(&mut v, "status.phase"), Some(json!("Active")));
        assert_eq!(remove(&mut v, "nothing.here"), None);
        assert_eq!(int(&v, "spec.replicas"), None);
    }

    #[test]
    fn parse_rejects_the_raw_value_key() {
        for key in ["$serde_json::private::RawValue", r"\u0024serde_json\u003A\u003aprivate::RawValu\u0065"] {
            let text = format!(r#"{{"{key}":"[1]"}}"#);
            assert_eq!(serde_json::from_str::<Value>(&text).ok(), Some(serde_json::json!([1])), "serde_json expands the key");
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
        assert_eq!(parse(br#"{"$a":"\u00e9\\u00"}"#).ok(), Some(serde_json::json!({"$a": "é\\u00"})));
    }
}
