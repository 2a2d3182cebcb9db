//! What selectors have asked of an object. A few words are kept in the place of its tree, which takes ten times the room of its text.

use serde::Deserialize;
use serde_json::Value;
use std::sync::OnceLock;

/// A name and its value.
type Pair = (Box<str>, Box<str>);

/// The labels of one object and the fields that it has been selected by, each read when it is first wanted.
#[derive(Debug, Default)]
pub(crate) struct Selected {
    labels: OnceLock<Box<[Pair]>>,
    fields: Fields,
}

/// A list that only grows, so that reading it takes no lock. A kind has a dozen such fields at most.
#[derive(Debug, Default)]
struct Fields(OnceLock<Box<(Pair, Fields)>>);

#[derive(Deserialize)]
struct Labelled {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    labels: serde_json::Map<String, Value>,
}

impl Selected {
    /// One label of the object with this text.
    pub fn label(&self, text: &[u8], key: &str) -> Option<&str> {
        let labels = self.labels.get_or_init(|| {
            let labels = serde_json::from_slice::<Labelled>(text).into_iter().flat_map(|object| object.metadata.labels);
            labels.filter_map(|(key, value)| Some((key.into(), value.as_str()?.into()))).collect()
        });
        labels.iter().find(|(name, _)| **name == *key).map(|(_, value)| &**value)
    }

    /// One field, which `read` finds the first time.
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
