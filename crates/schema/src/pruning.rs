//! Prunes unknown fields and nulls from objects.

use serde_json::{Map, Value};

use crate::lazy_path::LazyPath;
use crate::node::{Presence, SchemaNode, ValueType};

/// Removes unknown fields and nulls. Returns the paths of the unknown fields.
pub fn prune(node: SchemaNode<'_>, value: &mut Value) -> Vec<String> {
    let mut unknown = UnknownFields::default();
    prune_at(node, value, &LazyPath::Root, &mut unknown);
    unknown.paths
}

/// Removes unknown fields but keeps nulls, for callers that reject them.
pub fn prune_unknown(node: SchemaNode<'_>, value: &mut Value) {
    prune_at(node, value, &LazyPath::Root, &mut UnknownFields { keeps_nulls: true, ..UnknownFields::default() });
}

/// Paths stop being recorded after this many bytes, because every path below a long key is long.
const MAX_REPORT_BYTES: usize = 1 << 20;

/// Paths of fields that the type does not have.
#[derive(Default)]
struct UnknownFields {
    paths: Vec<String>,
    bytes: usize,
    keeps_nulls: bool,
}

impl UnknownFields {
    fn record(&mut self, location: &LazyPath<'_>, key: &str) {
        if self.bytes < MAX_REPORT_BYTES {
            let path = LazyPath::Key(location, key).path();
            self.bytes += path.len();
            self.paths.push(path);
        }
    }
}

fn prune_at(node: SchemaNode<'_>, value: &mut Value, location: &LazyPath<'_>, unknown: &mut UnknownFields) {
    match value {
        Value::Object(map) if node.kind() == ValueType::Object => {
            prune_object(node, map, location, unknown);
        }
        Value::Array(items) if node.items().is_some() || !node.preserve_unknown() => {
            for (index, item) in items.iter_mut().enumerate() {
                let location = &LazyPath::Index(location, index);
                match node.items() {
                    Some(of) => prune_at(of, item, location, unknown),
                    None => prune_all_fields(item, location, unknown),
                }
            }
        }
        _ if !node.preserve_unknown() => prune_all_fields(value, location, unknown),
        _ => {}
    }
}

/// Empties an object in a place where the schema expects another type: all its fields are unknown. Validation rejects the type later.
fn prune_all_fields(value: &mut Value, location: &LazyPath<'_>, unknown: &mut UnknownFields) {
    if let Value::Object(map) = value {
        std::mem::take(map).keys().for_each(|key| unknown.record(location, key));
    }
}

fn prune_object(node: SchemaNode<'_>, map: &mut Map<String, Value>, location: &LazyPath<'_>, unknown: &mut UnknownFields) {
    let keeps = node.preserve_unknown();
    map.retain(|key, value| {
        let Some((inner, of)) = location.enter(node, key) else {
            if !keeps {
                unknown.record(location, key);
            }
            return keeps;
        };
        // Null is valid for built-in types that hold any JSON. In a map with a default, it stays until defaulting replaces it.
        let may_be_null = || of.nullable() || (of.kind() == ValueType::Any && of.type_name().is_some());
        if value.is_null()
            && !unknown.keeps_nulls
            && !may_be_null()
            && node.additional_properties().is_none_or(|of| of.default_value().is_none())
        {
            // A map in a built-in type keeps the key: `name:` in YAML decodes to an empty string.
            *value = crate::normalization::zero(of);
            return node.presence() != Presence::Set && node.additional_properties().is_some();
        }
        prune_at(of, value, &inner, unknown);
        true
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::catalog;
    use serde_json::json;

    fn deployment() -> SchemaNode<'static> {
        let found = catalog().resource("apps", "v1", "deployments").and_then(|r| r.schema());
        let Some(node) = found else { panic!("deployments") };
        node
    }

    #[test]
    fn custom_resource_nulls_stay_if_nullable_or_defaulted() {
        let (any, map) =
            (json!({"x-kubernetes-preserve-unknown-fields": true}), |of| json!({"type": "object", "additionalProperties": of}));
        let fields = json!({"any": any, "deep": any, "may": {"type": "string", "nullable": true},
            "map": map(json!({"type": "string"})), "filled": map(json!({"type": "string", "default": "a"}))});
        let definitions = crate::Definitions::from_schema("K", &json!({"type": "object", "properties": fields}));
        let mut value = json!({"any": null, "deep": {"a": null}, "may": null, "map": {"a": null}, "filled": {"a": null}});
        definitions.node("K").into_iter().for_each(|node| drop(prune(node, &mut value)));
        assert_eq!(value, json!({"deep": {"a": null}, "may": null, "map": {}, "filled": {"a": null}}));
    }

    #[test]
    fn fields_inside_a_value_of_the_wrong_type_are_unknown() {
        let fields = json!({"n": {"type": "integer"}, "l": {"type": "string"}, "any": {"x-kubernetes-preserve-unknown-fields": true}});
        let definitions = crate::Definitions::from_schema("K", &json!({"type": "object", "properties": fields}));
        let mut value = json!({"n": {"a": 1}, "l": [1, {"b": 1}], "any": [{"c": 1}]});
        assert_eq!(definitions.node("K").map(|node| prune(node, &mut value)).unwrap_or_default(), ["n.a", "l[1].b"]);
        assert_eq!(value, json!({"n": {}, "l": [1, {}], "any": [{"c": 1}]}));
    }

    #[test]
    fn unknown_fields_are_reported_and_removed() {
        let mut d = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 1, "foo": 1, "paused": null,
            "template": {"metadata": {"labels": {"any": "label"}, "creationTimestamp": null}, "spec": {"containers": [{"name": "c", "imagee": "x"}]}}}});
        assert_eq!(prune(deployment(), &mut d), ["spec.foo", "spec.template.spec.containers[0].imagee"]);
        let kept = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 1,
            "template": {"metadata": {"labels": {"any": "label"}}, "spec": {"containers": [{"name": "c"}]}}}});
        assert_eq!(d, kept);
        assert!(prune(deployment(), &mut d).is_empty());
        assert_eq!(d, kept);
    }
}
