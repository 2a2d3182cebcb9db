//! Conversion of objects between a resource's versions.
//!
//! An object has three forms. The store holds it in the *storage* version, or in an earlier one. A request names the *served* version.
//! The write pipeline works on the *internal* version: for a built-in resource the storage version, which its defaults and validation are
//! written for, and for a custom resource the served version, whose schema applies.

use super::custom::{ConversionWebhook, CustomKind};
use super::{ResourceHandler, Source, conversion};
use crate::{blocking, object_meta};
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

    /// The custom resource and its conversion webhook, if it has one.
    fn webhook(&self) -> Option<(&Arc<CustomKind>, &Arc<dyn ConversionWebhook>)> {
        let Source::Custom(kind) = &self.source else { return None };
        Some((kind, kind.webhook.as_ref()?))
    }

    /// Whether a webhook converts this resource.
    pub(crate) fn has_conversion_webhook(&self) -> bool {
        self.webhook().is_some()
    }

    /// The conversion stage of a read, which stored objects must pass before they are selected or encoded.
    ///
    /// With a webhook, it replaces them with their served form. Other conversions cannot fail or wait, and are left to the encoders.
    pub(crate) async fn convert_stored(&self, objects: &mut [Arc<Object>]) -> Result<(), Status> {
        let Some((kind, webhook)) = self.webhook() else { return Ok(()) };
        blocking::run_if_large(objects.iter().map(|object| object.body().len()).sum(), || {
            objects.iter_mut().try_for_each(|object| restore_version(kind, object))
        })
        .map_err(Status::internal)?;
        let has_other_versions = objects.iter().any(|object| !self.is_version(object.api_version()));
        let outdated: Vec<_> =
            objects.iter_mut().filter(|object| self.is_version(object.api_version()) && !kind.is_current(object)).collect();
        blocking::run_if_large(outdated.iter().map(|object| object.body().len()).sum(), || {
            outdated
                .into_iter()
                .try_for_each(|object| object.with_content(&kind.read_stored(object)).map(|current| *object = Arc::new(current)))
        })
        .map_err(Status::internal)?;
        if has_other_versions { webhook.clone().convert_stored(kind, objects).await } else { Ok(()) }
    }

    /// [`Self::convert_stored`] for one object.
    pub(crate) async fn converted(&self, mut object: Arc<Object>) -> Result<Arc<Object>, Status> {
        self.convert_stored(std::slice::from_mut(&mut object)).await?;
        Ok(object)
    }

    /// Converts an object of any version of this resource to `api_version`, without defaulting or pruning it.
    pub(crate) async fn convert(&self, mut value: Value, api_version: &str) -> Result<Value, Status> {
        // As upstream, an empty object is not sent to the webhook.
        let has_content = || value.as_object().into_iter().flatten().any(|(name, _)| name != "apiVersion" && name != "kind");
        if let Some((_, webhook)) = self.webhook().filter(|_| object_meta::api_version(&value) != api_version && has_content()) {
            return webhook.convert(value, api_version).await;
        }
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
    pub(crate) async fn read_in_version(&self, mut objects: Vec<Arc<Object>>) -> Result<Vec<Arc<Value>>, Status> {
        self.convert_stored(&mut objects).await?;
        let read = |object: &Arc<Object>| match self.serves_as_stored(object) {
            // The conversion cache does not count parsed forms.
            true if self.has_conversion_webhook() => object.parse_uncached(),
            true => object.shared_value(),
            false => Arc::new(self.to_served_version(&object.parse_uncached())),
        };
        Ok(objects.iter().map(read).collect())
    }

    /// Whether an object that has passed [`Self::convert_stored`] can be served unchanged: it is in this version and needs no defaulting or
    /// pruning.
    pub(crate) fn serves_as_stored(&self, object: &Object) -> bool {
        self.is_version(object.api_version()) && self.custom_kind().is_none_or(|kind| kind.webhook.is_some() || kind.is_current(object))
    }

    /// Converts an object that has passed [`Self::convert_stored`] to this version.
    pub(crate) fn to_served_version(&self, value: &Value) -> Value {
        let mut value = self.with_current_schema(value).into_owned();
        if !self.is_version(object_meta::api_version(&value)) && !self.has_conversion_webhook() {
            self.convert_locally(&mut value, &self.api_version());
        }
        value
    }

    /// Applies a custom resource's current defaults and pruning to a stored object. The version stays. With a webhook it does nothing,
    /// since that is part of [`Self::convert_stored`].
    pub(crate) fn with_current_schema<'v>(&self, value: &'v Value) -> Cow<'v, Value> {
        let Some(kind) = self.custom_kind().filter(|kind| kind.webhook.is_none()) else { return Cow::Borrowed(value) };
        let mut read = value.clone();
        kind.apply_current_schema(&mut read);
        Cow::Owned(read)
    }

    /// A stored object in the internal version. A custom object gets the current defaults and pruning, so that an update does not
    /// attribute them to the writer.
    pub(crate) async fn stored_to_internal(&self, object: &Arc<Object>) -> Result<Arc<Value>, Status> {
        Ok(match &self.source {
            Source::Builtin(_) if gvk::split_api_version(object.api_version()) == self.storage() => object.shared_value(),
            Source::Builtin(_) => Arc::new(self.to_current_storage_version(object.value()).into_owned()),
            Source::Custom(kind) if kind.webhook.is_some() => self.converted(object.clone()).await?.parse_uncached(),
            Source::Custom(_) => Arc::new(self.to_served_version(object.value())),
        })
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

    /// Converts a stored built-in object to the current storage version. An earlier release, or another Kubernetes, may have stored an older one.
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

/// Gives an object that was stored unconverted its true `apiVersion`. Its next update stores it converted.
fn restore_version(kind: &CustomKind, object: &mut Arc<Object>) -> Result<(), serde_json::Error> {
    if let Some(version) = kind.unconverted_version(object) {
        let mut value = Arc::unwrap_or_clone(object.parse_uncached());
        value["apiVersion"] = version.into();
        *object = Arc::new(object.with_content(&value)?);
    }
    Ok(())
}
