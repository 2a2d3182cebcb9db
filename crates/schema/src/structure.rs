//! What a value has that its type does not: unknown fields, and nulls.

use serde_json::{Map, Value};

use crate::node::{Kind, Node, Written};
use crate::trail::Trail;

/// Takes away what the type does not have, and nulls, which say nothing; gives the paths of the unknown fields.
pub fn prune(node: Node<'_>, value: &mut Value) -> Vec<String> {
    let mut unknown = Unknown::default();
    prune_at(node, value, &Trail::Root, &mut unknown);
    unknown.paths
}

/// The same, but nulls stay, for whoever refuses them.
pub fn prune_unknown(node: Node<'_>, value: &mut Value) {
    prune_at(node, value, &Trail::Root, &mut Unknown { keeps_nulls: true, ..Unknown::default() });
}

/// Bytes of paths after which no more are told: below a long name each is long.
const MAX_TOLD_BYTES: usize = 1 << 20;

/// Paths of fields that the type does not have.
#[derive(Default)]
struct Unknown {
    paths: Vec<String>,
    bytes: usize,
    keeps_nulls: bool,
}

impl Unknown {
    fn tell(&mut self, trail: &Trail<'_>, key: &str) {
        if self.bytes < MAX_TOLD_BYTES {
            let path = Trail::Key(trail, key).path();
            self.bytes += path.len();
            self.paths.push(path);
        }
    }
}

fn prune_at(node: Node<'_>, value: &mut Value, trail: &Trail<'_>, unknown: &mut Unknown) {
    match value {
        Value::Object(map) if node.kind() == Kind::Object => {
            prune_object(node, map, trail, unknown);
        }
        Value::Array(items) if node.items().is_some() || !node.preserve_unknown() => {
            for (index, item) in items.iter_mut().enumerate() {
                let trail = &Trail::Index(trail, index);
                match node.items() {
                    Some(of) => prune_at(of, item, trail, unknown),
                    None => empty(item, trail, unknown),
                }
            }
        }
        _ if !node.preserve_unknown() => empty(value, trail, unknown),
        _ => {}
    }
}

/// Of an object where none belongs no field is known. What is left is for somebody else to refuse.
fn empty(value: &mut Value, trail: &Trail<'_>, unknown: &mut Unknown) {
    if let Value::Object(map) = value {
        std::mem::take(map).keys().for_each(|key| unknown.tell(trail, key));
    }
}

fn prune_object(node: Node<'_>, map: &mut Map<String, Value>, trail: &Trail<'_>, unknown: &mut Unknown) {
    let keeps = node.preserve_unknown();
    map.retain(|key, value| {
        let Some((inner, of)) = trail.enter(node, key) else {
            if !keeps {
                unknown.tell(trail, key);
            }
            return keeps;
        };
        // Null is a value of the built-in types that hold any JSON; in a map it is where a default is still to go.
        let may_be_null = || of.nullable() || (of.kind() == Kind::Any && of.type_name().is_some());
        if value.is_null() && !unknown.keeps_nulls && !may_be_null() && node.additional().is_none_or(|of| of.default_value().is_none()) {
            // A map of a built-in type keeps the key: `name:` in YAML is an empty text to it.
            *value = crate::normal::zero(of);
            return node.written() != Written::Set && node.additional().is_some();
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

    fn deployment() -> Node<'static> {
        let found = catalog().resource("apps", "v1", "deployments").and_then(|r| r.schema());
        let Some(node) = found else { panic!("deployments") };
        node
    }

    #[test]
    fn a_null_of_a_custom_kind_stays_where_it_may_be_or_has_a_default_to_come() {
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
    fn nothing_is_known_inside_of_a_value_of_the_wrong_type() {
        let fields = json!({"n": {"type": "integer"}, "l": {"type": "string"}, "any": {"x-kubernetes-preserve-unknown-fields": true}});
        let definitions = crate::Definitions::from_schema("K", &json!({"type": "object", "properties": fields}));
        let mut value = json!({"n": {"a": 1}, "l": [1, {"b": 1}], "any": [{"c": 1}]});
        assert_eq!(definitions.node("K").map(|node| prune(node, &mut value)).unwrap_or_default(), ["n.a", "l[1].b"]);
        assert_eq!(value, json!({"n": {}, "l": [1, {}], "any": [{"c": 1}]}));
    }

    #[test]
    fn unknown_fields_are_named_and_go() {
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
