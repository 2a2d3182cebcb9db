//! Managed fields across API versions. Each entry's paths refer to the object in that entry's version.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::json::equal;
use tricorn_schema::SchemaNode;

use crate::compare::{Comparison, compare, never_owned};
use crate::fieldpath::FieldSet;
use crate::managed_fields::WriteContext;
use crate::prune::retain_only;
use crate::typed::{Type, to_set};

/// Provides the schemas of a kind's served versions, and converts between them.
pub trait VersionConverter {
    /// The schema for a version; `None` if the version is not served.
    fn node(&self, api_version: &str) -> Option<SchemaNode<'_>>;

    /// Converts an object to another served version, without defaulting.
    fn convert(&self, object: &Value, api_version: &str) -> Value;
}

/// The schema of a kind in the version being written, with access to its other versions. A bare schema converts into a kind with a single
/// version.
#[derive(Clone, Copy)]
pub struct VersionedSchema<'a> {
    pub(crate) node: SchemaNode<'a>,
    versions: &'a dyn VersionConverter,
}

/// The converter for a kind with only one version.
struct SingleVersion;

impl VersionConverter for SingleVersion {
    fn node(&self, _api_version: &str) -> Option<SchemaNode<'_>> {
        None
    }

    fn convert(&self, object: &Value, _api_version: &str) -> Value {
        object.clone()
    }
}

impl<'a> From<SchemaNode<'a>> for VersionedSchema<'a> {
    fn from(node: SchemaNode<'a>) -> Self {
        Self { node, versions: &SingleVersion }
    }
}

impl<'a> VersionedSchema<'a> {
    /// `node` is the schema of the version being written.
    pub fn new(node: SchemaNode<'a>, versions: &'a dyn VersionConverter) -> Self {
        Self { node, versions }
    }

    /// The type of the object in `api_version`; `None` if that version is no longer served.
    pub(crate) fn for_version(self, api_version: &str, writer: &WriteContext<'_>) -> Option<Type<'a>> {
        let node = if api_version == writer.api_version { Some(self.node) } else { self.versions.node(api_version) };
        node.map(Type::Known)
    }

    /// Converts two objects from the writer's version to `api_version`, and compares them there.
    pub(crate) fn compare_in_version(self, api_version: &str, old: &Value, new: &Value) -> Option<Comparison> {
        let node = self.versions.node(api_version)?;
        let [old, new] = [old, new].map(|object| self.versions.convert(object, api_version));
        Some(compare(Type::Known(node), &old, &new))
    }

    /// Translates `set` from `api_version` to the writer's version.
    pub(crate) fn translate_set(self, set: FieldSet, api_version: &str, object: &Value, writer: &WriteContext<'_>) -> FieldSet {
        if api_version == writer.api_version {
            return set;
        }
        let Some(node) = self.versions.node(api_version) else { return FieldSet::default() };
        let mut part = self.versions.convert(object, api_version);
        if differs_only_in_api_version(object, &part) {
            return set;
        }
        retain_only(Type::Known(node), &mut part, set);
        let mut set = to_set(Type::Known(self.node), &self.versions.convert(&part, writer.api_version));
        set.subtract(&never_owned());
        set
    }
}

/// Whether the two objects are equal except for `apiVersion`.
fn differs_only_in_api_version(object: &Value, other: &Value) -> bool {
    let (Some(object), Some(other)) = (object.as_object(), other.as_object()) else { return false };
    let is_there = |name: &str, value: &Value| name == "apiVersion" || other.get(name).is_some_and(|other| equal(value, other));
    object.len() == other.len() && object.iter().all(|(name, value)| is_there(name, value))
}

/// The fields that a write takes from other managers.
pub(crate) struct OwnershipChange {
    /// Added or modified fields.
    pub(crate) changed: FieldSet,
    /// Removed fields.
    pub(crate) removed: FieldSet,
}

impl From<Comparison> for OwnershipChange {
    fn from(mut changes: Comparison) -> Self {
        Self { changed: changes.take_changed(), removed: changes.removed }
    }
}

/// The ownership change of a write in each API version, computed on demand.
pub(crate) struct OwnershipChanges<'a> {
    /// The writer's version, which most entries have. `own` is the change in this version.
    api_version: &'a str,
    own: OwnershipChange,
    others: &'a dyn Fn(&str) -> Option<OwnershipChange>,
    known: HashMap<String, Option<OwnershipChange>>,
}

impl<'a> OwnershipChanges<'a> {
    /// `own` is the change in the writer's version. `others` is called at most once for each other version.
    pub(crate) fn new(writer: &WriteContext<'a>, own: OwnershipChange, others: &'a dyn Fn(&str) -> Option<OwnershipChange>) -> Self {
        Self { api_version: writer.api_version, own, others, known: HashMap::new() }
    }

    /// `None` if the kind is no longer served in the version.
    pub(crate) fn for_version(&mut self, api_version: &str) -> Option<&OwnershipChange> {
        if api_version == self.api_version {
            return Some(&self.own);
        }
        let others = self.others;
        self.known.entry(api_version.to_owned()).or_insert_with(|| others(api_version)).as_ref()
    }
}
