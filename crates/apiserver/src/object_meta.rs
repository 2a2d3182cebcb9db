//! Accessors for `metadata`, and the fields of it that the server sets.

use rand::RngExt;
use serde_json::{Map, Value, json};
use tricorn_meta::json::field;
use tricorn_meta::{Timestamp, UserInfo};

/// No vowels, so that a suffix cannot spell a word.
const SUFFIX_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_BYTES: usize = 5;
/// A generated name is at most this long.
const MAX_NAME_BYTES: usize = 63;

/// The current time.
pub(crate) fn now() -> Timestamp {
    let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_millis(i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX))
}

/// The date in UTC, such as `2006-01-02`.
pub(crate) fn date(time: Timestamp) -> String {
    time.rfc3339().chars().take_while(|letter| *letter != 'T').collect()
}

/// `base` with a random suffix.
pub(crate) fn generated_name(base: &str) -> String {
    let keep = base.len().min(MAX_NAME_BYTES - SUFFIX_BYTES);
    let mut name: String = base.chars().take(keep).collect();
    let mut random = rand::rng();
    for _ in 0..SUFFIX_BYTES {
        name.push(char::from(SUFFIX_LETTERS[random.random_range(0..SUFFIX_LETTERS.len())]));
    }
    name
}

/// Sets the requester's identity in a CertificateSigningRequest, overwriting what the client sent.
pub(crate) fn requester(value: &mut Value, user: &UserInfo) {
    let Some(spec) = value.get_mut("spec").and_then(Value::as_object_mut) else { return };
    for (field, of) in
        [("username", json!(user.name)), ("uid", json!(user.uid)), ("groups", json!(user.groups)), ("extra", json!(user.extra))]
    {
        let empty = of.as_str().is_some_and(str::is_empty) || of.as_array().is_some_and(Vec::is_empty) || of == json!({});
        put_field(spec, field, (!empty).then_some(of));
    }
}

/// The object's `metadata`, created if it is missing.
pub(crate) fn metadata(value: &mut Value) -> Option<&mut Map<String, Value>> {
    let object = value.as_object_mut()?;
    let metadata = object.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
    if metadata.is_null() {
        *metadata = Value::Object(Map::new());
    }
    metadata.as_object_mut()
}

/// A string field of `metadata`, or `""`.
pub(crate) fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    get(value, field).and_then(Value::as_str).unwrap_or_default()
}

/// A field of metadata.
pub(crate) fn get<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    field(field(value, "metadata")?, name)
}

/// Sets a field, or removes it if `value` is `None`.
pub(crate) fn put_field(fields: &mut Map<String, Value>, name: &str, value: Option<Value>) {
    match value {
        Some(value) => fields.insert(name.to_owned(), value),
        None => fields.shift_remove(name),
    };
}

/// Sets a status condition, replacing one of the same type. The transition time is kept if `status` is unchanged.
pub(crate) fn put_condition(object: &mut Value, mut condition: Value) {
    let mut all = tricorn_meta::json::list(object, "status.conditions").to_vec();
    let old = all.iter().position(|old| old["type"] == condition["type"]).map(|place| all.remove(place));
    let since = old.filter(|old| old["status"] == condition["status"]).map(|old| old["lastTransitionTime"].clone());
    condition["lastTransitionTime"] = since.filter(Value::is_string).unwrap_or_else(|| now().rfc3339().into());
    all.push(condition);
    object["status"]["conditions"] = all.into();
}

/// The object's `apiVersion`, or `""`.
pub(crate) fn api_version(value: &Value) -> &str {
    field(value, "apiVersion").and_then(Value::as_str).unwrap_or_default()
}

/// A random UUID. It uses the thread's generator, which saves a system call.
pub(crate) fn uid() -> String {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// Removes the server-owned metadata that a client sent with a new object.
pub(crate) fn wipe(value: &mut Value) {
    const FIELDS: [&str; 6] =
        ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "resourceVersion", "selfLink"];
    if let Some(metadata) = metadata(value) {
        metadata.retain(|field, _| !FIELDS.contains(&field.as_str()));
    }
}

