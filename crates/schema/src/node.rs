//! The schema graph: what type each field has and how it merges, for built-in kinds and custom resources alike.

use ahash::{HashMap, HashMapExt};
use serde_json::{Map, Value};

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// A JSON object: a struct with named fields, a map, or both.
    Object,
    /// A list.
    Array,
    /// A string.
    String,
    /// An integer.
    Integer,
    /// A number.
    Number,
    /// True or false.
    Boolean,
    /// An integer or a string.
    IntOrString,
    /// A resource quantity: a string or a number.
    Quantity,
    /// Anything.
    Any,
}

/// When a field of a built-in type is serialized. Upstream's objects are Go structs, many of whose fields cannot distinguish zero from
/// unset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Whenever it is set, even to zero, like a Go pointer. All fields of custom resources behave this way.
    Set,
    /// Unless it is 0, false or empty (`omitempty`).
    OmitEmpty,
    /// Always. An unset field is zero.
    Always,
    /// Unless it is unset or empty, in which case upstream writes null.
    NullIfEmpty,
}

/// How a list merges on server-side apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListType<'a> {
    /// As a whole.
    Atomic,
    /// By value. Values are unique.
    Set,
    /// By these fields of its items.
    Map(&'a [String]),
}

/// How an object merges on server-side apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapType {
    /// Field by field.
    Granular,
    /// As a whole.
    Atomic,
}

/// How a field merges on a strategic merge patch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategies {
    /// A list merges by its merge key, or by value.
    pub merge: bool,
    /// The field is replaced as a whole.
    pub replace: bool,
    /// The patch can drop unlisted fields with `$retainKeys`.
    pub retain_keys: bool,
}

/// How one node merges. `None` defers to the type that the node refers to.
#[derive(Clone, Debug, Default)]
struct MergeSettings {
    list: Option<OwnedListType>,
    map: Option<MapType>,
    merge_key: Option<String>,
    strategies: PatchStrategies,
}

#[derive(Clone, Debug)]
enum OwnedListType {
    Atomic,
    Set,
    Map(Vec<String>),
}

/// One node of the schema graph.
#[derive(Clone, Debug)]
struct NodeData {
    /// The referenced definition, which then supplies everything but the presence, merge settings, default and nullability.
    target: Option<usize>,
    kind: ValueType,
    format: Option<Box<str>>,
    fields: HashMap<Box<str>, usize>,
    required: Vec<Box<str>>,
    written: Presence,
    /// The fields that are always serialized.
    always: Vec<(Box<str>, usize)>,
    additional: Option<usize>,
    items: Option<usize>,
    preserve_unknown: bool,
    nullable: bool,
    merging: MergeSettings,
    default: Option<Value>,
    /// The name, if this node is a definition.
    name: Option<Box<str>>,
}

impl NodeData {
    fn of(kind: ValueType) -> Self {
        Self {
            target: None,
            kind,
            format: None,
            fields: HashMap::new(),
            required: Vec::new(),
            written: Presence::Set,
            always: Vec::new(),
            additional: None,
            items: None,
            preserve_unknown: false,
            nullable: false,
            merging: MergeSettings::default(),
            default: None,
            name: None,
        }
    }
}

/// A set of types that refer to each other by name.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    nodes: Vec<NodeData>,
    names: HashMap<String, usize>,
}

impl Definitions {
    /// Reads the `definitions` of OpenAPI v2, the `components.schemas` of v3, the `$defs` of JSON Schema, or a bare map of them.
    pub fn from_openapi(document: &Value) -> Self {
        let schemas = document
            .get("definitions")
            .or_else(|| document.get("$defs"))
            .or_else(|| document.get("components").and_then(|components| components.get("schemas")))
            .unwrap_or(document);
        let mut definitions = Self::default();
        let Some(schemas) = schemas.as_object() else { return definitions };
        // Names first, so that types may refer to each other whatever their order.
        for name in schemas.keys() {
            let id = definitions.push(NodeData::of(ValueType::Any));
            definitions.names.insert(name.clone(), id);
        }
        for (name, schema) in schemas {
            let mut data = definitions.read(schema, name);
            data.name = Some(name.as_str().into());
            if let Some(id) = definitions.names.get(name) {
                definitions.nodes[*id] = data;
            }
        }
        definitions
    }

