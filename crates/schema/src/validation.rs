//! The building blocks of validation: [`Field`], a value with its field path and the common checks, and [`ErrorList`].
//!
//! The submodules have the checks that built-in kinds and custom resources share.

pub(crate) mod addresses;
pub(crate) mod metadata;

use std::collections::HashSet;

use serde_json::{Map, Value};
use tricorn_meta::json::{equal, field};
use tricorn_meta::{FieldError, FieldPath, Quantity, names};

static NULL: Value = Value::Null;

/// Only this many errors include their value regardless of its size. Later ones include only small values, or a list with an error for each
/// item would be copied once per item.
const MAX_ERRORS_WITH_FULL_VALUE: usize = 16;
const SMALL_VALUE_BYTES: usize = 512;

/// The errors found so far.
pub(crate) type ErrorList = Vec<FieldError>;

/// A value in an object, with its field path. A missing field is null.
#[derive(Clone, Debug)]
pub(crate) struct Field<'a> {
    pub value: &'a Value,
    pub path: FieldPath,
}

impl<'a> Field<'a> {
    /// The object itself.
    pub fn root(value: &'a Value) -> Self {
        Self { value, path: FieldPath::root() }
    }

    /// The whole object with the path `[]`, which upstream uses for errors that concern no field.
    pub fn whole(value: &'a Value) -> Self {
        Self { value, path: "[]".into() }
    }

