//! Entries of managed fields name a version, and speak of the object as that version shows it.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::json::equal;
use tricorn_schema::Node;

use crate::apply::never_owned;
use crate::compare::{Changes, compare};
use crate::fields::FieldSet;
use crate::managed::Writer;
use crate::prune::keep;
use crate::typed::{Type, to_set};

/// The versions in which a kind is served.
pub trait Versions {
    /// The type of the kind's objects in a version; `None` if it is not served in it.
    fn node(&self, api_version: &str) -> Option<Node<'_>>;

    /// An object in another version that is served, with nothing filled in.
    fn convert(&self, object: &Value, api_version: &str) -> Value;
}

/// A kind in the version that a write is in, with those that others may have written in. A [`Node`] alone is a kind of one version.
#[derive(Clone, Copy)]
pub struct Versioned<'a> {
    pub(crate) node: Node<'a>,
    versions: &'a dyn Versions,
}

/// No other version.
struct Alone;

impl Versions for Alone {
    fn node(&self, _api_version: &str) -> Option<Node<'_>> {
        None
    }

    fn convert(&self, object: &Value, _api_version: &str) -> Value {
        object.clone()
    }
}

impl<'a> From<Node<'a>> for Versioned<'a> {
    fn from(node: Node<'a>) -> Self {
        Self { node, versions: &Alone }
    }
}

impl<'a> Versioned<'a> {
    /// The kind with this type in the version that the write is in.
    pub fn new(node: Node<'a>, versions: &'a dyn Versions) -> Self {
        Self { node, versions }
    }

    /// The type that the objects have for an owner who wrote in `api_version`; `None` if the kind is no longer served in it.
    pub(crate) fn seen_in(self, api_version: &str, writer: &Writer<'_>) -> Option<Type<'a>> {
        let node = if api_version == writer.api_version { Some(self.node) } else { self.versions.node(api_version) };
        node.map(Type::Known)
    }

    /// What differs between two objects of the writer's version for an owner who wrote in another one.
    pub(crate) fn compared(self, api_version: &str, old: &Value, new: &Value) -> Option<Changes> {
        let node = self.versions.node(api_version)?;
        let [old, new] = [old, new].map(|object| self.versions.convert(object, api_version));
        Some(compare(Type::Known(node), &old, &new))
    }

    /// The paths that lead, in the writer's version, to what `set` has of the object in `api_version`.
    pub(crate) fn translated(self, set: FieldSet, api_version: &str, object: &Value, writer: &Writer<'_>) -> FieldSet {
        if api_version == writer.api_version {
            return set;
        }
        let Some(node) = self.versions.node(api_version) else { return FieldSet::default() };
        let mut part = self.versions.convert(object, api_version);
        if is_renamed(object, &part) {
            return set;
        }
        keep(Type::Known(node), &mut part, set);
        let mut set = to_set(Type::Known(self.node), &self.versions.convert(&part, writer.api_version));
        set.subtract(&never_owned());
        set
    }
}

/// Whether an object looks the same in both versions: they differ in nothing but their names.
fn is_renamed(object: &Value, other: &Value) -> bool {
    let (Some(object), Some(other)) = (object.as_object(), other.as_object()) else { return false };
    let is_there = |name: &str, value: &Value| name == "apiVersion" || other.get(name).is_some_and(|other| equal(value, other));
    object.len() == other.len() && object.iter().all(|(name, value)| is_there(name, value))
}

/// What a write takes from its other owners.
pub(crate) struct Moved {
    /// What is there now and was not, or was another.
    pub(crate) taken: FieldSet,
    /// What is there no longer.
    pub(crate) removed: FieldSet,
}

impl From<Changes> for Moved {
    fn from(mut changes: Changes) -> Self {
        Self { taken: changes.taken(), removed: changes.removed }
    }
}

/// What a write takes, as each version shows it.
pub(crate) struct Moves<'a> {
    /// The writer's version, in which most owners wrote, and what is taken there.
    api_version: &'a str,
    own: Moved,
    others: &'a dyn Fn(&str) -> Option<Moved>,
    known: HashMap<String, Option<Moved>>,
}

impl<'a> Moves<'a> {
    /// `own` is in the writer's version; `others` is asked once for each other one.
    pub(crate) fn new(writer: &Writer<'a>, own: Moved, others: &'a dyn Fn(&str) -> Option<Moved>) -> Self {
        Self { api_version: writer.api_version, own, others, known: HashMap::new() }
    }

    /// `None` if the kind is no longer served in the version.
    pub(crate) fn seen_in(&mut self, api_version: &str) -> Option<&Moved> {
        if api_version == self.api_version {
            return Some(&self.own);
        }
        let others = self.others;
        self.known.entry(api_version.to_owned()).or_insert_with(|| others(api_version)).as_ref()
    }
}
