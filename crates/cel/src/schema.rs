//! What an OpenAPI schema says about the type, the size and the reading of a value.

use std::sync::Arc;

use ahash::{AHashMap, AHashSet};
use serde_json::{Value as Json, json};

use crate::{Type, escape, unescape};

/// Sizes that a schema leaves open are estimated from the largest request.
const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;
/// What is left of a request inside a pair of quotes or brackets.
const MAX_CONTENT_BYTES: u64 = MAX_REQUEST_BYTES - 2;
const MAX_BYTES_PER_CHARACTER: u64 = 4;
/// The most characters in `metadata.name`.
const MAX_NAME_LENGTH: u64 = 253;

/// An OpenAPI v3 schema, as far as CEL is concerned.
#[derive(Debug)]
pub struct Schema {
    pub(crate) kind: Kind,
    pub(crate) nullable: bool,
    pub(crate) list_type: ListType,
    properties: Option<AHashMap<String, Arc<Schema>>>,
    items: Option<Arc<Schema>>,
    additional_properties: Option<Arc<Schema>>,
    /// `None` if expressions cannot refer to values of this schema.
    sizes: Option<Sizes>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    Bool,
    Int,
    Double,
    String,
    Bytes,
    Date,
    DateTime,
    Duration,
    IntOrString,
    List,
    Object,
    /// Has no type, as `x-kubernetes-preserve-unknown-fields` allows.
    Unknown,
}

/// `x-kubernetes-list-type`, which decides how lists are compared and concatenated.
#[derive(Debug, PartialEq)]
pub(crate) enum ListType {
    Atomic,
    Set,
    /// With the escaped names of the keys.
    Map(Vec<String>),
}

#[derive(Clone, Copy, Debug)]
struct Sizes {
    max: u64,
    min_serialized: u64,
}

impl Schema {
    /// Converts a schema without references. A resource root and embedded resources gain `apiVersion`, `kind`, `metadata.name` and `metadata.generateName`.
    pub fn from_openapi(schema: &Json, resource_root: bool) -> Arc<Schema> {
        let nested = |schema: &Json| Schema::from_openapi(schema, false);
        let mut properties: Option<AHashMap<_, _>> = schema["properties"]
            .as_object()
            .filter(|properties| !properties.is_empty())
            .map(|properties| properties.iter().map(|(name, property)| (name.clone(), nested(property))).collect());
        if (resource_root || schema["x-kubernetes-embedded-resource"] == true) && !declares_resource_fields(schema) {
            let string = json!({"type": "string"});
            let name = |field: &str, limit: u64| {
                let declared = schema["properties"]["metadata"]["properties"][field]["maxLength"].as_u64();
                json!({"type": "string", "maxLength": declared.map_or(limit, |declared| declared.min(limit))})
            };
            let names = json!({"name": name("name", MAX_NAME_LENGTH), "generateName": name("generateName", MAX_NAME_LENGTH - 1)});
            let metadata = json!({"type": "object", "properties": names});
            let fields = [("apiVersion", &string), ("kind", &string), ("metadata", &metadata)];
            properties.get_or_insert_default().extend(fields.map(|(name, field)| (name.to_owned(), nested(field))));
        }
        let mut converted = Schema {
            kind: kind_of(schema),
            nullable: schema["nullable"] == true,
            list_type: list_type_of(schema),
            properties,
            items: schema.get("items").filter(|items| items.is_object()).map(nested),
            additional_properties: schema.get("additionalProperties").filter(|values| values.is_object()).map(nested),
            sizes: None,
        };
        converted.sizes = converted.measure(schema);
        Arc::new(converted)
    }

    fn measure(&self, schema: &Json) -> Option<Sizes> {
        let bound = |keyword: &str| schema[keyword].as_i64().map(|bound| bound.max(0).unsigned_abs());
        let max_string = || bound("maxLength").map(|length| length.saturating_mul(MAX_BYTES_PER_CHARACTER));
        let (max, min_serialized) = match (self.kind, &self.additional_properties) {
            (Kind::Unknown, _) => return None,
            (Kind::Bool, _) => (0, "true".len() as u64),
            (Kind::Int | Kind::Double, _) => (0, 1),
            (Kind::IntOrString, _) => (max_string().unwrap_or(MAX_CONTENT_BYTES), 1),
            (Kind::String, _) => (max_string().or_else(|| longest_enum_value(schema)).unwrap_or(MAX_CONTENT_BYTES), 2),
            (Kind::Bytes, _) => (bound("maxLength").unwrap_or(MAX_CONTENT_BYTES), 2),
            (Kind::Duration, _) => (32, 3),
            (Kind::Date, _) => (12, 12),
            (Kind::DateTime, _) => (32, 21),
            // An item needs a comma. An entry also needs a colon and a quoted key.
            (Kind::List, _) => (bound("maxItems").unwrap_or(MAX_CONTENT_BYTES / (self.items.as_ref()?.sizes?.min_serialized + 1)), 2),
            (Kind::Object, Some(values)) => (bound("maxProperties").unwrap_or(MAX_CONTENT_BYTES / (values.sizes?.min_serialized + 6)), 2),
            (Kind::Object, None) => {
                let has_default = |name: &str| !schema["properties"][name]["default"].is_null();
                let required: AHashSet<&str> = strings(&schema["required"]).filter(|name| !has_default(name)).collect();
                let entry_size = |name: &str| Some(name.len() as u64 + self.property(name)?.sizes?.min_serialized + 4);
                (0, 2 + required.into_iter().filter_map(entry_size).sum::<u64>())
            }
        };
        Some(Sizes { max, min_serialized })
    }