    /// Reads one schema, such as a custom resource's `openAPIV3Schema`, as the only definition, called `name`.
    pub fn from_schema(name: &str, schema: &Value) -> Self {
        Self::default().with_root(name, schema).definitions
    }

    /// Adds a root schema called `name`, which can refer to these definitions.
    pub fn with_root(mut self, name: &str, schema: &Value) -> RootSchema {
        let mut data = self.read(schema, name);
        data.name = Some(name.into());
        let root = self.push(data);
        self.names.insert(name.to_owned(), root);
        RootSchema { definitions: self, root }
    }

    /// The root of a type.
    pub fn node(&self, name: &str) -> Option<SchemaNode<'_>> {
        self.names.get(name).map(|id| SchemaNode { definitions: self, id: *id })
    }

    /// The names of all types, in no order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.keys().map(String::as_str)
    }

    /// Sets how a field (or with `.`, the type itself) merges, from settings such as `list=map:name patch=merge key=name`. Unknown types
    /// and fields are ignored.
    pub(crate) fn set_merging(&mut self, type_name: &str, field: &str, words: &[&str]) {
        let Some(mut id) = self.names.get(type_name).copied() else { return };
        if field != "." {
            let Some(at) = self.nodes[id].fields.get(field) else { return };
            id = *at;
        }
        let data = &mut self.nodes[id];
        for word in words {
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            match key {
                "list" => data.merging.list = read_list(value),
                "map" => data.merging.map = Some(read_map_type(value)),
                "key" => data.merging.merge_key = Some(value.to_owned()),
                "patch" => data.merging.strategies = read_strategies(value),
                "default" => data.default = Some(Value::from(value)),
                _ => {}
            }
        }
    }

    /// Sets when a field is serialized. Unknown types and fields are ignored.
    pub fn set_presence(&mut self, type_name: &str, field: &str, written: Presence) {
        let Some(owner) = self.names.get(type_name).copied() else { return };
        let Some(id) = self.nodes[owner].fields.get(field).copied() else { return };
        self.nodes[id].written = written;
        if written == Presence::Always {
            self.nodes[owner].always.push((field.into(), id));
        }
    }

    fn push(&mut self, data: NodeData) -> usize {
        self.nodes.push(data);
        self.nodes.len() - 1
    }

    /// Parses one schema and adds its children to the graph. `name` identifies the few types that JSON Schema cannot express.
    fn read(&mut self, schema: &Value, name: &str) -> NodeData {
        let mut data = NodeData::of(read_kind(schema, name));
        data.merging = read_merging(schema);
        data.default = schema.get("default").cloned();
        let flag = |key: &str| schema.get(key).and_then(Value::as_bool).unwrap_or(false);
        data.nullable = flag("nullable");
        if let Some(target) = reference(schema) {
            data.target = self.names.get(target).copied();
            return data;
        }
        data.format = schema.get("format").and_then(Value::as_str).map(Into::into);
        data.preserve_unknown = flag("x-kubernetes-preserve-unknown-fields");
        if let Some(properties) = schema.get("properties").and_then(Value::as_object) {
            data.fields = self.read_fields(properties);
        }
        if let Some(required) = schema.get("required").and_then(Value::as_array) {
            data.required = required.iter().filter_map(Value::as_str).map(Into::into).collect();
        }
        match schema.get("additionalProperties") {
            Some(Value::Bool(true)) => data.preserve_unknown = true,
            Some(inner @ Value::Object(_)) => {
                let inner = self.read(inner, "");
                data.additional = Some(self.push(inner));
            }
            _ => {}
        }
        if let Some(items) = schema.get("items").filter(|items| items.is_object()) {
            let items = self.read(items, "");
            data.items = Some(self.push(items));
        }
        // An object without properties, such as RawExtension, accepts any fields.
        let closed = schema.get("additionalProperties") == Some(&Value::Bool(false));
        if data.kind == ValueType::Object && data.fields.is_empty() && data.additional.is_none() && !closed {
            data.preserve_unknown = true;
        }
        if data.kind == ValueType::Any {
            data.preserve_unknown = true;
        }
        data
    }

    fn read_fields(&mut self, properties: &Map<String, Value>) -> HashMap<Box<str>, usize> {
        let mut fields = HashMap::with_capacity(properties.len());
        for (name, schema) in properties {
            let data = self.read(schema, "");
            let id = self.push(data);
            fields.insert(name.as_str().into(), id);
        }
        fields
    }
}

