//! Validates custom resources against their OpenAPI schema, with the messages of upstream's kube-openapi.

use std::cmp::Reverse;

use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath};

use super::{embedded, formats, lists};

/// Validates values against one schema.
pub struct SchemaValidator<'a> {
    schema: &'a Value,
}

impl<'a> SchemaValidator<'a> {
    /// Creates a validator for `schema`.
    pub fn new(schema: &'a Value) -> Self {
        Self { schema }
    }

    /// Validates a whole object. `old` is the stored object on update. Metadata is validated elsewhere, though the schema can restrict the
    /// name.
    ///
    /// Unchanged values are not validated (ratcheting), so that a rule added later does not block updates of other fields.
    pub fn check_object(&self, object: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        let root = FieldPath::root();
        for (name, property) in self.schema["properties"].as_object().into_iter().flatten() {
            if !matches!(name.as_str(), "apiVersion" | "kind")
                && let Some(field) = object.get(name)
            {
                self.check(property, field, old.and_then(|old| old.get(name)), &FieldPath::new(name.as_str()), errors);
            }
        }
        check_required(self.schema, object, &root, errors);
        self.check_combinators(self.schema, object, &root, errors);
    }

    /// Validates a single value, reporting errors under `path`.
    pub fn check_value(&self, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        self.check(self.schema, value, None, path, errors);
    }

    fn check(&self, schema: &Value, value: &Value, old: Option<&Value>, path: &FieldPath, errors: &mut Vec<FieldError>) {
        if old == Some(value) || errors.len() >= FieldError::MAX_REPORTED {
            return;
        }
        let is_allowed_null = value.is_null() && schema["nullable"] == true;
        let wanted = wrong_type(schema, value).filter(|_| !is_allowed_null);
        if let Some(wanted) = wanted {
            let found = type_of(value);
            errors.push(FieldError::type_invalid(path, found, format!("{path} in body must be of type {wanted}: {found:?}")));
        }
        // An enum must list null explicitly to allow it.
        if let Some(allowed) = schema["enum"].as_array()
            && !allowed.contains(value)
        {
            let texts: Vec<String> = allowed.iter().map(|one| one.as_str().map_or_else(|| one.to_string(), str::to_owned)).collect();
            let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
            errors.push(FieldError::not_supported(path, value.clone(), &texts));
        }
        if is_allowed_null || wanted.is_some() {
            return;
        }
        match value {
            Value::Object(fields) => {
                check_required(schema, value, path, errors);
                if schema["x-kubernetes-embedded-resource"] == true {
                    embedded::validate(value, path, errors);
                }
                for (name, field) in fields {
                    let old = old.and_then(|old| old.get(name));
                    if let Some(property) = schema["properties"].get(name) {
                        self.check(property, field, old, &path.child(name), errors);
                    } else if let Some(additional) = schema.get("additionalProperties").filter(|additional| additional.is_object()) {
                        self.check(additional, field, old, &path.child(name), errors);
                    }
                }
                check_minimum(
                    schema,
                    "minProperties",
                    fields.len(),
                    path,
                    &fields.len().into(),
                    |limit| format!("should have at least {limit} properties"),
                    errors,
                );
                if let Some(max) = exceeded_maximum(schema, "maxProperties", fields.len()) {
                    errors.push(FieldError::too_many(path, fields.len(), max));
                }
            }
            Value::Array(items) => {
                let counterpart = lists::old_item_finder(schema, old);
                for (index, item) in items.iter().enumerate() {
                    self.check(&schema["items"], item, counterpart(item), &path.index(index), errors);
                }
                lists::validate_unique(schema, items, old, path, errors);
                check_minimum(
                    schema,
                    "minItems",
                    items.len(),
                    path,
                    &items.len().into(),
                    |limit| format!("should have at least {limit} items"),
                    errors,
                );
                if let Some(max) = exceeded_maximum(schema, "maxItems", items.len()) {
                    errors.push(FieldError::too_many(path, items.len(), max));
                }
            }
            Value::String(text) => self.check_string(schema, text, path, errors),
            Value::Number(number) => check_number(schema, number.as_f64().unwrap_or_default(), path, value, errors),
            _ => {}
        }
        self.check_combinators(schema, value, path, errors);
    }

