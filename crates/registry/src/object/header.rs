//! The identifying fields of an object, read from its JSON without building a [`Value`].

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny};
use serde_json::Value;

/// The fields that most users of an object need. Missing fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Header {
    #[serde(default, rename = "apiVersion")]
    pub api_version: Box<str>,
    #[serde(default)]
    pub metadata: Metadata,
}

/// The part of `metadata` that the header holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Metadata {
    #[serde(default)]
    pub namespace: Box<str>,
    #[serde(default)]
    pub name: Box<str>,
    #[serde(default)]
    pub uid: Box<str>,
    /// Whether the text has a `resourceVersion`.
    #[serde(default, rename = "resourceVersion", deserialize_with = "is_present")]
    pub has_resource_version: bool,
    /// Whether the text has a `selfLink`.
    #[serde(default, rename = "selfLink", deserialize_with = "is_present")]
    pub has_self_link: bool,
}

fn is_present<'a, D: Deserializer<'a>>(any: D) -> Result<bool, D::Error> {
    IgnoredAny::deserialize(any).map(|_| true)
}

impl Header {
    /// Parses the header and checks that all of `text` is JSON. It also fails on unexpected field types, which other clients of the store may
    /// write. The caller then falls back to [`Header::of`].
    pub(crate) fn read(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Extracts the header from a parsed object.
    pub(crate) fn of(value: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().into();
        let metadata = &value["metadata"];
        Self {
            api_version: text(&value["apiVersion"]),
            metadata: Metadata {
                namespace: text(&metadata["namespace"]),
                name: text(&metadata["name"]),
                uid: text(&metadata["uid"]),
                has_resource_version: metadata.get("resourceVersion").is_some(),
                has_self_link: metadata.get("selfLink").is_some(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn text_and_parsed_value_give_the_same_header() {
        for text in [
            r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a\u00e9","namespace":"n","uid":"u"},"spec":{"metadata":{"name":"x"}}}"#,
            r#"{"apiVersion":"apps/v1","metadata":{"name":"a","resourceVersion":null,"selfLink":"/a"}}"#,
            r#"{"metadata":{}}"#,
            "{}",
        ] {
            assert_eq!(Header::read(text).unwrap(), Header::of(&serde_json::from_str(text).unwrap()), "{text}");
        }
    }

    #[test]
    fn invalid_json_is_rejected() {
        for text in ["", "nonsense", r#"{"metadata":{}"#, r#"{"metadata":{}} x"#, r#"{"spec":[1,]}"#] {
            assert!(Header::read(text).is_err(), "{text}");
        }
    }
}
