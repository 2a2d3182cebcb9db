//! A decoded body with its duplicate fields, which `fieldValidation` reports.

use super::yaml::YamlError;
use crate::http::request_body::MAX_BODY_BYTES;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};
use std::fmt;

/// At most this many duplicates are reported.
pub(super) const MAX_DUPLICATES: usize = 100;
/// Each name in the path of a duplicate is cut to this length, because every duplicate below it repeats the name.
const MAX_PATH_SEGMENT_BYTES: usize = 256;
/// The size limit of a document with its YAML aliases expanded: one for each value, plus the bytes of strings. No JSON body exceeds it.
pub(super) const MAX_EXPANDED_SIZE: usize = MAX_BODY_BYTES;
/// The limit on objects inside lists. Each costs the client only `{}`, but the server adds defaults and validation errors.
pub(super) const MAX_ITEMS: usize = 200_000;

/// See [`MAX_ITEMS`].
#[derive(Debug, thiserror::Error)]
#[error("the lists of a document may hold {MAX_ITEMS} objects at most")]
pub(super) struct TooManyItems;

/// A decoded body. Of duplicate fields the last one wins.
pub(crate) struct Document {
    pub value: Value,
    pub duplicates: Duplicates,
}

/// The duplicate fields of a document.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Duplicates {
    /// For JSON: their paths.
    pub fields: Vec<String>,
    /// For YAML: messages with line numbers.
    pub lines: Vec<String>,
}

impl Duplicates {
    /// The message for a duplicate JSON field.
    pub(crate) fn message(path: &str) -> String {
        format!("duplicate field {path:?}")
    }

    /// The messages for all duplicate JSON fields.
    pub(crate) fn field_errors(&self) -> impl Iterator<Item = String> {
        self.fields.iter().map(|path| Self::message(path))
    }
}

impl Document {
    /// Wraps a value whose decoder reports no duplicates.
    pub(super) fn of(value: Value) -> Result<Self, TooManyItems> {
        if tricorn_meta::json::count_list_objects(&value) > MAX_ITEMS {
            Err(TooManyItems)
        } else {
            Ok(Self { value, duplicates: Duplicates::default() })
        }
    }

    pub(super) fn json(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let (mut fields, mut budget) = (Vec::new(), Budget::ALL);
        let mut deserializer = serde_json::Deserializer::from_slice(bytes);
        let value = Reader { duplicates: &mut fields, budget: &mut budget }.deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(Self { value, duplicates: Duplicates { fields, lines: Vec::new() } })
    }

    pub(super) fn yaml(bytes: &[u8]) -> Result<Self, YamlError> {
        // Programs apply JSON under YAML's media type, and the JSON parser is many times faster.
        match Self::json(bytes) {
            Ok(document) if document.duplicates.fields.is_empty() => Ok(document),
            _ => super::yaml::parse(std::str::from_utf8(bytes)?),
        }
    }
}

/// The size and number of list items that a document may still use.
struct Budget {
    size: usize,
    items: usize,
}

impl Budget {
    const ALL: Self = Self { size: MAX_EXPANDED_SIZE, items: MAX_ITEMS };
}

/// Deserializes any JSON value, and collects the paths of duplicate fields.
struct Reader<'a> {
    duplicates: &'a mut Vec<String>,
    budget: &'a mut Budget,
}

