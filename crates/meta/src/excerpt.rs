//! Extracts a few fields from serialized JSON. Skipping JSON is several times faster than building its tree, and a caller that needs a
//! pod's node name has no use for the hundreds of other fields.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// Parses only the fields at these dotted `paths`. A path that reaches a list continues in every item.
///
/// Fails if `text` is not JSON, or if a path continues below a scalar.
pub fn excerpt(text: &[u8], paths: &[&str]) -> Result<Value, serde_json::Error> {
    // Checking the encoding once is faster than checking each field name.
    let text = str::from_utf8(text).map_err(serde_json::Error::custom)?;
    ExcerptSeed(paths).deserialize(&mut serde_json::Deserializer::from_str(text))
}

/// Returns the raw JSON at a dotted path of objects. The rest of `text` is not parsed.
pub fn raw_value_at<'t>(text: &'t [u8], path: &str) -> Option<&'t str> {
    let found = Cell::new(None);
    // A serde visitor can only stop early by returning an error.
    let _ended = RawValueSeed { path, found: &found }.deserialize(&mut serde_json::Deserializer::from_slice(text));
    found.get()
}

/// Returns `text` with null in place of the values at these dotted `paths`. A path that reaches a list continues in every item.
///
/// Fails if `text` is not JSON, or if a path continues below a scalar.
pub fn without<'t>(text: &'t str, paths: &[&str]) -> Result<Cow<'t, str>, serde_json::Error> {
    let mut found = Vec::new();
    MatchesSeed { paths, found: &mut found }.deserialize(&mut serde_json::Deserializer::from_str(text))?;
    if found.is_empty() {
        return Ok(text.into());
    }
    let (mut kept, mut copied) = (String::with_capacity(text.len()), 0);
    for value in found {
        let start = value.as_ptr().addr() - text.as_ptr().addr();
        kept.extend([&text[copied..start], "null"]);
        copied = start + value.len();
    }
    Ok((kept + &text[copied..]).into())
}

/// A field name, which is copied only if it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct FieldName<'t>(#[serde(borrow)] Cow<'t, str>);

impl std::ops::Deref for FieldName<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl FieldName<'_> {
    /// Returns the rest of `path` if it starts with this field.
    fn remaining_path<'p>(&self, path: &'p str) -> Option<&'p str> {
        let rest = path.strip_prefix(&*self.0).filter(|_| !self.0.contains('.'))?;
        if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
    }
}

#[derive(Clone, Copy)]
struct ExcerptSeed<'p>(&'p [&'p str]);

impl<'t> DeserializeSeed<'t> for ExcerptSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'t>>(self, text: D) -> Result<Value, D::Error> {
        if self.0.contains(&"") { Value::deserialize(text) } else { text.deserialize_any(self) }
    }
}

impl<'t> Visitor<'t> for ExcerptSeed<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or a list")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'t>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'t>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(name) = fields.next_key::<FieldName<'t>>()? {
            let below: Vec<&str> = self.0.iter().filter_map(|path| name.remaining_path(path)).collect();
            if below.is_empty() {
                fields.next_value::<IgnoredAny>()?;
            } else {
                kept.insert(name.0.into_owned(), fields.next_value_seed(ExcerptSeed(&below))?);
            }
        }
        Ok(kept.into())
    }
}

/// Collects the text of the values at `paths`, in their order in the document.
struct MatchesSeed<'a, 't> {
    paths: &'a [&'a str],
    found: &'a mut Vec<&'t str>,
}

impl<'t> DeserializeSeed<'t> for MatchesSeed<'_, 't> {
    type Value = ();

    fn deserialize<D: Deserializer<'t>>(self, text: D) -> Result<(), D::Error> {
        if self.paths.is_empty() {
            IgnoredAny::deserialize(text).map(drop)
        } else if self.paths.contains(&"") {
            <&RawValue>::deserialize(text).map(|value| self.found.push(value.get()))
        } else {
            text.deserialize_any(self)
        }
    }
}

impl<'t> Visitor<'t> for MatchesSeed<'_, 't> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or a list")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'t>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(MatchesSeed { paths: self.paths, found: self.found })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'t>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<FieldName<'t>>()? {
            let below: Vec<&str> = self.paths.iter().filter_map(|path| name.remaining_path(path)).collect();
            fields.next_value_seed(MatchesSeed { paths: &below, found: self.found })?;
        }
        Ok(())
    }
}

