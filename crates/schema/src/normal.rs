//! The one way to write what an object says, which is how it comes back from any client in Go: amounts and times in their canonical form, maps by their keys, no zeros where
//! leaving the field out says the same, and zeros where the field cannot be left out ([`Written`]). Without it, equal objects would differ: a
//! write would look like a change, and one of what is immutable be refused.

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD};
use serde_json::{Map, Value};
use tricorn_meta::{GroupVersionKind, Quantity, Timestamp};

use crate::node::{Kind, Node, Written};
use crate::{Resource, catalog};

/// Brings an object into its normal form. Doing it again changes nothing.
pub fn normalize(node: Node<'_>, value: &mut Value) {
    match value {
        Value::Object(map) if node.kind() == Kind::Object => object(node, map),
        Value::Array(list) => {
            if let Some(of) = node.items() {
                list.iter_mut().for_each(|item| part(of, item));
            }
        }
        Value::String(_) | Value::Number(_) if node.kind() == Kind::Quantity => {
            if let Some(quantity) = quantity_of(value) {
                *value = quantity.to_string().into();
            }
        }
        // Clients in Rust read less than Go does.
        Value::String(text) if node.format() == Some("byte") && !is_plain_base64(text) => {
            if let Some(bytes) = bytes_of(text) {
                *text = STANDARD.encode(bytes);
            }
        }
        // One that Go cannot read would spoil every list that it is in.
        Value::String(text) if node.format() == Some("date-time") => {
            let is_micro = node.type_name().is_some_and(|name| name.ends_with(".MicroTime"));
            if (is_micro || !Timestamp::is_plain(text))
                && let Some(time) = Timestamp::parse(text)
            {
                *text = if is_micro { time.rfc3339_micro() } else { time.rfc3339() };
            }
        }
        _ => {}
    }
}

/// The same by the kind that the object says it is of. One of a custom kind stays as it is.
pub fn normalize_builtin(object: &mut Value) {
    if let Some(node) = catalog().kind(&GroupVersionKind::of(object)).and_then(Resource::schema) {
        normalize(node, object);
    }
}

/// The normal form of an object of a custom kind, which Go holds without types: a whole number has no fraction, however it was sent.
pub fn normalize_custom(value: &mut Value) {
    match value {
        Value::Object(map) => map.values_mut().for_each(normalize_custom),
        Value::Array(list) => list.iter_mut().for_each(normalize_custom),
        Value::Number(number) if number.is_f64() => {
            // Rust prints such a number with all of its digits, and with no point where it has no fraction.
            if let Some(whole) = number.as_f64().and_then(|number| number.to_string().parse::<i64>().ok()) {
                *value = whole.into();
            }
        }
        _ => {}
    }
}

