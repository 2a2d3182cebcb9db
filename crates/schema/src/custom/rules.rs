//! What a schema refuses by itself, in the words of the library that upstream checks custom objects with. Rules in CEL are not evaluated.

use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath};

use super::{embedded, formats, lists, machines};

/// A schema that objects are checked against.
pub struct Rules<'a> {
    schema: &'a Value,
}

impl<'a> Rules<'a> {
    /// The rules of a schema.
    pub fn new(schema: &'a Value) -> Self {
        Self { schema }
    }

    /// Checks an object that was `old` before, if it was anything. Its metadata has rules of its own, which the schema may narrow for its name.
    ///
    /// A part that is what it was is let through, so that a rule that came later holds nobody up who changes something else.
    pub fn check_object(&self, object: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        let root = FieldPath::root();
        for (name, property) in self.schema["properties"].as_object().into_iter().flatten() {
            if !matches!(name.as_str(), "apiVersion" | "kind")
                && let Some(field) = object.get(name)
            {
                self.check(property, field, old.and_then(|old| old.get(name)), &FieldPath::new(name.as_str()), errors);
            }
        }
        required(self.schema, object, &root, errors);
        self.combined(self.schema, object, &root, errors);
    }

    /// Checks a value that is told of as `path`.
    pub fn check_value(&self, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        self.check(self.schema, value, None, path, errors);
    }

    fn check(&self, schema: &Value, value: &Value, old: Option<&Value>, path: &FieldPath, errors: &mut Vec<FieldError>) {
        if old == Some(value) || errors.len() >= FieldError::TOLD_MAX {
            return;
        }
        let is_nothing = value.is_null() && schema["nullable"] == true;
        let wanted = wrong_type(schema, value).filter(|_| !is_nothing);
        if let Some(wanted) = wanted {
            let found = type_of(value);
            errors.push(FieldError::type_invalid(path, found, format!("{path} in body must be of type {wanted}: {found:?}")));
        }
        // Null too has to be among them.
        if let Some(allowed) = schema["enum"].as_array()
            && !allowed.contains(value)
        {
            let texts: Vec<String> = allowed.iter().map(|one| one.as_str().map_or_else(|| one.to_string(), str::to_owned)).collect();
            let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
            errors.push(FieldError::not_supported(path, value.clone(), &texts));
        }
        if is_nothing || wanted.is_some() {
            return;
        }
        match value {
            Value::Object(fields) => {
                required(schema, value, path, errors);
                if schema["x-kubernetes-embedded-resource"] == true {
                    embedded::check(value, path, errors);
                }
                for (name, field) in fields {
                    let old = old.and_then(|old| old.get(name));
                    if let Some(property) = schema["properties"].get(name) {
                        self.check(property, field, old, &path.child(name), errors);
                    } else if let Some(additional) = schema.get("additionalProperties").filter(|additional| additional.is_object()) {
                        self.check(additional, field, old, &path.child(name), errors);
                    }
                }
                least(
                    schema,
                    "minProperties",
                    fields.len(),
                    path,
                    &fields.len().into(),
                    |limit| format!("should have at least {limit} properties"),
                    errors,
                );
                if let Some(max) = most(schema, "maxProperties", fields.len()) {
                    errors.push(FieldError::too_many(path, fields.len(), max));
                }
            }
            Value::Array(items) => {
                let counterpart = lists::counterparts(schema, old);
                for (index, item) in items.iter().enumerate() {
                    self.check(&schema["items"], item, counterpart(item), &path.index(index), errors);
                }
                lists::single(schema, items, old, path, errors);
                least(
                    schema,
                    "minItems",
                    items.len(),
                    path,
                    &items.len().into(),
                    |limit| format!("should have at least {limit} items"),
                    errors,
                );
                if let Some(max) = most(schema, "maxItems", items.len()) {
                    errors.push(FieldError::too_many(path, items.len(), max));
                }
            }
            Value::String(text) => self.text(schema, text, path, errors),
            Value::Number(number) => numbers(schema, number.as_f64().unwrap_or_default(), path, value, errors),
            _ => {}
        }
        self.combined(schema, value, path, errors);
    }

    fn text(&self, schema: &Value, text: &str, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let length = text.chars().count();
        let (value, found) = (Value::from(text), errors.len());
        least(schema, "minLength", length, path, &value, |limit| format!("should be at least {limit} chars long"), errors);
        if let Some(max) = most(schema, "maxLength", length) {
            errors.push(FieldError::too_long(path, max));
        }
        if errors.len() == found
            && let Some(pattern) = schema["pattern"].as_str()
            && let verdict @ (Ok(false) | Err(_)) = machines::is_match(pattern, text)
        {
            let why = verdict.err().map(|why| format!(", but pattern is invalid: {why}")).unwrap_or_default();
            errors.push(FieldError::invalid(path, text, format!("{path} in body should match '{pattern}{why}'")));
        }
        if let Some(format) = schema["format"].as_str()
            && !formats::fits(format, text)
        {
            errors.push(FieldError::type_invalid(path, text, format!("{path} in body must be of type {format}: {text:?}")));
        }
    }

