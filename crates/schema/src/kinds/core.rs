//! Validation and preparation of ConfigMaps, Secrets, Namespaces, ServiceAccounts and Bindings.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tricorn_meta::json::{ensure_object, get, set};
use tricorn_meta::{FieldError, names};

use crate::validation::{ErrorList, Field, metadata, semantic_eq};

/// The maximum size of the data in a ConfigMap or Secret.
const DATA_MAX_BYTES: usize = 1024 * 1024;

/// Adds the `kubernetes` finalizer, which the namespace controller removes once the namespace is empty.
pub(super) fn add_namespace_finalizer(namespace: &mut Value) {
    let mut finalizers = get(namespace, "spec.finalizers").and_then(Value::as_array).cloned().unwrap_or_default();
    if !finalizers.iter().any(|f| f == "kubernetes") {
        finalizers.push(json!("kubernetes"));
    }
    set(namespace, "spec.finalizers", finalizers);
}

/// Merges the write-only `stringData` into `data`.
pub(super) fn merge_string_data(secret: &mut Value) {
    let Some(Value::Object(plain)) = secret.as_object_mut().and_then(|s| s.remove("stringData")) else { return };
    if plain.is_empty() {
        return;
    }
    if let Some(data) = ensure_object(secret, "data") {
        for (key, value) in plain {
            data.insert(key, Value::from(STANDARD.encode(value.as_str().unwrap_or_default())));
        }
    }
}

/// Reduces the secret references of a ServiceAccount to their names.
pub(super) fn keep_only_secret_names(account: &mut Value) {
    let secrets = account.get_mut("secrets").and_then(Value::as_array_mut);
    for secret in secrets.into_iter().flatten().filter_map(Value::as_object_mut) {
        secret.retain(|key, _| key == "name");
    }
}

pub(super) fn validate(kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "ConfigMap" => validate_config_map(object, errors),
        "Secret" => validate_secret(object, errors),
        "Namespace" => {
            let list = object.at("spec.finalizers");
            list.items().for_each(|f| metadata::validate_finalizer(&f.with_path(list.path.clone()), true, errors));
        }
        "Binding" => {
            let target = object.get("target");
            if !matches!(target.get("kind").text(), "" | "Node") {
                target.get("kind").unsupported(&["Node", "<empty>"], errors);
            }
            target.get("name").require(errors);
        }
        _ => {}
    }
}

/// The decoded length of a base64 string.
fn decoded_len(field: &Field<'_>) -> usize {
    let text = field.text().trim_end_matches('=');
    text.len() * 3 / 4
}

/// The phase must be `Terminating` exactly if the namespace is being deleted.
pub(super) fn validate_namespace_status(object: &Field<'_>, errors: &mut ErrorList) {
    let (phase, deleted) = (object.at("status.phase"), object.at("metadata.deletionTimestamp").is_set());
    let reported = phase.with_path(object.path.child("status").child("Phase"));
    match (phase.text(), deleted) {
        ("Active", false) | ("Terminating", true) => {}
        (_, false) => reported.invalid_with_value(phase.text(), "may only be 'Active' if `deletionTimestamp` is empty", errors),
        (_, true) => reported.invalid_with_value(phase.text(), "may only be 'Terminating' if `deletionTimestamp` is not empty", errors),
    }
}

/// Validates a write to the `finalize` subresource.
pub(super) fn validate_namespace_finalize(object: &Field<'_>, errors: &mut ErrorList) {
    object.at("spec.finalizers").items().for_each(|f| metadata::validate_finalizer(&f, true, errors));
}

fn validate_config_map(object: &Field<'_>, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, value) in object.get("data").entries() {
        names::config_map_key(key).into_iter().for_each(|problem| errors.push(FieldError::invalid(&value.path, key, problem)));
        if object.get("binaryData").value.get(key).is_some() {
            value.invalid_with_value(key, "duplicate of key present in binaryData", errors);
        }
        size += value.text().len();
    }
    for (key, value) in object.get("binaryData").entries() {
        names::config_map_key(key).into_iter().for_each(|problem| errors.push(FieldError::invalid(&value.path, key, problem)));
        size += decoded_len(&value);
    }
    if size > DATA_MAX_BYTES {
        errors.push(FieldError::too_long(&Field::whole(object.value).path, DATA_MAX_BYTES));
    }
}

