//! Decodes the output with messages that mirror gnostic's definitions, and compares it with the JSON document.
#![allow(clippy::unwrap_used)]

use prost::Message;
use serde_json::{Value, json};

use super::encode;

#[derive(Clone, PartialEq, Message)]
struct Document {
    #[prost(string, tag = "1")]
    openapi: String,
    #[prost(message, optional, tag = "2")]
    info: Option<Info>,
    #[prost(message, optional, tag = "4")]
    paths: Option<Paths>,
    #[prost(message, optional, tag = "5")]
    components: Option<Components>,
}

#[derive(Clone, PartialEq, Message)]
struct Info {
    #[prost(string, tag = "1")]
    title: String,
    #[prost(string, tag = "6")]
    version: String,
}

#[derive(Clone, PartialEq, Message)]
struct Paths {
    #[prost(message, repeated, tag = "1")]
    path: Vec<NamedPathItem>,
}

#[derive(Clone, PartialEq, Message)]
struct Components {
    #[prost(message, optional, tag = "1")]
    schemas: Option<Schemas>,
}

/// `SchemasOrReferences`, and `Properties`, which looks the same.
#[derive(Clone, PartialEq, Message)]
struct Schemas {
    #[prost(message, repeated, tag = "1")]
    additional_properties: Vec<NamedSchema>,
}

#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "2")]
    yaml: String,
}

/// Declares the messages for map entries.
macro_rules! named {
    ($($name:ident = $value:ident;)*) => { $(
        #[derive(Clone, PartialEq, Message)]
        struct $name {
            #[prost(string, tag = "1")]
            name: String,
            #[prost(message, optional, tag = "2")]
            value: Option<$value>,
        }
    )* };
}

named! {
    NamedAny = Any;
    NamedMediaType = MediaType;
    NamedPathItem = PathItem;
    NamedResponse = ResponseOrReference;
    NamedSchema = SchemaOrReference;
}

#[derive(Clone, PartialEq, Message)]
struct PathItem {
    #[prost(message, optional, tag = "4")]
    get: Option<Operation>,
    #[prost(message, optional, tag = "5")]
    put: Option<Operation>,
    #[prost(message, optional, tag = "6")]
    post: Option<Operation>,
    #[prost(message, optional, tag = "7")]
    delete: Option<Operation>,
    #[prost(message, optional, tag = "8")]
    options: Option<Operation>,
    #[prost(message, optional, tag = "9")]
    head: Option<Operation>,
    #[prost(message, optional, tag = "10")]
    patch: Option<Operation>,
    #[prost(message, repeated, tag = "13")]
    parameters: Vec<ParameterOrReference>,
}

#[derive(Clone, PartialEq, Message)]
struct Operation {
    #[prost(string, repeated, tag = "1")]
    tags: Vec<String>,
    #[prost(string, tag = "5")]
    id: String,
    #[prost(message, repeated, tag = "6")]
    parameters: Vec<ParameterOrReference>,
    #[prost(message, optional, tag = "7")]
    request_body: Option<RequestBodyOrReference>,
    #[prost(message, optional, tag = "8")]
    responses: Option<Responses>,
    #[prost(message, repeated, tag = "13")]
    specification_extension: Vec<NamedAny>,
}

#[derive(Clone, PartialEq, Message)]
struct ParameterOrReference {
    #[prost(message, optional, tag = "1")]
    parameter: Option<Parameter>,
}

#[derive(Clone, PartialEq, Message)]
struct Parameter {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    location: String,
    #[prost(bool, tag = "4")]
    required: bool,
    #[prost(message, optional, tag = "10")]
    schema: Option<SchemaOrReference>,
}

#[derive(Clone, PartialEq, Message)]
struct RequestBodyOrReference {
    #[prost(message, optional, tag = "1")]
    request_body: Option<RequestBody>,
}

