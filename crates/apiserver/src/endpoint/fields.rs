//! What objects may be selected by.

use super::{Endpoint, Source};
use serde_json::Value;
use tricorn_registry::Object;

impl Endpoint {
    /// Whether objects may be selected by this field.
    pub(crate) fn selects_by(&self, field: &str) -> bool {
        match &self.source {
            Source::Builtin(_) => tricorn_schema::fields::supported(&self.group, &self.kind).contains(&field),
            Source::Custom(kind) => match field {
                "metadata.name" => true,
                "metadata.namespace" => self.namespaced,
                _ => kind.selectable.iter().any(|one| one == field),
            },
        }
    }

    /// Why objects may not be selected by this field.
    pub(crate) fn unselectable(&self, field: &str) -> String {
        match &self.source {
            Source::Builtin(_) => tricorn_schema::fields::refusal(&self.group, &self.kind, field),
            Source::Custom(_) => format!("field label not supported: {field}"),
        }
    }

    /// What an object has in a field that it may be selected by.
    pub(crate) fn field<'o>(&self, object: &'o Object, field: &str) -> &'o str {
        let builtin = |value: &Value| tricorn_schema::fields::value(&self.group, &self.kind, value, field).unwrap_or_default();
        match (&self.source, field) {
            (_, "metadata.name") => object.name(),
            (_, "metadata.namespace") => object.namespace(),
            (Source::Builtin(_), _) if self.is_version(object.api_version()) => object.field(field, builtin),
            (Source::Builtin(_), _) => object.field(field, |value| builtin(&self.shown(value))),
            (Source::Custom(_), _) => object.field(field, |value| match field.split('.').try_fold(value, |at, name| at.get(name)) {
                Some(Value::String(text)) => text.clone(),
                Some(Value::Null) | None => String::new(),
                Some(other) => other.to_string(),
            }),
        }
    }
}
