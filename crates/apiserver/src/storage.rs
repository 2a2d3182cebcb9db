//! The registry, paired with the table of the resources that are served from it.

use crate::handlers::{HandlerTable, ResourceHandler, RuntimeConfig};
use arc_swap::ArcSwap;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{Freshness, ListOutcome, ListQuery, Object, Registry, StoredResource};

/// What a component needs to find a resource by name and to read or write its objects.
pub(crate) struct Storage {
    pub registry: Registry,
    /// Replaced whenever a CustomResourceDefinition changes.
    pub handlers: ArcSwap<HandlerTable>,
}

impl Storage {
    /// Starts with the built-in resources that `config` enables.
    pub(crate) fn new(registry: Registry, config: &RuntimeConfig) -> Self {
        Self { registry, handlers: ArcSwap::from_pointee(HandlerTable::builtin(config)) }
    }

    /// The handler of a resource in one version.
    pub(crate) fn handler(&self, group: &str, version: &str, resource: &str) -> Option<Arc<ResourceHandler>> {
        self.handlers.load().get(group, version, resource)
    }

    /// The handler of a resource in any served version.
    pub(crate) fn any_version(&self, group: &str, resource: &str) -> Option<Arc<ResourceHandler>> {
        self.handlers.load().any_version(group, resource)
    }

    /// The handler of a resource of the core group, which cannot be disabled.
    pub(crate) fn core(&self, resource: &str) -> Result<Arc<ResourceHandler>, Status> {
        self.any_version("", resource).ok_or_else(|| Status::internal(format_args!("{resource} are not served")))
    }

    /// Lists all objects of a resource, at least as fresh as `version`.
    pub(crate) async fn list_all(&self, resource: &StoredResource, version: Freshness) -> Result<Vec<Arc<Object>>, Status> {
        match self.registry.list(resource, &ListQuery { version, ..ListQuery::default() }).await? {
            ListOutcome::Page(listing) => Ok(listing.objects),
            ListOutcome::Expired { message, .. } => Err(Status::expired(message)),
        }
    }
}
