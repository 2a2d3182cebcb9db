//! Documents as they are read, with what they say twice: clients may want to be told.

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};
use std::fmt;
use std::time::{Duration, Instant};

/// Nobody is told of more fields that are there twice.
const MAX_TWICE: usize = 100;
/// A name on the way to such a field is told up to here: each of the fields below it repeats it.
const MAX_STEP_BYTES: usize = 256;
/// What a document may say once all aliases are followed: a value counts as one, a text as its bytes beside that. No body in JSON can say more.
const MAX_SAID: usize = super::MAX_BODY_BYTES;
/// The library for YAML looks at every bracket that is open, and at every directive, for each word that follows. A document with more of them is
/// only read if it is JSON, in which nothing nests deeply.
const MAX_BRACKETS: usize = 10_000;
const MAX_DIRECTIVES: usize = 100;
/// It copies what a directive says for each use of it.
const MAX_DIRECTIVE_BYTES: usize = 256;
/// It reads a number again for each alias, and does not tell how long it was: only time shows that.
const YAML_PATIENCE: Duration = Duration::from_secs(5);
/// Maps in lists. `{}` is all that one takes, and it is given defaults, and errors.
pub(super) const MAX_ITEMS: usize = 200_000;

/// See [`MAX_ITEMS`].
#[derive(Debug, thiserror::Error)]
#[error("the lists of a document may hold {MAX_ITEMS} objects at most")]
pub(super) struct TooManyItems;

/// A document, and what it says twice. The last one counts.
pub(crate) struct Document {
    pub value: Value,
    pub twice: Twice,
}

/// What a document says twice.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Twice {
    /// The paths of fields in JSON.
    pub fields: Vec<String>,
    /// Complaints of YAML, which name lines.
    pub lines: Vec<String>,
}

impl Twice {
    /// The complaint of a field in JSON.
    pub(crate) fn complaint(path: &str) -> String {
        format!("duplicate field {path:?}")
    }

    /// The complaints of all fields in JSON.
    pub(crate) fn complaints(&self) -> impl Iterator<Item = String> {
        self.fields.iter().map(|path| Self::complaint(path))
    }
}

impl Document {
    /// Of a form in which nothing can be said twice.
    pub(super) fn of(value: Value) -> Result<Self, TooManyItems> {
        if tricorn_meta::json::items_in(&value) > MAX_ITEMS { Err(TooManyItems) } else { Ok(Self { value, twice: Twice::default() }) }
    }

    pub(super) fn json(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let (mut fields, mut left) = (Vec::new(), Left::ALL);
        let mut deserializer = serde_json::Deserializer::from_slice(bytes);
        let value = Reader { twice: &mut fields, left: &mut left, yaml: None }.deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(Self { value, twice: Twice { fields, lines: Vec::new() } })
    }

    pub(super) fn yaml(bytes: &[u8]) -> Result<Self, serde_yaml_ng::Error> {
        // What programs apply is JSON, whose reader is many times as fast.
        let as_json = Self::json(bytes).ok();
        let is_json = as_json.is_some();
        if let Some(document) = as_json.filter(|document| document.twice.fields.is_empty()) {
            return Ok(document);
        }
        let text = std::str::from_utf8(bytes).map_err(serde_yaml_ng::Error::custom)?;
        if is_slow(text) && !is_json {
            return Err(Error::custom("the document has too many brackets or directives to be read as YAML; send it as JSON"));
        }
        let first = serde_yaml_ng::Deserializer::from_str(text)
            .next()
            .ok_or_else(|| <serde_yaml_ng::Error as Error>::custom("there is no document"))?;
        let (mut paths, mut left) = (Vec::new(), Left { until: Some(Instant::now() + YAML_PATIENCE), ..Left::ALL });
        let mut value = Reader { twice: &mut paths, left: &mut left, yaml: Some(text) }.deserialize(first)?;
        merge_keys(&mut value);
        let complaint = |path: &String| {
            let key = path.rsplit(['.', ']']).next().unwrap_or_default();
            match second_line(text, key) {
                Some(line) => format!("line {line}: key {key:?} already set in map"),
                None => format!("key {key:?} already set in map"),
            }
        };
        Ok(Self { value, twice: Twice { fields: Vec::new(), lines: paths.iter().map(complaint).collect() } })
    }
}

