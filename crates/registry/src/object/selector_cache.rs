//! Caches the labels and fields that selectors read from an object, so that its parsed form, ten times the size of the JSON, need not be kept.

use serde_json::{Map, Value};
use std::sync::OnceLock;
use tricorn_meta::excerpt::raw_value_at;

/// A field's path and its value.
type Pair = (Box<str>, Box<str>);

/// The labels and selectable fields of one object, each extracted on first use.
#[derive(Debug, Default)]
pub(crate) struct SelectorCache {
    /// Alternating keys and values, each prefixed by a `char` whose code point is its length in bytes. They share one allocation because a list
    /// with a label selector spends most of its time on CPU cache misses.
    labels: OnceLock<Box<str>>,
    fields: Fields,
}

/// An append-only linked list, so that reads take no lock. A kind has at most about a dozen selectable fields.
#[derive(Debug, Default)]
struct Fields(OnceLock<Box<(Pair, Fields)>>);

impl SelectorCache {
    /// Returns a label of the object whose JSON is `text`.
    pub fn label(&self, text: &[u8], key: &str) -> Option<&str> {
        let labels = self.labels.get_or_init(|| {
            let labels = raw_value_at(text, "metadata.labels").into_iter().flat_map(serde_json::from_str::<Map<String, Value>>).flatten();
            let length = |take_string: &str| char::from_u32(take_string.len().try_into().ok()?);
            let pack = |key: &str, value: &str| Some(format!("{}{key}{}{value}", length(key)?, length(value)?));
            labels.filter_map(|(key, value)| pack(&key, value.as_str()?)).collect()
        });
        let mut rest = &**labels;
        loop {
            let (name, value) = (take_string(&mut rest)?, take_string(&mut rest)?);
            if name == key {
                return Some(value);
            }
        }
    }

    /// Returns a field. `read` computes it on first use.
    pub fn field(&self, path: &str, read: impl Fn() -> String) -> &str {
        let mut fields = &self.fields;
        loop {
            let ((name, value), rest) = &**fields.0.get_or_init(|| Box::new(((path.into(), read().into()), Fields::default())));
            if **name == *path {
                return value;
            }
            fields = rest;
        }
    }
}

/// Removes the first length-prefixed string from `packed` and returns it.
fn take_string<'a>(packed: &mut &'a str) -> Option<&'a str> {
    let mut chars = packed.chars();
    let length = chars.next()? as usize;
    let (take_string, rest) = chars.as_str().split_at_checked(length)?;
    *packed = rest;
    Some(take_string)
}