fn validate_secret(object: &Field<'_>, errors: &mut ErrorList) {
    let data = object.get("data");
    let mut size = 0;
    for (key, value) in data.entries() {
        names::config_map_key(key).into_iter().for_each(|problem| errors.push(FieldError::invalid(&value.path, key, problem)));
        size += decoded_len(&value);
    }
    if size > DATA_MAX_BYTES {
        errors.push(FieldError::too_long(&data.path, DATA_MAX_BYTES));
    }
    let need = |key: &str, errors: &mut ErrorList| {
        if data.value.get(key).is_none() {
            errors.push(FieldError::required(&data.path.key(key), ""));
        }
    };
    match object.get("type").text() {
        "kubernetes.io/service-account-token" => {
            let account = object.at("metadata.annotations").value.get("kubernetes.io/service-account.name");
            if account.and_then(Value::as_str).is_none_or(str::is_empty) {
                errors.push(FieldError::required(&object.at("metadata.annotations").path.key("kubernetes.io/service-account.name"), ""));
            }
        }
        "kubernetes.io/dockercfg" => validate_json_key(&data, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => validate_json_key(&data, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth" if data.value.get("username").is_none() && data.value.get("password").is_none() => {
            need("username", errors);
            need("password", errors);
        }
        "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_empty() => {
            errors.push(FieldError::required(&data.path.key("ssh-privatekey"), ""));
        }
        "kubernetes.io/tls" => {
            need("tls.crt", errors);
            need("tls.key", errors);
        }
        _ => {}
    }
}

/// The Secret must have `key`, with a JSON object as its value.
fn validate_json_key(data: &Field<'_>, key: &str, errors: &mut ErrorList) {
    let path = data.path.key(key);
    let Some(text) = data.value.get(key).and_then(Value::as_str) else { return errors.push(FieldError::required(&path, "")) };
    if let Some(problem) = json_object_error(&STANDARD.decode(text).unwrap_or_default()) {
        errors.push(FieldError::invalid(&path, "<secret contents redacted>", problem));
    }
}

/// Go's error for decoding `bytes` as a JSON object, if any. `null` is accepted.
fn json_object_error(bytes: &[u8]) -> Option<String> {
    let other = match tricorn_meta::json::parse(bytes) {
        Ok(Value::Object(_) | Value::Null) => return None,
        Ok(Value::Array(_)) => "array",
        Ok(Value::String(_)) => "string",
        Ok(Value::Number(_)) => "number",
        Ok(Value::Bool(_)) => "bool",
        Err(wrong) if wrong.is_eof() => return Some("unexpected end of JSON input".to_owned()),
        Err(wrong) => {
            let first = String::from_utf8_lossy(bytes).trim_start().chars().next().unwrap_or_default();
            let begins = first.is_ascii_digit() || "{[\"-tfn".contains(first);
            return Some(if begins { wrong.to_string() } else { format!("invalid character '{first}' looking for beginning of value") });
        }
    };
    Some(format!("json: cannot unmarshal {other} into Go value of type map[string]interface {{}}"))
}

const IMMUTABLE: &str = "field is immutable when `immutable` is set";

/// Validates immutable fields.
pub(super) fn validate_update(kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "Secret" | "ConfigMap" => {
            if kind == "Secret" {
                object.get("type").check_immutable(&old_object.get("type"), errors);
            }
            if old_object.get("immutable").flag() {
                if !object.get("immutable").flag() {
                    object.get("immutable").forbidden(IMMUTABLE, errors);
                }
                for key in ["data", "binaryData"] {
                    if !semantic_eq(object.get(key).value, old_object.get(key).value) {
                        object.get(key).forbidden(IMMUTABLE, errors);
                    }
                }
            }
        }
        _ => {}
    }
}
