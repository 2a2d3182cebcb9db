//! Type-checks objects against their schema, with the error messages of Go's JSON decoder.

use std::ops::ControlFlow;

use serde_json::Value;
use tricorn_meta::Timestamp;

use crate::lazy_path::LazyPath;
use crate::node::{SchemaNode, ValueType};
use crate::normalization::{decode_base64, parse_quantity};

/// The maximum nesting depth of an object.
pub const MAX_DEPTH: usize = 100;

/// The latest time that Rust clients can decode. The scheduler, controllers and kubelet are such clients, and one undecodable object would
/// break their whole list.
const MAX_UNIX_SECONDS: i64 = 253_402_207_200;
/// The earliest time that protobuf can encode.
const MIN_UNIX_SECONDS: i64 = -62_135_596_800;

/// The type of a CRD schema. Types with this prefix are unions of a schema and something else.
const SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";

/// A value that does not have the type of its field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypeMismatch {
    /// The field path, such as `spec.containers[0].image`.
    pub path: String,
    /// The JSON decoder's message, such as `json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32`.
    pub reason: String,
    /// The message of the unstructured converter, which strategic merge patches use, such as `unrecognized type: int32`.
    pub conversion: String,
}

/// Finds the first non-null value that has the wrong type or nests too deeply.
pub fn find_type_mismatch(node: SchemaNode<'_>, value: &Value) -> Option<TypeMismatch> {
    walk(node, value, &LazyPath::Root, true, 0).break_value()
}

/// The same check for a custom resource, in which only the metadata is decoded into Go types.
pub fn find_custom_type_mismatch(node: SchemaNode<'_>, value: &Value) -> Option<TypeMismatch> {
    walk(node, value, &LazyPath::Root, false, 0).break_value()
}

/// Checks a value recursively. Without `check_types`, only the depth is checked.
fn walk(node: SchemaNode<'_>, value: &Value, location: &LazyPath<'_>, check_types: bool, depth: usize) -> ControlFlow<TypeMismatch> {
    let node = if node.kind() == ValueType::Any { resolve_schema_union(node, value).unwrap_or(node) } else { node };
    let too_deep = depth > MAX_DEPTH;
    let why = if too_deep {
        Some("json: exceeded max depth".to_owned())
    } else {
        check_types.then(|| decode_error(node, value, location)).flatten()
    };
    if let Some(reason) = why {
        let conversion = conversion_error(node, value).unwrap_or_else(|| reason.clone());
        return ControlFlow::Break(TypeMismatch { path: location.path(), reason, conversion });
    }
    match (value, node.items()) {
        (Value::Object(map), _) => map.iter().try_for_each(|(key, value)| match location.enter(node, key) {
            Some((inner, of)) => walk(of, value, &inner, check_types || (depth == 0 && key == "metadata"), depth + 1),
            None => ControlFlow::Continue(()),
        }),
        (Value::Array(items), Some(of)) => {
            items.iter().enumerate().try_for_each(|(index, item)| walk(of, item, &LazyPath::Index(location, index), check_types, depth + 1))
        }
        _ => ControlFlow::Continue(()),
    }
}

/// Names a field like Go's decoder: the innermost struct, then the field names from the root.
fn go_field_name(location: &LazyPath<'_>) -> String {
    let fields = location.segments().filter_map(|segment| if let LazyPath::Field(_, name, of) = segment { Some((name, of)) } else { None });
    let (names, structures): (Vec<_>, Vec<_>) = fields.unzip();
    match structures.last() {
        Some(innermost) => format!("Go struct field {}.{}", short_name(innermost.type_name().unwrap_or_default()), names.join(".")),
        None => "Go value".to_owned(),
    }
}

