//! The schema as structured merge sees it: which values are atomic, which merge by key, and how list items are identified.

use std::sync::LazyLock;

use serde_json::{Map, Value};
use tricorn_schema::{ListType, MapType, Presence, SchemaNode, ValueType};

use crate::fieldpath::{FieldSet, field, key_element, value};

/// The type of a value, if the schema describes it.
#[derive(Clone, Copy)]
pub(crate) enum Type<'a> {
    /// The type from the schema.
    Known(SchemaNode<'a>),
    /// No schema (preserved unknown fields): objects merge by key and lists are atomic.
    Deduced,
}

/// How a value is merged.
pub(crate) enum MergeShape<'a> {
    /// Owned and replaced as a whole: scalars, atomic lists and maps.
    Leaf,
    /// Merged by field.
    Map,
    /// A list without duplicates, merged by value.
    Set,
    /// A list merged by the named key fields; the type is that of the elements.
    Keyed(&'a [String], Type<'a>),
}

impl<'a> Type<'a> {
    /// How `value` of this type is merged. A value that does not fit its type is a leaf.
    pub(crate) fn shape(self, value: &Value) -> MergeShape<'a> {
        match (self, value) {
            (Type::Deduced, Value::Object(_)) => MergeShape::Map,
            (Type::Known(node), Value::Object(_)) => match node.kind() {
                ValueType::Any if node.preserve_unknown() => MergeShape::Map,
                ValueType::Object if node.map_type() == MapType::Granular => MergeShape::Map,
                _ => MergeShape::Leaf,
            },
            (Type::Known(node), Value::Array(_)) if node.kind() == ValueType::Array => match node.list_type() {
                ListType::Atomic => MergeShape::Leaf,
                ListType::Set => MergeShape::Set,
                ListType::Map(keys) => MergeShape::Keyed(keys, self.element()),
            },
            _ => MergeShape::Leaf,
        }
    }

    /// The type of a field, and whether it is a declared property rather than a map key.
    pub(crate) fn field(self, name: &str) -> (Type<'a>, bool) {
        let Type::Known(node) = self else { return (Type::Deduced, false) };
        match node.field(name) {
            Some(field) => (Type::Known(field), true),
            None => (node.additional_properties().map_or(Type::Deduced, Type::Known), false),
        }
    }

    /// The type of the child at a path element.
    pub(crate) fn children(self, path_element: &str) -> Type<'a> {
        path_element.strip_prefix("f:").map_or_else(|| self.element(), |name| self.field(name).0)
    }

    /// Whether this is an atomic list or map.
    pub(crate) fn is_atomic(self) -> bool {
        let Type::Known(node) = self else { return false };
        match node.kind() {
            ValueType::Object => node.map_type() == MapType::Atomic,
            ValueType::Array => node.list_type() == ListType::Atomic,
            _ => false,
        }
    }

    /// The type of a list's elements.
    pub(crate) fn element(self) -> Type<'a> {
        match self {
            Type::Known(node) => node.items().map_or(Type::Deduced, Type::Known),
            Type::Deduced => Type::Deduced,
        }
    }
}

/// The path element for an item of an associative list.
pub(crate) fn keyed_element(keys: &[String], of: Type<'_>, element: &Value) -> Result<String, String> {
    let Some(object) = element.as_object() else {
        let what = if element.is_null() { "a null element" } else { "non-map elements" };
        return Err(format!("associative list with keys may not have {what}"));
    };
    let mut found: Vec<(&str, &Value)> = Vec::with_capacity(keys.len());
    for key in keys {
        if let Some(value) = object.get(key).filter(|v| !v.is_null()).or_else(|| key_default(of, key)) {
            found.push((key, value));
        }
    }
    if found.is_empty() {
        let keys: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
        return Err(format!(
            "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)",
            keys.join(" ")
        ));
    }
    Ok(key_element(&mut found))
}

/// The value of an omitted key field: its default, or zero if the field is always serialized. Validation reports a missing required key
/// later.
fn key_default<'a>(of: Type<'a>, key: &str) -> Option<&'a Value> {
    static EMPTY_STRING: Value = Value::String(String::new());
    static ZERO: LazyLock<Value> = LazyLock::new(|| 0.into());
    let Type::Known(node) = of else { return None };
    let field = node.field(key)?;
    field.default_value().or_else(|| match (field.presence(), field.kind()) {
        (Presence::Always, ValueType::String) => Some(&EMPTY_STRING),
        (Presence::Always, ValueType::Integer) => Some(&ZERO),
        _ => None,
    })
}

/// The path elements for all items of a set or associative list. Errors name the item.
pub(crate) fn list_elements(shape: &MergeShape<'_>, list: &[Value]) -> Result<Vec<String>, String> {
    list.iter()
        .enumerate()
        .map(|(i, element)| match shape {
            MergeShape::Keyed(keys, of) => keyed_element(keys, *of, element).map_err(|e| format!("element {i}: {e}")),
            _ => Ok(value(element)),
        })
        .collect()
}

/// The set of all paths in `object`, which is what applying it owns.
pub(crate) fn to_set(of: Type<'_>, object: &Value) -> FieldSet {
    let mut set = FieldSet::default();
    collect(of, object, &mut set);
    set
}

/// Adds the paths below `value` to `set`. Returns whether the value is itself a leaf.
fn collect(of: Type<'_>, value: &Value, set: &mut FieldSet) -> bool {
    match (of.shape(value), value) {
        (MergeShape::Map, Value::Object(object)) => {
            collect_fields(of, object, set);
            false
        }
        (shape @ (MergeShape::Set | MergeShape::Keyed(..)), Value::Array(list)) => {
            let Ok(path_elements) = list_elements(&shape, list) else { return false };
            for (path_element, element) in path_elements.into_iter().zip(list) {
                let mut children = FieldSet::default();
                if matches!(shape, MergeShape::Keyed(..)) {
                    collect(of.element(), element, &mut children);
                }
                set.put_element(path_element, children);
            }
            false
        }
        _ => true,
    }
}

fn collect_fields(of: Type<'_>, object: &Map<String, Value>, set: &mut FieldSet) {
    for (name, value) in object {
        let (kind, named) = of.field(name);
        let mut children = FieldSet::default();
        let leaf = collect(kind, value, &mut children);
        let empty = value.as_object().is_some_and(Map::is_empty);
        set.put(field(name), leaf || empty || !named, children);
    }
}

/// Adds every declared struct field that has descendants in the set.
pub(crate) fn with_named_parents(of: Type<'_>, mut set: FieldSet) -> FieldSet {
    mark(of, &mut set);
    set
}

fn mark(of: Type<'_>, set: &mut FieldSet) {
    set.mark_parents(&mut |path_element, children| match path_element.strip_prefix("f:") {
        Some(name) => {
            let (kind, named) = of.field(name);
            mark(kind, children);
            named
        }
        None => {
            mark(of.element(), children);
            false
        }
    });
}