/// Takes what says nothing out of the metadata of an object of a custom kind, which has the type of everybody's, and writes its managers' times
/// as Go does. So an empty list of managed fields resets nothing here, though it does in a built-in kind.
pub fn normalize_metadata(object: &mut Value) {
    let node = crate::definitions().node("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
    let (Some(node), Some(metadata)) = (node, object.get_mut("metadata").and_then(Value::as_object_mut)) else { return };
    metadata.retain(|key, value| node.field(key).is_none_or(|of| !says_nothing(of, value)));
    if let (Some(of), Some(managers)) = (node.field("managedFields"), metadata.get_mut("managedFields")) {
        normalize(of, managers);
    }
}

/// An amount as Go reads it, which may have spaces around it.
pub(crate) fn quantity_of(value: &Value) -> Option<Quantity> {
    Quantity::from_json(value).or_else(|| value.as_str()?.trim_matches(' ').parse().ok())
}

/// Base64 as Go reads it: in lines, as the program `base64` writes it, and whatever the spare bits at its end are.
pub(crate) fn bytes_of(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    LENIENT.decode(text.replace(['\n', '\r'], "")).ok()
}

/// Whether it has neither.
fn is_plain_base64(text: &str) -> bool {
    !text.contains(['\n', '\r']) && STANDARD.decode(&text.as_bytes()[text.len().saturating_sub(4)..]).is_ok()
}

/// An item of a list or a value of a map, which cannot be nothing.
fn part(node: Node<'_>, value: &mut Value) {
    if value.is_null() { *value = zero(node) } else { normalize(node, value) }
}

fn object(node: Node<'_>, map: &mut Map<String, Value>) {
    if node.preserve_unknown() {
        return;
    }
    if let Some(of) = node.additional() {
        if !map.keys().is_sorted() {
            map.sort_keys();
        }
        return map.values_mut().for_each(|value| part(of, value));
    }
    map.retain(|key, value| {
        let Some(of) = node.field(key) else { return true };
        normalize(of, value);
        if is_resource_list(node, of) {
            value.as_object_mut().into_iter().flat_map(Map::values_mut).for_each(whole_thousandths);
        }
        !says_nothing(of, value)
    });
    for (name, of) in node.always() {
        if !map.contains_key(name) {
            map.insert(name.to_owned(), zero(of));
        }
    }
}

/// Whether a field is as good as not there. An empty structure may say something: `emptyDir: {}`.
fn says_nothing(node: Node<'_>, value: &Value) -> bool {
    match (value, node.written()) {
        (Value::Null, _) => node.kind() != Kind::Any,
        (Value::Array(list), Written::Nonzero | Written::OrNull) => list.is_empty(),
        (Value::Object(map), Written::Nonzero | Written::OrNull) => map.is_empty() && node.additional().is_some(),
        (scalar, Written::Nonzero) => *scalar == "" || *scalar == 0 || *scalar == false,
        _ => false,
    }
}

fn is_resource_list(owner: Node<'_>, field: Node<'_>) -> bool {
    field.additional().is_some_and(|of| of.kind() == Kind::Quantity)
        && owner.type_name().is_some_and(|name| name.starts_with("io.k8s.api.core."))
}

/// Resources are counted in thousandths at the least: whatever is smaller is rounded up.
fn whole_thousandths(amount: &mut Value) {
    let Some(asked) = Quantity::from_json(amount) else { return };
    let rounded = Quantity::from_milli(asked.milli_value());
    if rounded > asked {
        *amount = rounded.to_string().into();
    }
}

/// The zero of a type.
pub(crate) fn zero(node: Node<'_>) -> Value {
    match node.kind() {
        Kind::Object => node.always().map(|(name, of)| (name, zero(of))).collect(),
        Kind::Array => Value::Array(Vec::new()),
        Kind::String if node.format() != Some("date-time") => "".into(),
        Kind::Integer | Kind::Number | Kind::IntOrString => 0.into(),
        Kind::Boolean => false.into(),
        Kind::Quantity => "0".into(),
        Kind::String | Kind::Any => Value::Null,
    }
}

/// What is there before anybody has said anything, and is nobody's: the zero of a type, with the lists that upstream has a null for.
pub fn blank(node: Node<'_>) -> Value {
    if node.kind() != Kind::Object {
        return zero(node);
    }
    let is_there = |of: &Node<'_>| of.written() == Written::Always || (of.written() == Written::OrNull && of.kind() == Kind::Array);
    node.field_names().filter_map(|name| Some((name, blank(node.field(name).filter(is_there)?)))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::prune;
    use proptest::prelude::*;
    use serde_json::json;

    fn pod() -> Node<'static> {
        catalog().resource("", "v1", "pods").and_then(Resource::schema).unwrap()
    }

    #[test]
    fn whole_numbers_of_custom_kinds_have_no_fraction() {
        let mut value = json!({"a": [1.0, -2e3, 1.5, 1e30], "b": {"c": 7}});
        normalize_custom(&mut value);
        assert_eq!(value, json!({"a": [1, -2000, 1.5, 1e30], "b": {"c": 7}}));
    }

    #[test]
    fn metadata_of_custom_kinds_have_no_empties() {
        let mut value =
            json!({"metadata": {"name": "a", "generateName": "", "labels": {}, "finalizers": [], "managedFields": []}, "spec": {}});
        normalize_metadata(&mut value);
        assert_eq!(value, json!({"metadata": {"name": "a"}, "spec": {}}));
    }

    #[test]
    fn times_are_written_as_go_reads_them() {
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
    fn amounts_are_canonical_and_empties_go() {
        let mut value = json!({"metadata": {"name": "p", "labels": {}, "finalizers": []}, "spec": {"nodeSelector": {}, "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "args": [], "resources": {"limits": {"cpu": 1, "memory": "1024Mi"}, "requests": {"cpu": "0.5"}}}]}});
        normalize(pod(), &mut value);
        assert_eq!(
            value,
            json!({"metadata": {"name": "p"}, "spec": {"volumes": [{"name": "v", "emptyDir": {}}],
                "containers": [{"name": "c", "resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}}]}, "status": {}})
        );
    }

    /// Charts write such zeros, and Go's clients leave them out when they write the pod back.
    #[test]
    fn a_zero_stays_where_it_says_something_and_comes_where_it_must_be() {
        let container = json!({"name": "c", "tty": false, "workingDir": "", "ports": [{"hostPort": 0}], "args": [null]});
        let spec = json!({"hostNetwork": false, "hostUsers": false, "priority": 0, "nodeSelector": {"a": null}, "containers": [container]});
        let mut value = json!({"spec": spec});
        prune(pod(), &mut value);
        normalize(pod(), &mut value);
        let container = json!({"name": "c", "ports": [{"containerPort": 0}], "args": [""], "resources": {}});
        let spec = json!({"hostUsers": false, "priority": 0, "nodeSelector": {"a": ""}, "containers": [container]});
        assert_eq!(value, json!({"metadata": {}, "spec": spec, "status": {}}));
        assert_eq!(blank(pod()), json!({"metadata": {}, "spec": {"containers": []}, "status": {}}));
    }

    proptest! {
        #[test]
        fn pruning_and_normalizing_settle(cpu in "[0-9]{1,4}(\\.[0-9]{1,3})?(m|k|Mi|)", extra in "[a-z]{1,8}", empty in any::<bool>()) {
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
