//! Column descriptions, which the build script generates from `tables/columns`.

use std::sync::LazyLock;

use serde_json::{Map, Value};

/// By `group/kind`, then by column; `*` is for all kinds.
static DESCRIPTIONS: LazyLock<Map<String, Value>> = LazyLock::new(|| {
    // The build script wrote this JSON. A parse failure would give an empty set and fail the tests.
    serde_json::from_slice(include_bytes!(concat!(env!("OUT_DIR"), "/columns.json"))).unwrap_or_default()
});

/// Returns a lookup from column name to description for a kind. Unknown columns get an empty string.
pub(super) fn descriptions(group: &str, kind: &str) -> impl Fn(&str) -> &'static str {
    let (own, all) = (DESCRIPTIONS.get(&format!("{group}/{kind}")), DESCRIPTIONS.get("*"));
    move |column| own.and_then(|own| own.get(column)).or_else(|| all?.get(column)).and_then(Value::as_str).unwrap_or_default()
}
