//! One object at one revision: its JSON as served, and the forms that are derived from that on demand.

mod encodings;
mod header;
mod selector_cache;

pub use encodings::Encoding;

use crate::codec;
use bytes::Bytes;
use encodings::Encodings;
use header::Header;
use parking_lot::Mutex;
use selector_cache::SelectorCache;
use serde::de::Error;
use serde_json::Value;
use std::sync::{Arc, OnceLock};
use tricorn_meta::excerpt::{excerpt, raw_value_at};

/// One object at one revision, shared by all requests that read, list or watch it.
///
/// It is held as JSON text, because most objects are only passed on to clients and a parsed [`Value`] takes several times the memory.
#[derive(Debug)]
pub struct Object {
    key: Arc<str>,
    revision: i64,
    header: Header,
    body: Bytes,
    parsed: OnceLock<Arc<Value>>,
    transient: Mutex<TransientValue>,
    encodings: Encodings,
    selector_cache: SelectorCache,
}

/// Whether [`Object::parse_uncached`] reuses its result. It does while the object is in the decoded-event cache.
#[derive(Debug, Default)]
enum TransientValue {
    #[default]
    Disabled,
    Enabled(Option<Arc<Value>>),
}

impl Object {
    fn new(key: Arc<str>, revision: i64, header: Header, body: Bytes) -> Self {
        let (parsed, transient, encodings, selector_cache) = Default::default();
        Self { key, revision, header, body, parsed, transient, encodings, selector_cache }
    }

    /// Builds an object from its parsed form, which it keeps.
    fn from_value(key: Arc<str>, revision: i64, value: Value) -> Result<Self, serde_json::Error> {
        let object = Self::new(key, revision, Header::of(&value), serde_json::to_vec(&value)?.into());
        // Cannot fail: the object is not shared yet.
        let _first = object.parsed.set(Arc::new(value));
        Ok(object)
    }

    /// Decodes the plaintext that the store holds at `key`. `revision` is the key's modification revision.
    pub(crate) fn decode(key: Arc<str>, stored: &[u8], revision: i64) -> Result<Self, serde_json::Error> {
        let text = std::str::from_utf8(stored).map_err(serde_json::Error::custom)?;
        if let Ok(header) = Header::read(text)
            && !header.metadata.has_resource_version
            && !header.metadata.has_self_link
            && let Some(body) = codec::with_resource_version(stored, revision)
        {
            return Ok(Self::new(key, revision, header, body));
        }
        // Written by another client of the store, in a layout that the resourceVersion cannot be spliced into.
        let mut value = Value::Object(serde_json::from_str(text)?);
        codec::set_resource_version(&mut value, revision);
        Self::from_value(key, revision, value)
    }

    /// Like [`Object::decode`], but skips parsing: the caller has just encoded `value` as `stored`.
    pub(crate) fn from_encoded(key: Arc<str>, value: &Value, stored: &[u8], revision: i64) -> Result<Self, serde_json::Error> {
        match codec::with_resource_version(stored, revision) {
            Some(body) => Ok(Self::new(key, revision, Header::of(value), body)),
            None => Self::decode(key, stored, revision),
        }
    }

    /// Returns a copy with another resourceVersion, as the `DELETED` event of a watch carries it.
    pub(crate) fn with_revision(&self, revision: i64) -> Result<Self, serde_json::Error> {
        if let Some(body) = codec::with_resource_version(&self.body, revision) {
            return Ok(Self::new(self.key.clone(), revision, self.header.clone(), body));
        }
        let mut value = Arc::unwrap_or_clone(self.parse_uncached());
        codec::set_resource_version(&mut value, revision);
        Self::from_value(self.key.clone(), revision, value)
    }