#[derive(Clone, PartialEq, Message)]
struct RequestBody {
    #[prost(message, optional, tag = "2")]
    content: Option<MediaTypes>,
    #[prost(bool, tag = "3")]
    required: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Responses {
    #[prost(message, repeated, tag = "2")]
    response_or_reference: Vec<NamedResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseOrReference {
    #[prost(message, optional, tag = "1")]
    response: Option<Response>,
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(string, tag = "1")]
    description: String,
    #[prost(message, optional, tag = "3")]
    content: Option<MediaTypes>,
}

#[derive(Clone, PartialEq, Message)]
struct MediaTypes {
    #[prost(message, repeated, tag = "1")]
    additional_properties: Vec<NamedMediaType>,
}

#[derive(Clone, PartialEq, Message)]
struct MediaType {
    #[prost(message, optional, tag = "1")]
    schema: Option<SchemaOrReference>,
}

#[derive(Clone, PartialEq, Message)]
struct SchemaOrReference {
    #[prost(message, optional, boxed, tag = "1")]
    schema: Option<Box<Schema>>,
    #[prost(message, optional, tag = "2")]
    reference: Option<Reference>,
}

#[derive(Clone, PartialEq, Message)]
struct Reference {
    #[prost(string, tag = "1")]
    target: String,
}

#[derive(Clone, PartialEq, Message)]
struct ExternalDocs {
    #[prost(string, tag = "1")]
    description: String,
    #[prost(string, tag = "2")]
    url: String,
}

#[derive(Clone, PartialEq, Message)]
struct ItemsItem {
    #[prost(message, repeated, tag = "1")]
    schema_or_reference: Vec<SchemaOrReference>,
}

#[derive(Clone, PartialEq, Message)]
struct AdditionalPropertiesItem {
    #[prost(message, optional, tag = "1")]
    schema_or_reference: Option<SchemaOrReference>,
    #[prost(bool, tag = "2")]
    boolean: bool,
}

/// A `oneof`, declared as lists to distinguish absent from zero.
#[derive(Clone, PartialEq, Message)]
struct DefaultType {
    #[prost(double, repeated, tag = "1")]
    number: Vec<f64>,
    #[prost(bool, repeated, tag = "2")]
    boolean: Vec<bool>,
    #[prost(string, repeated, tag = "3")]
    string: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Schema {
    #[prost(bool, tag = "1")]
    nullable: bool,
    #[prost(message, optional, tag = "6")]
    external_docs: Option<ExternalDocs>,
    #[prost(message, optional, tag = "7")]
    example: Option<Any>,
    #[prost(string, tag = "9")]
    title: String,
    #[prost(double, tag = "10")]
    multiple_of: f64,
    #[prost(double, tag = "11")]
    maximum: f64,
    #[prost(bool, tag = "12")]
    exclusive_maximum: bool,
    #[prost(double, tag = "13")]
    minimum: f64,
    #[prost(bool, tag = "14")]
    exclusive_minimum: bool,
    #[prost(int64, tag = "15")]
    max_length: i64,
    #[prost(int64, tag = "16")]
    min_length: i64,
    #[prost(string, tag = "17")]
    pattern: String,
    #[prost(int64, tag = "18")]
    max_items: i64,
    #[prost(int64, tag = "19")]
    min_items: i64,
    #[prost(bool, tag = "20")]
    unique_items: bool,
    #[prost(int64, tag = "21")]
    max_properties: i64,
    #[prost(int64, tag = "22")]
    min_properties: i64,
    #[prost(string, repeated, tag = "23")]
    required: Vec<String>,
    #[prost(message, repeated, tag = "24")]
    choices: Vec<Any>,
    #[prost(string, tag = "25")]
    kind: String,
    #[prost(message, repeated, tag = "26")]
    all_of: Vec<SchemaOrReference>,
    #[prost(message, repeated, tag = "27")]
    one_of: Vec<SchemaOrReference>,
    #[prost(message, repeated, tag = "28")]
    any_of: Vec<SchemaOrReference>,
    #[prost(message, optional, boxed, tag = "29")]
    not: Option<Box<Schema>>,
    #[prost(message, optional, tag = "30")]
    items: Option<ItemsItem>,
    #[prost(message, optional, tag = "31")]
    properties: Option<Schemas>,
    #[prost(message, optional, tag = "32")]
    additional_properties: Option<AdditionalPropertiesItem>,
    #[prost(message, optional, tag = "33")]
    default: Option<DefaultType>,
    #[prost(string, tag = "34")]
    description: String,
    #[prost(string, tag = "35")]
    format: String,
    #[prost(message, repeated, tag = "36")]
    specification_extension: Vec<NamedAny>,
}

/// An object of the non-zero fields, since protobuf does not encode zero values.
fn object(fields: Vec<(&str, Value)>, extensions: &[NamedAny]) -> Value {
    let is_non_zero = |value: &Value| match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(_) => true,
    };
    let fields = fields.into_iter().filter(|(_, value)| is_non_zero(value)).map(|(key, value)| (key.to_owned(), value));
    fields.chain(extensions.iter().map(|one| (one.name.clone(), or_null(one.value.as_ref(), any)))).collect()
}

fn or_null<T>(of: Option<&T>, write: impl Fn(&T) -> Value) -> Value {
    of.map_or(Value::Null, write)
}

fn any(any: &Any) -> Value {
    serde_json::from_str(&any.yaml).unwrap()
}

/// Converts to a JSON number, as an integer if possible.
fn number(number: f64) -> Value {
    if number.fract() == 0.0 { json!(number as i64) } else { json!(number) }
}

fn schemas(all: &Schemas) -> Value {
    all.additional_properties.iter().map(|one| (one.name.clone(), or_null(one.value.as_ref(), schema_or_reference))).collect()
}

fn schema_or_reference(either: &SchemaOrReference) -> Value {
    match (&either.schema, &either.reference) {
        (Some(of), None) => schema(of),
        (None, Some(reference)) => json!({"$ref": reference.target}),
        _ => panic!("neither a schema nor a reference, or both: {either:?}"),
    }
}

fn schema(of: &Schema) -> Value {
    let all = |list: &[SchemaOrReference]| Value::Array(list.iter().map(schema_or_reference).collect());
    let fields = vec![
        ("nullable", of.nullable.into()),
        ("externalDocs", or_null(of.external_docs.as_ref(), |docs| json!({"description": docs.description, "url": docs.url}))),
        ("example", or_null(of.example.as_ref(), any)),
        ("title", json!(of.title)),
        ("multipleOf", number(of.multiple_of)),
        ("maximum", number(of.maximum)),
        ("exclusiveMaximum", of.exclusive_maximum.into()),
        ("minimum", number(of.minimum)),
        ("exclusiveMinimum", of.exclusive_minimum.into()),
        ("maxLength", of.max_length.into()),
        ("minLength", of.min_length.into()),
        ("pattern", json!(of.pattern)),
        ("maxItems", of.max_items.into()),
        ("minItems", of.min_items.into()),
        ("uniqueItems", of.unique_items.into()),
        ("maxProperties", of.max_properties.into()),
        ("minProperties", of.min_properties.into()),
        ("required", json!(of.required)),
        ("enum", Value::Array(of.choices.iter().map(any).collect())),
        ("type", json!(of.kind)),
        ("allOf", all(&of.all_of)),
        ("oneOf", all(&of.one_of)),
        ("anyOf", all(&of.any_of)),
        ("not", or_null(of.not.as_deref(), schema)),
        ("items", or_null(of.items.as_ref(), |items| schema_or_reference(&items.schema_or_reference[0]))),
        ("properties", or_null(of.properties.as_ref(), schemas)),
        ("description", json!(of.description)),
        ("format", json!(of.format)),
    ];
    let mut object = object(fields, &of.specification_extension);
    // These fields are meaningful even if false or empty.
    if let Some(either) = &of.additional_properties {
        object["additionalProperties"] = either.schema_or_reference.as_ref().map_or_else(|| json!(either.boolean), schema_or_reference);
    }
    if let Some(default) = &of.default {
        object["default"] = match (&*default.number, &*default.boolean, &*default.string) {
            ([value], [], []) => number(*value),
            ([], [flag], []) => json!(flag),
            ([], [], [text]) => json!(text),
            _ => json!({}),
        };
    }
    object
}

fn content(types: &MediaTypes) -> Value {
    let media = |media: &MediaType| json!({"schema": or_null(media.schema.as_ref(), schema_or_reference)});
    types.additional_properties.iter().map(|one| (one.name.clone(), or_null(one.value.as_ref(), media))).collect()
}

fn parameters(list: &[ParameterOrReference]) -> Value {
    let one = |either: &ParameterOrReference| {
        let parameter = either.parameter.as_ref().unwrap();
        let schema = or_null(parameter.schema.as_ref(), schema_or_reference);
        let fields = vec![
            ("name", json!(parameter.name)),
            ("in", json!(parameter.location)),
            ("required", parameter.required.into()),
            ("schema", schema),
        ];
        object(fields, &[])
    };
    Value::Array(list.iter().map(one).collect())
}

fn operation(of: &Operation) -> Value {
    let body = |either: &RequestBodyOrReference| {
        let body = either.request_body.as_ref().unwrap();
        object(vec![("required", body.required.into()), ("content", or_null(body.content.as_ref(), content))], &[])
    };
    let response = |either: &ResponseOrReference| {
        let response = either.response.as_ref().unwrap();
        object(vec![("description", json!(response.description)), ("content", or_null(response.content.as_ref(), content))], &[])
    };
    let responses = |all: &Responses| -> Value {
        all.response_or_reference.iter().map(|one| (one.name.clone(), or_null(one.value.as_ref(), response))).collect()
    };
    let fields = vec![
        ("tags", json!(of.tags)),
        ("operationId", json!(of.id)),
        ("parameters", parameters(&of.parameters)),
        ("requestBody", or_null(of.request_body.as_ref(), body)),
        ("responses", or_null(of.responses.as_ref(), responses)),
    ];
    object(fields, &of.specification_extension)
}

fn path_item(item: &PathItem) -> Value {
    let methods = [
        ("get", &item.get),
        ("put", &item.put),
        ("post", &item.post),
        ("delete", &item.delete),
        ("options", &item.options),
        ("head", &item.head),
        ("patch", &item.patch),
    ];
    let mut fields: Vec<(&str, Value)> = methods.into_iter().map(|(name, of)| (name, or_null(of.as_ref(), operation))).collect();
    fields.push(("parameters", parameters(&item.parameters)));
    object(fields, &[])
}

/// Decodes protobuf to the JSON document.
fn decode(bytes: &[u8]) -> Value {
    let document = Document::decode(bytes).unwrap();
    let (info, paths, components) = (document.info.unwrap(), document.paths.unwrap(), document.components.unwrap());
    let paths: Value = paths.path.iter().map(|one| (one.name.clone(), or_null(one.value.as_ref(), path_item))).collect();
    json!({
        "openapi": document.openapi,
        "info": {"title": info.title, "version": info.version},
        "paths": paths,
        "components": {"schemas": or_null(components.schemas.as_ref(), schemas)},
    })
}

#[test]
fn every_built_in_document_is_the_same_in_protobuf() {
    let definitions = crate::openapi::definitions_with_descriptions();
    let catalog = crate::catalog();
    for root in crate::openapi::v3_roots(catalog.resources()) {
        let document = crate::openapi::v3(&root, &definitions, catalog.resources(), &[]);
        let bytes = encode(&document);
        let decoded = decode(&bytes);
        for part in ["openapi", "info", "paths"] {
            assert_eq!(decoded[part], document[part], "{root}: {part}");
        }
        let (found, expected) = (&decoded["components"]["schemas"], &document["components"]["schemas"]);
        assert_eq!(found.as_object().unwrap().len(), expected.as_object().unwrap().len(), "{root}");
        for (name, schema) in expected.as_object().unwrap() {
            assert_eq!(&found[name], schema, "{root}: {name}");
        }
        let security = b"\x3a\x4f\x0a\x4d\x0a\x0bBearerToken\x12\x3e\x0a\x3c\
            \x0a\x06apiKey\x12\x1bBearer Token authentication\x1a\x0dauthorization\x22\x06header";
        assert!(bytes.ends_with(security), "{root}");
    }
}

#[test]
fn every_crd_schema_keyword_round_trips() {
    let cases = [
        json!({"nullable": true, "externalDocs": {"description": "d", "url": "https://a.example"}, "example": [1, "a"], "title": "t"}),
        json!({"multipleOf": 2, "maximum": 9.5, "exclusiveMaximum": true, "minimum": -1, "exclusiveMinimum": true}),
        json!({"maxLength": 300, "minLength": 1, "pattern": "^a", "maxItems": 4, "minItems": 2, "uniqueItems": true}),
        json!({"maxProperties": 6, "minProperties": 5, "required": ["a", "b"], "enum": ["a", 1, null], "type": "object"}),
        json!({"allOf": [{"$ref": "#/components/schemas/B"}], "oneOf": [{"type": "string"}], "anyOf": [{}], "not": {"type": "boolean"}}),
        json!({"properties": {"a": {}, "$ref": {"type": "string"}}, "description": "é", "format": "f"}),
        json!({"x-kubernetes-list-map-keys": ["k"], "x-kubernetes-preserve-unknown-fields": true}),
        json!({"type": "array", "items": {"$ref": "#/components/schemas/A"}}),
        json!({"additionalProperties": {"type": "string"}}),
        json!({"additionalProperties": true}),
        json!({"additionalProperties": false}),
        json!({"default": false}),
        json!({"default": 0}),
        json!({"default": 1.5}),
        json!({"default": ""}),
        json!({"default": {}}),
    ];
    for schema in cases {
        let info = json!({"title": "a", "version": "b"});
        let document = json!({"openapi": "3.0.0", "info": info, "paths": {}, "components": {"schemas": {"A": schema}}});
        assert_eq!(decode(&encode(&document)), document);
    }
}
