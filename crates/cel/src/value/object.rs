//! The values of literals such as `Object.spec{replicas: 3}` and `JSONPatch{op: "remove", path: "/a"}`.

use super::{Str, Value};
use crate::{Error, meter};

/// The type of an apply configuration. Its parts have the types `Object.spec`, `Object.spec.template` and so on.
pub(crate) const OBJECT: &str = "Object";
pub(crate) const JSON_PATCH: &str = "JSONPatch";

const MAX_CHECKED_VALUES: u64 = 4_000_000;
const MAX_REPORTED_MISTAKES: usize = 100;

/// The value of a struct literal.
#[derive(Debug)]
pub struct Object<'a> {
    /// The name before the braces.
    pub type_name: Str<'a>,
    /// The fields that were set.
    pub fields: Vec<(Str<'a>, Value<'a>)>,
    pub(super) depth: usize,
}

impl<'a> Object<'a> {
    pub(crate) fn new(type_name: &'a str, fields: Vec<(Str<'a>, Value<'a>)>) -> Result<Self, Error> {
        let is_wrong = |(name, value): &&(Str<'a>, Value<'a>)| &**name != "value" && !matches!(value, Value::String(_));
        if let Some((name, value)) = fields.iter().find(|field| type_name == JSON_PATCH && is_wrong(field)) {
            return Err(Error::new(format!("unexpected type {} for JSONPatchType '{}' field", value.go_native_type(), &**name)));
        }
        let depth = fields.iter().map(|(_, value)| value.depth()).max().unwrap_or(0) + 1;
        Ok(Object { type_name: type_name.into(), fields, depth })
    }

    /// The value of a field that was set.
    pub fn field(&self, name: &str) -> Option<&Value<'a>> {
        self.fields.iter().find(|(field, _)| &**field == name).map(|(_, value)| value)
    }

    /// What selecting a field that was not set gives.
    pub(crate) fn default_field(&self, name: &str) -> Value<'a> {
        if &*self.type_name == JSON_PATCH && name != "value" { "".into() } else { Value::Null }
    }

    /// Checks that each nested object's type is named for the path to it: the value of `spec` in `Object{…}` must be an `Object.spec{…}`.
    pub fn check_type_names(&self) -> Result<(), String> {
        let mut mistakes = Vec::new();
        meter::with_allowance(MAX_CHECKED_VALUES, || self.check_fields(&self.type_name, &mut mistakes))
            .map_err(|error| error.to_string())?;
        if mistakes.is_empty() { Ok(()) } else { Err(mistakes.join("\n")) }
    }

    fn check_fields(&self, path: &str, mistakes: &mut Vec<String>) -> Result<(), Error> {
        let mut nested = self.fields.iter().filter(|(_, value)| value.depth() > 0);
        nested.try_for_each(|(name, value)| check_type_name(value, &format!("{path}.{}", &**name), mistakes))
    }

    pub(super) fn equals(&self, other: &Object<'_>) -> Result<bool, Error> {
        if *self.type_name != *other.type_name || self.fields.len() != other.fields.len() {
            return Ok(false);
        }
        for (name, ours) in &self.fields {
            meter::spend(self.fields.len() as u64)?;
            if !other.field(name).map_or(Ok(false), |theirs| ours.equals(theirs))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn check_type_name(value: &Value<'_>, path: &str, mistakes: &mut Vec<String>) -> Result<(), Error> {
    meter::spend(1).and_then(|()| meter::scan(path.len()))?;
    match value {
        Value::Object(object) => {
            let name = &*object.type_name;
            if name != path && mistakes.len() < MAX_REPORTED_MISTAKES {
                mistakes
                    .push(format!("unexpected type name {name:?}, expected {path:?}, which matches field name path from root Object type"));
            }
            object.check_fields(path, mistakes)
        }
        Value::List(list) if value.depth() > 0 => list.iter().try_for_each(|item| check_type_name(&item?, path, mistakes)),
        Value::Map(map) if value.depth() > 0 => map.iter().try_for_each(|(_, value)| check_type_name(&value?, path, mistakes)),
        _ => Ok(()),
    }
}