struct RawValueSeed<'p, 't> {
    path: &'p str,
    found: &'p Cell<Option<&'t str>>,
}

impl<'t> DeserializeSeed<'t> for RawValueSeed<'_, 't> {
    type Value = ();

    fn deserialize<D: Deserializer<'t>>(self, text: D) -> Result<(), D::Error> {
        if !self.path.is_empty() {
            return text.deserialize_map(self);
        }
        self.found.set(Some(<&RawValue>::deserialize(text)?.get()));
        Ok(())
    }
}

impl<'t> Visitor<'t> for RawValueSeed<'_, 't> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<FieldName<'t>>()? {
            if let Some(path) = name.remaining_path(self.path) {
                fields.next_value_seed(RawValueSeed { path, ..self })?;
                break;
            }
            fields.next_value::<IgnoredAny>()?;
        }
        Err(A::Error::custom(""))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    const POD: &[u8] = br#"{"metadata": {"n\u0061me": "a", "names": 1}, "spec.node": 1,
        "spec": {"containers": [{"env": [1], "image": "i"}, {}, null], "node": "n"}, "status": null}"#;

    #[test]
    fn excerpt_keeps_requested_paths_and_their_parents() {
        for (paths, expected) in [
            (&[][..], json!({})),
            (&["metadata.name", "spec.node"], json!({"metadata": {"name": "a"}, "spec": {"node": "n"}})),
            (&["metadata.name", "metadata"], json!({"metadata": {"name": "a", "names": 1}})),
            (&["spec.containers.env"], json!({"spec": {"containers": [{"env": [1]}, {}, null]}})),
            (&["status.phase", "kind", "spec.nod"], json!({"spec": {}, "status": null})),
        ] {
            assert_eq!(excerpt(POD, paths).unwrap(), expected, "{paths:?}");
        }
        assert!(excerpt(POD, &["spec.node.name"]).is_err());
        assert!(excerpt(b"{\"a\": [", &[]).is_err());
    }

    #[test]
    fn without_replaces_only_the_values_at_its_paths() {
        let text = r#"{"a": {"b": [{"c": "é]", "d": 1}, {"c": [2]}, null], "c": 3}, "a.c": 4}"#;
        assert_eq!(
            without(text, &["a.b.c", "a.c"]).unwrap(),
            r#"{"a": {"b": [{"c": null, "d": 1}, {"c": null}, null], "c": null}, "a.c": 4}"#
        );
        assert_eq!(without(text, &["b", "a.d"]).unwrap(), text);
        assert!(without(text, &["a.c.d"]).is_err() && without("{", &[]).is_err());
    }

    #[test]
    fn raw_value_is_found_without_parsing_the_rest() {
        assert_eq!(raw_value_at(POD, "metadata.name"), Some("\"a\""));
        assert_eq!(raw_value_at(POD, "spec.node"), Some("\"n\""));
        assert_eq!(raw_value_at(br#"{"a": {"b": [1, 2]}, "c": nonsense"#, "a"), Some(r#"{"b": [1, 2]}"#));
        for nowhere in ["kind", "metadata.uid", "spec.containers.env", "status.phase"] {
            assert_eq!(raw_value_at(POD, nowhere), None, "{nowhere}");
        }
    }

    proptest! {
        #[test]
        fn excerpt_and_raw_value_agree_with_a_full_parse(fields in prop::collection::vec("[ab\"]{1,2}(\\.[ab\"]{1,2}){2}", 0..12), path in "[ab\"]{1,2}(\\.[ab\"]){0,2}") {
            let mut tree = json!({});
            fields.iter().for_each(|field| crate::json::set(&mut tree, field, field.as_str()));
            let (text, there) = (serde_json::to_vec(&tree).unwrap(), crate::json::get(&tree, &path));
            let kept = excerpt(&text, &[&path]).unwrap();
            prop_assert_eq!(crate::json::get(&kept, &path), there);
            prop_assert_eq!(raw_value_at(&text, &path).map(str::to_owned), there.map(Value::to_string));
        }
    }
}
