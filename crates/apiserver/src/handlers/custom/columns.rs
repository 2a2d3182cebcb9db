//! The Table columns of custom resources (`additionalPrinterColumns`).

use super::jsonpath::Path;
use super::schemas::metadata_description;
use serde_json::{Value, json};
use tricorn_meta::{Timestamp, time};

/// A printer column.
pub(crate) struct Column {
    name: String,
    kind: String,
    format: String,
    description: String,
    priority: i64,
    path: Path,
}

/// Parses a version's columns. Without any, the age is shown. Upstream accepts any path that starts with a dot, and drops the columns from
/// the first unparsable path on.
pub(crate) fn read(columns: &Value) -> Vec<Column> {
    match columns.as_array() {
        Some(columns) if !columns.is_empty() => columns.iter().map_while(column).collect(),
        _ => age_column().into_iter().collect(),
    }
}

/// The columns of a custom object's Scale.
pub(crate) fn of_scale() -> Vec<Column> {
    let count = |name, path, which| {
        column(&json!({"name": name, "type": "integer", "jsonPath": path, "description": format!("Number of {which} replicas")}))
    };
    [count("Desired", ".spec.replicas", "desired"), count("Available", ".status.replicas", "actual"), age_column()]
        .into_iter()
        .flatten()
        .collect()
}

fn age_column() -> Option<Column> {
    let (path, text) = (".metadata.creationTimestamp", metadata_description("creationTimestamp"));
    column(&json!({"name": "Age", "type": "date", "jsonPath": path, "description": text}))
}

fn column(column: &Value) -> Option<Column> {
    let text = |field: &str| column[field].as_str().unwrap_or_default().to_owned();
    let (path, mut description) = (text("jsonPath"), text("description"));
    if description.is_empty() {
        description = format!("Custom resource definition column (in JSONPath format): {path}");
    }
    Some(Column {
        name: text("name"),
        kind: text("type"),
        format: text("format"),
        description,
        priority: column["priority"].as_i64().unwrap_or(0),
        path: Path::parse(&path)?,
    })
}

/// The objects as a Table, without the objects in its rows.
pub(crate) fn table(columns: &[Column], objects: &[&Value], now: Timestamp) -> Value {
    let mut definitions =
        vec![json!({"name": "Name", "type": "string", "format": "name", "description": metadata_description("name"), "priority": 0})];
    definitions.extend(columns.iter().map(|column| {
        json!({
            "name": column.name, "type": column.kind, "format": column.format, "description": column.description, "priority": column.priority,
        })
    }));
    let rows: Vec<Value> = objects
        .iter()
        .map(|object| {
            let mut cells = vec![object["metadata"]["name"].clone()];
            cells.extend(columns.iter().map(|column| cell(column, object, now)));
            json!({"cells": cells})
        })
        .collect();
    json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": {}, "columnDefinitions": definitions, "rows": rows})
}

/// The first value that the column's path finds, or null if it has the wrong type.
fn cell(column: &Column, object: &Value, now: Timestamp) -> Value {
    let found = column.path.find(object).unwrap_or_default();
    match (column.kind.as_str(), found.first()) {
        ("string", Some(value)) => printed(value).into(),
        ("integer", Some(value)) => integer(value).into(),
        ("date", Some(Value::String(text))) => age(text, now).into(),
        ("number", Some(value @ Value::Number(_))) | ("boolean", Some(value @ Value::Bool(_))) => (*value).clone(),
        _ => Value::Null,
    }
}

/// Truncates a number to an integer.
fn integer(value: &Value) -> Option<i64> {
    let cut = || value.as_f64().filter(|number| number.abs() < i64::MAX as f64).map(|number| number as i64);
    value.as_i64().or_else(cut)
}

/// The age of a timestamp. Go writes year 1 for an unset time.
fn age(text: &str, now: Timestamp) -> String {
    match (text, Timestamp::parse(text)) {
        ("" | "null" | "0001-01-01T00:00:00Z", _) => "<unknown>".to_owned(),
        (_, None) => "<invalid>".to_owned(),
        (_, Some(then)) => time::human_duration(now.seconds_since(then)),
    }
}

/// Formats a value as Go prints it: strings bare, lists and objects as JSON.
fn printed(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => number.as_f64().map(fraction).unwrap_or_default(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(_) | Value::Object(_) => document(value),
    }
}

/// Formats a float like Go's `%v`: `0.5`, but `2.5e+06`.
fn fraction(number: f64) -> String {
    let short = format!("{number:e}");
    match short.split_once('e').map(|(digits, power)| (digits, power.parse::<i32>())) {
        Some((digits, Ok(power))) if !(-4..6).contains(&power) => format!("{digits}e{power:+03}"),
        _ => number.to_string(),
    }
}

