//! Validates that a CRD's schema is structural: every field has one type, declared at the field itself.

use std::collections::HashSet;

use crate::custom::{self, SchemaValidator, is_pruned};
use crate::validation::{ErrorList, Field};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// Extensions that make `type` optional. The first excludes the other two.
const EXTENSIONS: [&str; 3] = ["x-kubernetes-int-or-string", "x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"];

/// Validates a version's schema.
pub(super) fn validate(schema: &Field<'_>, errors: &mut ErrorList) {
    let found = errors.len();
    let kind = schema.get("type");
    if kind.is_empty() && !schema.get("x-kubernetes-preserve-unknown-fields").flag() {
        kind.required("must not be empty at the root", errors);
    } else if !kind.is_empty() && kind.text() != "object" {
        kind.invalid("must be object at the root", errors);
    }
    if schema.get("nullable").flag() {
        schema.with_path(schema.path.child("nullable")).forbidden("nullable cannot be true at the root", errors);
    }
    if schema.get("additionalProperties").is_set() {
        schema.get("additionalProperties").forbidden("must not be used at the root", errors);
    }
    validate_node(schema, errors);
    validate_type_and_object_meta(schema, errors);
    let count_before = errors.len();
    validate_root_metadata(schema, errors);
    // Defaults can only be checked against a valid schema.
    if count_before == found {
        // A root default is never applied, but must still be a valid embedded resource.
        if schema.get("default").is_set() {
            let mut whole = schema.value.clone();
            whole["x-kubernetes-embedded-resource"] = true.into();
            validate_default(&Field { value: &whole, path: schema.path.clone() }, errors);
        }
        for (name, property) in schema.get("properties").entries() {
            validate_defaults(&property, name == "metadata", errors);
        }
    }
}

/// With the status subresource, the root cannot have constraints across fields, because the status is validated on its own.
pub(super) fn validate_root_with_status(schema: &Field<'_>, errors: &mut ErrorList) {
    const CROSS_FIELD_KEYWORDS: [&str; 9] =
        ["additionalProperties", "allOf", "anyOf", "default", "enum", "maxProperties", "minProperties", "not", "oneOf"];
    const ALLOWED: &str = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength Pattern MaxItems \
                           MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example XPreserveUnknownFields XValidations";
    if CROSS_FIELD_KEYWORDS
        .iter()
        .map(|key| schema.get(key))
        .any(|field| field.is_set() && !field.value.as_array().is_some_and(Vec::is_empty))
    {
        schema
            .invalid(format!("only [{ALLOWED}] fields are allowed at the root of the schema if the status subresource is enabled"), errors);
    }
}

/// A default must have no unknown fields, and must pass its schema.
fn validate_default(schema: &Field<'_>, errors: &mut ErrorList) {
    let default = schema.get("default");
    if !is_pruned(schema.value, default.value) {
        default.invalid("must not have unknown fields", errors);
    }
    // Apply nested defaults first, as happens in objects.
    let mut value = default.value.clone();
    if !custom::apply_defaults(schema.value, &mut value) {
        return default.forbidden("must not exceed the maximum object size once nested defaults are applied", errors);
    }
    SchemaValidator::new(schema.value).check_value(&value, &default.path, errors);
}

/// Validates the defaults of a schema and its children.
fn validate_defaults(schema: &Field<'_>, in_metadata: bool, errors: &mut ErrorList) {
    match schema.get("default") {
        default if !default.is_set() => {}
        default if in_metadata => default.forbidden("must not be set in top-level metadata", errors),
        _ => validate_default(schema, errors),
    }
    schema.get("properties").entries().for_each(|(_, property)| validate_defaults(&property, in_metadata, errors));
    // Upstream skips the defaults under `additionalProperties`, so existing CRDs can have invalid ones there.
    if schema.get("items").value.is_object() {
        validate_defaults(&schema.get("items"), in_metadata, errors);
    }
}

/// Validates the schema of a property, list item or map value.
fn validate_nested(schema: &Field<'_>, of: &str, errors: &mut ErrorList) {
    let kind = schema.get("type");
    if kind.is_empty() && !EXTENSIONS.iter().any(|key| schema.get(key).flag()) {
        kind.required(&format!("must not be empty for specified {of}"), errors);
    }
    validate_node(schema, errors);
    validate_embedded(schema, errors);
}

/// Validates the schema of an embedded resource.
fn validate_embedded(schema: &Field<'_>, errors: &mut ErrorList) {
    if !schema.get("x-kubernetes-embedded-resource").flag() {
        return;
    }
    const OBJECT: &str = "must be object if x-kubernetes-embedded-resource is true";
    let kind = schema.get("type");
    match kind.text() {
        "object" => {}
        "" => kind.required(OBJECT, errors),
        _ => kind.invalid(OBJECT, errors),
    }
    if schema.get("properties").is_empty() && !schema.get("x-kubernetes-preserve-unknown-fields").flag() {
        let message = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        schema.get("properties").required(message, errors);
    }
    if schema.get("additionalProperties").is_set() {
        schema.get("additionalProperties").forbidden("must not be used if x-kubernetes-embedded-resource is set", errors);
    }
    validate_type_and_object_meta(schema, errors);
}