impl Reader<'_> {
    /// Charges `size` to the budget.
    fn count<E: Error>(&mut self, size: usize) -> Result<(), E> {
        self.budget.size = self.budget.size.checked_sub(size).ok_or_else(|| E::custom("the document is too large"))?;
        Ok(())
    }

    /// Prepends a segment to the paths collected from index `before` on.
    fn prefix(&mut self, before: usize, segment: &str) {
        let segment = tricorn_meta::field::truncate_to_bytes(segment, MAX_PATH_SEGMENT_BYTES);
        for path in self.duplicates.iter_mut().skip(before) {
            let dot = if path.starts_with('[') { "" } else { "." };
            *path = format!("{segment}{dot}{path}");
        }
    }
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(mut self, deserializer: D) -> Result<Value, D::Error> {
        self.count::<D::Error>(1)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: Error>(mut self, value: &str) -> Result<Value, E> {
        self.count::<E>(value.len())?;
        Ok(value.into())
    }

    fn visit_string<E: Error>(mut self, value: String) -> Result<Value, E> {
        self.count::<E>(value.len())?;
        Ok(value.into())
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let before = self.duplicates.len();
            let item = items.next_element_seed(Reader { duplicates: &mut *self.duplicates, budget: &mut *self.budget })?;
            let Some(item) = item else { return Ok(Value::Array(list)) };
            let items = self.budget.items.checked_sub(item.is_object().into());
            self.budget.items = items.ok_or_else(|| Error::custom(TooManyItems))?;
            if self.duplicates.len() > before {
                self.prefix(before, &format!("[{}]", list.len()));
            }
            list.push(item);
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        let own = self.duplicates.len();
        while let Some(name) = fields.next_key::<String>()? {
            self.count::<A::Error>(name.len())?;
            let before = self.duplicates.len();
            let value = fields.next_value_seed(Reader { duplicates: &mut *self.duplicates, budget: &mut *self.budget })?;
            if self.duplicates.len() > before {
                self.prefix(before, &name);
            }
            match object.entry(name) {
                Entry::Occupied(mut field) => {
                    if self.duplicates.len() < MAX_DUPLICATES && !self.duplicates.iter().skip(own).any(|path| path == field.key()) {
                        self.duplicates.push(field.key().clone());
                    }
                    field.insert(value);
                }
                Entry::Vacant(field) => {
                    field.insert(value);
                }
            }
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn duplicates_are_reported_and_the_last_wins() {
        let document = Document::json(br#"{"a": 1, "b": [{"c": 1}, {"c": 1, "c": {"d": null, "d": -1.5}}], "a": true}"#).unwrap();
        assert_eq!(document.value, json!({"a": true, "b": [{"c": 1}, {"c": {"d": -1.5}}]}));
        assert_eq!(document.duplicates.fields, ["b[1].c.d", "b[1].c", "a"]);
        assert_eq!(Document::json(br#"{"a": 1, "a": 2, "a": 3}"#).unwrap().duplicates.fields, ["a"]);
        assert!(Document::json(b"{} x").is_err());
        let text = r#"{"n": 18446744073709551615, "i": -3, "s": "\u00e9", "e": 1e3, "z": []}"#;
        assert_eq!(Document::json(text.as_bytes()).unwrap().value, serde_json::from_str::<Value>(text).unwrap());
    }

    #[test]
    fn a_number_keeps_its_last_digit() {
        for number in [4.3276706790505336e-7, 8.051501111211112e86] {
            let text = format!("[{number:e}]");
            assert_eq!(Document::json(text.as_bytes()).unwrap().value, json!([number]));
            assert_eq!(Document::yaml(text.as_bytes()).unwrap().value, json!([number]));
        }
    }

    #[test]
    fn bare_words_are_read_as_in_yaml_1_1() {
        let text = "a: [yes, Off, &mode 0644, *mode]\nb: ['yes', \"0644\", !!str no, nope, 0644x]\nc: |-\n  no\n";
        let read = json!({"a": [true, false, 420, 420], "b": ["yes", "0644", "no", "nope", "0644x"], "c": "no"});
        assert_eq!(Document::yaml(text.as_bytes()).unwrap().value, read);
    }

    /// The client controls both the length of paths and the number of fields.
    #[test]
    fn duplicate_reports_are_bounded() {
        let fields = "\"a\":1,\"a\":1,\"b\":1,\"b\":1,".repeat(1000);
        let text = format!(r#"{{"{}": [{}]}}"#, "long".repeat(1000), vec![format!("{{{}\"c\":1}}", fields); 100].join(","));
        assert_eq!(Document::json(text.as_bytes()).unwrap().duplicates.fields.len(), MAX_DUPLICATES);
        let fields: String = (0..MAX_DUPLICATES).map(|number| format!("\"{number}\":1,\"{number}\":1,")).collect();
        let text = format!(r#"{{"{}": {{{fields}"c":1}}}}"#, "é".repeat(100_000));
        let reported: usize = Document::json(text.as_bytes()).unwrap().duplicates.fields.iter().map(String::len).sum();
        assert!(reported < 2 * MAX_DUPLICATES * MAX_PATH_SEGMENT_BYTES, "{reported} bytes");
    }

    #[test]
    fn expanded_size_is_bounded() {
        let aliases = |times: usize| format!("a: &a {}\nb: [{}]", "x".repeat(1000), "*a, ".repeat(times));
        assert!(Document::yaml(aliases(1000).as_bytes()).is_ok());
        assert!(Document::yaml(aliases(10_000).as_bytes()).is_err_and(|error| error.to_string().contains("excessive aliasing")));
        let many = |what: &str| what.repeat(10_001);
        let directives: String = (0..=100).map(|number| format!("%TAG !{number}! x\n")).collect();
        for slow in [many("{a: "), directives + "---\n{}", format!("%TAG ! {}\n---\n{{}}", many("x"))] {
            assert!(Document::yaml(slow.as_bytes()).is_err());
        }
        assert!(Document::yaml(format!("[{}0]", many("[],")).as_bytes()).is_ok(), "JSON does not nest deeply");
        let items = |count: usize| Document::json(format!("[{}0]", "{},".repeat(count)).as_bytes()).is_ok();
        assert_eq!([MAX_ITEMS, MAX_ITEMS + 1].map(items), [true, false]);
    }

    #[test]
    fn yaml_duplicates_name_their_line() {
        let text = b"\nspec:\n  foo: 1\n  other:\n    foo: 1\n  foo: 2\nlist:\n- foo: 1\n- foo: 2\n";
        let document = Document::yaml(text).unwrap();
        assert_eq!(document.value, json!({"spec": {"foo": 2, "other": {"foo": 1}}, "list": [{"foo": 1}, {"foo": 2}]}));
        assert_eq!(document.duplicates.lines, [r#"line 6: key "foo" already set in map"#]);
        assert_eq!(Document::yaml(b"{a: 1, a: 2}").unwrap().duplicates.lines, [r#"line 1: key "a" already set in map"#]);
    }
}