/// JSON with sorted keys and HTML escaping, as Go writes it.
fn document(value: &Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    tricorn_meta::json::to_html_escaped_json(&sorted)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn served_form(columns: &Value, spec: &Value) -> Value {
        let now = Timestamp::parse("2026-01-02T00:00:00Z").unwrap();
        let object = json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec});
        table(&read(columns), &[&object], now)
    }

    #[test]
    fn cells_show_values_as_the_type_of_their_column() {
        let zero = "0001-01-01T00:00:00Z";
        let cases = [
            ("integer", json!(42), json!(42)),
            ("integer", json!(3.9), json!(3)),
            ("integer", json!(-3.9), json!(-3)),
            ("integer", json!(1e300), json!(null)),
            ("integer", json!("42"), json!(null)),
            ("number", json!(42), json!(42)),
            ("number", json!(3.9), json!(3.9)),
            ("number", json!(true), json!(null)),
            ("boolean", json!(false), json!(false)),
            ("boolean", json!("true"), json!(null)),
            ("string", json!("a"), json!("a")),
            ("string", json!(""), json!("")),
            ("string", json!(42), json!("42")),
            ("string", json!(true), json!("true")),
            ("string", json!(null), json!("<no value>")),
            ("string", json!(2.0), json!("2")),
            ("string", json!(-0.25), json!("-0.25")),
            ("string", json!(0.0001), json!("0.0001")),
            ("string", json!(0.00001), json!("1e-05")),
            ("string", json!(123456.5), json!("123456.5")),
            ("string", json!(2500000.5), json!("2.5000005e+06")),
            ("string", json!(1e100), json!("1e+100")),
            ("string", json!(["a", "b", 1]), json!(r#"["a","b",1]"#)),
            ("string", json!({"z": 1, "a": {"c": "<&>", "b": null}}), json!(r#"{"a":{"b":null,"c":"\u003c\u0026\u003e"},"z":1}"#)),
            ("date", json!("2026-01-01T11:30:00Z"), json!("12h")),
            ("date", json!("2026-01-02T12:30:00Z"), json!("<invalid>")),
            ("date", json!("yesterday"), json!("<invalid>")),
            ("date", json!(""), json!("<unknown>")),
            ("date", json!(zero), json!("<unknown>")),
            ("date", json!(42), json!(null)),
        ];
        for (kind, value, expected) in cases {
            let table = served_form(&json!([{"name": "X", "type": kind, "jsonPath": ".spec.x"}]), &json!({"x": value}));
            assert_eq!(table["rows"][0]["cells"][1], expected, "{value} as {kind}");
        }
    }

    #[test]
    fn a_cell_shows_the_first_of_all_that_is_found() {
        let spec = json!({"hosts": [{"names": ["a", "b"]}, {"names": ["c"]}], "ready": [{"type": "Up", "status": "True"}]});
        let cases = [
            (".spec.hosts[*].names", json!(r#"["a","b"]"#)),
            (".spec.hosts[*].names[*]", json!("a")),
            (".spec.ready[?(@.type=='Up')].status", json!("True")),
            (".spec.ready[?(@.type=='Down')].status", json!(null)),
            (".spec.hosts[2].names", json!(null)),
            (".spec.no", json!(null)),
        ];
        for (path, expected) in cases {
            let table = served_form(&json!([{"name": "X", "type": "string", "jsonPath": path}]), &spec);
            assert_eq!(table["rows"][0]["cells"][1], expected, "{path}");
        }
    }

    #[test]
    fn columns_end_where_a_path_cannot_be_read() {
        let column = |name: &str, path: &str| json!({"name": name, "type": "string", "jsonPath": path});
        let table =
            served_form(&json!([column("A", ".spec.a"), column("B", ".spec.b["), column("C", ".spec.c")]), &json!({"a": "x", "c": "y"}));
        assert_eq!(table["rows"][0]["cells"], json!(["a", "x"]));
        assert_eq!(table["columnDefinitions"].as_array().map(Vec::len), Some(2));
        let text = "Custom resource definition column (in JSONPath format): .spec.a";
        let expected = json!({"name": "A", "type": "string", "format": "", "description": text, "priority": 0});
        assert_eq!(table["columnDefinitions"][1], expected);
    }

    #[test]
    fn the_default_column_is_the_age_with_the_built_in_description() {
        let secrets = tricorn_schema::columns::table("", "Secret", &[], Timestamp::from_seconds(0));
        let builtin = secrets["columnDefinitions"].as_array().unwrap();
        for none in [json!(null), json!([])] {
            let table = served_form(&none, &json!({}));
            assert_eq!(table["rows"][0]["cells"], json!(["a", "24h"]));
            assert_eq!(table["columnDefinitions"][0], builtin[0]);
            assert_eq!(table["columnDefinitions"][1]["description"], builtin.last().unwrap()["description"]);
        }
    }
}
