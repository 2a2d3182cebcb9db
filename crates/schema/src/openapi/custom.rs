//! The types of custom kinds. Version 3 can say all that their schemas do. Version 2 cannot, and kubectl checks a `List` by it before any server sees
//! that: so it says nothing where it would refuse what the server takes.

use serde_json::{Map, Value, json};

use super::paths::Dialect;
use super::{list_of, named_kind, rewrite};
use crate::Resource;
use crate::custom::each;

pub(super) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const OPEN: &str = "x-kubernetes-preserve-unknown-fields";

/// One version of a custom kind.
#[derive(Clone, Copy)]
pub struct Custom<'a> {
    /// Its names.
    pub resource: &'a Resource,
    /// The kind of its lists.
    pub list_kind: &'a str,
    /// Its entry among the `versions` of its definition.
    pub version: &'a Value,
}

impl Custom<'_> {
    /// Adds the type of its objects and that of their lists.
    pub(super) fn add(self, types: &mut Map<String, Value>, dialect: Dialect) {
        let mut list = rewrite(&list_of(self.resource, self.list_kind), dialect);
        let mut object = published(self.version["schema"]["openAPIV3Schema"].clone(), dialect);
        object["x-kubernetes-group-version-kind"] = named_kind(self.resource, &self.resource.kind);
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

fn published(mut schema: Value, dialect: Dialect) -> Value {
    let has_fields = |schema: &Value| dialect == Dialect::V3 || schema[OPEN] != true;
    if !schema.is_object() || !has_fields(&schema) {
        return json!({"type": "object"});
    }
    if dialect == Dialect::V2 {
        each(&mut schema, &require_no_nulls);
    }
    each(&mut schema, &|schema: &mut Value| {
        remove(schema, &["example", "externalDocs"]);
        match dialect {
            Dialect::V2 => loosen(schema),
            Dialect::V3 => spell_out_int_or_string(schema),
        }
        if schema["x-kubernetes-embedded-resource"] == true && has_fields(schema) {
            add_own_fields(schema, dialect);
            let mut required = schema["required"].as_array().cloned().unwrap_or_default();
            required.retain(|field| field != "kind" && field != "apiVersion");
            schema["required"] = required.into_iter().chain(["kind", "apiVersion"].map(Value::from)).collect();
        }
    });
    add_own_fields(&mut schema, dialect);
    schema
}

fn add_own_fields(schema: &mut Value, dialect: Dialect) {
    let fields = &mut schema["properties"];
    fields["apiVersion"] = json!({"description": "The group and version in which this object is written.", "type": "string"});
    fields["kind"] = json!({"description": "What this object is, in CamelCase. It never changes.", "type": "string"});
    fields["metadata"] = rewrite(&json!({"description": "Its name, labels and what else all objects have.", "$ref": OBJECT_META}), dialect);
}

/// To kubectl a field that is null is missing.
fn require_no_nulls(schema: &mut Value) {
    let Some(required) = schema["required"].as_array() else { return };
    let of = |field: &str| schema["properties"].get(field).unwrap_or(&schema["additionalProperties"]);
    let left: Vec<_> = required.iter().filter_map(Value::as_str).filter(|field| of(field)["nullable"] != true).collect();
    if left.is_empty() { remove(schema, &["required"]) } else { schema["required"] = left.into() }
}

fn loosen(schema: &mut Value) {
    if schema["nullable"] == true || (schema[OPEN] == true && matches!(schema["type"].as_str(), None | Some("object" | "array"))) {
        remove(schema, &["type", "items", "properties"]);
    }
    remove(schema, &["allOf", "anyOf", "oneOf", "not", "nullable", "default"]);
}

/// For readers that know none of Kubernetes' words.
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
