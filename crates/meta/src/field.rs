//! Field paths and validation errors, formatted like those of apimachinery's `field` package.

use std::fmt;

use serde_json::Value;

/// The path of a field, such as `spec.containers[0].name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FieldPath(String);

impl FieldPath {
    /// The path of a top-level field, or of the root when empty.
    pub fn new(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// The path of the object itself.
    pub fn root() -> Self {
        Self::default()
    }

    /// The path of a field of this object.
    pub fn child(&self, name: &str) -> Self {
        let name = truncate_segment(name);
        if self.0.is_empty() { Self(name.to_owned()) } else { Self([&self.0, ".", name].concat()) }
    }

    /// The path of an item of this list.
    pub fn index(&self, index: usize) -> Self {
        Self(format!("{}[{index}]", self.0))
    }

    /// The path of an entry of this map.
    pub fn key(&self, key: &str) -> Self {
        Self([&self.0, "[", truncate_segment(key), "]"].concat())
    }

    /// The path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns the longest prefix of `text` that fits in `bytes` and ends on a character boundary.
pub fn truncate_to_bytes(text: &str, bytes: usize) -> &str {
    (0..=bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Truncates a path segment. A client can send a megabyte-long key, which the path of every field below it would copy.
fn truncate_segment(name: &str) -> &str {
    truncate_to_bytes(name, 1024)
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for FieldPath {
    fn from(path: &str) -> Self {
        Self(path.to_owned())
    }
}

/// The type of a validation error. `reason()` is the value of `details.causes[].reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FieldErrorType {
    /// The field refers to something that does not exist.
    NotFound,
    /// The field is required.
    Required,
    /// A value that must be unique is not.
    Duplicate,
    /// The value is malformed or out of its bounds.
    Invalid,
    /// The value is not one of an enumeration.
    NotSupported,
    /// The value is well-formed, but not permitted under the current conditions.
    Forbidden,
    /// The value is longer than allowed.
    TooLong,
    /// The list holds more than allowed.
    TooMany,
    /// The server failed while validating the field.
    InternalError,
    /// The value is of the wrong JSON type.
    TypeInvalid,
}

impl FieldErrorType {
    /// The machine-readable reason.
    pub fn reason(self) -> &'static str {
        match self {
            Self::NotFound => "FieldValueNotFound",
            Self::Required => "FieldValueRequired",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Invalid => "FieldValueInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany => "FieldValueTooMany",
            Self::InternalError => "InternalError",
            Self::TypeInvalid => "FieldValueTypeInvalid",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::NotFound => "Not found",
            Self::Required => "Required value",
            Self::Duplicate => "Duplicate value",
            Self::Invalid | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooMany => "Too many",
            Self::InternalError => "Internal error",
        }
    }
}

/// A validation error for one field. Prints as `spec.replicas: Invalid value: -1: must be greater than or equal to 0`.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    /// The error type.
    pub kind: FieldErrorType,
    /// The field.
    pub path: FieldPath,
    /// The rejected value, if the message shows it.
    pub bad_value: Option<Value>,
    /// An explanation; may be empty.
    pub detail: String,
}

impl FieldError {
    /// The maximum number of errors in one response. A request body can have a hundred thousand.
    pub const MAX_REPORTED: usize = 1000;

    fn build(kind: FieldErrorType, path: &FieldPath, bad_value: Option<Value>, detail: impl Into<String>) -> Self {
        Self { kind, path: path.clone(), bad_value, detail: detail.into() }
    }

    /// The field is required.
    pub fn required(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::build(FieldErrorType::Required, path, None, detail)
    }

    /// The value is malformed or out of its bounds.
    pub fn invalid(path: &FieldPath, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::build(FieldErrorType::Invalid, path, Some(value.into()), detail)
    }

    /// The value is of the wrong JSON type.
    pub fn type_invalid(path: &FieldPath, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::build(FieldErrorType::TypeInvalid, path, Some(value.into()), detail)
    }

    /// The value must be unique and is not.
    pub fn duplicate(path: &FieldPath, value: impl Into<Value>) -> Self {
        Self::build(FieldErrorType::Duplicate, path, Some(value.into()), "")
    }

    /// The value refers to something that does not exist.
    pub fn not_found(path: &FieldPath, value: impl Into<Value>) -> Self {
        Self::build(FieldErrorType::NotFound, path, Some(value.into()), "")
    }

    /// The field or its value is not permitted here.
    pub fn forbidden(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::build(FieldErrorType::Forbidden, path, None, detail)
    }

    /// The value is not one of `supported`, which the message lists in order.
    pub fn not_supported(path: &FieldPath, value: impl Into<Value>, supported: &[&str]) -> Self {
        let quoted: Vec<String> = supported.iter().map(|s| quote(s)).collect();
        let detail = if quoted.is_empty() { String::new() } else { format!("supported values: {}", quoted.join(", ")) };
        Self::build(FieldErrorType::NotSupported, path, Some(value.into()), detail)
    }

    /// The value is longer than `max` bytes.
    pub fn too_long(path: &FieldPath, max: usize) -> Self {
        let unit = if max == 1 { "byte" } else { "bytes" };
        Self::build(FieldErrorType::TooLong, path, None, format!("may not be more than {max} {unit}"))
    }

    /// The list has more than `max` items.
    pub fn too_many(path: &FieldPath, actual: usize, max: usize) -> Self {
        let unit = if max == 1 { "item" } else { "items" };
        Self::build(FieldErrorType::TooMany, path, Some(Value::from(actual)), format!("must have at most {max} {unit}"))
    }

    /// The server failed while validating the field.
    pub fn internal(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::build(FieldErrorType::InternalError, path, None, detail)
    }

    /// The message without the path, as in `details.causes[].message`.
    pub fn body(&self) -> String {
        let mut text = self.kind.text().to_owned();
        match &self.bad_value {
            None => {}
            Some(Value::String(s)) => {
                text.push_str(": ");
                text.push_str(&quote(s));
            }
            Some(other) => {
                text.push_str(": ");
                text.push_str(&other.to_string());
            }
        }
        if !self.detail.is_empty() {
            text.push_str(": ");
            text.push_str(&self.detail);
        }
        text
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.0.is_empty() { write!(f, "<nil>: {}", self.body()) } else { write!(f, "{}: {}", self.path, self.body()) }
    }
}

impl std::error::Error for FieldError {}

/// Quotes like Go's `%q`: double quotes, with backslash escapes for quotes, backslashes and control characters.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if (c as u32) < 0x20 || c as u32 == 0x7f => out.push_str(&format!("\\x{:02x}", c as u32)),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Joins errors like apimachinery's `Aggregate`: duplicates are dropped, and more than one are listed in brackets.
pub fn aggregate(errors: &[impl ToString]) -> String {
    let mut seen = std::collections::HashSet::new();
    let texts: Vec<String> = errors.iter().map(ToString::to_string).filter(|text| seen.insert(text.clone())).collect();
    match texts.as_slice() {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_match_upstream() {
        let replicas = FieldPath::new("spec").child("replicas");
        let cases = [
            (
                FieldError::invalid(&replicas, -1, "must be greater than or equal to 0"),
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                FieldError::required(&FieldPath::new("spec").child("containers").index(0).child("name"), ""),
                "spec.containers[0].name: Required value",
            ),
            (
                FieldError::not_supported(&FieldPath::new("p"), "x", &["A", "B"]),
                "p: Unsupported value: \"x\": supported values: \"A\", \"B\"",
            ),
            (FieldError::duplicate(&FieldPath::new("p").key("k"), "x"), "p[k]: Duplicate value: \"x\""),
            (FieldError::too_long(&FieldPath::new("p"), 63), "p: Too long: may not be more than 63 bytes"),
            (FieldError::too_many(&FieldPath::new("p"), 2, 1), "p: Too many: 2: must have at most 1 item"),
            (
                FieldError::invalid(&FieldPath::new("p"), serde_json::json!({"a": 1}), "field is immutable"),
                "p: Invalid value: {\"a\":1}: field is immutable",
            ),
            (FieldError::forbidden(&FieldPath::new("p"), "no"), "p: Forbidden: no"),
        ];
        for (error, text) in cases {
            assert_eq!(error.to_string(), text);
        }
    }

    #[test]
    fn aggregate_deduplicates_and_adds_brackets() {
        let one = FieldError::required(&FieldPath::new("a"), "");
        let two = FieldError::required(&FieldPath::new("b"), "");
        assert_eq!(aggregate(std::slice::from_ref(&one)), "a: Required value");
        assert_eq!(aggregate(&[one.clone(), two, one]), "[a: Required value, b: Required value]");
    }
}
