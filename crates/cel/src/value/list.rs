//! Lists, and how `x-kubernetes-list-type` changes their equality and concatenation.

use std::sync::Arc;

use serde_json::Value as Json;

use super::Value;
use super::index::Index;
use crate::schema::ListType;
use crate::{Error, MAX_VALUE_BYTES, Schema, meter};

/// A list of values. Reading an item fails if it does not fit its schema.
#[derive(Clone, Debug)]
pub struct List<'a> {
    items: Items<'a>,
    /// The schema of the list itself.
    schema: Option<&'a Schema>,
}

#[derive(Clone, Debug)]
enum Items<'a> {
    Json(&'a Vec<Json>),
    Computed(Arc<Computed<'a>>),
}

#[derive(Clone, Debug)]
struct Computed<'a> {
    values: Vec<Value<'a>>,
    depth: usize,
}

impl<'a> From<Vec<Value<'a>>> for List<'a> {
    fn from(values: Vec<Value<'a>>) -> Self {
        let depth = values.iter().map(Value::depth).max().unwrap_or(0) + 1;
        List { items: Items::Computed(Arc::new(Computed { values, depth })), schema: None }
    }
}

impl<'a> List<'a> {
    pub(super) fn from_json(items: &'a Vec<Json>, schema: Option<&'a Schema>) -> Self {
        List { items: Items::Json(items), schema }
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        match &self.items {
            Items::Json(items) => items.len(),
            Items::Computed(computed) => computed.values.len(),
        }
    }

    /// Whether it has no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The item at `position`.
    pub fn get(&self, position: usize) -> Result<Value<'a>, Error> {
        meter::spend(1)?;
        let item = match &self.items {
            Items::Json(items) => items.get(position).map(|item| Value::read(item, self.schema.and_then(Schema::items))),
            Items::Computed(computed) => computed.values.get(position).cloned().map(Ok),
        };
        item.unwrap_or_else(|| Err(Error::new(format!("index out of bounds: {position}"))))
    }

    /// The items in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Result<Value<'a>, Error>> + ExactSizeIterator {
        (0..self.len()).map(|position| self.get(position))
    }

    /// A copy of the items.
    pub fn to_vec(&self) -> Result<Vec<Value<'a>>, Error> {
        self.iter().collect()
    }

    /// The result of `value in self`.
    pub fn contains(&self, value: &Value<'_>) -> Result<bool, Error> {
        let mut failure = None;
        for item in self.iter() {
            match item.and_then(|item| if self.schema.is_some() { item.equals(value) } else { value.equals(&item) }) {
                Ok(true) => return Ok(true),
                Err(error) if error.is_abort() => return Err(error),
                Err(error) if self.schema.is_some() => failure = failure.or(Some(error)),
                _ => {}
            }
        }
        failure.map_or(Ok(false), Err)
    }

    /// Appends in place, unless the items are shared.
    pub(crate) fn push(&mut self, value: Value<'a>) -> Result<(), Error> {
        if let Items::Json(_) = self.items {
            self.items = List::from(self.to_vec()?).items;
        }
        if let Items::Computed(computed) = &mut self.items {
            let computed = Arc::make_mut(computed);
            computed.depth = computed.depth.max(value.depth() + 1);
            computed.values.push(value);
        }
        Ok(())
    }

    pub(super) fn depth(&self) -> usize {
        if let Items::Computed(computed) = &self.items { computed.depth } else { 0 }
    }

    pub(super) fn unshared_bytes(&self) -> usize {
        match &self.items {
            Items::Computed(computed) if Arc::strong_count(computed) == 1 => {
                computed.values.iter().map(|item| size_of::<Value<'_>>() + item.unshared_bytes()).sum()
            }
            _ => 0,
        }
    }

    pub(crate) fn has_schema(&self) -> bool {
        self.schema.is_some()
    }

    fn list_type(&self) -> &'a ListType {
        self.schema.map_or(&ListType::Atomic, |schema| &schema.list_type)
    }

    /// Sets and map lists ignore the order of their items.
    pub(super) fn equals(&self, other: &List<'_>) -> Result<bool, Error> {
        if self.len() != other.len() {
            return Ok(false);
        }
        let keyed = (*self.list_type() != ListType::Atomic).then(|| Keyed::new(self)).transpose()?;
        let mut matched = vec![false; if keyed.is_some() { self.len() } else { 0 }];
        for (position, theirs) in other.iter().enumerate() {
            let theirs = theirs?;
            let position = match &keyed {
                Some(keyed) => keyed.position(&keyed.key_of(&theirs)?)?,
                None => Some(position),
            };
            let Some(position) = position else { return Ok(false) };
            if !self.get(position)?.equals_as_element(&theirs, self.has_schema())? {
                return Ok(false);
            }
            if let Some(matched) = matched.get_mut(position) {
                *matched = true;
            }
        }
        // If the other list has an item twice, it may lack one of ours.
        let Some(keyed) = keyed else { return Ok(true) };
        keyed.keys.iter().try_fold(true, |all, key| Ok(all && keyed.position(key)?.is_some_and(|position| matched[position])))
    }

    /// The result of `self + other`. A set gains only new items, and a map list replaces the items that have the same keys.
    pub(crate) fn concat(&self, other: &List<'a>) -> Result<List<'a>, Error> {
        if other.is_empty() {
            return Ok(self.clone());
        }
        if self.is_empty() && self.schema.is_none() {
            return Ok(other.clone());
        }
        if (self.len() + other.len()) * size_of::<Value<'_>>() > MAX_VALUE_BYTES {
            return Err(Error::memory_limit());
        }
        let mut items = self.to_vec()?;
        if *self.list_type() == ListType::Atomic {
            items.append(&mut other.to_vec()?);
        } else {
            let mut keyed = Keyed::new(self)?;
            for item in other.iter() {
                let item = item?;
                let key = keyed.key_of(&item)?;
                match keyed.position(&key)? {
                    Some(position) => items[position] = item,
                    None if *self.list_type() == ListType::Set => {
                        keyed.push(key);
                        items.push(item);
                    }
                    None => items.push(item),
                }
            }
        }
        Ok(List { schema: self.schema, ..items.into() })
    }
}

/// The keys of a set or map list, in the order of its items.
struct Keyed<'a> {
    list_type: &'a ListType,
    keys: Vec<Value<'a>>,
    index: Index,
}

impl<'a> Keyed<'a> {
    fn new(list: &List<'a>) -> Result<Self, Error> {
        let mut keyed = Keyed { list_type: list.list_type(), keys: Vec::with_capacity(list.len()), index: Index::default() };
        for item in list.iter() {
            keyed.push(keyed.key_of(&item?)?);
        }
        Ok(keyed)
    }

    fn key_of<'v>(&self, item: &Value<'v>) -> Result<Value<'v>, Error> {
        match (self.list_type, item) {
            (ListType::Map(fields), Value::Map(item)) => fields.iter().map(|field| Ok(item.field(field)?.unwrap_or(Value::Null))).collect(),
            _ => Ok(item.clone()),
        }
    }

    fn push(&mut self, key: Value<'a>) {
        self.index.insert(&key, self.keys.len());
        self.keys.push(key);
    }

    fn position(&self, key: &Value<'_>) -> Result<Option<usize>, Error> {
        for position in self.index.candidates(key) {
            if self.keys[position].equals(key)? {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }
}