    /// Returns an object with this key and revision and other content, such as the same object in another version.
    pub fn with_content(&self, value: &Value) -> Result<Self, serde_json::Error> {
        if self.revision == 0 {
            return Ok(Self::new(self.key.clone(), 0, Header::of(value), serde_json::to_vec(value)?.into()));
        }
        Self::from_encoded(self.key.clone(), value, &codec::encode(value)?, self.revision)
    }

    /// Returns a copy for an update to work on. If the update parses it, the result is freed with the copy and does not stay in the watch
    /// cache's ring buffer.
    pub(crate) fn copy_for_update(&self) -> Self {
        Self { parsed: self.parsed.clone(), ..Self::new(self.key.clone(), self.revision, self.header.clone(), self.body.clone()) }
    }

    /// Wraps an object that is not in the store, such as the result of a dry run or a virtual resource. It has no key and no revision.
    pub fn unstored(value: Value) -> Result<Self, serde_json::Error> {
        Self::from_value(Arc::from(""), 0, value)
    }

    /// The key in the store.
    pub fn key(&self) -> &Arc<str> {
        &self.key
    }

    /// The modification revision: the resourceVersion as a number.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    fn cached_value(&self) -> &Arc<Value> {
        self.parsed.get_or_init(|| self.parse_uncached())
    }

    fn parse(&self) -> Value {
        // The text has passed a syntax check. Only the parser's depth limit can fail here, and API writes are checked against that limit.
        serde_json::from_slice(&self.body).unwrap_or_else(|error| {
            tracing::error!(key = %self.key, %error, "failed to parse a stored object; treating it as empty");
            Value::Null
        })
    }

    /// Returns the parsed object, including its resourceVersion. The result is cached for the lifetime of the object.
    pub fn value(&self) -> &Value {
        self.cached_value()
    }

    /// Like [`Object::value`], for a caller that keeps the result.
    pub fn shared_value(&self) -> Arc<Value> {
        self.cached_value().clone()
    }

    /// Returns the parsed object without caching it, for one-time use. It reuses the result of [`Object::value`] or of the decoded-event cache
    /// if there is one.
    pub fn parse_uncached(&self) -> Arc<Value> {
        if let Some(value) = self.parsed.get() {
            return value.clone();
        }
        if let TransientValue::Enabled(value) = &mut *self.transient.lock() {
            return value.get_or_insert_with(|| Arc::new(self.parse())).clone();
        }
        Arc::new(self.parse())
    }

    /// Parses only the given dotted paths. The result may also contain other fields.
    pub fn excerpt(&self, paths: &[&str]) -> Arc<Value> {
        if self.parsed.get().is_some() || matches!(*self.transient.lock(), TransientValue::Enabled(Some(_))) {
            return self.parse_uncached();
        }
        excerpt(&self.body, paths).map_or_else(|_| self.parse_uncached(), Arc::new)
    }

    /// Starts or stops reusing the result of [`Object::parse_uncached`]. Stopping frees it.
    pub(crate) fn keep_transient_value(&self, keep: bool) {
        *self.transient.lock() = if keep { TransientValue::Enabled(None) } else { TransientValue::Disabled };
    }

    /// The JSON as it is served, including the resourceVersion.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the object in another encoding. `encode` runs on first use, and its result is cached.
    pub fn encoded<E>(&self, encoding: Encoding, encode: impl Fn() -> Result<Bytes, E>) -> Result<Bytes, E> {
        self.encodings.get_or_encode(encoding, encode)
    }

    /// Frees the cached encodings.
    pub(crate) fn clear_encodings(&self) {
        self.encodings.clear();
    }

    /// The total size of the JSON and all cached encodings.
    pub(crate) fn bytes(&self) -> usize {
        self.body.len() + self.encodings.bytes()
    }

    /// The `apiVersion` that the object is stored in.
    pub fn api_version(&self) -> &str {
        &self.header.api_version
    }

    /// `metadata.namespace`; empty for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        &self.header.metadata.namespace
    }

    /// `metadata.name`.
    pub fn name(&self) -> &str {
        &self.header.metadata.name
    }

    /// The JSON text of `metadata`.
    pub fn metadata_json(&self) -> &str {
        raw_value_at(&self.body, "metadata").unwrap_or("{}")
    }

    /// The value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.selector_cache.label(&self.body, key)
    }

    /// The value that field selectors see at `path`. `read` computes it on first use, and it is cached for the lifetime of the object.
    pub fn field(&self, path: &str, read: impl Fn() -> String) -> &str {
        self.selector_cache.field(path, read)
    }

    /// `metadata.uid`.
    pub fn uid(&self) -> &str {
        &self.header.metadata.uid
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn object(stored: &str) -> Object {
        Object::decode("/registry/pods/n/a".into(), stored.as_bytes(), 7).unwrap()
    }

    #[test]
    fn decoding_adds_the_resource_version() {
        let own = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a","namespace":"n","uid":"u"},"spec":{"metadata":{}}}"#;
        let other_layout = r#" {"spec":{"metadata":{}},"metadata":{"uid":"u","resourceVersion":"3","namespace":"n","name":"a"},"kind":"Pod","apiVersion":"v1"}"#;
        for stored in [own, other_layout] {
            let object = object(stored);
            let served: Value = serde_json::from_slice(object.body()).unwrap();
            assert_eq!((&*object.parse_uncached(), object.value()), (&served, &served));
            assert_eq!((object.api_version(), object.namespace(), object.name(), object.uid()), ("v1", "n", "a", "u"));
            assert_eq!(served["metadata"]["resourceVersion"], "7");
            let last = object.with_revision(12).unwrap();
            assert_eq!((last.value()["metadata"]["resourceVersion"].as_str(), last.uid(), last.revision()), (Some("12"), "u", 12));
        }
    }

    #[test]
    fn odd_field_types_decode_but_invalid_json_does_not() {
        for stored in [r#"{"metadata":null}"#, r#"{"apiVersion":5,"metadata":{"name":{}}}"#, r#"{"metadata":{"resourceVersion":null}}"#] {
            let object = object(stored);
            let served: Value = serde_json::from_slice(object.body()).unwrap();
            assert_eq!(object.value(), &served, "{stored}");
        }
        for stored in [&b"{"[..], b"{\"metadata\":{\"name\":\"\xff\"}}", b""] {
            assert!(Object::decode("/registry/pods/n/a".into(), stored, 7).is_err());
        }
    }

    #[test]
    fn encoding_does_not_cache_the_parsed_object() {
        let object = object(r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a"}}"#);
        object.encoded(Encoding::Cbor, || Ok::<_, ()>(object.parse_uncached()["kind"].to_string().into())).unwrap();
        assert!(object.parsed.get().is_none());
        assert_eq!(object.shared_value()["kind"], json!("Pod"));
        assert!(object.parsed.get().is_some());
    }

    #[test]
    fn selectors_and_updates_do_not_cache_the_parsed_object() {
        let labels = json!({"long".repeat(79): "ü", "a": "b", "odd": 1, "empty": "", "z": "a"});
        let object = object(&format!(r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"labels":{labels}}},"spec":{{"nodeName":"n"}}}}"#));
        assert_eq!(["a", "empty", "z"].map(|key| object.label(key)), [Some("b"), Some(""), Some("a")]);
        assert_eq!(["odd", "none", "b", ""].map(|key| object.label(key)), [None; 4]);
        assert_eq!(object.field("spec.nodeName", || object.excerpt(&["spec.nodeName"])["spec"]["nodeName"].as_str().unwrap().into()), "n");
        assert_eq!(object.field("status.phase", String::new), "");
        assert_eq!(object.field("spec.nodeName", || panic!("the field should be cached")), "n");
        assert_eq!(object.copy_for_update().value()["kind"], "Pod");
        assert!(object.parsed.get().is_none());
    }
}
