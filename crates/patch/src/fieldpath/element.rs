//! Path elements in FieldsV1 notation: `f:name`, `k:{"name":"a"}`, `v:"a"`, `i:3`.

use serde_json::Value;
use tricorn_meta::json::parse;

/// The path element for a struct field or map key.
pub(crate) fn field(name: &str) -> String {
    let mut path_element = String::with_capacity(name.len() + 2);
    path_element.push_str("f:");
    path_element.push_str(name);
    path_element
}

/// The path element for an item of a set. It does not depend on the order of the item's fields.
pub(crate) fn value(element: &Value) -> String {
    let mut element = element.clone();
    element.sort_all_objects();
    format!("v:{element}")
}

/// The path element for an item of an associative list. Sorts `keys` by name.
pub(crate) fn key_element(keys: &mut [(&str, &Value)]) -> String {
    keys.sort_by(|a, b| a.0.cmp(b.0));
    let mut path_element = String::from("k:{");
    for (i, (name, value)) in keys.iter().enumerate() {
        if i > 0 {
            path_element.push(',');
        }
        path_element.push_str(&serde_json::to_string(name).unwrap_or_default());
        path_element.push(':');
        path_element.push_str(&value.to_string());
    }
    path_element.push('}');
    path_element
}

/// Normalizes a path element from a client or another server; `None` if it is invalid.
pub(crate) fn canonical(path_element: &str) -> Option<String> {
    let (kind, rest) = path_element.split_once(':')?;
    match kind {
        "f" => Some(path_element.to_owned()),
        "v" => Some(value(&parse(rest.as_bytes()).ok()?)),
        "i" => rest.parse::<i64>().ok().map(|i| format!("i:{i}")),
        "k" => {
            let Value::Object(keys) = parse(rest.as_bytes()).ok()? else { return None };
            let mut keys: Vec<(&str, &Value)> = keys.iter().map(|(k, v)| (k.as_str(), v)).collect();
            Some(key_element(&mut keys))
        }
        _ => None,
    }
}

/// Formats a path element for messages: `.name`, `[name="a"]`, `[="a"]`, `[3]`.
pub(crate) fn display(path_element: &str) -> String {
    let Some((kind, rest)) = path_element.split_once(':') else { return path_element.to_owned() };
    match kind {
        "f" => format!(".{rest}"),
        "v" => format!("[={rest}]"),
        "k" => match parse(rest.as_bytes()) {
            Ok(Value::Object(keys)) => {
                let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
                format!("[{}]", keys.join(","))
            }
            _ => format!("[{rest}]"),
        },
        _ => format!("[{rest}]"),
    }
}
