//! The stored form of an object: the JSON that is served, without the resourceVersion, which is known only after the commit.

use bytes::Bytes;
use serde_json::{Map, Value};
use std::io::Write;
use tricorn_meta::{Status, json};

/// Metadata fields that are never stored.
const UNSTORED_METADATA: [&str; 2] = ["resourceVersion", "selfLink"];

/// Encodes the object at `key` for storage, and rejects one that clients could not parse.
pub(crate) fn encode_checked(key: &str, value: &Value) -> Result<Bytes, Status> {
    // One such object would make every list that contains it unreadable, also for the scheduler and the controllers.
    if let Some(why) = json::unreadable_reason(value) {
        return Err(Status::bad_request(format!("the object, with its managed fields, {why}")));
    }
    encode(value).map_err(|error| encode_error(key, &error))
}

/// The error for an object that could not be serialized.
pub(crate) fn encode_error(key: &str, error: &serde_json::Error) -> Status {
    Status::internal(format_args!("encode {key}: {error}"))
}

/// Writes `apiVersion`, `kind` and `metadata` first, so that [`with_resource_version`] can insert the resourceVersion without parsing.
pub(crate) fn encode(value: &Value) -> Result<Bytes, serde_json::Error> {
    let Some(object) = value.as_object() else {
        return serde_json::to_vec(value).map(Bytes::from);
    };
    let mut out = Vec::with_capacity(4096);
    out.push(b'{');
    for field in ["apiVersion", "kind"] {
        if let Some(value) = object.get(field) {
            write_field(&mut out, field, value)?;
        }
    }
    if let Some(metadata) = object.get("metadata").and_then(Value::as_object) {
        write_name(&mut out, "metadata")?;
        out.push(b'{');
        for (name, value) in metadata {
            if !UNSTORED_METADATA.contains(&name.as_str()) {
                write_field(&mut out, name, value)?;
            }
        }
        out.push(b'}');
    }
    for (name, value) in object {
        if !matches!(name.as_str(), "apiVersion" | "kind" | "metadata") {
            write_field(&mut out, name, value)?;
        }
    }
    out.push(b'}');
    Ok(out.into())
}

fn write_name(out: &mut Vec<u8>, name: &str) -> Result<(), serde_json::Error> {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    serde_json::to_writer(&mut *out, name)?;
    out.push(b':');
    Ok(())
}

fn write_field(out: &mut Vec<u8>, name: &str, value: &Value) -> Result<(), serde_json::Error> {
    write_name(out, name)?;
    serde_json::to_writer(&mut *out, value)
}

/// Sets `metadata.resourceVersion` in a parsed object.
pub(crate) fn set_resource_version(value: &mut Value, revision: i64) {
    if let Some(object) = value.as_object_mut() {
        let metadata = object.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
        if let Some(metadata) = metadata.as_object_mut() {
            metadata.insert("resourceVersion".to_owned(), Value::String(revision.to_string()));
        }
    }
}

/// Returns the stored or served `text` with its resourceVersion set to `revision`, or `None` if it is not laid out as [`encode`] does it.
pub(crate) fn with_resource_version(text: &[u8], revision: i64) -> Option<Bytes> {
    const VERSION: &[u8] = b"\"resourceVersion\":\"";
    let at = metadata_start(text)?;
    let (before, mut rest) = text.split_at_checked(at)?;
    // In the served form, the resourceVersion is the first field of the metadata.
    if let Some(old) = rest.strip_prefix(VERSION) {
        let end = old.iter().position(|byte| !byte.is_ascii_digit())?;
        let old = old[end..].strip_prefix(b"\"")?;
        rest = old.strip_prefix(b",").unwrap_or(old);
    }
    let mut out = Vec::with_capacity(text.len() + VERSION.len() + 24);
    out.extend_from_slice(before);
    out.extend_from_slice(VERSION);
    write!(out, "{revision}").ok()?;
    out.extend_from_slice(if rest.first() == Some(&b'}') { b"\"" } else { b"\"," });
    out.extend_from_slice(rest);
    Some(out.into())
}

/// The offset just after the opening brace of `metadata`, if the text is laid out as [`encode`] does it.
fn metadata_start(stored: &[u8]) -> Option<usize> {
    const METADATA_START: &[u8] = b"\"metadata\":{";
    // Only `apiVersion` and `kind` come before the metadata, and both are short.
    let head = &stored[..stored.len().min(512)];
    let at = head.windows(METADATA_START.len()).position(|window| window == METADATA_START)?;
    let before = head.get(1..at)?;
    if before.iter().any(|byte| matches!(byte, b'{' | b'[' | b'\\')) {
        return None;
    }
    Some(at + METADATA_START.len())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn the_resource_version_is_stripped_on_write_and_restored_on_read() {
        let mut value =
            json!({"spec": {"metadata": {"a": 1}}, "metadata": {"name": "x", "resourceVersion": "9"}, "kind": "Pod", "apiVersion": "v1"});
        let stored = encode(&value).unwrap();
        assert_eq!(stored, r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"x"},"spec":{"metadata":{"a":1}}}"#.as_bytes());
        set_resource_version(&mut value, 12);
        let served = with_resource_version(&stored, 12).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&served).unwrap(), value);
        assert_eq!(with_resource_version(&served, 3), with_resource_version(&stored, 3), "a new resourceVersion replaces the old one");
        let bare = encode(&json!({"metadata": {}})).unwrap();
        let served = with_resource_version(&bare, 1).unwrap();
        assert_eq!(served, r#"{"metadata":{"resourceVersion":"1"}}"#);
        assert_eq!(with_resource_version(&served, 23).unwrap(), r#"{"metadata":{"resourceVersion":"23"}}"#);
    }

    #[test]
    fn other_layouts_are_not_spliced() {
        for text in [
            r#"{"spec":{"metadata":{}},"metadata":{}}"#,
            r#"{"kind":"\"metadata\":{"}"#,
            "",
            "{",
            r#"{"metadata":{"resourceVersion":"x"}}"#,
        ] {
            assert_eq!(with_resource_version(text.as_bytes(), 3), None, "{text}");
        }
    }
}