    fn check_string(&self, schema: &Value, text: &str, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let length = text.chars().count();
        let (value, found) = (Value::from(text), errors.len());
        check_minimum(schema, "minLength", length, path, &value, |limit| format!("should be at least {limit} chars long"), errors);
        if let Some(max) = exceeded_maximum(schema, "maxLength", length) {
            errors.push(FieldError::too_long(path, max));
        }
        if errors.len() == found
            && let Some(pattern) = schema["pattern"].as_str()
            && let verdict @ (Ok(false) | Err(_)) = tricorn_cel::regex::is_match(pattern, text)
        {
            let why = verdict.err().map(|why| format!(", but pattern is invalid: {why}")).unwrap_or_default();
            errors.push(FieldError::invalid(path, text, format!("{path} in body should match '{pattern}{why}'")));
        }
        if let Some(format) = schema["format"].as_str()
            && !formats::is_valid(format, text)
        {
            errors.push(FieldError::type_invalid(path, text, format!("{path} in body must be of type {format}: {text:?}")));
        }
    }

    /// Checks `anyOf`, `oneOf`, `allOf` and `not`.
    fn check_combinators(&self, schema: &Value, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let part = |key: &str| schema[key].as_array().map(Vec::as_slice).unwrap_or_default();
        let path_text = path.as_str();
        let errors_for = |schema: &Value| {
            let mut found = Vec::new();
            self.check(schema, value, None, path, &mut found);
            found
        };
        let mut reject = |message: String| errors.push(FieldError::invalid(path, value.clone(), message));
        let any = part("anyOf");
        if !any.is_empty() {
            let results: Vec<_> = any.iter().map(errors_for).collect();
            if results.iter().all(|found| !found.is_empty()) {
                reject(format!("{path_text:?} must validate at least one schema (anyOf)"));
                errors.extend(closest_branch_errors(any, results, value));
            }
        }
        let mut reject = |message: String| errors.push(FieldError::invalid(path, value.clone(), message));
        let one = part("oneOf");
        if !one.is_empty() {
            let results: Vec<_> = one.iter().map(errors_for).collect();
            match results.iter().filter(|found| found.is_empty()).count() {
                1 => {}
                0 => {
                    reject(format!("{path_text:?} must validate one and only one schema (oneOf). Found none valid"));
                    errors.extend(closest_branch_errors(one, results, value));
                }
                several => {
                    reject(format!("{path_text:?} must validate one and only one schema (oneOf). Found {several} valid alternatives"));
                }
            }
        }
        let results: Vec<_> = part("allOf").iter().map(errors_for).collect();
        if results.iter().any(|found| !found.is_empty()) {
            let none = if results.iter().any(Vec::is_empty) { "" } else { ". None validated" };
            errors.push(FieldError::invalid(path, value.clone(), format!("{path_text:?} must validate all the schemas (allOf){none}")));
            errors.extend(results.into_iter().flatten());
        }
        if schema["not"].is_object() && errors_for(&schema["not"]).is_empty() {
            errors.push(FieldError::invalid(path, value.clone(), format!("{path_text:?} must not validate the schema (not)")));
        }
    }
}

/// Of the errors of all branches, those of the first branch that says the most about `value`.
fn closest_branch_errors(branches: &[Value], errors: Vec<Vec<FieldError>>, value: &Value) -> Vec<FieldError> {
    let closest = branches.iter().zip(errors).min_by_key(|(branch, _)| Reverse(count_applicable_schemas(branch, value)));
    closest.map(|(_, errors)| errors).unwrap_or_default()
}

/// The number of pairs of a nested schema and a part of `value` that it applies to.
fn count_applicable_schemas(schema: &Value, value: &Value) -> usize {
    let branches = |key: &str| schema[key].as_array().into_iter().flatten().map(|branch| count_applicable_schemas(branch, value));
    let properties = schema["properties"].as_object().into_iter().flatten().filter_map(|(name, of)| Some((of, value.get(name)?)));
    let items = schema.get("items").into_iter().flat_map(|of| value.as_array().into_iter().flatten().map(move |item| (of, item)));
    let parts = properties.chain(items).map(|(of, part)| count_applicable_schemas(of, part));
    1 + parts.chain(branches("allOf")).chain(branches("anyOf").max()).chain(branches("oneOf").max()).sum::<usize>()
}

