//! Conversion of objects between the storage version and the served version.

use super::custom::CustomKind;
use super::{ResourceHandler, Source, conversion};
use crate::object_meta;
use serde_json::Value;
use std::borrow::Cow;
use tricorn_meta::gvk;
use tricorn_registry::Object;

impl ResourceHandler {
    /// The group that objects are stored in. Events of `events.k8s.io` are stored as core Events.
    pub(crate) fn stored_group(&self) -> &str {
        if self.group == "events.k8s.io" { "" } else { &self.group }
    }

    pub(super) fn is_version(&self, api_version: &str) -> bool {
        // Lists call this for each object. `split_api_version` would compare two empty groups, and that `memcmp` costs 5% of a list's time.
        match api_version.split_once('/') {
            Some((group, version)) => group == self.group && version == self.version,
            None => self.group.is_empty() && api_version == self.version,
        }
    }

    /// Whether the stored bytes can be served unchanged: the object is in this version and needs no defaulting or pruning.
    pub(crate) fn serves_as_stored(&self, object: &Object) -> bool {
        let is_current = |kind: &CustomKind| !(kind.has_unknown(object) || kind.lacks_defaults(object));
        self.is_version(object.api_version()) && self.custom_kind().is_none_or(is_current)
    }

    /// Converts a stored object to this version.
    pub(crate) fn to_served_version(&self, value: &Value) -> Value {
        let mut value = self.with_current_schema(value).into_owned();
        if !self.is_version(object_meta::api_version(&value)) {
            conversion::convert(&mut value, &self.group, &self.version);
        }
        value
    }

    /// Applies a custom resource's current defaults and pruning to a stored object, and normalizes its numbers. The version stays.
    ///
    /// Updates compare against this form, so that such changes are not attributed to the writer.
    pub(crate) fn with_current_schema<'v>(&self, value: &'v Value) -> Cow<'v, Value> {
        let Source::Custom(kind) = &self.source else { return Cow::Borrowed(value) };
        let mut read = value.clone();
        kind.apply_current_schema(&mut read, self.is_version(object_meta::api_version(value)));
        tricorn_schema::normalize_custom(&mut read);
        Cow::Owned(read)
    }

    /// Group and version in which objects are stored.
    fn storage(&self) -> (&str, &str) {
        match (self.group.as_str(), self.plural.as_str()) {
            ("events.k8s.io", "events") => ("", "v1"),
            _ => (self.group.as_str(), self.resource.storage_version.as_str()),
        }
    }

    /// Converts a stored built-in object to the current storage version. Data imported from another Kubernetes may be in an older one.
    pub(crate) fn to_current_storage_version<'v>(&self, value: &'v Value) -> Cow<'v, Value> {
        let (group, version) = self.storage();
        if !self.is_builtin() || gvk::split_api_version(object_meta::api_version(value)) == (group, version) {
            return Cow::Borrowed(value);
        }
        let mut value = value.clone();
        conversion::convert(&mut value, group, version);
        Cow::Owned(value)
    }

    /// Converts an object of this version to the storage version.
    pub(crate) fn to_storage_version(&self, mut value: Value) -> Value {
        let (group, version) = self.storage();
        if (group, version) != (self.group.as_str(), self.version.as_str()) {
            conversion::convert(&mut value, group, version);
        }
        value
    }
}