    /// Schemas that are combined to one.
    fn combined(&self, schema: &Value, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let part = |key: &str| schema[key].as_array().map(Vec::as_slice).unwrap_or_default();
        let told = path.as_str();
        let wrong = |schema: &Value| {
            let mut found = Vec::new();
            self.check(schema, value, None, path, &mut found);
            found
        };
        let mut refuse = |words: String| errors.push(FieldError::invalid(path, value.clone(), words));
        let any = part("anyOf");
        if !any.is_empty() {
            let tries: Vec<_> = any.iter().map(wrong).collect();
            if tries.iter().all(|found| !found.is_empty()) {
                refuse(format!("{told:?} must validate at least one schema (anyOf)"));
                errors.extend(tries.into_iter().min_by_key(Vec::len).unwrap_or_default());
            }
        }
        let mut refuse = |words: String| errors.push(FieldError::invalid(path, value.clone(), words));
        let one = part("oneOf");
        if !one.is_empty() {
            let tries: Vec<_> = one.iter().map(wrong).collect();
            match tries.iter().filter(|found| found.is_empty()).count() {
                1 => {}
                0 => {
                    refuse(format!("{told:?} must validate one and only one schema (oneOf). Found none valid"));
                    errors.extend(tries.into_iter().min_by_key(Vec::len).unwrap_or_default());
                }
                several => {
                    refuse(format!("{told:?} must validate one and only one schema (oneOf). Found {several} valid alternatives"));
                }
            }
        }
        let tries: Vec<_> = part("allOf").iter().map(wrong).collect();
        if tries.iter().any(|found| !found.is_empty()) {
            let none = if tries.iter().any(Vec::is_empty) { "" } else { ". None validated" };
            errors.push(FieldError::invalid(path, value.clone(), format!("{told:?} must validate all the schemas (allOf){none}")));
            errors.extend(tries.into_iter().flatten());
        }
        if schema["not"].is_object() && wrong(&schema["not"]).is_empty() {
            errors.push(FieldError::invalid(path, value.clone(), format!("{told:?} must not validate the schema (not)")));
        }
    }
}

/// The type that was wanted, where the value is of none that would do.
fn wrong_type(schema: &Value, value: &Value) -> Option<&'static str> {
    if schema["x-kubernetes-int-or-string"] == true {
        return (!value.is_string() && !is_whole(value)).then_some("integer,string");
    }
    let (fits, wanted) = match schema["type"].as_str().unwrap_or_default() {
        "object" => (value.is_object(), "object"),
        "array" => (value.is_array(), "array"),
        "string" => (value.is_string(), "string"),
        "boolean" => (value.is_boolean(), "boolean"),
        "integer" => (is_whole(value), "integer"),
        "number" => (value.is_number(), "number"),
        _ => return None,
    };
    (!fits).then_some(wanted)
}

/// Whether Go can read it as an integer. Else one such object would keep an operator from listing any.
fn is_whole(value: &Value) -> bool {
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

fn required(schema: &Value, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if value.is_object() && value.get(name).is_none() {
            errors.push(FieldError::required(&path.child(name), ""));
        }
    }
}

/// The number must not be less than the limit.
fn least(
    schema: &Value,
    key: &str,
    number: usize,
    path: &FieldPath,
    value: &Value,
    words: impl Fn(u64) -> String,
    errors: &mut Vec<FieldError>,
) {
    if let Some(limit) = schema[key].as_u64().filter(|limit| (number as u64) < *limit) {
        errors.push(FieldError::invalid(path, value.clone(), format!("{path} in body {}", words(limit))));
    }
}

/// The limit, if the number is more.
fn most(schema: &Value, key: &str, number: usize) -> Option<usize> {
    let limit = usize::try_from(schema[key].as_u64()?).ok()?;
    (number > limit).then_some(limit)
}

fn numbers(schema: &Value, number: f64, path: &FieldPath, value: &Value, errors: &mut Vec<FieldError>) {
    // Since 1.36.
    let beyond = match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("integer"), Some("int32")) if number < i32::MIN.into() || number > i32::MAX.into() => Some("integer with format int32"),
        (Some("number"), Some("float")) if number.abs() > f32::MAX.into() => Some("number with format float"),
        _ => None,
    };
    errors.extend(beyond.map(|kind| FieldError::invalid(path, value.clone(), format!("Checked value must be of type {kind} in {path}"))));
    let mut refuse = |words: String| errors.push(FieldError::invalid(path, value.clone(), format!("{path} in body should be {words}")));
    if let Some(minimum) = schema["minimum"].as_f64() {
        let exclusive = schema["exclusiveMinimum"] == true;
        if exclusive && number <= minimum {
            refuse(format!("greater than {minimum}"));
        } else if number < minimum {
            refuse(format!("greater than or equal to {minimum}"));
        }
    }
    if let Some(maximum) = schema["maximum"].as_f64() {
        let exclusive = schema["exclusiveMaximum"] == true;
        if exclusive && number >= maximum {
            refuse(format!("less than {maximum}"));
        } else if number > maximum {
            refuse(format!("less than or equal to {maximum}"));
        }
    }
    if let Some(factor) = schema["multipleOf"].as_f64().filter(|factor| *factor > 0.0) {
        let quotient = number / factor;
        // Large whole numbers have more digits than a quotient.
        let rest = value.as_i64().zip(schema["multipleOf"].as_i64()).map(|(number, factor)| number % factor);
        if rest.map_or((quotient - quotient.round()).abs() > f64::EPSILON * quotient.abs().max(1.0), |rest| rest != 0) {
            refuse(format!("a multiple of {factor}"));
        }
    }
}

#[cfg(test)]
mod tests;
