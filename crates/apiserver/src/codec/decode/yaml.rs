//! YAML request bodies, resolved by the YAML 1.1 rules that kube-apiserver applies.
//!
//! This builds the value from parser events. The serde interface reveals neither duplicate keys nor whether a scalar was quoted.

use super::document::{Document, Duplicates, MAX_DUPLICATES, MAX_EXPANDED_SIZE, MAX_ITEMS, TooManyItems};
use serde_json::{Map, Value};
use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle, ScanError, StrInput, Tag};
use std::collections::HashMap;
use tricorn_meta::json::{MAX_DEPTH, exceeds_depth};

/// The parser copies the text of a `%TAG` directive into every tag that uses it.
const MAX_DIRECTIVES: usize = 100;
const MAX_DIRECTIVE_BYTES: usize = 256;

/// Why a YAML body was rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum YamlError {
    #[error(transparent)]
    Utf8(#[from] std::str::Utf8Error),
    #[error(transparent)]
    Syntax(#[from] ScanError),
    #[error(transparent)]
    TooManyItems(#[from] TooManyItems),
    #[error("{0}")]
    Invalid(&'static str),
}

const TOO_DEEP: YamlError = YamlError::Invalid("the document nests too deeply");

/// Parses the first document of `text`.
pub(super) fn parse(text: &str) -> Result<Document, YamlError> {
    if text.split(['\n', '\r']).filter(|line| line.starts_with("%TAG")).nth(MAX_DIRECTIVES).is_some() {
        return Err(YamlError::Invalid("the document has too many directives; send it as JSON"));
    }
    // The three flags select libyaml's behaviour, which Go's parser has too.
    let options = granit_parser::options! {
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
        block_scalar_indent_at_least_one: true,
        emit_comments: false,
        max_directive_bytes: MAX_DIRECTIVE_BYTES,
    };
    let parser = Parser::new_from_str_with_options(text, options);
    let mut reader = YamlReader { parser, anchors: HashMap::new(), size: 0, items: 0, anchored_size: 0, duplicates: Vec::new() };
    let value = loop {
        match reader.next()?.0 {
            Event::StreamStart { .. } | Event::DocumentStart { .. } => {}
            Event::StreamEnd { .. } => break Value::Null,
            event => {
                let value = reader.node(event, MAX_DEPTH)?;
                // Content after the root node is a syntax error, which the parser reports in place of the document's end.
                reader.next()?;
                break value;
            }
        }
    };
    Ok(Document { value, duplicates: Duplicates { fields: Vec::new(), lines: reader.duplicates } })
}

struct YamlReader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// The value, size and number of list items of each anchored node, by anchor id.
    anchors: HashMap<usize, (Value, usize, usize)>,
    /// The size of the document so far, with aliases expanded.
    size: usize,
    /// The objects in lists so far, with aliases expanded.
    items: usize,
    /// The size of all copies in `anchors`. Nested anchors copy the same nodes repeatedly.
    anchored_size: usize,
    /// One message for each duplicate key.
    duplicates: Vec<String>,
}

/// Adds `more` to a running size, and fails beyond the limit.
fn grow(size: &mut usize, more: usize) -> Result<(), YamlError> {
    *size += more;
    if *size > MAX_EXPANDED_SIZE { Err(YamlError::Invalid("document contains excessive aliasing")) } else { Ok(()) }
}

/// Adds `more` to a running count of list items, and fails beyond the limit.
fn count_items(items: &mut usize, more: usize) -> Result<(), TooManyItems> {
    *items += more;
    if *items > MAX_ITEMS { Err(TooManyItems) } else { Ok(()) }
}

impl<'a> YamlReader<'a> {
    /// Returns the next event and its line.
    fn next(&mut self) -> Result<(Event<'a>, usize), YamlError> {
        let (event, span) = self.parser.next_event().ok_or(YamlError::Invalid("the document ends unexpectedly"))??;
        Ok((event, span.start.line()))
    }

    /// Reads the node that begins with `event`. It may nest `depth` levels.
    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Value, YamlError> {
        let (size_before, items_before) = (self.size, self.items);
        let (value, anchor_id) = match event {
            Event::Alias { anchor_id, .. } => {
                let (value, size, items) = self.anchors.get(&anchor_id).ok_or(YamlError::Invalid("an anchor contains itself"))?;
                grow(&mut self.size, *size)?;
                count_items(&mut self.items, *items)?;
                return if exceeds_depth(value, depth) { Err(TOO_DEEP) } else { Ok(value.clone()) };
            }
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                grow(&mut self.size, value.len())?;
                (scalar(&value, style, tag.as_deref())?, anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => (self.sequence(depth.checked_sub(1).ok_or(TOO_DEEP)?)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.mapping(depth.checked_sub(1).ok_or(TOO_DEEP)?)?, anchor_id),
            _ => return Err(YamlError::Invalid("expected a value")),
        };
        grow(&mut self.size, 1)?;
        if anchor_id != 0 {
            let size = self.size - size_before;
            grow(&mut self.anchored_size, size)?;
            self.anchors.insert(anchor_id, (value.clone(), size, self.items - items_before));
        }
        Ok(value)
    }

    fn sequence(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut items = Vec::new();
        loop {
            match self.next()?.0 {
                Event::SequenceEnd { .. } => return Ok(Value::Array(items)),
                event => {
                    let item = self.node(event, depth)?;
                    count_items(&mut self.items, usize::from(item.is_object()))?;
                    items.push(item);
                }
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut fields = Map::new();
        loop {
            let (event, line) = self.next()?;
            if matches!(event, Event::MappingEnd { .. }) {
                apply_merge_key(&mut fields);
                return Ok(Value::Object(fields));
            }
            // A key keeps its spelling, whatever type it would have as a value.
            let spelling = event.scalar().map(|(text, _)| text.to_owned());
            let key = match (spelling, self.node(event, depth)?) {
                (Some(key), _) | (None, Value::String(key)) => key,
                (None, key @ (Value::Bool(_) | Value::Number(_))) => key.to_string(),
                (None, _) => return Err(YamlError::Invalid("map keys must be strings")),
            };
            let event = self.next()?.0;
            let value = self.node(event, depth)?;
            if fields.contains_key(&key) && self.duplicates.len() < MAX_DUPLICATES {
                self.duplicates.push(format!("line {line}: key {key:?} already set in map"));
            }
            fields.insert(key, value);
        }
    }
}

/// Adds the entries of the maps under the key `<<`. The map's own entries win, and then those of earlier maps.
fn apply_merge_key(fields: &mut Map<String, Value>) {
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

/// Resolves a scalar. Only an unquoted scalar, or one with a type tag, can be anything but a string.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, YamlError> {
    let is_of_type: fn(&Value) -> bool = match tag.and_then(Tag::core_suffix) {
        Some("null") => Value::is_null,
        Some("bool") => Value::is_boolean,
        Some("int") => |value| value.is_i64() || value.is_u64(),
        Some("float") => Value::is_number,
        _ if tag.is_none() && matches!(style, ScalarStyle::Plain { .. }) => |_| true,
        _ => return Ok(text.into()),
    };
    let value = match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" | "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => true.into(),
        "false" | "False" | "FALSE" | "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => false.into(),
        _ => number(text).unwrap_or_else(|| text.into()),
    };
    if is_of_type(&value) { Ok(value) } else { Err(YamlError::Invalid("a scalar does not have the type of its tag")) }
}

/// Parses a number. A leading zero means octal, as in file modes. JSON has no infinity or NaN, so those become null.
fn number(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        b".inf" | b".Inf" | b".INF" | b".nan" | b".NaN" | b".NAN" => return Some(Value::Null),
        [b'0', b'x', ..] => (16, &unsigned[2..]),
        [b'0', b'o', ..] => (8, &unsigned[2..]),
        [b'0', b'b', ..] => (2, &unsigned[2..]),
        [b'0', rest @ ..] if rest.iter().all(u8::is_ascii_digit) => (8, unsigned),
        _ => (10, unsigned),
    };
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let integer = u64::from_str_radix(digits, radix).ok().and_then(|magnitude| match text.starts_with('-') {
        true => 0_i64.checked_sub_unsigned(magnitude).map(Value::from),
        false => Some(magnitude.into()),
    });
    integer.or_else(|| text.parse::<f64>().ok().filter(|float| radix == 10 && float.is_finite()).map(Value::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn scalars_resolve_by_style_and_tag() {
        for (text, expected) in [
            ("[0, -7, +7, 0x1F, 0o17, 0b11, 017, 1.5, 1e3, .5]", json!([0, -7, 7, 31, 15, 3, 15, 1.5, 1e3, 0.5])),
            ("[1_000, 08, 0X1F, inf, nan, --1, 1:30]", json!(["1_000", "08", "0X1F", "inf", "nan", "--1", "1:30"])),
            ("[~, null, '', !!int '7', !!str 7, !!binary aGk=]", json!([null, null, "", 7, "7", "aGk="])),
            ("{on: , 1: a}", json!({"on": null, "1": "a"})),
            ("a: &a {x: 1, z: 1}\nb: {<<: *a, x: 2}\n---\nignored", json!({"a": {"x": 1, "z": 1}, "b": {"x": 2, "z": 1}})),
            ("a: |\n  text", json!({"a": "text"})),
        ] {
            assert_eq!(parse(text).unwrap().value, expected, "{text}");
        }
    }

    #[test]
    fn cycles_and_unbounded_expansion_are_rejected() {
        let deep: String = (1..=MAX_DEPTH).map(|level| format!("a{level}: &a{level} [*a{}]\n", level - 1)).collect();
        let wide: String = (1..40).map(|level| format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1)).collect();
        for text in [
            "&a [*a]".to_owned(),
            "{[a]: 1}".to_owned(),
            "!!int a".to_owned(),
            format!("a0: &a0 []\n{deep}"),
            format!("a0: &a0 {}\n{wide}", "x".repeat(1000)),
        ] {
            assert!(parse(&text).is_err(), "{text:.40}");
        }
    }

    #[test]
    fn aliased_list_items_are_counted_before_the_rest_is_read() {
        let text = |aliases| format!("a: &a [{}]\nb: [{}]\nc: {{[x]: 1}}", "{}, ".repeat(1000), "*a, ".repeat(aliases));
        assert!(matches!(parse(&text(MAX_ITEMS / 1000)), Err(YamlError::TooManyItems(_))));
        assert!(matches!(parse(&text(MAX_ITEMS / 1000 - 1)), Err(YamlError::Invalid("map keys must be strings"))));
    }

    #[test]
    fn strings_that_look_like_other_types_survive_a_response() {
        let strings = json!({"a": ["yes", "on", "N", "1e3", "0123", "0x1F", "1_000", "1:30", "2020-01-01", "~", "", "a\nb"]});
        let text = serde_saphyr::to_string(&strings).unwrap();
        assert_eq!(parse(&text).unwrap().value, strings);
        for ambiguous in ["1_000", "1:30", "2020-01-01"] {
            assert!(!text.contains(&format!("- {ambiguous}")), "{text}");
        }
    }
}