/// The definition that a schema refers to, if it does: `$ref`, alone or wrapped in `allOf`.
pub(crate) fn reference(schema: &Value) -> Option<&str> {
    let direct = schema.get("$ref");
    let wrapped = || schema.get("allOf").and_then(Value::as_array).filter(|all| all.len() == 1).and_then(|all| all[0].get("$ref"));
    let text = direct.or_else(wrapped)?.as_str()?;
    text.rsplit('/').next()
}

fn read_kind(schema: &Value, name: &str) -> ValueType {
    if name.ends_with(".resource.Quantity") {
        return ValueType::Quantity;
    }
    if schema.get("x-kubernetes-int-or-string").is_some_and(|on| *on == Value::Bool(true))
        || schema.get("format").is_some_and(|f| f == "int-or-string")
    {
        return ValueType::IntOrString;
    }
    match schema.get("type").and_then(Value::as_str) {
        Some("object") => ValueType::Object,
        Some("array") => ValueType::Array,
        Some("string") => ValueType::String,
        Some("integer") => ValueType::Integer,
        Some("number") => ValueType::Number,
        Some("boolean") => ValueType::Boolean,
        _ if schema.get("properties").is_some() => ValueType::Object,
        _ => ValueType::Any,
    }
}

fn read_merging(schema: &Value) -> MergeSettings {
    let text = |key: &str| schema.get(key).and_then(Value::as_str);
    let keys = || schema.get("x-kubernetes-list-map-keys").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    let list = text("x-kubernetes-list-type").and_then(|list| match list {
        "map" => Some(OwnedListType::Map(keys().map(str::to_owned).collect())),
        other => read_list(other),
    });
    MergeSettings {
        list,
        map: text("x-kubernetes-map-type").map(read_map_type),
        merge_key: text("x-kubernetes-patch-merge-key").map(str::to_owned),
        strategies: text("x-kubernetes-patch-strategy").map(read_strategies).unwrap_or_default(),
    }
}

fn read_list(text: &str) -> Option<OwnedListType> {
    match text.split_once(':').unwrap_or((text, "")) {
        ("atomic", _) => Some(OwnedListType::Atomic),
        ("set", _) => Some(OwnedListType::Set),
        ("map", keys) => Some(OwnedListType::Map(keys.split(',').filter(|k| !k.is_empty()).map(str::to_owned).collect())),
        _ => None,
    }
}

fn read_map_type(text: &str) -> MapType {
    if text == "atomic" { MapType::Atomic } else { MapType::Granular }
}

fn read_strategies(text: &str) -> PatchStrategies {
    let mut strategies = PatchStrategies::default();
    for word in text.split(',') {
        match word {
            "merge" => strategies.merge = true,
            "replace" => strategies.replace = true,
            "retainKeys" => strategies.retain_keys = true,
            _ => {}
        }
    }
    strategies
}

/// A root schema together with the definitions that it refers to.
#[derive(Debug)]
pub struct RootSchema {
    definitions: Definitions,
    root: usize,
}

impl RootSchema {
    /// The root node.
    pub fn node(&self) -> SchemaNode<'_> {
        SchemaNode { definitions: &self.definitions, id: self.root }
    }
}

