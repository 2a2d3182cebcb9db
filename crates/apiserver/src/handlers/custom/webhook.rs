//! The interface to a CRD's conversion webhook. `apiextensions` implements it, since handlers do no I/O themselves.

use super::CustomKind;
use async_trait::async_trait;
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::Object;

/// The conversion webhook of one generation of a CRD. Its errors are all 500.
#[async_trait]
pub(crate) trait ConversionWebhook: Send + Sync {
    /// Converts an object to another version, without defaulting or pruning it.
    async fn convert(&self, object: Value, api_version: &str) -> Result<Value, Status>;

    /// Replaces the stored objects of other versions with their form in the version of `kind`. Results are cached.
    async fn convert_stored(self: Arc<Self>, kind: &Arc<CustomKind>, objects: &mut [Arc<Object>]) -> Result<(), Status>;
}
