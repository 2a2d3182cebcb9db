//! OpenAPI documents: one for v2, and one per group version for v3, with the descriptions that `kubectl explain` prints.
//!
//! The schemas are compressed at build time and decompressed on demand. Paths name the kind of each operation and list the
//! `fieldValidation` and `dryRun` parameters, which kubectl looks for.

mod custom;
mod non_resource_paths;
mod paths;
mod resolve;

pub use custom::CustomResourceVersion;
pub use non_resource_paths::JWKS_MEDIA_TYPE;
pub use resolve::resolved_schema;

use std::collections::BTreeSet;
use std::io::Read;

use flate2::read::DeflateDecoder;
use serde_json::{Map, Value, json};
use tricorn_meta::{GroupVersionKind, gvk};

use crate::catalog::{FIELDS_TABLE, MERGE_TABLE, Resource, catalog, table_rows};
use crate::{Presence, SchemaNode, ValueType};
use non_resource_paths::non_resource_paths;
use paths::{OpenApiVersion, add_paths};

/// The limit for the decompressed definitions, which are a fraction of it.
const UNPACKED_LIMIT_BYTES: u64 = 64 << 20;

/// Hand-written additions to the generated schemas. Its header explains the format.
const EXTRAS_TABLE: &str = include_str!("../tables/openapi");

const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";

/// All built-in schemas with their descriptions, by name. Each call decompresses them, so reuse the result.
pub fn definitions_with_descriptions() -> Map<String, Value> {
    let packed: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/described.json.deflate"));
    let mut text = Vec::new();
    // The build script wrote this data. A failure would give an empty document and fail the tests below.
    let _ = DeflateDecoder::new(packed).take(UNPACKED_LIMIT_BYTES).read_to_end(&mut text);
    let mut definitions: Map<String, Value> = serde_json::from_slice(&text).unwrap_or_default();
    add_merging(&mut definitions);
    add_enums(&mut definitions);
    add_meta_types(&mut definitions);
    for resource in catalog().resources() {
        add_kind(&mut definitions, resource);
    }
    for (name, definition) in &mut definitions {
        add_extras(name, definition, |key| key != "default");
    }
    definitions
}

/// Adds the meta types that operations use, such as Patch and WatchEvent.
fn add_meta_types(definitions: &mut Map<String, Value>) {
    definitions.insert(
        paths::PATCH.into(),
        json!({"description": "A patch for an object. The media type selects the patch format.", "type": "object"}),
    );
    let event = json!({
        "description": "A single event of a watch.",
        "type": "object",
        "required": ["type", "object"],
        "properties": {"object": {"$ref": "#/$defs/io.k8s.apimachinery.pkg.runtime.RawExtension"}, "type": {"type": "string"}},
    });
    definitions.insert(paths::WATCH_EVENT.into(), event);
    definitions.insert(non_resource_paths::VERSION_INFO.into(), non_resource_paths::version_info());
    // These two kinds are registered in every group version.
    let versions: BTreeSet<_> = catalog().resources().map(|resource| (&resource.group, &resource.version)).collect();
    for name in [paths::DELETE_OPTIONS, paths::WATCH_EVENT] {
        let kind = name.rsplit('.').next();
        let kinds = versions.iter().map(|(group, version)| json!({"group": group, "kind": kind, "version": version}));
        if let Some(definition) = definitions.get_mut(name) {
            definition["x-kubernetes-group-version-kind"] = kinds.collect();
        }
    }
    for name in [non_resource_paths::GROUP, non_resource_paths::GROUPS, non_resource_paths::VERSIONS, paths::RESOURCES, paths::STATUS] {
        if let Some(definition) = definitions.get_mut(name) {
            definition["x-kubernetes-group-version-kind"] = json!([{"group": "", "kind": name.rsplit('.').next(), "version": "v1"}]);
        }
    }
}

