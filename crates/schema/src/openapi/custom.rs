//! Publishes CRD schemas. OpenAPI v3 can express all of them, but v2 cannot. kubectl validates a `List` against v2 on the client, so the v2
//! schema drops every constraint that would reject a valid object.

use serde_json::{Map, Value, json};

use super::paths::OpenApiVersion;
use super::{gvk_extension, list_of, rewrite};
use crate::Resource;
use crate::custom::visit_schemas;

pub(super) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
/// A built-in kind whose `apiVersion`, `kind` and `metadata` have the standard descriptions.
const STANDARD_KIND: &str = "io.k8s.api.core.v1.Pod";
const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";

/// One version of a custom resource.
#[derive(Clone, Copy)]
pub struct CustomResourceVersion<'a> {
    /// The resource's names.
    pub resource: &'a Resource,
    /// The kind of its lists.
    pub list_kind: &'a str,
    /// Its entry in the CRD's `spec.versions`.
    pub version: &'a Value,
}

impl CustomResourceVersion<'_> {
    /// Adds the type of its objects and that of their lists. `builtin` holds the built-in definitions.
    pub(super) fn add(self, types: &mut Map<String, Value>, builtin: &Map<String, Value>, openapi: OpenApiVersion) {
        let mut list = rewrite(&list_of(self.resource, self.list_kind), openapi);
        let mut object = published(self.version["schema"]["openAPIV3Schema"].clone(), builtin, openapi);
        object["x-kubernetes-group-version-kind"] = gvk_extension(self.resource, &self.resource.kind);
        let selectable = self.version["selectableFields"].as_array().into_iter().flatten().filter_map(|one| one["jsonPath"].as_str());
        let selectable: Value = selectable.map(|path| json!({"fieldPath": path.trim_start_matches('.')})).collect();
        if selectable.get(0).is_some() {
            list["x-kubernetes-selectable-fields"] = selectable.clone();
            object["x-kubernetes-selectable-fields"] = selectable;
        }
        types.insert(self.resource.definition.clone(), object);
        types.entry(format!("{}List", self.resource.definition)).or_insert(list);
    }
}

fn published(mut schema: Value, builtin: &Map<String, Value>, openapi: OpenApiVersion) -> Value {
    let has_fields = |schema: &Value| openapi == OpenApiVersion::V3 || schema[PRESERVE_UNKNOWN] != true;
    if !schema.is_object() || !has_fields(&schema) {
        return json!({"type": "object"});
    }
    if openapi == OpenApiVersion::V2 {
        visit_schemas(&mut schema, &require_no_nulls);
    }
    visit_schemas(&mut schema, &|schema: &mut Value| {
        remove(schema, &["example", "externalDocs"]);
        match openapi {
            OpenApiVersion::V2 => downgrade_to_v2(schema),
            OpenApiVersion::V3 => spell_out_int_or_string(schema),
        }
        if schema["x-kubernetes-embedded-resource"] == true && has_fields(schema) {
            add_type_and_object_meta(schema, builtin, openapi);
            let mut required = schema["required"].as_array().cloned().unwrap_or_default();
            required.retain(|field| field != "kind" && field != "apiVersion");
            schema["required"] = required.into_iter().chain(["kind", "apiVersion"].map(Value::from)).collect();
        }
    });
    add_type_and_object_meta(&mut schema, builtin, openapi);
    schema
}

fn add_type_and_object_meta(schema: &mut Value, builtin: &Map<String, Value>, openapi: OpenApiVersion) {
    let description = |field: &str| builtin.get(STANDARD_KIND).and_then(|kind| kind["properties"][field]["description"].as_str());
    let fields = &mut schema["properties"];
    for field in ["apiVersion", "kind"] {
        fields[field] = json!({"description": description(field).unwrap_or_default(), "type": "string"});
    }
    fields["metadata"] = rewrite(&json!({"description": description("metadata").unwrap_or_default(), "$ref": OBJECT_META}), openapi);
}

/// Removes nullable fields from `required`, because kubectl treats a null field as missing.
fn require_no_nulls(schema: &mut Value) {
    let Some(required) = schema["required"].as_array() else { return };
    let of = |field: &str| schema["properties"].get(field).unwrap_or(&schema["additionalProperties"]);
    let left: Vec<_> = required.iter().filter_map(Value::as_str).filter(|field| of(field)["nullable"] != true).collect();
    if left.is_empty() { remove(schema, &["required"]) } else { schema["required"] = left.into() }
}

fn downgrade_to_v2(schema: &mut Value) {
    if schema["nullable"] == true
        || (schema[PRESERVE_UNKNOWN] == true && matches!(schema["type"].as_str(), None | Some("object" | "array")))
    {
        remove(schema, &["type", "items", "properties"]);
    }
    remove(schema, &["allOf", "anyOf", "oneOf", "not", "nullable", "default"]);
}

/// Adds an `anyOf` for clients that do not know `x-kubernetes-int-or-string`.
fn spell_out_int_or_string(schema: &mut Value) {
    if schema["x-kubernetes-int-or-string"] != true {
        return;
    }
    let both = json!([{"type": "integer"}, {"type": "string"}]);
    if schema["anyOf"] == both || schema["allOf"][0]["anyOf"] == both {
        return;
    }
    if schema["anyOf"].is_null() {
        schema["anyOf"] = both;
    } else {
        schema["allOf"] = [json!({"anyOf": both})].into_iter().chain(schema["allOf"].as_array().cloned().unwrap_or_default()).collect();
    }
}

fn remove(schema: &mut Value, keys: &[&str]) {
    if let Some(schema) = schema.as_object_mut() {
        schema.retain(|key, _| !keys.contains(&key.as_str()));
    }
}
