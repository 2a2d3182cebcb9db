//! The fields that field selectors can use.

use super::{ResourceHandler, Source};
use serde_json::Value;
use tricorn_meta::json::get;
use tricorn_registry::Object;
use tricorn_schema::fields;

impl ResourceHandler {
    /// Whether objects may be selected by this field.
    pub(crate) fn selects_by(&self, field: &str) -> bool {
        match &self.source {
            Source::Builtin(_) => fields::selectable_fields(&self.group, &self.kind).contains(&field),
            Source::Custom(kind) => match field {
                "metadata.name" => true,
                "metadata.namespace" => self.namespaced,
                _ => kind.selectable.iter().any(|(one, _)| one == field),
            },
        }
    }

    /// The error message for an unsupported field selector.
    pub(crate) fn unselectable(&self, field: &str) -> String {
        match &self.source {
            Source::Builtin(_) => fields::unsupported_field_message(&self.group, &self.kind, field),
            Source::Custom(_) => format!("field label not supported: {field}"),
        }
    }

    /// The value of a selectable field. It is cached with the object.
    pub(crate) fn field<'o>(&self, object: &'o Object, field: &str) -> &'o str {
        match field {
            "metadata.name" => object.name(),
            "metadata.namespace" => object.namespace(),
            _ => object.field(self.field_name(field), || self.read_field(object, field)),
        }
    }

    /// The key under which a field's value is cached and indexed.
    pub(crate) fn field_name<'a>(&'a self, field: &'a str) -> &'a str {
        let custom = self.custom_kind().and_then(|kind| kind.selectable.iter().find(|(one, _)| one == field));
        custom.map_or(field, |(_, name)| name)
    }

    fn read_field(&self, object: &Object, field: &str) -> String {
        let at = |tree: &Value, path: &str| get(tree, path).cloned().unwrap_or_default();
        let stored = |path: &str| at(&object.excerpt(&[path]), path);
        let builtin = |at: &dyn Fn(&str) -> Value| fields::value(&self.group, &self.kind, field, at).unwrap_or_default();
        match self.source {
            Source::Builtin(_) if self.is_version(object.api_version()) => builtin(&stored),
            Source::Builtin(_) => {
                let served_form = self.to_served_version(&object.parse_uncached());
                builtin(&|path| at(&served_form, path))
            }
            Source::Custom(_) if self.serves_as_stored(object) => fields::to_selector_value(stored(field)),
            Source::Custom(_) => fields::to_selector_value(at(&self.to_served_version(&object.parse_uncached()), field)),
        }
    }
}
