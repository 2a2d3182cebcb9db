//! Type-checks an apply configuration: fields must be declared, values must have their types, and list keys must be present and unique.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_schema::{SchemaNode, ValueType};

use crate::conflict::MAX_REPORT_BYTES;
use crate::fieldpath::display;
use crate::typed::{MergeShape, Type, list_elements};

/// Fails with the type errors in `value` and their paths, truncated if there are very many.
pub(crate) fn validate(of: Type<'_>, value: &Value) -> Result<(), String> {
    let mut checker = TypeChecker::default();
    checker.check(of, value);
    match checker.errors.as_slice() {
        [] => Ok(()),
        [only] => Err(only.clone()),
        errors => Err(format!("errors:\n  {}", errors.join("\n  "))),
    }
}

#[derive(Default)]
struct TypeChecker {
    /// The path being checked.
    path: String,
    errors: Vec<String>,
    /// The total length of `errors`.
    reported_bytes: usize,
}

impl TypeChecker {
    fn add(&mut self, what: &str) {
        if self.reported_bytes > MAX_REPORT_BYTES {
            return;
        }
        let error = if self.path.is_empty() { what.to_owned() } else { format!("{}: {what}", self.path) };
        self.reported_bytes += error.len();
        self.errors.push(error);
    }

    /// Checks a child value. A child without a type is an undeclared field.
    fn check_child(&mut self, path_element: &[&str], of: Option<Type<'_>>, value: &Value) {
        let length = self.path.len();
        path_element.iter().for_each(|part| self.path.push_str(part));
        match of {
            Some(of) => self.check(of, value),
            None => self.add("field not declared in schema"),
        }
        self.path.truncate(length);
    }

    fn check(&mut self, of: Type<'_>, value: &Value) {
        let Type::Known(node) = of else { return };
        if let Some(what) = type_error(node, value) {
            self.add(&what);
            return;
        }
        match value {
            Value::Object(object) => {
                for (name, value) in object {
                    let declared = node.kind() != ValueType::Object
                        || node.field(name).is_some()
                        || node.additional_properties().is_some()
                        || allows_unknown_fields(node);
                    self.check_child(&[".", name], declared.then(|| of.field(name).0), value);
                }
            }
            Value::Array(list) => self.check_list(of, list, &of.shape(value)),
            _ => {}
        }
    }

    fn check_list(&mut self, of: Type<'_>, list: &[Value], shape: &MergeShape<'_>) {
        let element = Some(of.element());
        if matches!(shape, MergeShape::Leaf) {
            for (i, value) in list.iter().enumerate() {
                self.check_child(&["[", &i.to_string(), "]"], element, value);
            }
            return;
        }
        let path_elements = match list_elements(shape, list) {
            Ok(path_elements) => path_elements,
            Err(why) => return self.add(&why),
        };
        let mut seen = HashSet::with_capacity(path_elements.len());
        for (path_element, value) in path_elements.iter().zip(list) {
            if seen.insert(path_element) {
                self.check_child(&[&display(path_element)], element, value);
            } else {
                self.add(&format!("duplicate entries for key {}", display(path_element)));
            }
        }
    }
}

/// Whether undeclared fields are allowed: the schema preserves them, or declares no properties.
fn allows_unknown_fields(node: SchemaNode<'_>) -> bool {
    node.preserve_unknown() || !node.has_fields()
}

fn type_error(node: SchemaNode<'_>, value: &Value) -> Option<String> {
    let fits = match (node.kind(), value) {
        (_, Value::Null) | (ValueType::Any, _) => true,
        (ValueType::Object, v) => v.is_object(),
        (ValueType::Array, v) => v.is_array(),
        (ValueType::String, v) => v.is_string(),
        (ValueType::Boolean, v) => v.is_boolean(),
        (ValueType::Integer | ValueType::Number, v) => v.is_number(),
        (ValueType::IntOrString | ValueType::Quantity, v) => v.is_string() || v.is_number(),
    };
    if fits {
        return None;
    }
    let got = match value {
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "list",
        _ => "map",
    };
    let wanted = match node.kind() {
        ValueType::Object => "map",
        ValueType::Array => "list",
        ValueType::String => "string",
        ValueType::Boolean => "boolean",
        _ => "numeric (int or float)",
    };
    Some(format!("expected {wanted}, got {got}"))
}
