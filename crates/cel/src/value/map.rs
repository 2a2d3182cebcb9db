//! Maps, and objects read from JSON.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::Value as Json;

use super::Value;
use super::index::Index;
use super::json::json_equals;
use crate::{Error, Schema, escape, meter, unescape};

type JsonObject = serde_json::Map<String, Json>;

/// Up to this many entries, comparing each key is faster than hashing one.
const MAX_SCANNED_ENTRIES: usize = 12;

/// A map of values. Reading a value fails if it does not fit its schema.
#[derive(Clone, Debug)]
pub struct Map<'a>(Entries<'a>);

#[derive(Clone, Debug)]
enum Entries<'a> {
    Json(&'a JsonObject, Option<&'a Schema>),
    Computed(Arc<Computed<'a>>),
}

#[derive(Clone, Debug, Default)]
struct Computed<'a> {
    entries: Vec<(Value<'a>, Value<'a>)>,
    index: Index,
    depth: usize,
    /// What indexing by a missing key gives.
    fallback: Option<Value<'a>>,
}

impl Computed<'_> {
    fn position(&self, key: &Value<'_>) -> Option<usize> {
        self.index.candidates(key).find(|position| self.entries[*position].0.equals(key).unwrap_or(false))
    }
}

impl Default for Map<'_> {
    fn default() -> Self {
        Map(Entries::Computed(Arc::default()))
    }
}

#[inline]
fn lookup<'a>(object: &'a JsonObject, key: &str) -> Option<&'a Json> {
    if object.len() > MAX_SCANNED_ENTRIES { object.get(key) } else { object.iter().find(|(name, _)| *name == key).map(|(_, value)| value) }
}

/// The schema of the value at `key`. Without one, expressions cannot see the entry.
fn value_schema<'a>(schema: &'a Schema, key: &str) -> Option<&'a Arc<Schema>> {
    if schema.has_properties() { schema.property(key) } else { schema.additional_properties() }
}

impl<'a> Map<'a> {
    pub(super) fn from_json(object: &'a JsonObject, schema: Option<&'a Schema>) -> Self {
        Map(Entries::Json(object, schema))
    }

    /// An empty map where indexing by a missing key gives `fallback`. For `in` and for comprehensions the key is still missing.
    pub(crate) fn with_fallback(fallback: Value<'a>) -> Self {
        Map(Entries::Computed(Arc::new(Computed { fallback: Some(fallback), ..Computed::default() })))
    }

    pub(crate) fn fallback(&self) -> Option<Value<'a>> {
        if let Entries::Computed(computed) = &self.0 { computed.fallback.clone() } else { None }
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        match &self.0 {
            Entries::Json(object, _) => object.len(),
            Entries::Computed(computed) => computed.entries.len(),
        }
    }

    /// Whether it has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value at `key`.
    pub fn get(&self, key: &Value<'_>) -> Result<Option<Value<'a>>, Error> {
        match (&self.0, key) {
            (Entries::Computed(computed), _) => Ok(computed.position(key).map(|position| computed.entries[position].1.clone())),
            (_, Value::String(key)) => meter::scan(key.len()).and_then(|()| self.field(key)),
            (Entries::Json(_, Some(_)), _) => Err(Error::no_such_overload()),
            (Entries::Json(_, None), _) => Ok(None),
        }
    }

    /// The value at a string key. An object with a schema takes escaped names, and treats null as absent.
    pub(crate) fn field(&self, key: &str) -> Result<Option<Value<'a>>, Error> {
        match self.0 {
            Entries::Json(object, None) => Ok(lookup(object, key).map(Value::json)),
            Entries::Json(object, Some(schema)) => {
                let is_object = schema.has_properties();
                let Some(key) = (if is_object { unescape(key) } else { Some(key.into()) }) else { return Ok(None) };
                let value = lookup(object, &key).filter(|value| !(is_object && value.is_null()));
                value.and_then(|value| Some(Value::typed(value, value_schema(schema, &key)?))).transpose()
            }
            Entries::Computed(_) => self.get(&key.into()),
        }
    }

    /// The entries, in the order in which they were written.
    pub fn iter(&self) -> impl Iterator<Item = (Value<'a>, Result<Value<'a>, Error>)> {
        let (json, schema, computed) = match &self.0 {
            Entries::Json(object, schema) => (Some(*object), *schema, &[][..]),
            Entries::Computed(computed) => (None, None, &computed.entries[..]),
        };
        let json = json.into_iter().flatten().filter_map(move |(key, value)| {
            // Entries that expressions cannot see take time to skip.
            let step = meter::spend(1);
            let Some(schema) = schema else { return Some((key.as_str().into(), step.map(|()| Value::json(value)))) };
            let value_schema = value_schema(schema, key)?;
            let key = match schema.has_properties().then(|| escape(key)) {
                Some(Some(Cow::Owned(escaped))) => escaped.into(),
                _ => key.as_str().into(),
            };
            Some((key, step.and_then(|()| Value::typed(value, value_schema))))
        });
        json.chain(computed.iter().map(|(key, value)| (key.clone(), meter::spend(1).map(|()| value.clone()))))
    }

    /// Sets an entry of a map that began as the default. It changes the map in place, unless the entries are shared.
    pub(crate) fn insert(&mut self, key: Value<'a>, value: Value<'a>) {
        let Entries::Computed(computed) = &mut self.0 else { return };
        let computed = Arc::make_mut(computed);
        computed.depth = computed.depth.max(key.depth().max(value.depth()) + 1);
        match computed.position(&key) {
            Some(position) => computed.entries[position].1 = value,
            None => {
                computed.index.insert(&key, computed.entries.len());
                computed.entries.push((key, value));
            }
        }
    }

    pub(super) fn depth(&self) -> usize {
        if let Entries::Computed(computed) = &self.0 { computed.depth } else { 0 }
    }

    pub(super) fn unshared_bytes(&self) -> usize {
        match &self.0 {
            Entries::Computed(computed) if Arc::strong_count(computed) == 1 => {
                computed.entries.iter().map(|(key, value)| 3 * size_of::<Value<'_>>() + key.unshared_bytes() + value.unshared_bytes()).sum()
            }
            _ => 0,
        }
    }

    pub(crate) fn has_schema(&self) -> bool {
        matches!(self.0, Entries::Json(_, Some(_)))
    }

    pub(super) fn as_json(&self) -> Option<&'a JsonObject> {
        if let Entries::Json(object, _) = self.0 { Some(object) } else { None }
    }

    pub(super) fn equals(&self, other: &Map<'_>) -> Result<bool, Error> {
        if self.len() != other.len() {
            return Ok(false);
        }
        let Entries::Json(object, Some(schema)) = self.0 else {
            for (key, ours) in self.iter() {
                let Some(theirs) = other.get(&key)? else { return Ok(false) };
                if !ours?.equals_as_element(&theirs, false)? {
                    return Ok(false);
                }
            }
            return Ok(true);
        };
        for (key, raw) in object {
            meter::spend(1).and_then(|()| meter::scan(key.len()))?;
            let equal = if value_schema(schema, key).is_some() {
                match (self.field(key)?, other.field(key)?) {
                    (Some(ours), Some(theirs)) => ours.equals(&theirs)?,
                    (ours, theirs) => ours.is_none() && theirs.is_none(),
                }
            } else {
                // A field that the schema does not name is compared as plain JSON.
                let Entries::Json(theirs, Some(_)) = other.0 else { return Err(Error::no_such_overload()) };
                theirs.get(key).map_or(Ok(true), |theirs| json_equals(raw, theirs))?
            };
            if !equal {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
