//! One step of a field path, spelled as FieldsV1 spells it: `f:name`, `k:{"name":"a"}`, `v:"a"`, `i:3`.

use serde_json::Value;
use tricorn_meta::json::parse;

/// The step into a struct field or a map key.
pub(crate) fn field(name: &str) -> String {
    let mut step = String::with_capacity(name.len() + 2);
    step.push_str("f:");
    step.push_str(name);
    step
}

/// The step to an element of a set, whatever the order of its fields.
pub(crate) fn value(element: &Value) -> String {
    let mut element = element.clone();
    element.sort_all_objects();
    format!("v:{element}")
}

/// The step to an element of a list that is a map, from its key fields (sorted by name by this function).
pub(crate) fn index_of_keys(keys: &mut [(&str, &Value)]) -> String {
    keys.sort_by(|a, b| a.0.cmp(b.0));
    let mut step = String::from("k:{");
    for (i, (name, value)) in keys.iter().enumerate() {
        if i > 0 {
            step.push(',');
        }
        step.push_str(&serde_json::to_string(name).unwrap_or_default());
        step.push(':');
        step.push_str(&value.to_string());
    }
    step.push('}');
    step
}

/// Brings a step that somebody else spelled into the one spelling used here; `None` if it is no step at all.
pub(crate) fn canonical(step: &str) -> Option<String> {
    let (kind, rest) = step.split_once(':')?;
    match kind {
        "f" => Some(step.to_owned()),
        "v" => Some(value(&parse(rest.as_bytes()).ok()?)),
        "i" => rest.parse::<i64>().ok().map(|i| format!("i:{i}")),
        "k" => {
            let Value::Object(keys) = parse(rest.as_bytes()).ok()? else { return None };
            let mut keys: Vec<(&str, &Value)> = keys.iter().map(|(k, v)| (k.as_str(), v)).collect();
            Some(index_of_keys(&mut keys))
        }
        _ => None,
    }
}

/// The step as people read it in a path: `.name`, `[name="a"]`, `[="a"]`, `[3]`.
pub(crate) fn display(step: &str) -> String {
    let Some((kind, rest)) = step.split_once(':') else { return step.to_owned() };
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
