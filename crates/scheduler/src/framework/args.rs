//! Decodes parts of a KubeSchedulerConfiguration. An error starts with the path of its field.

use std::fmt::Display;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The `args` of one plugin, without `apiVersion` and `kind`.
pub(crate) type Args = Map<String, Value>;

pub(crate) fn decode<T: DeserializeOwned>(fields: Map<String, Value>) -> Result<T, String> {
    serde_path_to_error::deserialize(Value::Object(fields)).map_err(|error| error.to_string())
}

/// Fails with `problem` unless the field at `path` is valid.
pub(crate) fn ensure(is_valid: bool, path: impl Display, problem: impl Display) -> Result<(), String> {
    is_valid.ok_or_else(|| format!("{path}: {problem}"))
}

/// Checks the items of the list at `path`. The errors of `check` start with a field of the item.
pub(crate) fn check_each<T>(items: &[T], path: &str, mut check: impl FnMut(usize, &T) -> Result<(), String>) -> Result<(), String> {
    items.iter().enumerate().try_for_each(|(at, item)| check(at, item).map_err(|error| format!("{path}[{at}].{error}")))
}

/// Fails unless `name` is valid as the key of a label or the name of a resource.
pub(crate) fn check_name(name: &str, path: impl Display) -> Result<(), String> {
    let problems = tricorn_meta::names::qualified_name(name);
    ensure(problems.is_empty(), path, problems.join("; "))
}

/// For `deserialize_with`: a duration such as `1m30s`.
pub(crate) fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.starts_with('-') {
        return Err(D::Error::custom("must not be negative"));
    }
    tricorn_meta::time::parse_duration(&text).map_err(D::Error::custom)
}

/// For `deserialize_with`: an API type, which by itself would drop a misspelt key without an error.
pub(crate) fn strict<'de, D: Deserializer<'de>, T: Serialize + DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    let given = Value::deserialize(deserializer)?;
    let decoded: T = serde_path_to_error::deserialize(&given).map_err(D::Error::custom)?;
    match dropped_key(&given, &serde_json::to_value(&decoded).map_err(D::Error::custom)?) {
        Some(path) => Err(D::Error::custom(format!("unknown field `{}`", path.trim_start_matches('.')))),
        None => Ok(decoded),
    }
}

/// The path of the first key that `given` has and `kept` lacks.
fn dropped_key(given: &Value, kept: &Value) -> Option<String> {
    match given {
        Value::Object(fields) => fields.iter().find_map(|(key, field)| match kept.get(key) {
            Some(kept) => Some(format!(".{key}{}", dropped_key(field, kept)?)),
            None => Some(format!(".{key}")),
        }),
        Value::Array(items) => items.iter().enumerate().find_map(|(at, item)| Some(format!("[{at}]{}", dropped_key(item, &kept[at])?))),
        _ => None,
    }
}
