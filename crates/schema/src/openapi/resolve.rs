//! The schema of a kind with all references inlined, from which `tricorn_cel::Schema::from_openapi` derives its CEL type.

use serde_json::{Map, Value, json};

use super::QUANTITY;

/// The schema of the type `name` among `definitions`, such as the `components.schemas` of a v3 document.
pub fn resolved_schema(definitions: &Map<String, Value>, name: &str) -> Option<Value> {
    Some(inline(definitions.get(name)?, definitions, &[name]))
}

/// `open` holds the definitions that are being inlined. A reference back to one of them becomes an object without fields.
fn inline(schema: &Value, definitions: &Map<String, Value>, open: &[&str]) -> Value {
    let Some(keywords) = schema.as_object() else { return schema.clone() };
    let mut resolved = match crate::node::reference(schema) {
        // OpenAPI v3 gives a quantity no single type.
        None | Some(QUANTITY) => json!({}),
        Some(name) => match definitions.get(name).filter(|_| !open.contains(&name)) {
            Some(target) => inline(target, definitions, &[open, &[name]].concat()),
            None => json!({"type": "object"}),
        },
    };
    for (keyword, value) in keywords {
        resolved[keyword] = match (keyword.as_str(), value) {
            ("$ref" | "allOf" | "description", _) => continue,
            ("properties", Value::Object(fields)) => fields.iter().map(|(name, field)| (name, inline(field, definitions, open))).collect(),
            ("items" | "additionalProperties", _) => inline(value, definitions, open),
            _ => value.clone(),
        };
    }
    resolved
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::catalog;
    use crate::openapi::definitions_with_descriptions;

    #[test]
    fn references_are_inlined_and_cycles_are_cut() {
        let definitions = definitions_with_descriptions();
        let of = |group, plural| catalog().resource(group, "v1", plural).unwrap();
        let pod = resolved_schema(&definitions, &of("", "pods").definition).unwrap();
        let containers = &pod["properties"]["spec"]["properties"]["containers"];
        assert_eq!(containers["items"]["properties"]["image"], json!({"type": "string"}));
        assert_eq!(containers["x-kubernetes-list-map-keys"], json!(["name"]));

        let crd = resolved_schema(&definitions, &of("apiextensions.k8s.io", "customresourcedefinitions").definition).unwrap();
        let schema = crd.pointer("/properties/spec/properties/versions/items/properties/schema/properties/openAPIV3Schema").unwrap();
        assert_eq!(schema["properties"]["not"], json!({"type": "object"}));
    }
}