/// Adds the `x-kubernetes-*` merge extensions, which the generated schemas lack.
fn add_merging(definitions: &mut Map<String, Value>) {
    for (type_name, field, words) in table_rows(MERGE_TABLE) {
        let Some(definition) = definitions.get_mut(type_name) else { continue };
        let schema = if field == "." { Some(definition) } else { definition.get_mut("properties").and_then(|p| p.get_mut(field)) };
        let Some(schema) = schema.and_then(Value::as_object_mut) else { continue };
        for (key, value) in words.split(' ').filter_map(|word| word.split_once('=')) {
            match (key, value.split_once(':')) {
                ("list", Some((list, keys))) => {
                    schema.insert("x-kubernetes-list-type".into(), json!(list));
                    schema.insert("x-kubernetes-list-map-keys".into(), json!(keys.split(',').collect::<Vec<_>>()));
                }
                ("list", None) => drop(schema.insert("x-kubernetes-list-type".into(), json!(value))),
                ("map", _) => drop(schema.insert("x-kubernetes-map-type".into(), json!(value))),
                ("key", _) => drop(schema.insert("x-kubernetes-patch-merge-key".into(), json!(value))),
                ("patch", _) => drop(schema.insert("x-kubernetes-patch-strategy".into(), json!(value))),
                _ => {}
            }
        }
    }
}

/// Adds enums, and removes constraints that only the Rust types have.
fn add_enums(definitions: &mut Map<String, Value>) {
    for (type_name, _, rest) in table_rows(FIELDS_TABLE).filter(|(_, word, _)| *word == "enum") {
        let Some((field, words)) = rest.split_once(' ') else { continue };
        let Some(schema) = definitions.get_mut(type_name).and_then(|one| one.get_mut("properties")?.get_mut(field)) else { continue };
        let schema = match ["items", "additionalProperties"].into_iter().find(|inner| schema.get(inner).is_some()) {
            Some(inner) => &mut schema[inner],
            None => schema,
        };
        schema["enum"] = words.split(',').collect();
    }
    if let Some(amount) = definitions.get_mut(QUANTITY) {
        *amount = json!({"description": amount["description"], "type": "string"});
    }
    for (name, definition) in definitions.iter_mut().filter_map(|(name, definition)| Some((name, definition.as_object_mut()?))) {
        // OpenAPI v2 has no `oneOf`, so such types become untyped.
        definition.shift_remove("oneOf");
        let name_is_optional =
            name.starts_with("io.k8s.api.core.") && field_of(name, "name").is_some_and(|of| of.presence() == Presence::OmitEmpty);
        let Some(Value::Array(required)) = definition.get_mut("required") else { continue };
        required.retain(|field| field != "metadata" && !(field == "name" && name_is_optional));
        if required.is_empty() {
            definition.shift_remove("required");
        }
    }
}

/// Adds the rows of [`EXTRAS_TABLE`] for this type whose key `is_wanted`.
fn add_extras(name: &str, definition: &mut Value, is_wanted: fn(&str) -> bool) {
    for (_, field, rest) in table_rows(EXTRAS_TABLE).filter(|(of, ..)| *of == name) {
        let Some((key, text)) = rest.split_once(' ').filter(|(key, _)| is_wanted(key)) else { continue };
        let schema = if field == "." { &mut *definition } else { &mut definition["properties"][field] };
        schema[key] = serde_json::from_str(text).unwrap_or_default();
    }
}

fn field_of(type_name: &str, field: &str) -> Option<SchemaNode<'static>> {
    crate::definitions().node(type_name)?.field(field)
}

/// Adds field defaults to a built-in type. Clients that merge by the document need them for list keys.
fn with_defaults(name: &str, mut definition: Value) -> Value {
    let is_list = name.strip_suffix("List").is_some_and(|item| catalog().resources().any(|resource| resource.definition == item));
    for (field, schema) in definition.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        match (field_of(name, field), field.as_str()) {
            (Some(of), _) => {
                add_element_defaults(of, schema);
                if let Some(default) = of.default_value().cloned().or_else(|| field_zero(of)) {
                    schema["default"] = default;
                }
            }
            (None, "items") if is_list => schema["items"]["default"] = json!({}),
            (None, "metadata") if is_list => schema["default"] = json!({}),
            (None, _) => {}
        }
    }
    add_extras(name, &mut definition, |key| key == "default");
    definition
}

