//! Validation of embedded resources (`x-kubernetes-embedded-resource`), which need an `apiVersion`, a `kind` and valid metadata.

use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath, names};

use crate::validation::Field;
use crate::validation::metadata;

pub(super) fn validate(value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    let object = Field { value, path: path.clone() };
    for key in ["apiVersion", "kind"] {
        let field = object.get(key);
        match field.value {
            Value::Null if value.get(key).is_none() => field.required("", errors),
            Value::String(text) if text.is_empty() => field.invalid("must not be empty", errors),
            Value::String(text) if key == "apiVersion" && text.matches('/').count() > 1 => {
                field.invalid(format!("unexpected GroupVersion string: {text}"), errors);
            }
            Value::String(text) if key == "kind" => {
                let wrong = names::dns1035_label(&text.to_lowercase());
                if !wrong.is_empty() {
                    field.invalid(format!("may have mixed case, but should otherwise match: {}", wrong.join(",")), errors);
                }
            }
            Value::String(_) => {}
            _ => field.invalid("must be a string", errors),
        }
    }
    if object.get("metadata").map().is_some() {
        metadata::validate_embedded(&object.get("metadata"), errors);
    }
}
