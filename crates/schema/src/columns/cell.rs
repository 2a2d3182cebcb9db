//! Column definitions, and the cell formatters that many kinds share.

use serde_json::{Value, json};
use tricorn_meta::json::{get, list, strings, text};
use tricorn_meta::{Timestamp, time};

/// How a column is filled.
#[derive(Clone, Copy)]
pub(super) enum Cell {
    /// The object's name.
    Name,
    /// The object's age.
    Age,
    /// The creation timestamp.
    Created,
    /// The string at a path, or `<none>`.
    Text(&'static str),
    /// The string at a path, or an empty string.
    TextOrEmpty(&'static str),
    /// The integer at a path, or 0.
    Int(&'static str),
    /// The JSON value at a path, or `<none>`.
    ValueOrNone(&'static str),
    /// The boolean at a path, or false.
    Bool(&'static str),
    /// Whether the status has a true condition of this type.
    Condition(&'static str),
    /// How many entries the list or map at a path has.
    Count(&'static str),
    /// A computed integer.
    Number(fn(&Value) -> i64),
    /// A computed string.
    Computed(fn(&Value, Timestamp) -> String),
}

/// One column.
pub(super) struct Column {
    name: &'static str,
    wide: bool,
    cell: Cell,
    /// The type that upstream declares, if it differs from the type of the cells.
    declared_type: Option<&'static str>,
    /// The format that upstream declares, if it differs from the default for the cells.
    format: Option<&'static str>,
}

/// A column that is always printed.
pub(super) const fn col(name: &'static str, cell: Cell) -> Column {
    Column { name, wide: false, cell, declared_type: None, format: None }
}

/// A column that `-o wide` prints.
pub(super) const fn wide(name: &'static str, cell: Cell) -> Column {
    Column { name, wide: true, cell, declared_type: None, format: None }
}

impl Column {
    /// Overrides the declared type, to match upstream.
    pub const fn with_type(mut self, kind: &'static str) -> Self {
        self.declared_type = Some(kind);
        self
    }

    /// Overrides the declared format. kubectl prefixes the kind to the first column with the format `name`.
    pub const fn format(mut self, format: &'static str) -> Self {
        self.format = Some(format);
        self
    }

    /// The entry for a Table's `columnDefinitions`. `texts` looks up the description.
    pub fn definition(&self, texts: &impl Fn(&str) -> &'static str) -> Value {
        let (of_cells, format) = match self.cell {
            Cell::Name => ("string", "name"),
            Cell::Created => ("date", ""),
            Cell::Int(_) | Cell::Count(_) | Cell::Number(_) => ("integer", ""),
            Cell::Bool(_) | Cell::Condition(_) => ("boolean", ""),
            _ => ("string", ""),
        };
        let (declared_type, format, text) = (self.declared_type.unwrap_or(of_cells), self.format.unwrap_or(format), texts(self.name));
        json!({"name": self.name, "type": declared_type, "format": format, "description": text, "priority": i32::from(self.wide)})
    }

    /// The cell of this column for `object`.
    pub fn cell(&self, object: &Value, now: Timestamp) -> Value {
        match self.cell {
            Cell::Name => Value::from(text(object, "metadata.name")),
            Cell::Age => Value::from(time::age(text(object, "metadata.creationTimestamp"), now)),
            Cell::Created => Value::from(text(object, "metadata.creationTimestamp")),
            Cell::Text(path) => Value::from(display_value(object, path).unwrap_or_else(|| NONE.to_owned())),
            Cell::TextOrEmpty(path) => Value::from(display_value(object, path).unwrap_or_default()),
            Cell::Int(path) => Value::from(get(object, path).and_then(Value::as_i64).unwrap_or(0)),
            Cell::ValueOrNone(path) => get(object, path).filter(|value| !value.is_null()).cloned().unwrap_or_else(|| NONE.into()),
            Cell::Bool(path) => Value::from(get(object, path).and_then(Value::as_bool).unwrap_or(false)),
            Cell::Condition(name) => Value::from(last_true_condition(object, &[name]).is_some()),
            Cell::Count(path) => Value::from(match get(object, path) {
                Some(Value::Array(items)) => items.len(),
                Some(Value::Object(entries)) => entries.len(),
                _ => 0,
            }),
            Cell::Number(make) => Value::from(make(object)),
            Cell::Computed(make) => Value::from(make(object, now)),
        }
    }
}

/// The placeholder for a missing value.
pub(super) const NONE: &str = "<none>";

/// The value at a path as a string, unless it is missing, null or empty.
pub(super) fn display_value(object: &Value, path: &str) -> Option<String> {
    match get(object, path)? {
        Value::String(s) if s.is_empty() => None,
        Value::String(s) => Some(s.clone()),
        Value::Null => None,
        other => Some(other.to_string()),
    }
}

/// `a,b,c`, or `<none>`.
pub(super) fn joined<S: AsRef<str>>(items: impl IntoIterator<Item = S>) -> String {
    let items: Vec<String> = items.into_iter().map(|s| s.as_ref().to_owned()).collect();
    if items.is_empty() { NONE.to_owned() } else { items.join(",") }
}

/// The first three of `count` items and the number of the rest, or `nothing` if the result would be empty.
pub(super) fn first_three(items: &[String], count: usize, nothing: &str) -> String {
    let displayed = items.get(..3).unwrap_or(items).join(",");
    match count {
        n if n > 3 => format!("{displayed} + {} more...", n - 3),
        _ if displayed.is_empty() => nothing.to_owned(),
        _ => displayed,
    }
}

/// Whether one of `annotations` is `true`.
pub(super) fn is_default_class(class: &Value, annotations: &[&str]) -> bool {
    annotations.iter().any(|key| class["metadata"]["annotations"][key] == "true")
}

/// The name of a class, marked if it is the default.
pub(super) fn class_name(class: &Value, annotations: &[&str]) -> String {
    let name = text(class, "metadata.name");
    if is_default_class(class, annotations) { format!("{name} (default)") } else { name.to_owned() }
}

/// `a=b,c=d`, or `<none>`. Whole terms are sorted, so `a-b=c` comes before `a=b`.
pub(super) fn labels(object: &Value, path: &str) -> String {
    let mut terms: Vec<String> = strings(object, path).iter().map(|(key, value)| format!("{key}={value}")).collect();
    terms.sort_unstable();
    joined(terms)
}

/// Formats a label selector as a query string sorted by key, or `<none>`.
pub(super) fn selector(object: &Value, path: &str) -> String {
    let Some(selector) = get(object, path) else { return NONE.to_owned() };
    let labels = strings(selector, "matchLabels").into_iter().map(|(key, value)| (key.clone(), format!("{key}={value}")));
    let expressions = list(selector, "matchExpressions").iter().map(|one| (text(one, "key").to_owned(), requirement(one)));
    let mut terms: Vec<(String, String)> = labels.chain(expressions).collect();
    terms.sort_by(|a, b| a.0.cmp(&b.0));
    joined(terms.iter().map(|(_, term)| term))
}

/// Formats one match expression. Even a single value is parenthesized.
fn requirement(one: &Value) -> String {
    let key = text(one, "key");
    let mut values: Vec<&str> = list(one, "values").iter().filter_map(Value::as_str).collect();
    values.sort_unstable();
    match text(one, "operator") {
        "In" => format!("{key} in ({})", values.join(",")),
        "NotIn" => format!("{key} notin ({})", values.join(",")),
        "DoesNotExist" => format!("!{key}"),
        _ => key.to_owned(),
    }
}

/// The names of a template's containers.
pub(super) fn containers(spec: Option<&Value>) -> String {
    names_of(spec, "name")
}

/// The images of a template's containers.
pub(super) fn images(spec: Option<&Value>) -> String {
    names_of(spec, "image")
}

fn names_of(spec: Option<&Value>, key: &str) -> String {
    let Some(spec) = spec else { return String::new() };
    let names: Vec<&str> = list(spec, "containers").iter().map(|c| text(c, key)).collect();
    names.join(",")
}

/// The age of the timestamp at a path, or `<unknown>`.
pub(super) fn age_at(object: &Value, path: &str, now: Timestamp) -> String {
    time::age(text(object, path), now)
}

/// The type of the last status condition that is true and one of `types`.
pub(super) fn last_true_condition<'a>(object: &'a Value, types: &[&str]) -> Option<&'a str> {
    let conditions = list(object, "status.conditions").iter().filter(|condition| text(condition, "status") == "True");
    conditions.map(|condition| text(condition, "type")).rfind(|name| types.contains(name))
}
