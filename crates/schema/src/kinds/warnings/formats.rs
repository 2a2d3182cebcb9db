//! Warnings for CRD schemas: unrecognized formats, and sets of objects or lists.

use serde_json::Value;

use super::Warnings;

/// The recognized formats, including those that are not validated.
const KNOWN: [&str; 31] = [
    "bsonobjectid",
    "byte",
    "cidr",
    "creditcard",
    "date",
    "date-time",
    "datetime",
    "double",
    "duration",
    "email",
    "float",
    "hexcolor",
    "hostname",
    "int32",
    "int64",
    "ipv4",
    "ipv6",
    "isbn",
    "isbn10",
    "isbn13",
    "k8s-long-name",
    "k8s-short-name",
    "mac",
    "password",
    "rgbcolor",
    "ssn",
    "uri",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
];

/// Warns about a schema and its children.
pub(super) fn warn_schema(schema: &Value, warnings: &mut Warnings) {
    let format = schema.get("format").and_then(Value::as_str).filter(|_| schema["type"] == "string");
    if let Some(format) = format.filter(|format| !format.is_empty() && !KNOWN.contains(format)) {
        warnings.push(format!("unrecognized format {format:?}"));
    }
    let items = schema["items"]["type"].as_str().filter(|_| schema["x-kubernetes-list-type"] == "set");
    if let Some(items @ ("object" | "array")) = items {
        warnings.push(format!(
            "x-kubernetes-list-type: set for items of type {items:?} is not supported by server-side apply or CEL validation rules"
        ));
    }
    let named = schema.get("properties").and_then(Value::as_object).into_iter().flat_map(|properties| properties.values());
    let listed = ["allOf", "anyOf", "oneOf"].into_iter().filter_map(|key| schema.get(key)?.as_array()).flatten();
    let single = ["additionalProperties", "items", "not"].into_iter().filter_map(|key| schema.get(key));
    named.chain(listed).chain(single).for_each(|inner| warn_schema(inner, warnings));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unrecognized_formats_and_sets_of_objects_get_warnings() {
        let schema = json!({"properties": {
            "a": {"type": "string", "format": "date-time"}, "format": {"type": "integer", "format": "uint8"},
            "s": {"x-kubernetes-list-type": "set", "items": {"type": "object"}}, "t": {"x-kubernetes-list-type": "set", "items": {"type": "string"}},
            "l": {"items": {"type": "string", "format": "recipe"}, "default": {"format": "none"}},
        }});
        let mut warnings = Warnings::new();
        warn_schema(&schema, &mut warnings);
        warnings.sort();
        let set = "x-kubernetes-list-type: set for items of type \"object\" is not supported by server-side apply or CEL validation rules";
        assert_eq!(warnings, ["unrecognized format \"recipe\"", set]);
    }
}
