//! Conversion of objects between a resource's versions.
//!
//! An object has three forms. The store holds it in the *storage* version, or in an earlier one. A request names the *served* version.
//! The write pipeline works on the *internal* version: for a built-in resource the storage version, which its defaults and validation are
//! written for, and for a custom resource the served version, whose schema applies.

use super::custom::CustomKind;
use super::{ResourceHandler, Source, conversion};
use crate::object_meta;
use serde_json::Value;
use std::borrow::Cow;
use std::sync::Arc;
use tricorn_meta::{Status, gvk};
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

    /// Whether a webhook converts this resource.
    pub(crate) fn has_conversion_webhook(&self) -> bool {
        false
    }

    /// The conversion stage of a read. A stored object must pass it before it is selected or encoded.
    #[allow(clippy::unused_async)]
    pub(crate) async fn converted(&self, object: Arc<Object>) -> Result<Arc<Object>, Status> {
        Ok(object)
    }

    /// Converts an object of any version of this resource to `api_version`, without defaulting or pruning it.
    #[allow(clippy::unused_async)]
    pub(crate) async fn convert(&self, mut value: Value, api_version: &str) -> Result<Value, Status> {
        self.convert_locally(&mut value, api_version);
        Ok(value)
    }

    /// Like [`Self::convert`], without a webhook: of a custom object, only `apiVersion` changes.
    pub(crate) fn convert_locally(&self, value: &mut Value, api_version: &str) {
        if object_meta::api_version(value) == api_version {
            return;
        }
        let (group, version) = gvk::split_api_version(api_version);
        if self.is_builtin() { conversion::convert(value, group, version) } else { value["apiVersion"] = api_version.into() }
    }

    /// Stored objects as this version serves them.
    #[allow(dead_code, clippy::unused_async)]
    pub(crate) async fn read_in_version(&self, objects: Vec<Arc<Object>>) -> Result<Vec<Arc<Value>>, Status> {
        let read = |object: &Arc<Object>| match self.serves_as_stored(object) {
            true => object.shared_value(),
            false => Arc::new(self.to_served_version(&object.parse_uncached())),
        };
        Ok(objects.iter().map(read).collect())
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
            self.convert_locally(&mut value, &self.api_version());
        }
        value
    }

    /// Applies a custom resource's current defaults and pruning to a stored object, and normalizes its numbers. The version stays.
    pub(crate) fn with_current_schema<'v>(&self, value: &'v Value) -> Cow<'v, Value> {
        let Source::Custom(kind) = &self.source else { return Cow::Borrowed(value) };
        let mut read = value.clone();
        kind.apply_current_schema(&mut read, self.is_version(object_meta::api_version(value)));
        tricorn_schema::normalize_custom(&mut read);
        Cow::Owned(read)
    }

    /// A stored object in the internal version. A custom object gets the current defaults and pruning, so that an update does not
    /// attribute them to the writer.
    pub(crate) async fn stored_to_internal(&self, object: &Arc<Object>) -> Result<Arc<Value>, Status> {
        if self.is_builtin() {
            return Ok(object.shared_value());
        }
        Ok(Arc::new(self.to_served_version(object.value())))
    }

    /// Converts an object of this version to the internal version.
    pub(crate) fn served_to_internal(&self, mut value: Value) -> Value {
        let (group, version) = self.storage();
        if self.is_builtin() && (group, version) != (self.group.as_str(), self.version.as_str()) {
            conversion::convert(&mut value, group, version);
        }
        value
    }

    /// Converts an object of the internal version to this version.
    pub(crate) fn internal_to_served(&self, value: &Value) -> Value {
        if self.is_builtin() { self.to_served_version(value) } else { value.clone() }
    }

    /// Converts an admitted object of the internal version to the storage version, and prunes it by that version's schema.
    pub(crate) async fn internal_to_storage(&self, value: Value) -> Result<Value, Status> {
        let (group, version) = self.storage();
        let Some(kind) = self.custom_kind().filter(|_| version != self.version) else { return Ok(value) };
        let mut value = self.convert(value, &gvk::join_api_version(group, version)).await?;
        kind.prune_for_storage(&mut value);
        Ok(value)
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
}
