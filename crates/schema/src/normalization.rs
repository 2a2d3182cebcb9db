//! Normalizes objects to the form that they have after a round trip through a Go client: canonical quantities and times, sorted maps, zero
//! values dropped from `omitempty` fields and added to fields that are always serialized.
//!
//! Without this, equal objects would differ. A no-op write would look like a change, and be rejected for immutable fields.

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD};
use serde_json::{Map, Value};
use tricorn_meta::{GroupVersionKind, Quantity, Timestamp};

use crate::node::{Presence, SchemaNode, ValueType};
use crate::{Resource, catalog};

/// Normalizes an object. Idempotent.
pub fn normalize(node: SchemaNode<'_>, value: &mut Value) {
    match value {
        Value::Object(map) if node.kind() == ValueType::Object => normalize_object(node, map),
        Value::Array(list) => {
            if let Some(of) = node.items() {
                list.iter_mut().for_each(|item| normalize_element(of, item));
            }
        }
        Value::String(_) | Value::Number(_) if node.kind() == ValueType::Quantity => {
            if let Some(quantity) = parse_quantity(value) {
                *value = quantity.to_string().into();
            }
        }
        // Rust clients are stricter about base64 than Go.
        Value::String(text) if node.format() == Some("byte") && !is_canonical_base64(text) => {
            if let Some(bytes) = decode_base64(text) {
                *text = STANDARD.encode(bytes);
            }
        }
        // A time that Go cannot parse would break every list that contains the object.
        Value::String(text) if node.format() == Some("date-time") => {
            let is_micro = node.type_name().is_some_and(|name| name.ends_with(".MicroTime"));
            if (is_micro || !Timestamp::is_canonical(text))
                && let Some(time) = Timestamp::parse(text)
            {
                *text = if is_micro { time.rfc3339_micro() } else { time.rfc3339() };
            }
        }
        _ => {}
    }
}

/// Normalizes an object according to its `apiVersion` and `kind`. Custom resources are left unchanged.
pub fn normalize_builtin(object: &mut Value) {
    if let Some(node) = catalog().kind(&GroupVersionKind::of(object)).and_then(Resource::schema) {
        normalize(node, object);
    }
}

/// Normalizes a custom resource, which Go holds unstructured: a float without a fractional part becomes an integer.
pub fn normalize_custom(value: &mut Value) {
    match value {
        Value::Object(map) => map.values_mut().for_each(normalize_custom),
        Value::Array(list) => list.iter_mut().for_each(normalize_custom),
        Value::Number(number) if number.is_f64() => {
            // Rust formats a float with all its digits, and without a decimal point if it is integral.
            if let Some(whole) = number.as_f64().and_then(|number| number.to_string().parse::<i64>().ok()) {
                *value = whole.into();
            }
        }
        _ => {}
    }
}

/// Normalizes the metadata of a custom resource, which is a typed ObjectMeta: drops empty fields and canonicalizes the times of managed
/// fields. So an empty `managedFields` list resets nothing here, unlike in a built-in kind.
pub fn normalize_metadata(object: &mut Value) {
    let node = crate::definitions().node("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
    let (Some(node), Some(metadata)) = (node, object.get_mut("metadata").and_then(Value::as_object_mut)) else { return };
    metadata.retain(|key, value| node.field(key).is_none_or(|of| !is_omitted(of, value)));
    if let (Some(of), Some(managers)) = (node.field("managedFields"), metadata.get_mut("managedFields")) {
        normalize(of, managers);
    }
}

/// Parses a quantity like Go, which allows surrounding spaces.
pub(crate) fn parse_quantity(value: &Value) -> Option<Quantity> {
    Quantity::from_json(value).or_else(|| value.as_str()?.trim_matches(' ').parse().ok())
}

/// Decodes base64 like Go, which ignores line breaks and non-zero trailing bits.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    LENIENT.decode(text.replace(['\n', '\r'], "")).ok()
}