/// The implicit default of a field that is always serialized.
fn field_zero(of: SchemaNode<'_>) -> Option<Value> {
    match (of.presence(), of.kind()) {
        (Presence::Always, ValueType::Object) => Some(json!({})),
        (Presence::Always, ValueType::String | ValueType::Integer | ValueType::Boolean) => Some(crate::normalization::zero(of)),
        _ => None,
    }
}

/// Adds the implicit default of list items and map values. Types with custom serialization, such as quantities and bytes, have none.
fn add_element_defaults(of: SchemaNode<'_>, schema: &mut Value) {
    for (key, part) in [("items", of.items()), ("additionalProperties", of.additional_properties())] {
        let (Some(part), Some(schema)) = (part, schema.get_mut(key)) else { continue };
        match part.kind() {
            ValueType::Object if part.has_fields() => schema["default"] = json!({}),
            ValueType::String if part.format().is_none() => schema["default"] = "".into(),
            ValueType::Integer => schema["default"] = 0.into(),
            _ => add_element_defaults(part, schema),
        }
    }
}

/// Adds `x-kubernetes-group-version-kind` to a resource's types, and adds its list type.
fn add_kind(definitions: &mut Map<String, Value>, resource: &Resource) {
    if let Some(definition) = definitions.get_mut(&resource.definition).and_then(Value::as_object_mut) {
        definition.insert("x-kubernetes-group-version-kind".into(), gvk_extension(resource, &resource.kind));
    }
    for GroupVersionKind { group, version, kind } in resource.subresources.iter().map(|below| &below.kind) {
        if let Some(definition) = definitions.get_mut(&crate::definition_name(group, version, kind)) {
            definition["x-kubernetes-group-version-kind"] = json!([{"group": group, "kind": kind, "version": version}]);
        }
    }
    if resource.has_verb("list") {
        definitions.insert(format!("{}List", resource.definition), list_of(resource, &format!("{}List", resource.kind)));
    }
}

fn gvk_extension(resource: &Resource, kind: &str) -> Value {
    json!([{"group": resource.group, "kind": kind, "version": resource.version}])
}

/// The schema of a resource's list type, which has this `kind`.
fn list_of(resource: &Resource, kind: &str) -> Value {
    json!({
        "description": format!("{kind} is a list of {}.", resource.plural),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string"}, "kind": {"type": "string"},
            "items": {"type": "array", "items": {"$ref": format!("#/$defs/{}", resource.definition)}},
            "metadata": {"$ref": format!("#/$defs/{LIST_META}")},
        },
        "x-kubernetes-group-version-kind": gvk_extension(resource, kind),
    })
}

/// The path of one version of a group, without a leading slash: `api/v1`, `apis/apps/v1`.
fn group_version_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// The paths of the v3 documents for these resources, such as `apis/apps/v1`, `apis/apps` and `version`.
pub fn v3_roots<'a>(resources: impl Iterator<Item = &'a Resource>) -> BTreeSet<String> {
    let resources = Vec::from_iter(resources);
    let versions = resources.iter().map(|one| group_version_path(&one.group, &one.version));
    non_resource_paths(&resources).into_iter().map(|page| page.path).chain(versions).collect()
}

/// Whether a resource is described in the v3 document of `root`.
pub fn is_in_document(root: &str, resource: &Resource) -> bool {
    let api_version = root.strip_prefix(if resource.group.is_empty() { "api/" } else { "apis/" });
    api_version.map(gvk::split_api_version) == Some((&resource.group, &resource.version))
}