/// A map in YAML has the entries of the maps under its key `<<` too, but for those that it has itself, or an earlier one has.
fn merge_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(merge_keys),
        Value::Object(fields) => {
            fields.values_mut().for_each(merge_keys);
            let others = match fields.get_mut("<<") {
                Some(Value::Array(several)) if several.iter().all(Value::is_object) => std::mem::take(several),
                Some(one @ Value::Object(_)) => vec![one.take()],
                _ => return,
            };
            fields.shift_remove("<<");
            for (key, value) in others.into_iter().filter_map(|mut other| other.as_object_mut().map(std::mem::take)).flatten() {
                fields.entry(key).or_insert(value);
            }
        }
        _ => {}
    }
}

/// What `word`, a part of `text`, is to upstream, if no text: it reads YAML 1.1, and our library 1.2.
fn as_yaml_1_1(text: &str, word: &str) -> Option<Value> {
    let value = match word {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => false.into(),
        // Modes of files are written so.
        _ if word.starts_with('0') && word.len() < 24 => i64::from_str_radix(word, 8).ok()?.into(),
        _ => return None,
    };
    // The library does not say how a word was written, but what stands before it does.
    let before = text.get(..word.as_ptr().addr().checked_sub(text.as_ptr().addr())?)?;
    (!before.ends_with(['"', '\'']) && !before.ends_with("!!str ")).then_some(value)
}

/// Whether a document in YAML may take a long time to read.
fn is_slow(text: &str) -> bool {
    let directives = text
        .split_inclusive(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'])
        .filter(|line| line.trim_start_matches('\u{feff}').starts_with("%TAG"));
    text.matches(['[', '{']).nth(MAX_BRACKETS).is_some()
        || directives.enumerate().any(|(number, line)| number >= MAX_DIRECTIVES || line.len() > MAX_DIRECTIVE_BYTES)
}

/// The line, from 1 on, in which a key is set again in the same block. Nothing for keys within one line.
fn second_line(text: &str, key: &str) -> Option<usize> {
    let mut first: Option<usize> = None;
    for (number, line) in text.lines().enumerate() {
        let (indent, rest) = (line.len() - line.trim_start().len(), line.trim_start());
        if rest.is_empty() || rest.starts_with('#') {
            continue;
        }
        let named = rest
            .trim_start_matches(['"', '\''])
            .strip_prefix(key)
            .is_some_and(|rest| rest.trim_start_matches(['"', '\'']).starts_with(':'));
        match first {
            Some(before) if named && indent == before => return Some(number + 1),
            // The block has ended, or another item has begun.
            Some(before) if indent < before => first = named.then_some(indent),
            None if named => first = Some(indent),
            _ => {}
        }
    }
    None
}

/// What a document may still take.
struct Left {
    said: usize,
    items: usize,
    until: Option<Instant>,
}

impl Left {
    const ALL: Self = Self { said: MAX_SAID, items: MAX_ITEMS, until: None };
}

/// Reads any value, and notes the paths of fields that come again.
struct Reader<'a> {
    twice: &'a mut Vec<String>,
    left: &'a mut Left,
    /// The whole document, if it is YAML.
    yaml: Option<&'a str>,
}