/// `apiVersion`, `kind` and `metadata` must have their standard types.
fn validate_type_and_object_meta(schema: &Field<'_>, errors: &mut ErrorList) {
    for (name, property) in schema.get("properties").entries() {
        let wanted = match name {
            "kind" | "apiVersion" => "string",
            "metadata" => "object",
            _ => continue,
        };
        let kind = property.get("type");
        if kind.text() != wanted {
            kind.invalid_with_value(kind.text(), format!("must be {wanted}"), errors);
        }
    }
}

/// The root's metadata schema can only constrain `name` and `generateName`.
fn validate_root_metadata(schema: &Field<'_>, errors: &mut ErrorList) {
    let Some((_, metadata)) = schema.get("properties").entries().find(|(name, _)| *name == "metadata") else { return };
    let known = |key: &String| matches!(key.as_str(), "type" | "title" | "description" | "default" | "properties");
    let named = metadata.get("properties").entries().all(|(name, _)| matches!(name, "name" | "generateName"));
    if !named || metadata.map().is_some_and(|map| !map.keys().all(known)) {
        metadata.forbidden("must not specify anything other than name and generateName, but metadata is implicitly specified", errors);
    }
}

fn validate_node(schema: &Field<'_>, errors: &mut ErrorList) {
    forbid_unsupported_keywords(schema, errors);
    let kind = schema.get("type");
    if kind.text() == "null" {
        kind.forbidden("type cannot be set to null, use nullable as an alternative", errors);
    } else {
        kind.check_one_of_if_set(&TYPES, errors);
    }
    if schema.get("uniqueItems").flag() {
        let message = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        schema.get("uniqueItems").forbidden(message, errors);
    }
    if schema.get("x-kubernetes-preserve-unknown-fields").value == false {
        schema.get("x-kubernetes-preserve-unknown-fields").invalid("must be true or undefined", errors);
    }
    let [either, others @ ..] = EXTENSIONS.map(|key| schema.get(key));
    for other in others.iter().filter(|other| either.flag() && other.flag()) {
        other.invalid("must be false if x-kubernetes-int-or-string is true", errors);
    }
    validate_pattern(&schema.get("pattern"), errors);
    validate_lists_and_maps(schema, errors);
    let (properties, additional, items) = (schema.get("properties"), schema.get("additionalProperties"), schema.get("items"));
    if !properties.is_empty() && (additional.value == false || additional.value.is_object()) {
        additional.forbidden("additionalProperties and properties are mutual exclusive", errors);
    }
    properties.entries().for_each(|(_, property)| validate_nested(&property, "object fields", errors));
    if additional.value.is_object() {
        validate_nested(&additional, "object fields", errors);
    }
    if items.value.is_array() {
        items.forbidden("items must be a schema object and not an array", errors);
    } else if items.is_set() {
        validate_nested(&items, "array items", errors);
    } else if kind.text() == "array" {
        items.required("must be specified", errors);
    }
    validate_combinators(schema, true, errors);
}

fn validate_pattern(pattern: &Field<'_>, errors: &mut ErrorList) {
    if let Some(problem) = pattern.value.as_str().and_then(|text| tricorn_cel::regex::is_match(text, "").err()) {
        pattern.invalid(format!("must be a valid regular expression, but isn't: {problem}"), errors);
    }
}

/// Schemas in `allOf`, `anyOf`, `oneOf` and `not` can constrain values, but cannot define structure.
fn validate_combinators(schema: &Field<'_>, any_type: bool, errors: &mut ErrorList) {
    // The one exception is `anyOf: [{type: integer}, {type: string}]` for int-or-string.
    let any = schema.get("anyOf");
    let both = any_type && any.items().map(|one| one.get("type").text()).eq(["integer", "string"]);
    any.items().for_each(|one| validate_combinator_branch(&one, both, false, errors));
    schema
        .get("allOf")
        .items()
        .enumerate()
        .for_each(|(index, one)| validate_combinator_branch(&one, false, any_type && index == 0, errors));
    schema.get("oneOf").items().for_each(|one| validate_combinator_branch(&one, false, false, errors));
    if schema.get("not").is_set() {
        validate_combinator_branch(&schema.get("not"), false, false, errors);
    }
}

/// Validates one schema in a combinator. `typed`: it can have a type. `any_type`: it can contain the int-or-string `anyOf`.
fn validate_combinator_branch(schema: &Field<'_>, typed: bool, any_type: bool, errors: &mut ErrorList) {
    const UNDEFINED: &str = "must be undefined to be structural";
    forbid_unsupported_keywords(schema, errors);
    for key in ["title", "description", "x-kubernetes-validations"] {
        if !schema.get(key).is_empty() {
            schema.get(key).forbidden("must be empty to be structural", errors);
        }
    }
    if !schema.get("type").is_empty() && !typed {
        schema.get("type").forbidden("must be empty to be structural", errors);
    }
    let additional = schema.get("additionalProperties");
    if additional.is_set() && additional.value != false {
        additional.forbidden(UNDEFINED, errors);
    }
    for key in EXTENSIONS.into_iter().chain(["nullable"]) {
        if schema.get(key).flag() {
            schema.get(key).forbidden("must be false to be structural", errors);
        }
    }
    for key in ["default", "x-kubernetes-list-map-keys", "x-kubernetes-list-type", "x-kubernetes-map-type"] {
        if schema.get(key).is_set() {
            schema.get(key).forbidden(UNDEFINED, errors);
        }
    }
    validate_pattern(&schema.get("pattern"), errors);
    for (name, property) in schema.get("properties").entries() {
        validate_combinator_branch(&property, false, false, errors);
        if name == "metadata" {
            property.forbidden("must not be specified in a nested context", errors);
        }
    }
    if schema.get("items").is_set() {
        validate_combinator_branch(&schema.get("items"), false, false, errors);
    }
    validate_combinators(schema, any_type, errors);
}

