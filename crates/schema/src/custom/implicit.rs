//! Makes the implicit parts of a CRD schema explicit, so that it can be used like the schema of a built-in kind.

use serde_json::{Value, json};

/// Calls `change` on a schema and all nested schemas, innermost first.
pub(crate) fn visit_schemas(schema: &mut Value, change: &impl Fn(&mut Value)) {
    if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        properties.values_mut().for_each(|property| visit_schemas(property, change));
    }
    for key in ["additionalProperties", "items"] {
        if let Some(inner) = schema.get_mut(key).filter(|inner| inner.is_object()) {
            visit_schemas(inner, change);
        }
    }
    change(schema);
}

/// Adds `apiVersion`, `kind` and the given `metadata` schema to the root and to each embedded resource.
pub fn add_type_and_object_meta(schema: &mut Value, metadata: &Value) {
    let write = |schema: &mut Value| {
        for (field, of) in [("apiVersion", json!({"type": "string"})), ("kind", json!({"type": "string"})), ("metadata", metadata.clone())]
        {
            schema["properties"][field] = of;
        }
    };
    visit_schemas(schema, &|schema: &mut Value| {
        if schema["x-kubernetes-embedded-resource"] == true {
            write(schema);
        }
    });
    write(schema);
}

/// Sets `additionalProperties: false` on objects that declare no fields, because custom resources prune undeclared fields.
pub fn close_objects(mut schema: Value) -> Value {
    visit_schemas(&mut schema, &|schema: &mut Value| {
        let open = schema["x-kubernetes-preserve-unknown-fields"] == true
            || schema.get("properties").is_some()
            || schema.get("additionalProperties").is_some()
            || schema.get("$ref").is_some();
        if schema["type"] == "object" && !open {
            schema["additionalProperties"] = json!(false);
        }
    });
    schema
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Definitions, prune};

    #[test]
    fn undeclared_fields_are_pruned() {
        let mut schema = json!({"type": "object", "properties": {
            "empty": {"type": "object"},
            "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"in": {"type": "object", "properties": {"a": {"type": "string"}}}}},
            "untyped": {"x-kubernetes-preserve-unknown-fields": true},
            "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {"a": {"type": "string"}}}},
            "object": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "object", "properties": {"a": {"type": "string"}}}}},
            "whole": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
        }});
        let metadata = json!({"type": "object", "properties": {"name": {"type": "string"}}});
        add_type_and_object_meta(&mut schema, &metadata);
        let definitions = Definitions::from_schema("K", &close_objects(schema));
        let Some(node) = definitions.node("K") else { panic!("K") };
        let inner = json!({"apiVersion": "v1", "kind": "K", "metadata": {"name": "n", "x": 1}, "spec": {"a": "b", "x": 1}, "x": 1});
        let mut value = json!({
            "apiVersion": "a/v1", "kind": "K", "metadata": {"name": "n", "y": 1}, "other": 1,
            "empty": {"x": 1}, "any": {"x": {"y": 1}, "in": {"a": "b", "x": 1}}, "untyped": {"x": [{"y": 1}]},
            "map": {"k": {"a": "b", "x": 1}}, "object": inner, "whole": inner,
        });
        let mut unknown = prune(node, &mut value);
        unknown.sort();
        let expected =
            ["any.in.x", "empty.x", "map.k.x", "metadata.y", "object.metadata.x", "object.spec.x", "object.x", "other", "whole.metadata.x"];
        assert_eq!(unknown, expected);
        assert_eq!(value["object"], json!({"apiVersion": "v1", "kind": "K", "metadata": {"name": "n"}, "spec": {"a": "b"}}));
        assert_eq!(value["whole"]["x"], 1);
        assert_eq!(value["untyped"], json!({"x": [{"y": 1}]}));
    }
}