/// The decoder's error for this value, if any.
fn decode_error(node: SchemaNode<'_>, value: &Value, location: &LazyPath<'_>) -> Option<String> {
    let cannot_unmarshal =
        |wanted: String, found: String| Some(format!("json: cannot unmarshal {found} into {} of type {wanted}", go_field_name(location)));
    match (node.kind(), value) {
        (_, Value::Null) | (ValueType::Any, _) => None,
        (ValueType::Object, Value::Object(_)) | (ValueType::Array, Value::Array(_)) | (ValueType::Boolean, Value::Bool(_)) => None,
        (ValueType::Number, Value::Number(_)) => None,
        (ValueType::String, Value::String(text)) => format_error(node.format().unwrap_or_default(), text),
        (ValueType::Integer, Value::Number(number)) => {
            let wide = node.format() != Some("int32");
            let fits = number.as_i64().is_some_and(|n| wide || i32::try_from(n).is_ok());
            if fits { None } else { cannot_unmarshal(go_type(node), format!("number {number}")) }
        }
        (ValueType::IntOrString, Value::String(_)) => None,
        (ValueType::IntOrString, Value::Number(number)) if number.as_i64().is_some_and(|n| i32::try_from(n).is_ok()) => None,
        (ValueType::IntOrString, Value::Number(number)) => cannot_unmarshal("int32".to_owned(), format!("number {number}")),
        (ValueType::Quantity, value) => quantity_error(value),
        (_, value) => cannot_unmarshal(go_type(node), json_type(value).to_owned()),
    }
}

