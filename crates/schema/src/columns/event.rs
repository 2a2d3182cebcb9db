//! Columns of Events, for both API groups.

use serde_json::Value;
use tricorn_meta::Timestamp;
use tricorn_meta::json::{int, text};

use super::cell::{Cell, Column, age_at, col, display_value, wide};

pub(super) const EVENT: &[Column] = &[
    col("Last Seen", Cell::Computed(last)),
    col("Type", Cell::TextOrEmpty("type")),
    col("Reason", Cell::TextOrEmpty("reason")),
    col("Object", Cell::Computed(|o, _| target(o))),
    wide("Subobject", Cell::Computed(|o, _| either(o, "involvedObject.fieldPath", "regarding.fieldPath"))),
    wide("Source", Cell::Computed(|o, _| source(o))),
    col("Message", Cell::Computed(|o, _| either(o, "message", "note").trim().to_owned())),
    wide("First Seen", Cell::Computed(first)),
    wide("Count", Cell::Number(count)).with_type("string"),
    wide("Name", Cell::Name),
];

fn either(event: &Value, core: &str, new: &str) -> String {
    display_value(event, core).or_else(|| display_value(event, new)).unwrap_or_default()
}

fn first(event: &Value, now: Timestamp) -> String {
    let path = ["firstTimestamp", "deprecatedFirstTimestamp"].into_iter().find(|p| !text(event, p).is_empty());
    age_at(event, path.unwrap_or("eventTime"), now)
}

fn last(event: &Value, now: Timestamp) -> String {
    let paths = ["series.lastObservedTime", "lastTimestamp", "deprecatedLastTimestamp"];
    match paths.into_iter().find(|p| !text(event, p).is_empty()) {
        Some(path) => age_at(event, path, now),
        None => first(event, now),
    }
}

fn target(event: &Value) -> String {
    let kind = either(event, "involvedObject.kind", "regarding.kind").to_lowercase();
    let name = either(event, "involvedObject.name", "regarding.name");
    if name.is_empty() { kind } else { format!("{kind}/{name}") }
}

fn source(event: &Value) -> String {
    let part =
        |key: &str| display_value(event, &format!("source.{key}")).or_else(|| display_value(event, &format!("deprecatedSource.{key}")));
    let component = part("component").or_else(|| either_reporting(event, "Component", "Controller"));
    let host = part("host").or_else(|| either_reporting(event, "Instance", "Instance"));
    let component = component.unwrap_or_default();
    host.map_or_else(|| component.clone(), |host| format!("{component}, {host}"))
}

fn either_reporting(event: &Value, core: &str, new: &str) -> Option<String> {
    display_value(event, &format!("reporting{core}")).or_else(|| display_value(event, &format!("reporting{new}")))
}

fn count(event: &Value) -> i64 {
    if event["series"].is_object() {
        return int(event, "series.count").unwrap_or(0);
    }
    let paths = ["count", "deprecatedCount"];
    paths.into_iter().find_map(|path| int(event, path).filter(|count| *count != 0)).unwrap_or(1)
}
