//! Objects between the version that is stored and the one that is served.

use super::custom::CustomKind;
use super::{ResourceHandler, Source, conversion};
use crate::object_meta;
use serde_json::Value;
use std::borrow::Cow;
use tricorn_meta::gvk;
use tricorn_registry::Object;

impl ResourceHandler {
    /// The group of the stored form: Events are stored as the core group's, whatever group they came through.
    pub(crate) fn stored_group(&self) -> &str {
        if self.group == "events.k8s.io" { "" } else { &self.group }
    }

    pub(super) fn is_version(&self, api_version: &str) -> bool {
        // A list asks this of each object. With `split_api_version` it would compare two empty groups, for which `memcmp` took a twentieth of its time.
        match api_version.split_once('/') {
            Some((group, version)) => group == self.group && version == self.version,
            None => self.group.is_empty() && api_version == self.version,
        }
    }

    /// Whether a stored object is in this version already, and says what it would say if it were written now, so that its bytes can be served as they are.
    pub(crate) fn serves_as_stored(&self, object: &Object) -> bool {
        let is_current = |kind: &CustomKind| !(kind.has_unknown(object) || kind.lacks_defaults(object));
        self.is_version(object.api_version()) && self.custom_kind().is_none_or(is_current)
    }

    /// A stored object in this version.
    pub(crate) fn to_served_version(&self, value: &Value) -> Value {
        let mut value = self.with_current_schema(value).into_owned();
        if !self.is_version(object_meta::api_version(&value)) {
            conversion::convert(&mut value, &self.group, &self.version);
        }
        value
    }

    /// A stored object as its readers find it, but for its version. What a newer schema fills in or leaves out is no writer's doing, and neither is
    /// the fraction that an earlier build has left on a whole number.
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

    /// A stored object of a built-in kind in the version in which it would be stored now: another Kubernetes may have left it in an older one.
    pub(crate) fn to_current_storage_version<'v>(&self, value: &'v Value) -> Cow<'v, Value> {
        let (group, version) = self.storage();
        if !self.is_builtin() || gvk::split_api_version(object_meta::api_version(value)) == (group, version) {
            return Cow::Borrowed(value);
        }
        let mut value = value.clone();
        conversion::convert(&mut value, group, version);
        Cow::Owned(value)
    }

    /// An object of this version in the version that is stored.
    pub(crate) fn to_storage_version(&self, mut value: Value) -> Value {
        let (group, version) = self.storage();
        if (group, version) != (self.group.as_str(), self.version.as_str()) {
            conversion::convert(&mut value, group, version);
        }
        value
    }
}