    /// A child field, which is null if it is missing.
    pub fn get(&self, key: &str) -> Field<'a> {
        Field { value: field(self.value, key).unwrap_or(&NULL), path: self.path.child(key) }
    }

    /// A descendant field, by dotted path.
    pub fn at(&self, path: &str) -> Field<'a> {
        path.split('.').fold(self.clone(), |field, key| field.get(key))
    }

    /// The items of a list; none if it is missing.
    pub fn items(&self) -> impl Iterator<Item = Field<'a>> + use<'a> {
        let path = self.path.clone();
        self.value.as_array().into_iter().flatten().enumerate().map(move |(i, value)| Field { value, path: path.index(i) })
    }

    /// The entries of a map; none if it is missing.
    pub fn entries(&self) -> impl Iterator<Item = (&'a str, Field<'a>)> + use<'a> {
        let path = self.path.clone();
        self.value.as_object().into_iter().flatten().map(move |(key, value)| (key.as_str(), Field { value, path: path.key(key) }))
    }

    /// The string; empty if it is missing.
    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// The set of strings that the items of a list have in `field`.
    pub fn item_texts(&self, field: &str) -> HashSet<&'a str> {
        self.items().map(|item| item.get(field).text()).collect()
    }

    /// The integer.
    pub fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// The boolean; false if it is missing.
    pub fn flag(&self) -> bool {
        self.value.as_bool().unwrap_or(false)
    }

    /// The map.
    pub fn map(&self) -> Option<&'a Map<String, Value>> {
        self.value.as_object()
    }

    /// The number of items or entries.
    pub fn len(&self) -> usize {
        self.value.as_array().map(Vec::len).or(self.value.as_object().map(Map::len)).unwrap_or(0)
    }

    /// Whether the field is present and not null.
    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Whether the field is missing, null, or an empty string, list or map.
    pub fn is_empty(&self) -> bool {
        match self.value {
            Value::Null => true,
            Value::String(s) => s.is_empty(),
            Value::Array(a) => a.is_empty(),
            Value::Object(o) => o.is_empty(),
            _ => false,
        }
    }

    /// Reports a `Required` error.
    pub fn required(&self, detail: &str, errors: &mut ErrorList) {
        errors.push(FieldError::required(&self.path, detail));
    }

    /// Reports an `Invalid` error with this value.
    pub fn invalid(&self, detail: impl Into<String>, errors: &mut ErrorList) {
        errors.push(FieldError { bad_value: self.value_to_report(errors), ..FieldError::invalid(&self.path, Value::Null, detail) });
    }

    /// The value to show in the next error after `errors`, unless it is too large for that.
    pub fn value_to_report(&self, errors: &[FieldError]) -> Option<Value> {
        (errors.len() < MAX_ERRORS_WITH_FULL_VALUE || fits_budget(self.value, &mut { SMALL_VALUE_BYTES })).then(|| self.value.clone())
    }

    /// Reports an `Invalid` error with another value than the field's.
    pub fn invalid_with_value(&self, reported: impl Into<Value>, detail: impl Into<String>, errors: &mut ErrorList) {
        errors.push(FieldError::invalid(&self.path, reported, detail));
    }

    /// Reports a `NotSupported` error.
    pub fn unsupported(&self, supported: &[&str], errors: &mut ErrorList) {
        errors.push(FieldError::not_supported(&self.path, self.reported_value(), supported));
    }

    /// Reports a `NotFound` error.
    pub fn not_found(&self, errors: &mut ErrorList) {
        errors.push(FieldError::not_found(&self.path, self.text()));
    }

    /// The string must have at most `max` bytes.
    pub fn check_max_bytes(&self, max: usize, errors: &mut ErrorList) {
        if self.text().len() > max {
            errors.push(FieldError::too_long(&self.path, max));
        }
    }

    /// The list must have at most `max` items.
    pub fn check_max_items(&self, max: usize, errors: &mut ErrorList) {
        if self.len() > max {
            errors.push(FieldError::too_many(&self.path, self.len(), max));
        }
    }

    /// The string must not be in `seen`, and is added to it.
    pub fn check_unique(&self, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
        if !seen.insert(self.text()) {
            self.duplicate(errors);
        }
    }

    /// The same value under another path, for errors that upstream reports there.
    pub fn with_path(&self, path: FieldPath) -> Field<'a> {
        Field { value: self.value, path }
    }

    /// The value for an error message. A missing value is an empty string.
    fn reported_value(&self) -> Value {
        if self.is_set() { self.value.clone() } else { Value::from("") }
    }

    /// Reports a `Forbidden` error.
    pub fn forbidden(&self, detail: &str, errors: &mut ErrorList) {
        errors.push(FieldError::forbidden(&self.path, detail));
    }

    /// Reports a `Duplicate` error.
    pub fn duplicate(&self, errors: &mut ErrorList) {
        errors.push(FieldError::duplicate(&self.path, self.reported_value()));
    }

    /// The string must be one of `supported`, even if it is unset.
    pub fn check_one_of(&self, supported: &[&str], errors: &mut ErrorList) {
        if !supported.contains(&self.text()) {
            self.unsupported(supported, errors);
        }
    }

    /// The string must be one of `supported`, if set.
    pub fn check_one_of_if_set(&self, supported: &[&str], errors: &mut ErrorList) {
        if self.is_set() {
            self.check_one_of(supported, errors);
        }
    }

    /// The string is required, and must be one of `supported`.
    pub fn require_one_of(&self, supported: &[&str], errors: &mut ErrorList) {
        if self.is_empty() { self.required("", errors) } else { self.check_one_of_if_set(supported, errors) }
    }

    /// The field must not be empty. Returns whether that holds.
    pub fn require(&self, errors: &mut ErrorList) -> bool {
        if self.is_empty() {
            self.required("", errors);
        }
        !self.is_empty()
    }

    /// The child fields `keys` must not be empty.
    pub fn require_fields(&self, keys: &[&str], errors: &mut ErrorList) {
        for key in keys {
            self.get(key).require(errors);
        }
    }

    /// The string must pass `rule`, which returns error messages.
    pub fn check_format(&self, rule: impl Fn(&str) -> Vec<String>, errors: &mut ErrorList) {
        rule(self.text()).into_iter().for_each(|problem| self.invalid_with_value(self.reported_value(), problem, errors));
    }

    /// The string is required, and must pass `rule`.
    pub fn require_format(&self, rule: fn(&str) -> Vec<String>, errors: &mut ErrorList) {
        if self.require(errors) {
            self.check_format(rule, errors);
        }
    }

    /// The string must pass `rule`, unless it is empty.
    pub fn check_format_if_set(&self, rule: impl Fn(&str) -> Vec<String>, errors: &mut ErrorList) {
        if !self.is_empty() {
            self.check_format(rule, errors);
        }
    }

    /// The number must not be negative, if set.
    pub fn check_non_negative(&self, errors: &mut ErrorList) {
        if self.int().is_some_and(|n| n < 0) {
            self.invalid("must be greater than or equal to 0", errors);
        }
    }

    /// The number must be greater than zero, if set.
    pub fn check_positive(&self, errors: &mut ErrorList) {
        if self.int().is_some_and(|n| n <= 0) {
            self.invalid("must be greater than zero", errors);
        }
    }

    /// The number must be in `low..=high`, if set.
    pub fn check_range(&self, low: i64, high: i64, errors: &mut ErrorList) {
        if self.int().is_some_and(|n| n < low || n > high) {
            self.invalid(format!("must be between {low} and {high}, inclusive"), errors);
        }
    }

    /// The value must be a port number or a port name.
    pub fn check_port(&self, errors: &mut ErrorList) {
        match self.value {
            Value::String(name) => names::port_name(name).into_iter().for_each(|problem| self.invalid(problem, errors)),
            _ => names::port_number(self.int().unwrap_or(0)).into_iter().for_each(|problem| self.invalid(problem, errors)),
        }
    }

    /// Parses a quantity, and reports an error if it is invalid.
    pub fn quantity(&self, errors: &mut ErrorList) -> Option<Quantity> {
        let quantity = Quantity::from_json(self.value);
        if quantity.is_none() {
            let message = "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";
            self.invalid(message, errors);
        }
        quantity
    }

    /// The value must equal `old`.
    pub fn check_immutable(&self, old: &Field<'_>, errors: &mut ErrorList) {
        if self.value != old.value {
            self.invalid("field is immutable", errors);
        }
    }

    /// The string must equal `old`. Missing and empty are equal.
    pub fn check_immutable_text(&self, old: &Field<'_>, errors: &mut ErrorList) {
        if self.text() != old.text() {
            self.invalid_with_value(self.text(), "field is immutable", errors);
        }
    }
}

