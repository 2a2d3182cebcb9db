//! What selectors have asked of an object. A few words are kept in the place of its tree, which takes ten times the room of its text.

use serde_json::{Map, Value};
use std::sync::OnceLock;
use tricorn_meta::excerpt::part;

/// A name and its value.
type Pair = (Box<str>, Box<str>);

/// The labels of one object and the fields that it has been selected by, each read when it is first wanted.
#[derive(Debug, Default)]
pub(crate) struct Selected {
    /// Keys and values by turns, each behind a character whose number is its length. In one piece, since a list by labels waits for memory most of its time.
    labels: OnceLock<Box<str>>,
    fields: Fields,
}

/// A list that only grows, so that reading it takes no lock. A kind has a dozen such fields at most.
#[derive(Debug, Default)]
struct Fields(OnceLock<Box<(Pair, Fields)>>);

impl Selected {
    /// One label of the object with this text.
    pub fn label(&self, text: &[u8], key: &str) -> Option<&str> {
        let labels = self.labels.get_or_init(|| {
            let labels = part(text, "metadata.labels").into_iter().flat_map(serde_json::from_str::<Map<String, Value>>).flatten();
            let length = |word: &str| char::from_u32(word.len().try_into().ok()?);
            let written = |key: &str, value: &str| Some(format!("{}{key}{}{value}", length(key)?, length(value)?));
            labels.filter_map(|(key, value)| written(&key, value.as_str()?)).collect()
        });
        let mut rest = &**labels;
        loop {
            let (name, value) = (word(&mut rest)?, word(&mut rest)?);
            if name == key {
                return Some(value);
            }
        }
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

/// Takes the first word off.
fn word<'a>(words: &mut &'a str) -> Option<&'a str> {
    let mut chars = words.chars();
    let length = chars.next()? as usize;
    let (word, rest) = chars.as_str().split_at_checked(length)?;
    *words = rest;
    Some(word)
}
