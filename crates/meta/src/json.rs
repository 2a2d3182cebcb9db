//! Short ways into JSON objects.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// Fields of an object up to which looking at each is faster than hashing a name.
const FEW: usize = 24;

/// A field of an object. The same as [`Value::get`], for those who ask all the time.
pub fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    match value.as_object()? {
        fields if fields.len() <= FEW => fields.iter().find_map(|(key, value)| (key == name).then_some(value)),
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

/// The text at a dotted path; `""` where there is none.
pub fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    get(value, path).and_then(Value::as_str).unwrap_or_default()
}

/// The integer at a dotted path.
pub fn int(value: &Value, path: &str) -> Option<i64> {
    get(value, path).and_then(Value::as_i64)
}

/// The boolean at a dotted path; false where there is none.
pub fn flag(value: &Value, path: &str) -> bool {
    get(value, path).and_then(Value::as_bool).unwrap_or(false)
}

/// The list at a dotted path; empty where there is none.
pub fn list<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    get(value, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// The object at a dotted path.
pub fn object<'a>(value: &'a Value, path: &str) -> Option<&'a Map<String, Value>> {
    get(value, path).and_then(Value::as_object)
}

/// The map of strings at a dotted path; empty where there is none, entries that are no strings left out.
pub fn strings(value: &Value, path: &str) -> BTreeMap<String, String> {
    let entries = object(value, path).into_iter().flatten();
    entries.filter_map(|(k, v)| v.as_str().map(|v| (k.clone(), v.to_owned()))).collect()
}

/// The object at a dotted path, made where it is missing. `None` where something else is in the way.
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

/// Sets the value at a dotted path of objects, making those that are missing.
pub fn set(value: &mut Value, path: &str, new: impl Into<Value>) {
    let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
    if let Some(map) = ensure_object(value, parent) {
        map.insert(key.to_owned(), new.into());
    }
}

/// Takes the value at a dotted path of objects away.
pub fn remove(value: &mut Value, path: &str) -> Option<Value> {
    let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
    let parent = parent.split('.').filter(|k| !k.is_empty()).try_fold(value, |at, key| at.get_mut(key))?;
    parent.as_object_mut()?.remove(key)
}

/// Equality that expects fields in the same order, as they are where one object was made from the other; it hashes only where they are not.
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

/// Levels of lists and structures that an object may have. Readers of JSON stop at 127, and lists, events and tables put some around it.
pub const MAX_DEPTH: usize = 120;

/// Whether a value has more levels of lists and structures than these.
#[must_use]
pub fn nests_deeper(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(|item| nests_deeper(item, levels - 1)),
        Value::Object(fields) => levels == 0 || fields.values().any(|field| nests_deeper(field, levels - 1)),
        _ => false,
    }
}

/// How many maps all lists of a value hold, at any depth.
#[must_use]
pub fn items_in(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| usize::from(item.is_object()) + items_in(item)).sum(),
        Value::Object(fields) => fields.values().map(items_in).sum(),
        _ => 0,
    }
}

/// To serde_json, a structure with this key stands for the JSON in the key's text, and levels are counted anew there: a few hundred kilobytes
/// overflow any stack.
const RAW_VALUE: &str = "$serde_json::private::RawValue";

/// Reads JSON that a client has sent inside of something else, as in an annotation.
///
/// # Errors
/// When it is no JSON, or names serde_json's own key anywhere.
pub fn parse(text: &[u8]) -> Result<Value, serde_json::Error> {
    if unescaped(&String::from_utf8_lossy(text)).contains(RAW_VALUE) {
        Err(serde::de::Error::custom(format_args!("{RAW_VALUE:?} is reserved")))
    } else {
        serde_json::from_slice(text)
    }
}

/// A text with letters in the place of their escapes `\u00XX`. Most have none.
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

/// Why an object could not be read again once it is written down, if there is a reason.
#[must_use]
pub fn unreadable(object: &Value) -> Option<String> {
    fn within(value: &Value, levels: usize) -> Option<String> {
        match value {
            Value::Array(_) | Value::Object(_) if levels == 0 => Some(format!("nests deeper than {MAX_DEPTH} levels")),
            Value::Array(items) => items.iter().find_map(|item| within(item, levels - 1)),
            Value::Object(fields) => fields.iter().find_map(|(key, field)| match key.as_str() {
                RAW_VALUE => Some(format!("has the reserved key {RAW_VALUE:?}")),
                _ => within(field, levels - 1),
            }),
            _ => None,
        }
    }
    within(object, MAX_DEPTH)
}

/// A value as Go's encoder writes it, which escapes the characters that have a meaning in HTML or JavaScript.
#[must_use]
pub fn html_safe(value: &Value) -> String {
    const ESCAPES: [(char, &str); 5] =
        [('<', r"\u003c"), ('>', r"\u003e"), ('&', r"\u0026"), ('\u{2028}', r"\u2028"), ('\u{2029}', r"\u2029")];
    ESCAPES.iter().fold(
        value.to_string(),
        |text, (character, escape)| if text.contains(*character) { text.replace(*character, escape) } else { text },
    )
}

/// A value as Go prints it with `%v`, which is how some of upstream's texts show it.
#[must_use]
pub fn printed(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(printed).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().map(|(name, value)| format!("{name}:{}", printed(value))).collect();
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
    fn a_value_is_printed_as_go_does() {
        let value = json!({"spec": {"replicas": "x", "list": [1, null, {"b": true, "a": ""}]}});
        assert_eq!(printed(&value), "map[spec:map[list:[1 <nil> map[a: b:true]] replicas:x]]");
    }

    #[test]
    fn a_field_is_found_among_few_and_among_many() {
        for count in [1, FEW, FEW + 1] {
            let value: Value = (0..count).map(|number| (number.to_string(), number)).collect();
            for name in (0..=count).map(|number| number.to_string()) {
                assert_eq!(field(&value, &name), value.get(&name));
            }
        }
        assert_eq!(field(&json!(["0"]), "0"), None);
    }

    #[test]
    fn paths_lead_in_and_out() {
        let mut v = json!({"spec": {"items": [{"name": "a"}]}});
        assert_eq!(text(&v, "spec.items.0.name"), "a");
        set(&mut v, "status.phase", "Active");
        assert_eq!(v["status"]["phase"], "Active");
        assert_eq!(remove(&mut v, "status.phase"), Some(json!("Active")));
        assert_eq!(remove(&mut v, "nothing.here"), None);
        assert_eq!(int(&v, "spec.replicas"), None);
    }

    #[test]
    fn no_text_stands_for_the_json_in_it() {
        for key in ["$serde_json::private::RawValue", r"\u0024serde_json\u003A\u003aprivate::RawValu\u0065"] {
            let text = format!(r#"{{"{key}":"[1]"}}"#);
            assert_eq!(serde_json::from_str::<Value>(&text).ok(), Some(serde_json::json!([1])), "so the library reads it");
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
        assert_eq!(parse(br#"{"$a":"\u00e9\\u00"}"#).ok(), Some(serde_json::json!({"$a": "é\\u00"})));
    }
}