/// For a union such as `JSONSchemaPropsOrBool`, the alternative that `value` has. `None` for a permitted boolean, or if `node` is no such
/// union.
fn resolve_schema_union(node: SchemaNode<'_>, value: &Value) -> Option<SchemaNode<'static>> {
    let other = node.type_name()?.strip_prefix(SCHEMA)?;
    let schema = crate::definitions().node(SCHEMA)?;
    match (other, value) {
        ("OrBool", Value::Bool(_)) => None,
        ("OrArray", Value::Array(_)) => schema.field("allOf"),
        ("OrStringArray", Value::Array(_)) => schema.field("required"),
        _ => Some(schema),
    }
}

/// The last part of a type's name.
fn short_name(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or_default()
}

/// The Go name of a type.
fn go_type(node: SchemaNode<'_>) -> String {
    match node.kind() {
        ValueType::Object => match (node.type_name(), node.additional_properties()) {
            (Some(name), _) => {
                let package = name.rsplit('.').nth(1).unwrap_or_default();
                format!("{package}.{}", short_name(name))
            }
            (None, Some(of)) => format!("map[string]{}", go_type(of)),
            (None, None) => "map[string]interface {}".to_owned(),
        },
        ValueType::Array => format!("[]{}", node.items().map_or_else(|| "interface {}".to_owned(), go_type)),
        ValueType::String if node.format() == Some("byte") => "[]uint8".to_owned(),
        ValueType::String => "string".to_owned(),
        ValueType::Boolean => "bool".to_owned(),
        ValueType::Integer if node.format() == Some("int32") => "int32".to_owned(),
        ValueType::Integer => "int64".to_owned(),
        ValueType::Number => "float64".to_owned(),
        ValueType::IntOrString => "int32".to_owned(),
        ValueType::Quantity => "resource.Quantity".to_owned(),
        ValueType::Any => "interface {}".to_owned(),
    }
}

/// The unstructured converter's error for this value. `None` if the type decodes itself, in which case the decoder's message applies.
fn conversion_error(node: SchemaNode<'_>, value: &Value) -> Option<String> {
    let found = match value {
        Value::Null => return None,
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    };
    let wanted = go_type(node);
    Some(match (node.kind(), found) {
        (ValueType::Any | ValueType::IntOrString | ValueType::Quantity, _) | (ValueType::Integer, "int64") => return None,
        (ValueType::String, "string") if node.format() == Some("byte") => {
            format!("error decoding from json: {}", format_error("byte", value.as_str().unwrap_or_default())?)
        }
        (ValueType::String, _) if node.format() == Some("date-time") => return None,
        (ValueType::String, _) if node.format() == Some("byte") => format!("cannot restore slice from {found}"),
        (ValueType::Array, _) => format!("cannot restore slice from {found}"),
        (ValueType::Object, _) if node.additional_properties().is_some() => format!("cannot restore map from {found}"),
        (ValueType::Object, _) => format!("cannot restore struct from: {found}"),
        // Go's reflection could convert these, so upstream rejects them explicitly.
        (ValueType::String, "int64") | (ValueType::Integer, "float64") => format!("cannot convert {found} to {wanted}"),
        _ => format!("unrecognized type: {wanted}"),
    })
}

/// The JSON type of a value.
fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The error for a string that does not have its format.
fn format_error(format: &str, text: &str) -> Option<String> {
    match format {
        "byte" => {
            let plain = |b: u8| b.is_ascii_alphanumeric() || b"+/=".contains(&b);
            let at = text.bytes().position(|b| !plain(b) && !b"\n\r".contains(&b)).unwrap_or(text.len());
            decode_base64(text).is_none().then(|| format!("illegal base64 data at input byte {at}"))
        }
        "date-time" => match Timestamp::parse(text) {
            None => Some(time_error(text)),
            Some(time) if time.seconds() > MAX_UNIX_SECONDS => Some(format!("parsing time {text:?}: later than 9999-12-30T22:00:00Z")),
            Some(time) if time.seconds() < MIN_UNIX_SECONDS => Some(format!("parsing time {text:?}: earlier than 0001-01-01T00:00:00Z")),
            Some(_) => {
                let fraction = text.split_once('.').map_or(0, |(_, rest)| rest.bytes().take_while(u8::is_ascii_digit).count());
                (fraction > 9).then(|| format!("parsing time {text:?}: finer than nanoseconds"))
            }
        },
        _ => None,
    }
}

/// The error of Go's `time.Parse` for an invalid timestamp.
fn time_error(text: &str) -> String {
    const LAYOUT: &str = "2006-01-02T15:04:05Z07:00";
    let whole = format!("parsing time {text:?} as {LAYOUT:?}");
    let mut rest = text;
    for part in ["2006", "-", "01", "-", "02", "T", "15", ":", "04", ":", "05"] {
        let fits = rest.get(..part.len()).is_some_and(|found| match part {
            "-" | "T" | ":" => found == part,
            _ => found.bytes().all(|b| b.is_ascii_digit()),
        });
        if !fits {
            return format!("{whole}: cannot parse {rest:?} as {part:?}");
        }
        rest = &rest[part.len()..];
    }
    match rest {
        "Z" => format!("parsing time {text:?}: day out of range"),
        _ => format!("{whole}: cannot parse {rest:?} as \"Z07:00\""),
    }
}

/// The error for an invalid quantity, if any.
fn quantity_error(value: &Value) -> Option<String> {
    const FORM: &str = "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";
    if parse_quantity(value).is_some() {
        return None;
    }
    let text = value.as_str().unwrap_or_default();
    let suffix = text.trim_start_matches(['+', '-']).trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let known = !suffix.is_empty() && suffix.len() < text.len() && suffix.chars().all(|c| "eEinumkKMGTP".contains(c));
    Some(if known { "unable to parse quantity's suffix" } else { FORM }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::catalog;
    use serde_json::json;

    fn reason_for(group: &str, plural: &str, value: Value) -> String {
        let Some(node) = catalog().resource(group, "v1", plural).and_then(|r| r.schema()) else { panic!("{plural}") };
        find_type_mismatch(node, &value).map(|one| one.reason).unwrap_or_default()
    }

    #[test]
    fn messages_match_the_go_decoder() {
        let field = |found: &str, place: &str, wanted: &str| {
            format!("json: cannot unmarshal {found} into Go struct field {place} of type {wanted}")
        };
        let pod = |container: Value| json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        let of_container = |name: &str| format!("Container.spec.template.spec.containers.{name}");
        for (value, expected) in [
            (json!({"spec": {"replicas": 3}}), String::new()),
            (json!({"spec": {"replicas": null}}), String::new()),
            (json!({"spec": {"replicas": "three"}}), field("string", "DeploymentSpec.spec.replicas", "int32")),
            (json!({"spec": {"replicas": 1.5}}), field("number 1.5", "DeploymentSpec.spec.replicas", "int32")),
            (json!({"spec": {"replicas": 3_000_000_000_i64}}), field("number 3000000000", "DeploymentSpec.spec.replicas", "int32")),
            (json!({"spec": []}), field("array", "Deployment.spec", "v1.DeploymentSpec")),
            (json!({"metadata": {"labels": {"a": 1}}}), field("number", "ObjectMeta.metadata.labels", "string")),
            (json!({"metadata": {"labels": []}}), field("array", "ObjectMeta.metadata.labels", "map[string]string")),
            (json!({"spec": {"paused": "yes"}}), field("string", "DeploymentSpec.spec.paused", "bool")),
            (
                json!({"spec": {"template": {"spec": {"containers": {}}}}}),
                field("object", "PodSpec.spec.template.spec.containers", "[]v1.Container"),
            ),
            (pod(json!({"args": "x"})), field("string", &of_container("args"), "[]string")),
            (pod(json!({"env": [{"name": "a", "value": 1}]})), field("number", "EnvVar.spec.template.spec.containers.env.value", "string")),
            (
                pod(json!({"livenessProbe": {"httpGet": {"port": true}}})),
                field("bool", "HTTPGetAction.spec.template.spec.containers.livenessProbe.httpGet.port", "int32"),
            ),
            (pod(json!({"resources": {"limits": {"cpu": "1ME"}}})), "unable to parse quantity's suffix".to_owned()),
            (
                pod(json!({"resources": {"limits": {"cpu": "x"}}})),
                "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'".to_owned(),
            ),
            (
                json!({"metadata": {"creationTimestamp": "yesterday"}}),
                "parsing time \"yesterday\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"yesterday\" as \"2006\"".to_owned(),
            ),
            (
                json!({"metadata": {"creationTimestamp": "0001-01-01T00:00:00+01:00"}}),
                "parsing time \"0001-01-01T00:00:00+01:00\": earlier than 0001-01-01T00:00:00Z".to_owned(),
            ),
        ] {
            assert_eq!(reason_for("apps", "deployments", value.clone()), expected, "{value}");
        }
        for (data, expected) in [
            (json!({"a": "YQ==", "b": "", "c": "YWJj\nYWJj\n", "d": null}), ""),
            (json!({"a": "%"}), "illegal base64 data at input byte 0"),
            (json!({"a": "YQ=="}), ""),
        ] {
            assert_eq!(reason_for("", "secrets", json!({"data": data})), expected);
        }
    }

    #[test]
    fn conversion_messages_match_the_unstructured_converter() {
        let Some(node) = catalog().resource("apps", "v1", "deployments").and_then(|r| r.schema()) else { panic!("deployments") };
        for (value, expected) in [
            (json!({"spec": {"replicas": "three"}}), "unrecognized type: int32"),
            (json!({"spec": {"replicas": 1.5}}), "cannot convert float64 to int32"),
            (json!({"spec": {"paused": 1}}), "unrecognized type: bool"),
            (json!({"spec": 1}), "cannot restore struct from: int64"),
            (json!({"metadata": {"labels": {"a": 1}}}), "cannot convert int64 to string"),
            (json!({"metadata": {"labels": {"a": true}}}), "unrecognized type: string"),
            (json!({"metadata": {"labels": []}}), "cannot restore map from slice"),
            (json!({"spec": {"template": {"spec": {"containers": {}}}}}), "cannot restore slice from map"),
        ] {
            assert_eq!(find_type_mismatch(node, &value).map(|one| one.conversion).unwrap_or_default(), expected, "{value}");
        }
    }

    #[test]
    fn schema_unions_are_type_checked() {
        let Some(node) = crate::definitions().node(SCHEMA) else { panic!("{SCHEMA}") };
        for (schema, path) in [
            (json!({"items": {"maxLength": 5}, "additionalProperties": true, "dependencies": {"a": ["b"]}}), None),
            (json!({"items": [{"maxLength": 5}], "additionalProperties": {"items": null}}), None),
            (json!({"items": {"items": {"maxLength": "5"}}}), Some("items.items.maxLength")),
            (json!({"items": [{"maxLength": "5"}]}), Some("items[0].maxLength")),
            (json!({"items": true}), Some("items")),
            (json!({"additionalProperties": "true"}), Some("additionalProperties")),
            (json!({"dependencies": {"a": [1]}}), Some("dependencies.a[0]")),
        ] {
            assert_eq!(find_type_mismatch(node, &schema).map(|one| one.path).as_deref(), path, "{schema}");
        }
    }

    #[test]
    fn mismatch_has_the_field_path() {
        let Some(node) = catalog().resource("", "v1", "pods").and_then(|r| r.schema()) else { panic!("pods") };
        for (spec, path) in [
            (json!({"containers": [{"args": [1]}], "nodeSelector": {"a": 1}}), "spec.containers[0].args[0]"),
            (json!({"containers": [{"args": []}], "nodeSelector": {"a": 1}}), "spec.nodeSelector.a"),
        ] {
            assert_eq!(find_type_mismatch(node, &json!({"spec": spec})).map(|one| one.path).as_deref(), Some(path));
        }
    }
}