/// Whether `text` has no line breaks and no trailing bits.
fn is_canonical_base64(text: &str) -> bool {
    !text.contains(['\n', '\r']) && STANDARD.decode(&text.as_bytes()[text.len().saturating_sub(4)..]).is_ok()
}

/// Normalizes a list item or map value. Null becomes the zero value.
fn normalize_element(node: SchemaNode<'_>, value: &mut Value) {
    if value.is_null() { *value = zero(node) } else { normalize(node, value) }
}

fn normalize_object(node: SchemaNode<'_>, map: &mut Map<String, Value>) {
    if node.preserve_unknown() {
        return;
    }
    if let Some(of) = node.additional_properties() {
        if !map.keys().is_sorted() {
            map.sort_keys();
        }
        return map.values_mut().for_each(|value| normalize_element(of, value));
    }
    map.retain(|key, value| {
        let Some(of) = node.field(key) else { return true };
        normalize(of, value);
        if is_resource_list(node, of) {
            value.as_object_mut().into_iter().flat_map(Map::values_mut).for_each(round_up_to_milli);
        }
        !is_omitted(of, value)
    });
    for (name, of) in node.always_present_fields() {
        if !map.contains_key(name) {
            map.insert(name.to_owned(), zero(of));
        }
    }
}

/// Whether Go would omit this field. An empty struct is kept, because it can be meaningful: `emptyDir: {}`.
fn is_omitted(node: SchemaNode<'_>, value: &Value) -> bool {
    match (value, node.presence()) {
        (Value::Null, _) => node.kind() != ValueType::Any,
        (Value::Array(list), Presence::OmitEmpty | Presence::NullIfEmpty) => list.is_empty(),
        (Value::Object(map), Presence::OmitEmpty | Presence::NullIfEmpty) => map.is_empty() && node.additional_properties().is_some(),
        (scalar, Presence::OmitEmpty) => *scalar == "" || *scalar == 0 || *scalar == false,
        _ => false,
    }
}

fn is_resource_list(owner: SchemaNode<'_>, field: SchemaNode<'_>) -> bool {
    field.additional_properties().is_some_and(|of| of.kind() == ValueType::Quantity)
        && owner.type_name().is_some_and(|name| name.starts_with("io.k8s.api.core."))
}

/// Rounds a resource quantity up to milli precision.
fn round_up_to_milli(amount: &mut Value) {
    let Some(quantity) = Quantity::from_json(amount) else { return };
    let rounded = Quantity::from_milli(quantity.milli_value());
    if rounded > quantity {
        *amount = rounded.to_string().into();
    }
}

/// The zero value of a type.
pub(crate) fn zero(node: SchemaNode<'_>) -> Value {
    match node.kind() {
        ValueType::Object => node.always_present_fields().map(|(name, of)| (name, zero(of))).collect(),
        ValueType::Array => Value::Array(Vec::new()),
        ValueType::String if node.format() != Some("date-time") => "".into(),
        ValueType::Integer | ValueType::Number | ValueType::IntOrString => 0.into(),
        ValueType::Boolean => false.into(),
        ValueType::Quantity => "0".into(),
        ValueType::String | ValueType::Any => Value::Null,
    }
}