/// The v3 document for one of [`v3_roots`]. `customs` are the custom resources under that root.
pub fn v3<'a>(
    root: &str,
    definitions: &Map<String, Value>,
    resources: impl Iterator<Item = &'a Resource>,
    customs: &[CustomResourceVersion<'_>],
) -> Value {
    let (mut paths, resources) = (Map::new(), Vec::from_iter(resources));
    let mut wanted = BTreeSet::new();
    non_resource_paths(&resources).iter().filter(|page| page.path == root).for_each(|page| page.add(&mut paths, OpenApiVersion::V3));
    for resource in resources.iter().filter(|one| is_in_document(root, one)) {
        add_paths(&mut paths, resource, OpenApiVersion::V3);
    }
    paths.values().for_each(|path| collect_references(path, &mut |name| wanted.extend([name.to_owned()])));
    if !customs.is_empty() {
        wanted.extend([custom::OBJECT_META, LIST_META].map(str::to_owned));
    }
    let mut schemas = Map::new();
    for name in with_references(definitions, wanted) {
        if let Some(definition) = definitions.get(&name) {
            schemas.insert(name.clone(), rewrite(&with_defaults(&name, definition.clone()), OpenApiVersion::V3));
        }
    }
    // Manifest validators must accept `cpu: 0.5`.
    if let Some(amount) = schemas.get_mut(QUANTITY) {
        *amount = json!({"description": amount["description"], "oneOf": [{"type": "string"}, {"type": "number"}]});
    }
    customs.iter().for_each(|custom| custom.add(&mut schemas, definitions, OpenApiVersion::V3));
    json!({"openapi": "3.0.0", "info": info(), "paths": paths, "components": {"schemas": schemas, "securitySchemes": security_schemes()}})
}

/// The v2 document of the whole API.
pub fn v2<'a>(
    definitions: &Map<String, Value>,
    resources: impl Iterator<Item = &'a Resource>,
    customs: &[CustomResourceVersion<'_>],
) -> Value {
    let (mut paths, resources) = (Map::new(), Vec::from_iter(resources));
    non_resource_paths(&resources).iter().for_each(|page| page.add(&mut paths, OpenApiVersion::V2));
    for resource in resources {
        add_paths(&mut paths, resource, OpenApiVersion::V2);
    }
    let mut types = definitions.iter().map(|(name, one)| (name.clone(), rewrite(one, OpenApiVersion::V2))).collect();
    customs.iter().for_each(|custom| custom.add(&mut types, definitions, OpenApiVersion::V2));
    json!({
        "swagger": "2.0", "info": info(), "paths": paths, "definitions": types,
        "securityDefinitions": security_schemes(), "security": [{"BearerToken": []}],
    })
}

/// The security schemes. Without them, generated clients send no token.
fn security_schemes() -> Value {
    json!({"BearerToken": {"type": "apiKey", "description": "Bearer Token authentication", "name": "authorization", "in": "header"}})
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": "v1.37.0"})
}

/// The given names and all that they refer to, transitively.
fn with_references(definitions: &Map<String, Value>, mut wanted: BTreeSet<String>) -> BTreeSet<String> {
    let mut open: Vec<String> = wanted.iter().cloned().collect();
    while let Some(name) = open.pop() {
        let Some(definition) = definitions.get(&name) else { continue };
        collect_references(definition, &mut |target| {
            if wanted.insert(target.to_owned()) {
                open.push(target.to_owned());
            }
        });
    }
    wanted
}

fn collect_references(value: &Value, found: &mut impl FnMut(&str)) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                match value {
                    Value::String(target) if key == "$ref" => found(target.rsplit('/').next().unwrap_or(target)),
                    value => collect_references(value, found),
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| collect_references(item, found)),
        _ => {}
    }
}

