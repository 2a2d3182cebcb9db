//! Defaulting and pruning checks for custom resources.

use serde_json::Value;

/// The default to use for a value that is missing (`None`), or null and not nullable.
fn applicable_default<'a>(schema: &'a Value, value: Option<&Value>) -> Option<&'a Value> {
    let is_unset = value.is_none_or(|value| value.is_null() && schema["nullable"] != true);
    schema.get("default").filter(|_| is_unset)
}

/// The schema of the values of a map.
fn additional(schema: &Value) -> Option<&Value> {
    schema.get("additionalProperties").filter(|additional| additional.is_object())
}

/// Whether the schema has a default at any level.
pub fn has_defaults(schema: &Value) -> bool {
    let properties = schema["properties"].as_object().into_iter().flatten().map(|(_, property)| property);
    schema.get("default").is_some() || properties.chain(additional(schema)).chain(schema.get("items")).any(has_defaults)
}

/// The total size of defaults for one object, which is more than the store accepts. Nested lists of defaults multiply.
const MAX_DEFAULT_BYTES: usize = 3 << 20;

/// Applies the schema's defaults. Stops and returns false if they exceed the size limit.
pub fn apply_defaults(schema: &Value, value: &mut Value) -> bool {
    fill(schema, value, &mut { MAX_DEFAULT_BYTES }).is_some()
}

fn fill(schema: &Value, value: &mut Value, budget: &mut usize) -> Option<()> {
    match value {
        Value::Object(fields) => {
            for (name, property) in schema["properties"].as_object().into_iter().flatten() {
                if let Some(default) = applicable_default(property, fields.get(name)) {
                    *budget = budget.checked_sub(name.len() + default.to_string().len())?;
                    fields.insert(name.clone(), default.clone());
                }
            }
            fields.iter_mut().try_for_each(|(name, field)| match (schema["properties"].get(name), additional(schema)) {
                (Some(property), _) => fill(property, field, budget),
                (None, Some(additional)) => fill_element(additional, field, budget),
                (None, None) => Some(()),
            })
        }
        Value::Array(items) => {
            schema.get("items").map_or(Some(()), |schema| items.iter_mut().try_for_each(|one| fill_element(schema, one, budget)))
        }
        _ => Some(()),
    }
}

/// Defaults a list item or map value, which is present but can be null.
fn fill_element(schema: &Value, value: &mut Value, budget: &mut usize) -> Option<()> {
    if let Some(default) = applicable_default(schema, Some(value)) {
        *budget = budget.checked_sub(default.to_string().len())?;
        *value = default.clone();
    }
    fill(schema, value, budget)
}

/// Whether defaulting would leave `value` unchanged.
pub fn is_defaulted(schema: &Value, value: &Value) -> bool {
    let is_complete = |schema: &Value, value: &Value| applicable_default(schema, Some(value)).is_none() && is_defaulted(schema, value);
    match value {
        Value::Object(fields) => {
            let mut properties = schema["properties"].as_object().into_iter().flatten();
            let named = |(name, property): (&String, &Value)| match fields.get(name) {
                Some(field) => is_complete(property, field),
                None => property.get("default").is_none(),
            };
            let unnamed = fields.iter().filter(|(name, _)| schema["properties"].get(*name).is_none());
            properties.all(named) && additional(schema).is_none_or(|of| unnamed.map(|(_, field)| field).all(|field| is_complete(of, field)))
        }
        Value::Array(items) => schema.get("items").is_none_or(|of| items.iter().all(|one| is_complete(of, one))),
        _ => true,
    }
}

/// Whether `value` has no unknown fields.
pub fn is_pruned(schema: &Value, value: &Value) -> bool {
    let preserves = schema["x-kubernetes-preserve-unknown-fields"] == true;
    match value {
        Value::Object(fields) => fields.iter().all(|(name, field)| {
            let embedded = schema["x-kubernetes-embedded-resource"] == true && matches!(name.as_str(), "apiVersion" | "kind" | "metadata");
            match (schema["properties"].get(name), schema.get("additionalProperties")) {
                (Some(property), _) => is_pruned(property, field),
                (None, Some(additional)) if additional.is_object() => is_pruned(additional, field),
                (None, Some(additional)) => additional == true || preserves,
                (None, None) => preserves || embedded,
            }
        }),
        Value::Array(items) => items.iter().all(|item| is_pruned(&schema["items"], item)),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn defaults_reach_into_lists() {
        let schema = json!({"properties": {"spec": {"default": {}, "properties": {"n": {"default": 1}, "l": {"items": {"properties": {"x": {"default": "y"}}}}}}}});
        let mut value = json!({});
        assert!(has_defaults(&schema) && !is_defaulted(&schema, &value));
        apply_defaults(&schema, &mut value);
        assert_eq!(value, json!({"spec": {"n": 1}}));
        let mut value = json!({"spec": {"n": 2, "l": [{}]}});
        apply_defaults(&schema, &mut value);
        assert_eq!(value, json!({"spec": {"n": 2, "l": [{"x": "y"}]}}));
    }

    #[test]
    fn non_nullable_nulls_are_defaulted() {
        let schema = json!({"properties": {
            "a": {"default": 1}, "b": {"default": 1, "nullable": true}, "c": {"type": "string"},
            "m": {"additionalProperties": {"default": 2}}, "l": {"items": {"default": 3}},
        }});
        let mut value = json!({"a": null, "b": null, "c": null, "m": {"x": null, "y": 1}, "l": [null, 1]});
        assert!(!is_defaulted(&schema, &value));
        apply_defaults(&schema, &mut value);
        assert_eq!(value, json!({"a": 1, "b": null, "c": null, "m": {"x": 2, "y": 1}, "l": [3, 1]}));
        assert!(is_defaulted(&schema, &value));
        assert!(!is_defaulted(&schema, &json!({"a": 1, "b": 1, "l": [null]})));
        assert!(!has_defaults(&json!({"properties": {"a": {"type": "string"}}, "additionalProperties": true})));
    }

    #[test]
    fn unknown_fields_are_detected() {
        let schema = json!({"properties": {
            "a": {"type": "string"}, "m": {"additionalProperties": {"properties": {"x": {}}}}, "l": {"items": {"properties": {"x": {}}}},
            "any": {"x-kubernetes-preserve-unknown-fields": true},
        }});
        for (value, expected) in [
            (json!({"a": "x", "m": {"k": {"x": 1}}, "l": [{"x": 1}], "any": {"goes": 1}}), true),
            (json!({"b": 1}), false),
            (json!({"m": {"k": {"y": 1}}}), false),
            (json!({"l": [{"y": 1}]}), false),
        ] {
            assert_eq!(is_pruned(&schema, &value), expected, "{value}");
        }
    }

    #[test]
    fn nested_defaults_are_bounded() {
        let level = |below: Value, _| json!({"properties": {"a": {"default": vec![json!({}); 10], "items": below}, "b": {"default": "x".repeat(1000)}}});
        for (levels, ends) in [(3, true), (12, false)] {
            assert_eq!(apply_defaults(&(0..levels).fold(json!({}), level), &mut json!({})), ends, "{levels}");
        }
    }
}
