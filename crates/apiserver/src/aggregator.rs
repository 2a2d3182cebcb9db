//! The aggregation layer: requests for the group version of an APIService that names a Service are proxied to that Service.
//!
//! Every server follows the APIServices and polls their backends for discovery and OpenAPI. Only the leader writes their status.

mod availability;
mod backend;
mod documents;
pub(crate) mod front_proxy;
mod metrics;

pub(crate) use backend::Backend;
pub(crate) use documents::merge_openapi;

use crate::egress::Egress;
use crate::http::RequestInfo;
use crate::rest::WritePipeline;
use arc_swap::ArcSwap;
use metrics::Metrics;
use prometheus_client::registry::Registry;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tricorn_meta::Status;
use tricorn_meta::json::{int, list, text};
use tricorn_pki::RotatingIdentity;
use tricorn_registry::{Freshness, Object, Predicate, StoredResource};

pub(crate) const GROUP: &str = "apiregistration.k8s.io";
/// The delay before a failed watch of APIServices is started again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Where APIServices are stored.
pub(crate) fn api_services() -> StoredResource {
    StoredResource::builtin(GROUP, "apiservices", false)
}

/// An APIService that names a Service.
pub(crate) struct ApiService {
    pub group: String,
    pub version: String,
    pub group_priority: i64,
    pub version_priority: i64,
    /// What its `Available` condition says.
    pub is_available: bool,
    /// Outlives changes of the APIService that do not concern the connection.
    pub backend: Arc<Backend>,
}

/// The aggregated group versions of this server.
pub(crate) struct Aggregator {
    pipeline: Arc<WritePipeline>,
    egress: Arc<Egress>,
    /// The front-proxy client certificate.
    identity: Option<Arc<RotatingIdentity>>,
    services: ArcSwap<Vec<Arc<ApiService>>>,
    /// The revision of the APIServices that `services` reflects; 0 before the first sync.
    pub revision: watch::Sender<i64>,
    metrics: Metrics,
}

/// The backends by the UID of their APIService, each with the task that polls it.
type Monitors = HashMap<String, (Arc<Backend>, AbortOnDropHandle<()>)>;

impl Aggregator {
    pub(crate) fn new(pipeline: Arc<WritePipeline>, egress: Arc<Egress>, identity: Option<Arc<RotatingIdentity>>) -> Self {
        Self { pipeline, egress, identity, services: ArcSwap::default(), revision: watch::Sender::default(), metrics: Metrics::default() }
    }

    /// The aggregated APIServices, in name order.
    pub(crate) fn services(&self) -> Arc<Vec<Arc<ApiService>>> {
        self.services.load_full()
    }

    /// Whether the APIServices have synced once.
    pub(crate) fn is_ready(&self) -> bool {
        *self.revision.borrow() > 0
    }

    /// Waits, for a limited time, until the routes are as fresh as `version`. Fails with 503 before the first sync.
    pub(crate) async fn wait_for_sync(&self, version: Freshness) -> Result<(), Status> {
        self.pipeline.storage.wait_for_sync(&api_services(), &self.revision, version).await
    }

    /// The APIService that serves a request: one for its resource, or for the discovery document of its group version.
    pub(crate) fn route(&self, info: &RequestInfo) -> Option<Arc<ApiService>> {
        let (group, version) = match info.is_resource {
            true => (info.group.as_str(), info.version.as_str()),
            false => info.path.strip_prefix("/apis/")?.trim_end_matches('/').split_once('/')?,
        };
        self.services.load().iter().find(|service| service.group == group && service.version == version).cloned()
    }

    /// Follows the APIServices, and polls their backends.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut monitors = Monitors::new();
        loop {
            if let Err(error) = self.follow(&mut monitors).await {
                tracing::debug!(%error, "failed to watch APIServices");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn follow(self: &Arc<Self>, monitors: &mut Monitors) -> Result<(), Status> {
        loop {
            let registry = &self.pipeline.storage.registry;
            let (all, revision, mut changes) = registry.watch_list(&api_services(), None, Freshness::Any, Predicate::all()).await?;
            self.publish(&all, monitors);
            self.revision.send_replace(revision);
            while let Some(progress) = Some(changes.next().await?).filter(|batch| batch.events.is_empty()) {
                self.revision.send_replace(progress.revision);
            }
        }
    }

    fn publish(self: &Arc<Self>, all: &[Arc<Object>], monitors: &mut Monitors) {
        let (mut before, mut services) = (std::mem::take(monitors), Vec::new());
        for object in all {
            let spec = &object.value()["spec"];
            let kept = before.remove(object.uid()).filter(|(backend, _)| backend.is_described_by(spec));
            let started = || {
                let backend = Arc::new(Backend::new(&self.egress, spec, self.identity.clone())?);
                let task = tokio::spawn(availability::monitor(self.clone(), backend.clone()));
                Some((backend, AbortOnDropHandle::new(task)))
            };
            let Some((backend, task)) = kept.or_else(started) else { continue };
            monitors.insert(object.uid().to_owned(), (backend.clone(), task));
            let (group, version) = (text(spec, "group").to_owned(), text(spec, "version").to_owned());
            if !is_builtin(&group, &version) {
                let priority = |field| int(spec, field).unwrap_or_default();
                let (group_priority, version_priority) = (priority("groupPriorityMinimum"), priority("versionPriority"));
                let is_available = is_available(object.value());
                services.push(Arc::new(ApiService { group, version, group_priority, version_priority, is_available, backend }));
            }
        }
        self.metrics.set_unavailable(all.iter().map(|object| (object.name(), !is_available(object.value()))));
        self.services.store(Arc::new(services));
    }

    pub(crate) fn register(&self, all: &mut Registry) {
        self.metrics.register(all);
    }
}

fn is_available(api_service: &Value) -> bool {
    list(api_service, "status.conditions").iter().any(|condition| condition["type"] == "Available" && condition["status"] == "True")
}

/// Built-in group versions are never delegated: controllers, admission and authorization would go on reading the local objects.
fn is_builtin(group: &str, version: &str) -> bool {
    tricorn_schema::catalog().resources().any(|resource| resource.group == group && resource.version == version)
}

#[cfg(test)]
mod tests;
