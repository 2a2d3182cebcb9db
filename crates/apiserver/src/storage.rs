//! The registry, paired with the table of the resources that are served from it.

use crate::handlers::{HandlerTable, ResourceHandler, RuntimeConfig};
use arc_swap::ArcSwap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tricorn_meta::{Reason, Status, StatusDetails};
use tricorn_registry::{Freshness, ListOutcome, ListQuery, Object, Registry, StoredResource};

/// How long a request waits for CRDs or APIServices to sync before it uses the known ones.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Waits, for a limited time, until the routes that derive from `resource` are as fresh as `version`. `synced` is their revision.
    ///
    /// Fails with 503 before the first sync, because a client that gets 404 for a resource concludes that its objects are gone.
    pub(crate) async fn wait_for_sync(
        &self,
        resource: &StoredResource,
        synced: &watch::Sender<i64>,
        version: Freshness,
    ) -> Result<(), Status> {
        let known = async {
            let revision = self.registry.revision(resource, version).await.ok()?;
            synced.subscribe().wait_for(|at| *at >= revision).await.ok().map(drop)
        };
        if self.registry.store().leadership().borrow().leader.is_some() {
            let _timed_out = tokio::time::timeout(SYNC_TIMEOUT, known).await;
        }
        let why = "the request has been made before all known HTTP paths have been installed, please try again";
        let later = || Some(StatusDetails { retry_after_seconds: 1, ..StatusDetails::default() });
        if *synced.borrow() > 0 { Ok(()) } else { Err(Status::custom(503, Reason::ServiceUnavailable, why, later())) }
    }

    /// Lists all objects of a resource, at least as fresh as `version`.
    pub(crate) async fn list_all(&self, resource: &StoredResource, version: Freshness) -> Result<Vec<Arc<Object>>, Status> {
        self.list(resource, &ListQuery { version, ..ListQuery::default() }).await
    }

    /// Lists the objects that an unpaged query selects.
    pub(crate) async fn list(&self, resource: &StoredResource, query: &ListQuery) -> Result<Vec<Arc<Object>>, Status> {
        match self.registry.list(resource, query).await? {
            ListOutcome::Page(listing) => Ok(listing.objects),
            ListOutcome::Expired { message, .. } => Err(Status::expired(message)),
        }
    }
}
