//! Reads the file into keys with their lines. Scalars stay as they were written, so that a name such as `1.10` or `no` is not changed.

use std::collections::HashMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use super::values;

/// A line number and what is wrong there. It never quotes a value, which may be a token.
type Problem = (usize, String);

/// The keys that could be read, each once, and the problems with the rest.
#[derive(Default)]
pub struct Document {
    pub entries: Vec<Entry>,
    pub problems: Vec<Problem>,
}

/// A top-level key.
pub struct Entry {
    pub key: String,
    pub line: usize,
    pub value: Value,
}

/// A key's value.
#[derive(Clone)]
pub enum Value {
    Null,
    Scalar(String),
    /// The items of a list, or those of a mapping as `KEY=VALUE`.
    Items(Vec<String>),
}

impl Entry {
    /// False for a key without a value, which is what a template gives for a variable that is not set.
    pub fn is_set(&self) -> bool {
        match &self.value {
            Value::Null => false,
            Value::Scalar(text) => values::is_set(&self.key, text),
            Value::Items(items) => !items.is_empty(),
        }
    }

    pub fn boolean(&self) -> Option<bool> {
        if let Value::Scalar(text) = &self.value { values::boolean(text) } else { None }
    }
}

impl Document {
    pub fn parse(text: &str) -> Self {
        let lines: Vec<String> = text.replace("\r\n", "\n").split(['\n', '\r']).map(with_plain_spaces).collect();
        let mut document = Self::default();
        let entries = read(&lines.join("\n"), 0).unwrap_or_else(|problem| {
            document.problems.push(problem);
            salvage(&lines)
        });
        for entry in entries {
            if let Some(index) = document.entries.iter().position(|earlier| earlier.key == entry.key) {
                let first = document.entries.remove(index).line;
                document.problems.push((entry.line, format!("{} is also set in line {first}: keep one of them", entry.key)));
            }
            document.entries.push(entry);
        }
        document
    }
}

/// YAML forbids tabs in indentation, and text that is copied from a web page has no-break spaces.
fn with_plain_spaces(line: &str) -> String {
    let line = line.replace('\u{a0}', " ");
    let text = line.trim_start_matches([' ', '\t']);
    line[..line.len() - text.len()].replace('\t', "        ") + text
}

/// Reads each top-level key on its own, so that one broken line does not hide where the data directory is.
fn salvage(lines: &[String]) -> Vec<Entry> {
    let mut lines_before = 0;
    let mut entries = Vec::new();
    for chunk in lines.chunk_by(|_, next| !next.starts_with(char::is_alphanumeric)) {
        entries.extend(read(&chunk.join("\n"), lines_before).unwrap_or_default());
        lines_before += chunk.len();
    }
    entries
}

fn read(text: &str, lines_before: usize) -> Result<Vec<Entry>, Problem> {
    let mut events = Vec::new();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| (error.marker().line(), format!("invalid YAML: {}", error.info())))?;
        events.push((event, span.start.line() + lines_before));
    }
    let mut reader = Reader { events: events.into_iter(), anchors: HashMap::new() };
    let mut entries = Vec::new();
    while let Some((event, line)) = reader.events.next() {
        match event {
            Event::MappingStart { .. } if entries.is_empty() => entries = reader.mapping(true)?,
            Event::MappingStart { .. } => return Err((line, "a second YAML document begins: remove the --- before it".to_owned())),
            Event::Scalar { value, style, .. } if is_null(&value, style) => {}
            Event::Scalar { .. } | Event::SequenceStart { .. } => {
                return Err((line, "expected `key: value`, with a space after the colon".to_owned()));
            }
            _ => {}
        }
    }
    Ok(entries)
}

fn is_null(text: &str, style: ScalarStyle) -> bool {
    matches!(style, ScalarStyle::Plain { .. }) && ["", "~", "null", "Null", "NULL"].contains(&text)
}

struct Reader<'a> {
    events: std::vec::IntoIter<(Event<'a>, usize)>,
    anchors: HashMap<usize, Value>,
}

impl Reader<'_> {
    /// The entries up to the end of the current mapping. Only those at the top level may hold lists.
    fn mapping(&mut self, is_top_level: bool) -> Result<Vec<Entry>, Problem> {
        let mut entries = Vec::new();
        while let Some((key, line)) = self.value(0)? {
            let Value::Scalar(key) = key else { return Err((line, "expected a key".to_owned())) };
            let value = self.value(if is_top_level { 2 } else { 0 })?.map_or(Value::Null, |(value, _)| value);
            entries.push(Entry { key, line, value });
        }
        Ok(entries)
    }

    /// The next value and its line, or `None` at the end of the current collection. Collections may be nested `depth` deep.
    fn value(&mut self, depth: u8) -> Result<Option<(Value, usize)>, Problem> {
        let Some((event, line)) = self.events.next() else { return Ok(None) };
        let (value, anchor) = match event {
            Event::Scalar { value, .. } if value.contains(char::REPLACEMENT_CHARACTER) => {
                return Err((line, "the text is not UTF-8: save the file in that encoding".to_owned()));
            }
            Event::Scalar { value, style, anchor_id, .. } if is_null(&value, style) => (Value::Null, anchor_id),
            Event::Scalar { value, anchor_id, .. } => (Value::Scalar(value.trim().to_owned()), anchor_id),
            Event::Alias { anchor_id, .. } => match self.anchors.get(&anchor_id) {
                Some(value) if depth == 2 || !matches!(value, Value::Items(_)) => return Ok(Some((value.clone(), line))),
                _ => return Err((line, "expected a single value".to_owned())),
            },
            Event::SequenceStart { anchor_id, .. } if depth > 0 => {
                let mut items = Vec::new();
                while let Some((item, _)) = self.value(depth - 1)? {
                    match item {
                        Value::Null => {}
                        Value::Scalar(text) => items.push(text),
                        Value::Items(more) => items.extend(more),
                    }
                }
                (Value::Items(items), anchor_id)
            }
            Event::MappingStart { anchor_id, .. } if depth > 0 => {
                let pair = |entry: Entry| match entry.value {
                    Value::Scalar(text) => format!("{}={text}", entry.key),
                    _ => format!("{}=", entry.key),
                };
                (Value::Items(self.mapping(false)?.into_iter().map(pair).collect()), anchor_id)
            }
            Event::SequenceStart { .. } | Event::MappingStart { .. } => return Err((line, "expected a single value".to_owned())),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return Ok(None),
            // Comments and the names of anchors, if the parser is built to report them.
            _ => return self.value(depth),
        };
        self.anchors.insert(anchor, value.clone());
        Ok(Some((value, line)))
    }
}