/// Sets the server-owned metadata of a new object.
pub(crate) fn create(value: &mut Value, now: Timestamp) {
    wipe(value);
    if let Some(metadata) = metadata(value) {
        metadata.insert("uid".to_owned(), uid().into());
        metadata.insert("creationTimestamp".to_owned(), now.rfc3339().into());
    }
}

/// Restores the server-owned metadata from `old`. A newly added deletion timestamp is kept for validation to reject, or its writer would
/// wait for a deletion that never happens.
pub(crate) fn update(new: &mut Value, old: &Value, subresource: &str) {
    let Some(metadata) = metadata(new) else { return };
    metadata.shift_remove("resourceVersion");
    metadata.shift_remove("selfLink");
    let deletion_fields =
        ["deletionTimestamp", "deletionGracePeriodSeconds"].into_iter().filter(|_| is_terminating(old) || !subresource.is_empty());
    for field in ["uid", "creationTimestamp", "generation"].into_iter().chain(deletion_fields) {
        put_field(metadata, field, get(old, field).cloned());
    }
}

/// Sets `resourceVersion`.
pub(crate) fn versioned(mut value: Value, revision: i64) -> Value {
    if let Some(metadata) = metadata(&mut value) {
        metadata.insert("resourceVersion".to_owned(), revision.to_string().into());
    }
    value
}

/// Removes `resourceVersion`.
pub(crate) fn unversioned(mut value: Value) -> Value {
    if let Some(metadata) = metadata(&mut value) {
        metadata.shift_remove("resourceVersion");
    }
    value
}

/// metadata.finalizers.
pub(crate) fn finalizers(value: &Value) -> Vec<String> {
    let list = get(value, "finalizers").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect()
}

pub(crate) fn set_finalizers(value: &mut Value, finalizers: Vec<String>) {
    if let Some(metadata) = metadata(value) {
        if finalizers.is_empty() {
            metadata.shift_remove("finalizers");
        } else {
            metadata.insert("finalizers".to_owned(), finalizers.into());
        }
    }
}

/// Whether the object has a deletion timestamp.
pub(crate) fn is_terminating(value: &Value) -> bool {
    get(value, "deletionTimestamp").is_some_and(|at| !at.is_null())
}

/// The fields that [`is_terminating`] and [`is_removable`] read.
pub(crate) const DELETION_FIELDS: &[&str] =
    &["kind", "metadata.deletionTimestamp", "metadata.deletionGracePeriodSeconds", "metadata.finalizers", "spec.finalizers"];

/// Whether a terminating object has no grace period and no finalizers left.
pub(crate) fn is_removable(value: &Value) -> bool {
    let grace = value["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    let held = value["kind"] == "Namespace" && value["spec"]["finalizers"].as_array().is_some_and(|list| !list.is_empty());
    is_terminating(value) && grace == 0 && finalizers(value).is_empty() && !held
}

/// Increments `generation`, if the object has one.
pub(crate) fn bump_generation(value: &mut Value) {
    if let Some(metadata) = metadata(value) {
        let generation = metadata.get("generation").and_then(Value::as_i64).unwrap_or(0);
        if generation > 0 {
            metadata.insert("generation".to_owned(), (generation + 1).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn generated_names_stay_short() {
        let name = generated_name(&"a".repeat(100));
        assert_eq!(name.len(), MAX_NAME_BYTES);
        assert_eq!(generated_name("x-").len(), 7);
    }

    #[test]
    fn an_update_keeps_server_owned_metadata() {
        let old = json!({"metadata": {"uid": "u", "generation": 3}});
        let mut new = json!({"metadata": {"uid": "v", "deletionTimestamp": "x", "resourceVersion": "1", "labels": {}}});
        update(&mut new, &old, "");
        assert!(is_terminating(&new));
        update(&mut new, &old, "status");
        assert_eq!(new, json!({"metadata": {"uid": "u", "generation": 3, "labels": {}}}));
    }

    #[test]
    fn a_namespace_is_held_by_its_own_finalizers() {
        let mut namespace = json!({"kind": "Namespace", "metadata": {"deletionTimestamp": "x"}, "spec": {"finalizers": ["kubernetes"]}});
        assert!(!is_removable(&namespace));
        namespace["spec"]["finalizers"] = json!([]);
        assert!(is_removable(&namespace));
    }
}