impl Reader<'_> {
    /// Counts what is said.
    fn count<E: Error>(&mut self, said: usize) -> Result<(), E> {
        let is_in_time = self.left.until.is_none_or(|until| Instant::now() < until);
        self.left.said =
            self.left.said.checked_sub(said).filter(|_| is_in_time).ok_or_else(|| E::custom("document contains excessive aliasing"))?;
        Ok(())
    }

    /// Puts a step before the paths that were noted since there were `before`.
    fn prefix(&mut self, before: usize, step: &str) {
        let step = tricorn_meta::field::beginning(step, MAX_STEP_BYTES);
        for path in self.twice.iter_mut().skip(before) {
            let dot = if path.starts_with('[') { "" } else { "." };
            *path = format!("{step}{dot}{path}");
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

    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<Value, E> {
        self.yaml.and_then(|text| as_yaml_1_1(text, value)).map_or_else(|| self.visit_str(value), Ok)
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
            let before = self.twice.len();
            let item = items.next_element_seed(Reader { twice: &mut *self.twice, left: &mut *self.left, yaml: self.yaml })?;
            let Some(item) = item else { return Ok(Value::Array(list)) };
            let items = self.left.items.checked_sub(item.is_object().into());
            self.left.items = items.ok_or_else(|| Error::custom(TooManyItems))?;
            if self.twice.len() > before {
                self.prefix(before, &format!("[{}]", list.len()));
            }
            list.push(item);
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        let own = self.twice.len();
        while let Some(name) = fields.next_key::<String>()? {
            self.count::<A::Error>(name.len())?;
            let before = self.twice.len();
            let value = fields.next_value_seed(Reader { twice: &mut *self.twice, left: &mut *self.left, yaml: self.yaml })?;
            if self.twice.len() > before {
                self.prefix(before, &name);
            }
            match object.entry(name) {
                Entry::Occupied(mut field) => {
                    if self.twice.len() < MAX_TWICE && !self.twice.iter().skip(own).any(|path| path == field.key()) {
                        self.twice.push(field.key().clone());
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
    fn what_is_said_twice_is_noted_and_the_last_counts() {
        let document = Document::json(br#"{"a": 1, "b": [{"c": 1}, {"c": 1, "c": {"d": null, "d": -1.5}}], "a": true}"#).unwrap();
        assert_eq!(document.value, json!({"a": true, "b": [{"c": 1}, {"c": {"d": -1.5}}]}));
        assert_eq!(document.twice.fields, ["b[1].c.d", "b[1].c", "a"]);
        assert_eq!(Document::json(br#"{"a": 1, "a": 2, "a": 3}"#).unwrap().twice.fields, ["a"]);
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

    /// Paths are as long as the sender likes, and so is the number of fields.
    #[test]
    fn nobody_is_told_of_everything() {
        let fields = "\"a\":1,\"a\":1,\"b\":1,\"b\":1,".repeat(1000);
        let text = format!(r#"{{"{}": [{}]}}"#, "long".repeat(1000), vec![format!("{{{}\"c\":1}}", fields); 100].join(","));
        assert_eq!(Document::json(text.as_bytes()).unwrap().twice.fields.len(), MAX_TWICE);
        let fields: String = (0..MAX_TWICE).map(|number| format!("\"{number}\":1,\"{number}\":1,")).collect();
        let text = format!(r#"{{"{}": {{{fields}"c":1}}}}"#, "é".repeat(100_000));
        let told: usize = Document::json(text.as_bytes()).unwrap().twice.fields.iter().map(String::len).sum();
        assert!(told < 2 * MAX_TWICE * MAX_STEP_BYTES, "{told} bytes");
    }

    #[test]
    fn no_document_says_more_than_a_body_may() {
        let aliases = |times: usize| format!("a: &a {}\nb: [{}]", "x".repeat(1000), "*a, ".repeat(times));
        assert!(Document::yaml(aliases(1000).as_bytes()).is_ok());
        assert!(Document::yaml(aliases(10_000).as_bytes()).is_err_and(|error| error.to_string().contains("excessive aliasing")));
        let many = |what: &str| what.repeat(MAX_BRACKETS + 1);
        let directives: String = (0..=MAX_DIRECTIVES).map(|number| format!("%TAG !{number}! x\n")).collect();
        for slow in [many("{a: "), format!("a: '{}'", many("]{")), directives + "---\n{}", format!("%TAG ! {}\n---\n{{}}", many("x"))] {
            assert!(Document::yaml(slow.as_bytes()).is_err_and(|error| error.to_string().contains("send it as JSON")));
        }
        assert!(Document::yaml(format!("[{}0]", many("[],")).as_bytes()).is_ok(), "JSON does not nest deeply");
        let items = |count: usize| Document::json(format!("[{}0]", "{},".repeat(count)).as_bytes()).is_ok();
        assert_eq!([MAX_ITEMS, MAX_ITEMS + 1].map(items), [true, false]);
    }

    #[test]
    fn yaml_tells_the_line() {
        let text = b"\nspec:\n  foo: 1\n  other:\n    foo: 1\n  foo: 2\nlist:\n- foo: 1\n- foo: 2\n";
        let document = Document::yaml(text).unwrap();
        assert_eq!(document.value, json!({"spec": {"foo": 2, "other": {"foo": 1}}, "list": [{"foo": 1}, {"foo": 2}]}));
        assert_eq!(document.twice.lines, [r#"line 6: key "foo" already set in map"#]);
        assert_eq!(Document::yaml(b"{a: 1, a: 2}").unwrap().twice.lines, [r#"key "a" already set in map"#]);
    }
}