/// Converts a built-in schema to an OpenAPI version. In v3, a `$ref` with siblings is wrapped in `allOf`, because siblings of `$ref` are
/// ignored.
fn rewrite(value: &Value, openapi: OpenApiVersion) -> Value {
    let (prefix, wrap) = (openapi.prefix(), openapi == OpenApiVersion::V3);
    match value {
        Value::Object(map) => {
            let mut out: Map<String, Value> = Map::with_capacity(map.len());
            for (key, value) in map {
                match (key.as_str(), value) {
                    ("$ref", Value::String(target)) => {
                        let target = json!(format!("{prefix}{}", target.rsplit('/').next().unwrap_or(target)));
                        if wrap && map.len() > 1 {
                            out.insert("allOf".into(), json!([{"$ref": target}]));
                        } else {
                            out.insert("$ref".into(), target);
                        }
                    }
                    ("x-kubernetes-int-or-string", Value::Bool(true)) => {
                        if wrap {
                            out.insert("oneOf".into(), json!([{"type": "string"}, {"type": "integer"}]));
                        } else {
                            out.insert("type".into(), json!("string"));
                        }
                        out.insert("format".into(), json!("int-or-string"));
                    }
                    _ => drop(out.insert(key.clone(), rewrite(value, openapi))),
                }
            }
            Value::Object(out)
        }
        Value::Array(items) => Value::Array(items.iter().map(|item| rewrite(item, openapi)).collect()),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_resolves() {
        let definitions = definitions_with_descriptions();
        for root in v3_roots(catalog().resources()) {
            let document = v3(&root, &definitions, catalog().resources(), &[]);
            assert!(document["paths"][format!("/{root}/")]["get"].is_object(), "{root}");
            if catalog().resources().any(|resource| group_version_path(&resource.group, &resource.version) == root) {
                let schemas = document["components"]["schemas"].as_object().map_or(0, Map::len);
                assert!(schemas > 5, "{root}: {schemas}");
            }
            collect_references(&document, &mut |name| assert!(document["components"]["schemas"].get(name).is_some(), "{root}: {name}"));
        }
    }

    #[test]
    fn every_row_of_the_extras_table_names_a_field() {
        let definitions = definitions_with_descriptions();
        for (name, field, rest) in table_rows(EXTRAS_TABLE) {
            let schema = if field == "." { &definitions[name] } else { &definitions[name]["properties"][field] };
            assert!(schema.get("type").or(schema.get("$ref")).is_some(), "{name} {field}");
            assert!(rest.split_once(' ').is_some_and(|(_, text)| serde_json::from_str::<Value>(text).is_ok()), "{name} {field}");
        }
    }

    #[test]
    fn documents_have_what_kubectl_needs() {
        let definitions = definitions_with_descriptions();
        let apps = v3("apis/apps/v1", &definitions, catalog().resources(), &[]);
        let patch = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
        assert!(patch["parameters"].as_array().is_some_and(|all| all.iter().any(|p| p["name"] == "fieldValidation")));
        let deployment = &apps["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"];
        assert_eq!(deployment["x-kubernetes-group-version-kind"][0]["kind"], "Deployment");
        assert!(deployment["description"].is_string());
        let pods = &apps["components"]["schemas"]["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(pods["x-kubernetes-patch-merge-key"], "name");
        let whole = v2(&definitions, catalog().resources(), &[]);
        assert!(whole["definitions"]["io.k8s.api.core.v1.PodList"].is_object());
    }

    #[test]
    fn custom_kinds_have_the_standard_descriptions() {
        let Some(deployments) = catalog().resource("apps", "v1", "deployments") else { panic!("no deployments") };
        let resource = &Resource { definition: "com.example.v1.Widget".to_owned(), ..deployments.clone() };
        let version = &json!({"schema": {"openAPIV3Schema": {"type": "object"}}});
        let custom = CustomResourceVersion { resource, list_kind: "WidgetList", version };
        let document = v3("apis/apps/v1", &definitions_with_descriptions(), std::iter::once(resource), &[custom]);
        let fields = &document["components"]["schemas"][&resource.definition]["properties"];
        for (field, start) in
            [("apiVersion", "APIVersion defines"), ("kind", "Kind is a string"), ("metadata", "Standard object's metadata")]
        {
            assert!(fields[field]["description"].as_str().is_some_and(|text| text.starts_with(start)), "{fields}");
        }
    }

    /// `kubectl apply` sends a strategic merge patch if one is offered, and custom resources do not support it.
    #[test]
    fn strategic_merge_patch_is_offered_only_for_builtin_kinds() {
        let Some(deployments) = catalog().resources().find(|resource| resource.plural == "deployments") else { panic!("no deployments") };
        let custom = Resource { definition: "com.example.v1.Widget".to_owned(), ..deployments.clone() };
        for (resource, patches) in [(deployments, 4), (&custom, 3)] {
            let path = "/apis/apps/v1/namespaces/{namespace}/deployments/{name}";
            let (old, new) =
                (v2(&Map::new(), std::iter::once(resource), &[]), v3("apis/apps/v1", &Map::new(), std::iter::once(resource), &[]));
            assert_eq!(old["paths"][path]["patch"]["consumes"].as_array().map(Vec::len), Some(patches));
            assert_eq!(new["paths"][path]["patch"]["requestBody"]["content"].as_object().map(Map::len), Some(patches));
        }
    }
}
