//! The server itself: what all requests share, and the tasks behind them.

use crate::access;
use crate::allocate::Allocator;
use crate::bootstrap;
use crate::config::ApiServerConfig;
use crate::custom;
use crate::endpoint::{Endpoint, Endpoints};
use crate::flow;
use crate::limits::Limits;
use crate::metrics::Metrics;
use crate::verbs;
use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tricorn_admission::Chain;
use tricorn_authz::Authorizer;
use tricorn_meta::Status;
use tricorn_registry::{ListQuery, Object, Paged, Registry, StoredResource, Version};

/// What all requests share.
pub(crate) struct Server {
    pub config: ApiServerConfig,
    pub registry: Registry,
    pub admission: Chain,
    pub authorizer: RwLock<Authorizer>,
    /// Set when the authorizer has seen all there is.
    pub authorizer_ready: access::Readiness,
    pub endpoints: ArcSwap<Endpoints>,
    pub published: custom::Published,
    pub limits: Limits,
    pub metrics: Metrics,
    pub allocator: Allocator,
    /// Set when everything is there that each cluster has from its start.
    pub bootstrapped: AtomicBool,
    /// Cancelled when the server shuts down.
    pub stop: CancellationToken,
    /// Cancelled then, and while the store has no leader here: watches end.
    pub watching: ArcSwap<CancellationToken>,
    draining: AtomicBool,
}

impl Server {
    /// A resource in any version that is served.
    pub(crate) fn any_version(&self, group: &str, resource: &str) -> Option<Arc<Endpoint>> {
        self.endpoints.load().any_version(group, resource)
    }

    /// A resource in one version.
    pub(crate) fn endpoint(&self, group: &str, version: &str, resource: &str) -> Option<Arc<Endpoint>> {
        self.endpoints.load().get(group, version, resource)
    }

    /// All objects of a resource, as fresh as `version` asks for.
    pub(crate) async fn all(&self, resource: &StoredResource, version: Version) -> Result<Vec<Arc<Object>>, Status> {
        match self.registry.list(resource, &ListQuery { version, ..ListQuery::default() }).await? {
            Paged::Page(listing) => Ok(listing.objects),
            Paged::Expired { message, .. } => Err(Status::expired(message)),
        }
    }

    /// A server without its tasks.
    pub(crate) fn new(config: ApiServerConfig, registry: Registry) -> Arc<Self> {
        let limits = Limits::new(&config);
        let allocator = Allocator::new(config.service_network, config.service_prefix_bits);
        let stop = CancellationToken::new();
        Arc::new(Self {
            registry,
            admission: Chain::builtin(),
            authorizer: RwLock::default(),
            authorizer_ready: access::Readiness::default(),
            endpoints: ArcSwap::from_pointee(Endpoints::builtin(&config.runtime_config)),
            published: custom::Published::default(),
            limits,
            metrics: Metrics::new(),
            allocator,
            bootstrapped: AtomicBool::new(false),
            watching: ArcSwap::from_pointee(stop.child_token()),
            stop,
            draining: AtomicBool::new(false),
            config,
        })
    }

    /// `work`, begun again if it panics.
    pub(crate) fn lasting<W, F>(self: &Arc<Self>, what: &'static str, work: W) -> impl Future<Output = ()> + use<W, F>
    where
        W: Fn(Arc<Self>) -> F,
        F: Future<Output = ()>,
    {
        let server = self.clone();
        tricorn_client::persist(what, self.stop.clone(), move || work(server.clone()))
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }
}

/// A Kubernetes API server. Clones share everything.
#[derive(Clone)]
pub struct ApiServer {
    pub(crate) server: Arc<Server>,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

impl ApiServer {
    /// Starts the server's own tasks: authorization caches, custom resources, bootstrap objects. It serves as soon as this returns; until the tasks have
    /// seen the store, `/readyz` says no and all but members of `system:masters` get 503. Must be called within a runtime.
    pub fn start(config: ApiServerConfig, registry: Registry) -> Self {
        let server = Server::new(config, registry);
        let mut tasks = JoinSet::new();
        access::spawn(&server, &mut tasks);
        tasks.spawn(server.lasting("custom resources", custom::run));
        tasks.spawn(server.lasting("flow control", flow::follow));
        tasks.spawn(server.lasting("ending watches", verbs::end_watches_when_cut_off));
        bootstrap::spawn(&server, &mut tasks);
        Self { server, tasks: Arc::new(Mutex::new(tasks)) }
    }

    /// The registry beneath.
    pub fn registry(&self) -> &Registry {
        &self.server.registry
    }

    /// Whether the server can serve: what `/readyz` says.
    pub fn is_ready(&self) -> bool {
        crate::health::is_ready(&self.server)
    }

    /// Drains: `/readyz` says no, watches end, connections close after what they are doing; then the server's own tasks end.
    pub async fn shutdown(&self) {
        self.server.draining.store(true, Ordering::Relaxed);
        self.server.stop.cancel();
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        bootstrap::withdraw(&self.server).await;
    }
}