/// Rejects the JSON Schema keywords that structural schemas do not support.
fn forbid_unsupported_keywords(schema: &Field<'_>, errors: &mut ErrorList) {
    for key in ["$ref", "additionalItems", "definitions", "dependencies", "id", "patternProperties"] {
        if schema.get(key).is_set() {
            schema.get(key).forbidden(&format!("{key} is not supported"), errors);
        }
    }
    if !schema.get("$schema").is_empty() {
        schema.invalid_with_value("", "OpenAPIV3Schema 'schema' is not supported", errors);
    }
}

fn validate_lists_and_maps(schema: &Field<'_>, errors: &mut ErrorList) {
    let kind = schema.get("type");
    for (key, wanted, known) in [
        ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
        ("x-kubernetes-list-type", "array", &["atomic", "set", "map"][..]),
    ] {
        let field = schema.get(key);
        if !field.is_set() {
            continue;
        }
        let message = format!("must be {wanted} if {key} is specified");
        if kind.is_empty() {
            kind.required(&message, errors);
        } else if kind.text() != wanted {
            kind.invalid(message, errors);
        }
        field.check_one_of_if_set(known, errors);
    }
    validate_list_items(schema, errors);
    let (list, keys) = (schema.get("x-kubernetes-list-type"), schema.get("x-kubernetes-list-map-keys"));
    if keys.is_empty() {
        if list.text() == "map" {
            keys.required("must not be empty if x-kubernetes-list-type is map", errors);
        }
        return;
    }
    if list.text() != "map" {
        const MAP: &str = "must be map if x-kubernetes-list-map-keys is non-empty";
        if list.is_empty() { list.required(MAP, errors) } else { list.invalid(MAP, errors) }
    }
}

/// Items of a set must be atomic, and items of a map list must have their key fields.
fn validate_list_items(schema: &Field<'_>, errors: &mut ErrorList) {
    let (list, items) = (schema.get("x-kubernetes-list-type").text(), schema.get("items"));
    if list == "map" && !items.is_set() {
        items.required("must have a schema if x-kubernetes-list-type is map", errors);
    }
    if !matches!(list, "set" | "map") || !items.is_set() {
        return;
    }
    if items.get("nullable").flag() {
        items.get("nullable").forbidden(&format!("cannot be nullable when x-kubernetes-list-type is {list}"), errors);
    }
    let kind = items.get("type");
    if list == "set" {
        let message = "must be atomic as item of a list with x-kubernetes-list-type=set";
        for (of, key) in [("object", "x-kubernetes-map-type"), ("array", "x-kubernetes-list-type")] {
            let merging = items.get(key);
            // A list is atomic by default.
            let is_atomic = merging.text() == "atomic" || (of == "array" && merging.is_empty());
            if kind.text() == of && !is_atomic {
                merging.invalid(message, errors);
            }
        }
        return;
    }
    if kind.text() != "object" {
        return kind.invalid_with_value(kind.text(), "must be object if parent array's x-kubernetes-list-type is map", errors);
    }
    let (keys, mut seen) = (schema.get("x-kubernetes-list-map-keys"), HashSet::new());
    // Managed fields repeat the keys and their defaults for each item, which can be as small as `{}`.
    let key_bytes = |key: &str| key.len() + items.value["properties"][key]["default"].as_str().map_or(0, str::len);
    if keys.items().map(|key| key_bytes(key.text())).sum::<usize>() > 512 {
        keys.forbidden("must not exceed 512 bytes in total, including their defaults", errors);
    }
    for key in keys.items().map(|key| key.text()) {
        if !seen.insert(key) {
            keys.invalid("must not contain duplicate entries", errors);
        }
        let position = items.get("properties");
        let Some(value) = position.value.get(key) else {
            keys.invalid("entries must all be names of item properties", errors);
            continue;
        };
        let property = Field { value, path: position.path.key(key) };
        if matches!(property.get("type").text(), "array" | "object") {
            property.get("type").invalid("must be a scalar type if parent array's x-kubernetes-list-type is map", errors);
        }
        if !items.get("required").items().any(|name| name.text() == key) && !property.get("default").is_set() {
            let message = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            property.get("default").required(message, errors);
        }
        if property.get("nullable").flag() {
            let message = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            property.get("nullable").forbidden(message, errors);
        }
    }
}