    /// The schema of a property, by its unescaped name.
    pub fn property(&self, name: &str) -> Option<&Arc<Schema>> {
        self.properties.as_ref()?.get(name)
    }

    /// The schema of a list's items.
    pub fn items(&self) -> Option<&Arc<Schema>> {
        self.items.as_ref()
    }

    /// The schema of a map's values.
    pub fn additional_properties(&self) -> Option<&Arc<Schema>> {
        self.additional_properties.as_ref()
    }

    /// Whether values are objects, whose keys are escaped, and not maps.
    pub(crate) fn has_properties(&self) -> bool {
        self.properties.is_some()
    }

    /// The schema of the field that an expression calls `field`.
    pub(crate) fn field(&self, field: &str) -> Option<&Arc<Schema>> {
        let name =
            unescape(field).filter(|name| self.additional_properties.is_none() && escape(name).is_some_and(|escaped| escaped == field))?;
        self.property(&name).filter(|property| property.sizes.is_some())
    }

    /// The type of the schema's values, if expressions can refer to them. An object type is called `name`, and those inside it `name.field`.
    pub fn to_type(self: &Arc<Self>, name: &str) -> Option<Type> {
        self.sizes?;
        Some(match (self.kind, &self.additional_properties) {
            (Kind::Bool, _) => Type::Bool,
            (Kind::Int, _) => Type::Int,
            (Kind::Double, _) => Type::Double,
            (Kind::String, _) => Type::String,
            (Kind::Bytes, _) => Type::Bytes,
            (Kind::Date | Kind::DateTime, _) => Type::Timestamp,
            (Kind::Duration, _) => Type::Duration,
            (Kind::IntOrString | Kind::Unknown, _) => Type::Dyn,
            (Kind::List, _) => Type::list(self.items()?.to_type(&format!("{name}.@idx"))?),
            (Kind::Object, Some(values)) => Type::map(Type::String, values.to_type(&format!("{name}.@elem"))?),
            (Kind::Object, None) => Type::schema_object(name, Arc::clone(self)),
        })
    }

    /// The most items, entries or bytes that a value can have. It is 0 for numbers, booleans and objects.
    pub fn max_size(&self) -> u64 {
        self.sizes.map_or(0, |sizes| sizes.max)
    }

    /// The fewest bytes of JSON that a valid value takes.
    pub fn min_serialized_size(&self) -> u64 {
        self.sizes.map_or(0, |sizes| sizes.min_serialized)
    }
}

fn kind_of(schema: &Json) -> Kind {
    if schema["x-kubernetes-int-or-string"] == true {
        return Kind::IntOrString;
    }
    match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("boolean"), _) => Kind::Bool,
        (Some("integer"), _) => Kind::Int,
        (Some("number"), _) => Kind::Double,
        (Some("string"), Some("byte")) => Kind::Bytes,
        (Some("string"), Some("date")) => Kind::Date,
        (Some("string"), Some("date-time")) => Kind::DateTime,
        (Some("string"), Some("duration")) => Kind::Duration,
        (Some("string"), _) => Kind::String,
        (Some("array"), _) => Kind::List,
        (Some("object"), _) => Kind::Object,
        _ => Kind::Unknown,
    }
}

fn list_type_of(schema: &Json) -> ListType {
    match schema["x-kubernetes-list-type"].as_str() {
        Some("set") => ListType::Set,
        Some("map") => ListType::Map(
            strings(&schema["x-kubernetes-list-map-keys"]).map(|key| escape(key).unwrap_or(key.into()).into_owned()).collect(),
        ),
        _ => ListType::Atomic,
    }
}

fn declares_resource_fields(schema: &Json) -> bool {
    let (fields, metadata) = (&schema["properties"], &schema["properties"]["metadata"]);
    let strings = [&fields["apiVersion"], &fields["kind"], &metadata["properties"]["name"], &metadata["properties"]["generateName"]];
    metadata["type"] == "object" && strings.iter().all(|field| field["type"] == "string")
}

fn longest_enum_value(schema: &Json) -> Option<u64> {
    schema["enum"].as_array()?.iter().map(|value| value.as_str().map_or(0, str::len) as u64).max()
}

fn strings(list: &Json) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Json::as_str)
}