/// The expected type, if `value` has another one.
fn wrong_type(schema: &Value, value: &Value) -> Option<&'static str> {
    if schema["x-kubernetes-int-or-string"] == true {
        return (!value.is_string() && !is_integer(value)).then_some("integer,string");
    }
    let (fits, wanted) = match schema["type"].as_str().unwrap_or_default() {
        "object" => (value.is_object(), "object"),
        "array" => (value.is_array(), "array"),
        "string" => (value.is_string(), "string"),
        "boolean" => (value.is_boolean(), "boolean"),
        "integer" => (is_integer(value), "integer"),
        "number" => (value.is_number(), "number"),
        _ => return None,
    };
    (!fits).then_some(wanted)
}

/// Whether Go can decode the value as an integer. One object that it cannot decode would break an operator's whole list.
fn is_integer(value: &Value) -> bool {
    value.is_i64() || value.as_f64().is_some_and(|number| number.fract() == 0.0 && number.abs() < 2_f64.powi(53))
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn check_required(schema: &Value, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if value.is_object() && value.get(name).is_none() {
            errors.push(FieldError::required(&path.child(name), ""));
        }
    }
}

/// Reports an error if `number` is below the schema's limit `key`.
fn check_minimum(
    schema: &Value,
    key: &str,
    number: usize,
    path: &FieldPath,
    value: &Value,
    message: impl Fn(u64) -> String,
    errors: &mut Vec<FieldError>,
) {
    if let Some(limit) = schema[key].as_u64().filter(|limit| (number as u64) < *limit) {
        errors.push(FieldError::invalid(path, value.clone(), format!("{path} in body {}", message(limit))));
    }
}

/// Returns the schema's limit `key` if `number` exceeds it.
fn exceeded_maximum(schema: &Value, key: &str, number: usize) -> Option<usize> {
    let limit = usize::try_from(schema[key].as_u64()?).ok()?;
    (number > limit).then_some(limit)
}

fn check_number(schema: &Value, number: f64, path: &FieldPath, value: &Value, errors: &mut Vec<FieldError>) {
    // Upstream checks these ranges since 1.36.
    let beyond = match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("integer"), Some("int32")) if number < i32::MIN.into() || number > i32::MAX.into() => Some("integer with format int32"),
        (Some("number"), Some("float")) if number.abs() > f32::MAX.into() => Some("number with format float"),
        _ => None,
    };
    errors.extend(beyond.map(|kind| FieldError::invalid(path, value.clone(), format!("Checked value must be of type {kind} in {path}"))));
    let mut reject = |message: String| errors.push(FieldError::invalid(path, value.clone(), format!("{path} in body should be {message}")));
    if let Some(minimum) = schema["minimum"].as_f64() {
        let exclusive = schema["exclusiveMinimum"] == true;
        if exclusive && number <= minimum {
            reject(format!("greater than {minimum}"));
        } else if number < minimum {
            reject(format!("greater than or equal to {minimum}"));
        }
    }
    if let Some(maximum) = schema["maximum"].as_f64() {
        let exclusive = schema["exclusiveMaximum"] == true;
        if exclusive && number >= maximum {
            reject(format!("less than {maximum}"));
        } else if number > maximum {
            reject(format!("less than or equal to {maximum}"));
        }
    }
    if let Some(factor) = schema["multipleOf"].as_f64().filter(|factor| *factor > 0.0) {
        let quotient = number / factor;
        // Use integer arithmetic if possible, because a float quotient loses the precision of large integers.
        let rest = value.as_i64().zip(schema["multipleOf"].as_i64()).map(|(number, factor)| number % factor);
        if rest.map_or((quotient - quotient.round()).abs() > f64::EPSILON * quotient.abs().max(1.0), |rest| rest != 0) {
            reject(format!("a multiple of {factor}"));
        }
    }
}

#[cfg(test)]
mod tests;