/// A handle to a node of the schema graph. Cheap to copy.
#[derive(Clone, Copy, Debug)]
pub struct SchemaNode<'a> {
    definitions: &'a Definitions,
    id: usize,
}

impl<'a> SchemaNode<'a> {
    fn at(self, id: usize) -> Self {
        Self { definitions: self.definitions, id }
    }

    /// The node itself, which holds the field's merge settings.
    fn data(self) -> &'a NodeData {
        &self.definitions.nodes[self.id]
    }

    /// The node with references resolved, which describes the value.
    fn resolved(self) -> &'a NodeData {
        let mut data = self.data();
        // References should not form a cycle. The bound protects against documents in which they do.
        for _ in 0..8 {
            match data.target {
                Some(target) => data = &self.definitions.nodes[target],
                None => break,
            }
        }
        data
    }

    /// The name of the definition that describes the value, such as `io.k8s.api.core.v1.PodSpec`.
    pub fn type_name(self) -> Option<&'a str> {
        self.resolved().name.as_deref()
    }

    /// The type of the value.
    pub fn kind(self) -> ValueType {
        self.resolved().kind
    }

    /// The `format` of a string or number: `int32`, `int64`, `date-time`, `byte`.
    pub fn format(self) -> Option<&'a str> {
        self.resolved().format.as_deref()
    }

    /// A named field of an object.
    pub fn field(self, name: &str) -> Option<Self> {
        self.resolved().fields.get(name).map(|id| self.at(*id))
    }

    /// The names of the fields of an object, in no order.
    pub fn field_names(self) -> impl Iterator<Item = &'a str> {
        self.resolved().fields.keys().map(|name| &**name)
    }

    /// Whether an object has named fields at all.
    pub fn has_fields(self) -> bool {
        !self.resolved().fields.is_empty()
    }

    /// The required fields of an object.
    pub fn required(self) -> &'a [Box<str>] {
        &self.resolved().required
    }

    /// When the field is serialized.
    pub fn presence(self) -> Presence {
        self.data().written
    }

    /// The fields of an object that are always serialized.
    pub fn always_present_fields(self) -> impl Iterator<Item = (&'a str, Self)> {
        self.resolved().always.iter().map(move |(name, id)| (&**name, self.at(*id)))
    }

    /// The type of the values of a map.
    pub fn additional_properties(self) -> Option<Self> {
        self.resolved().additional.map(|id| self.at(id))
    }

    /// The type of the items of a list.
    pub fn items(self) -> Option<Self> {
        self.resolved().items.map(|id| self.at(id))
    }

    /// Whether fields that are not declared are kept.
    pub fn preserve_unknown(self) -> bool {
        self.resolved().preserve_unknown
    }

    /// Whether null is a value here.
    pub fn nullable(self) -> bool {
        self.data().nullable || self.resolved().nullable
    }

    /// The default value of the field.
    pub fn default_value(self) -> Option<&'a Value> {
        self.data().default.as_ref().or(self.resolved().default.as_ref())
    }

    /// How a list merges on server-side apply.
    pub fn list_type(self) -> ListType<'a> {
        match self.data().merging.list.as_ref().or(self.resolved().merging.list.as_ref()) {
            Some(OwnedListType::Set) => ListType::Set,
            Some(OwnedListType::Map(keys)) => ListType::Map(keys),
            Some(OwnedListType::Atomic) | None => ListType::Atomic,
        }
    }

    /// How an object merges on server-side apply.
    pub fn map_type(self) -> MapType {
        self.data().merging.map.or(self.resolved().merging.map).unwrap_or(MapType::Granular)
    }

    /// The field that identifies list items in a strategic merge patch.
    pub fn patch_merge_key(self) -> Option<&'a str> {
        self.data().merging.merge_key.as_deref()
    }

    /// How the field merges on a strategic merge patch.
    pub fn patch_strategies(self) -> PatchStrategies {
        self.data().merging.strategies
    }
}

#[cfg(test)]
mod tests;