/// The empty object of a type, whose fields no manager owns: its zero value, plus the lists that upstream serializes as null.
pub fn zero_object(node: SchemaNode<'_>) -> Value {
    if node.kind() != ValueType::Object {
        return zero(node);
    }
    let is_there = |of: &SchemaNode<'_>| {
        of.presence() == Presence::Always || (of.presence() == Presence::NullIfEmpty && of.kind() == ValueType::Array)
    };
    node.field_names().filter_map(|name| Some((name, zero_object(node.field(name).filter(is_there)?)))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::prune;
    use proptest::prelude::*;
    use serde_json::json;

    fn pod() -> SchemaNode<'static> {
        catalog().resource("", "v1", "pods").and_then(Resource::schema).unwrap()
    }

    #[test]
    fn integral_floats_in_custom_resources_become_integers() {
        let mut value = json!({"a": [1.0, -2e3, 1.5, 1e30], "b": {"c": 7}});
        normalize_custom(&mut value);
        assert_eq!(value, json!({"a": [1, -2000, 1.5, 1e30], "b": {"c": 7}}));
    }

    #[test]
    fn empty_metadata_fields_of_custom_resources_are_dropped() {
        let mut value =
            json!({"metadata": {"name": "a", "generateName": "", "labels": {}, "finalizers": [], "managedFields": []}, "spec": {}});
        normalize_metadata(&mut value);
        assert_eq!(value, json!({"metadata": {"name": "a"}, "spec": {}}));
    }

    #[test]
    fn times_are_canonicalized() {
        for sent in ["2026-01-02T03:04:05Z", "2026-01-02 04:04:05+01:00", "2026-01-02t03:04:05.0000001z"] {
            let mut event = json!({"apiVersion": "v1", "kind": "Event", "eventTime": sent, "lastTimestamp": sent});
            normalize_builtin(&mut event);
            assert_eq!([&event["eventTime"], &event["lastTimestamp"]], ["2026-01-02T03:04:05.000000Z", "2026-01-02T03:04:05Z"], "{sent}");
            let mut custom = json!({"metadata": {"managedFields": [{"time": sent}, {}]}});
            normalize_metadata(&mut custom);
            assert_eq!(custom["metadata"]["managedFields"], json!([{"time": "2026-01-02T03:04:05Z"}, {}]), "{sent}");
        }
    }

    #[test]
    fn quantities_are_canonicalized_and_empty_fields_dropped() {
        let mut value = json!({"metadata": {"name": "p", "labels": {}, "finalizers": []}, "spec": {"nodeSelector": {}, "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "args": [], "resources": {"limits": {"cpu": 1, "memory": "1024Mi"}, "requests": {"cpu": "0.5"}}}]}});
        normalize(pod(), &mut value);
        assert_eq!(
            value,
            json!({"metadata": {"name": "p"}, "spec": {"volumes": [{"name": "v", "emptyDir": {}}],
                "containers": [{"name": "c", "resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}}]}, "status": {}})
        );
    }

    /// Helm charts send such zeros, and Go clients omit them when they write the pod back.
    #[test]
    fn zero_values_follow_go_serialization() {
        let container = json!({"name": "c", "tty": false, "workingDir": "", "ports": [{"hostPort": 0}], "args": [null]});
        let spec = json!({"hostNetwork": false, "hostUsers": false, "priority": 0, "nodeSelector": {"a": null}, "containers": [container]});
        let mut value = json!({"spec": spec});
        prune(pod(), &mut value);
        normalize(pod(), &mut value);
        let container = json!({"name": "c", "ports": [{"containerPort": 0}], "args": [""], "resources": {}});
        let spec = json!({"hostUsers": false, "priority": 0, "nodeSelector": {"a": ""}, "containers": [container]});
        assert_eq!(value, json!({"metadata": {}, "spec": spec, "status": {}}));
        assert_eq!(zero_object(pod()), json!({"metadata": {}, "spec": {"containers": []}, "status": {}}));
    }

    proptest! {
        #[test]
        fn pruning_and_normalizing_are_idempotent(cpu in "[0-9]{1,4}(\\.[0-9]{1,3})?(m|k|Mi|)", extra in "[a-z]{1,8}", empty in any::<bool>()) {
            let mut value = json!({"metadata": {"labels": if empty { json!({}) } else { json!({"a": "b"}) }}, "spec": {extra.as_str(): 1, "nodeName": null, "containers": [{"name": "c", extra: {}, "resources": {"limits": {"cpu": cpu}}}]}});
            prune(pod(), &mut value);
            normalize(pod(), &mut value);
            let mut again = value.clone();
            prop_assert_eq!(prune(pod(), &mut again), Vec::<String>::new());
            normalize(pod(), &mut again);
            prop_assert_eq!(again, value);
        }
    }
}
