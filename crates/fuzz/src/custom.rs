//! The fuzz target for custom resources: a CRD schema, an object, and a server-side apply on it.

use std::sync::LazyLock;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tricorn_patch::{FieldSet, WriteContext, apply, reset_custom_fields};
use tricorn_schema::custom::{self, SchemaValidator};
use tricorn_schema::{Definitions, Resource, catalog, defaults, find_type_mismatch, kinds, prune};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "CustomResourceDefinition";

/// A schema, an object, and a configuration to be applied to it.
pub fn seeds() -> Result<Vec<Vec<u8>>> {
    let text = json!({"type": "string"});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "required": ["color"], "properties": {
        "color": {"type": "string", "enum": ["red", "blue"], "default": "blue", "pattern": "^[a-z]+$"},
        "count": {"type": "integer", "minimum": 0, "maximum": 100, "format": "int32"},
        "port": {"x-kubernetes-int-or-string": true},
        "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        "words": {"type": "object", "additionalProperties": text},
        "tags": {"type": "array", "items": text, "x-kubernetes-list-type": "set", "maxItems": 5},
        "parts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items": {
            "type": "object", "required": ["name"], "properties": {"name": text, "size": {"type": "number", "default": 7}}}},
    }}}});
    let spec = json!({
        "color": "red", "count": 5, "port": "http", "any": {"x": [1]}, "words": {"a": "b"}, "tags": ["a"], "parts": [{"name": "a"}]});
    let object = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "t"}, "spec": spec});
    let change = json!({"color": "blue", "tags": ["b"], "parts": [{"name": "b", "size": 1.5}], "words": {"c": "d"}});
    let applied = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "t"}, "spec": change});
    Ok(vec![serde_json::to_vec(&json!([schema, object, applied])).context("write a seed")?])
}

/// A validated CRD with this schema, or `None` if it is rejected.
fn defined(schema: &Value) -> Option<Value> {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let mut definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": KIND, "metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": [version]}});
    let node = catalog().resource(GROUP, "v1", "customresourcedefinitions").and_then(Resource::schema)?;
    prune(node, &mut definition);
    if find_type_mismatch(node, &definition).is_some() {
        return None;
    }
    defaults::apply_defaults(GROUP, KIND, &mut definition);
    kinds::prepare_for_create(GROUP, KIND, &mut definition);
    kinds::validate_create(GROUP, KIND, false, &definition).is_empty().then_some(definition)
}

/// Creates the CRD, then runs the object through the API server's steps in their order.
pub fn read(bytes: &[u8]) -> bool {
    let Ok([schema, mut object, applied]) = serde_json::from_slice::<[Value; 3]>(bytes) else { return false };
    let Some(mut definition) = defined(&schema) else { return false };
    let schema = definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"].take();
    let mut whole = schema.clone();
    custom::add_type_and_object_meta(&mut whole, &json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}));
    let types = Definitions::from_schema("Thing", &custom::close_objects(whole));
    let Some(node) = types.node("Thing").filter(|_| object.is_object()) else { return false };
    prune(node, &mut object);
    if find_type_mismatch(node, &object).is_some() {
        return false;
    }
    custom::apply_defaults(&schema, &mut object);
    let Ok(after) = apply(node, Some(&object), &applied, &writer(), true) else { return false };
    let mut errors = Vec::new();
    SchemaValidator::new(&schema).check_object(&after, Some(&object), &mut errors);
    errors.is_empty()
}

fn writer() -> WriteContext<'static> {
    static RESET: LazyLock<FieldSet> = LazyLock::new(|| reset_custom_fields("", true));
    WriteContext {
        manager: "fuzz",
        api_version: "example.com/v1",
        time: "2026-01-01T00:00:00Z",
        subresource: "",
        builtin: false,
        reset: &RESET,
    }
}