/// Whether the approximate size of `value` fits in `budget`, which it reduces. Stops as soon as the budget is used up.
fn fits_budget(value: &Value, budget: &mut usize) -> bool {
    const EACH: usize = 16;
    let Some(left) = budget.checked_sub(EACH + value.as_str().map_or(0, str::len)) else { return false };
    *budget = left;
    match value {
        Value::Array(items) => items.iter().all(|item| fits_budget(item, budget)),
        Value::Object(fields) => fields.iter().all(|(key, field)| key.len() <= *budget && fits_budget(field, budget)),
        _ => true,
    }
}

/// Equality that treats missing, null and empty as the same.
pub(crate) fn semantic_eq(a: &Value, b: &Value) -> bool {
    let empty = |v: &Value| match v {
        Value::Null => true,
        Value::Array(a) => a.is_empty(),
        Value::Object(o) => o.is_empty(),
        Value::String(s) => s.is_empty(),
        _ => false,
    };
    equal(a, b) || (empty(a) && empty(b))
}

/// Parses an integer or a percentage. The flag is true for a percentage.
pub(crate) fn int_or_percent(value: &Value) -> Option<(i64, bool)> {
    match value {
        Value::Number(n) => n.as_i64().map(|n| (n, false)),
        Value::String(s) => s.strip_suffix('%').and_then(|n| n.parse().ok()).map(|n| (n, true)),
        _ => None,
    }
}

/// The value must be a non-negative integer or percentage.
pub(crate) fn validate_int_or_percent(field: &Field<'_>, errors: &mut ErrorList) {
    match field.value {
        Value::Null => {}
        Value::String(_) if int_or_percent(field.value).is_none_or(|(n, _)| n < 0) => {
            field.invalid("a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')", errors);
        }
        _ => field.check_non_negative(errors),
    }
}

/// A percentage must not exceed 100.
pub(crate) fn validate_max_100_percent(field: &Field<'_>, errors: &mut ErrorList) {
    if int_or_percent(field.value).is_some_and(|(n, percent)| percent && n > 100) {
        field.invalid("must not be greater than 100%", errors);
    }
}
