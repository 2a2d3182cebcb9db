//! Builds the components, starts their background tasks, and sends requests through the filter chain to the router.
//!
//! Only this module and its children see [`Server`]. Every other module is given the components that it needs.

pub(crate) mod chain;
mod config;
mod debug_pages;
mod health;
mod listener;
mod local;
mod router;

pub use config::{ApiServerConfig, ExtensionAuthorities, FrontProxy, TokenOptions};
pub use listener::Listening;
pub use local::LocalService;

use crate::admission::AdmissionManifests;
use crate::aggregator::{Aggregator, front_proxy};
use crate::allocator::{self, AllocatorConfig, ServiceAllocator};
use crate::apiextensions::{CustomResources, controller};
use crate::auth::bootstrap_token::BootstrapTokens;
use crate::auth::service_account::ServiceAccountTokens;
use crate::auth::{Authentication, Authenticator, Authorization, authorization};
use crate::bootstrap::{self, Bootstrap, BootstrapConfig};
use crate::discovery::openapi::OpenApi;
use crate::egress::Egress;
use crate::filters::impersonation::Impersonation;
use crate::filters::limits::Limits;
use crate::flowcontrol;
use crate::metrics::{self, Metrics, MetricsSource};
use crate::resources::{ResourceMetrics, Resources, TokenIssuer};
use crate::rest::verbs::Watches;
use crate::rest::{Admission, WritePipeline};
use crate::storage::Storage;
use crate::tasks::Tasks;
use health::{Check, Part};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tricorn_meta::Status;
use tricorn_registry::Registry;

/// All components of one API server.
pub(crate) struct Server {
    pub config: ApiServerConfig,
    pub storage: Arc<Storage>,
    pub authenticator: Arc<Authenticator>,
    pub authorization: Arc<Authorization>,
    pub pipeline: Arc<WritePipeline>,
    pub resources: Resources,
    /// `None` if it is switched off.
    pub resource_metrics: Option<ResourceMetrics>,
    pub custom_resources: Arc<CustomResources>,
    pub aggregator: Arc<Aggregator>,
    pub bootstrap: Arc<Bootstrap>,
    pub limits: Limits,
    pub metrics: Metrics,
    impersonation: Impersonation,
    openapi: OpenApi,
    /// One permit for each open connection.
    connections: Arc<Semaphore>,
    /// The local address whose connections are closed.
    withdrawn_address: tokio::sync::watch::Sender<Option<std::net::IpAddr>>,
    /// Cancelled at shutdown.
    pub stop: CancellationToken,
}

impl Server {
    /// Builds the components without starting their tasks.
    pub(crate) fn new(config: ApiServerConfig, registry: Registry) -> Arc<Self> {
        let stop = CancellationToken::new();
        let storage = Arc::new(Storage::new(registry.clone(), &config.runtime_config));
        let egress = Arc::new(Egress::new(storage.clone(), config.kubelet_tls.clone(), stop.clone()));
        let authorization = Arc::new(Authorization::new(config.authorizers.clone()));
        let bootstrap_tokens = config.tokens.bootstrap_tokens.then(|| Arc::new(BootstrapTokens(storage.clone())) as _);
        let authenticator = Arc::new(Authenticator {
            service_accounts: ServiceAccountTokens::new(storage.clone(), config.service_account_verifier.clone(), config.issuer.clone()),
            issuer: config.issuer.clone(),
            fallbacks: config.token_authenticator.clone().into_iter().chain(bootstrap_tokens).collect(),
            configured: config.authentication.clone(),
            authorizes_all: config.authorizers.allows_all(),
        });
        let ApiServerConfig { cluster_dns, reserve_cluster_dns, .. } = config;
        let allocator = ServiceAllocator::new(
            storage.clone(),
            AllocatorConfig { service_ranges: config.service_ranges.clone(), cluster_dns, reserve_cluster_dns },
        );
        let bootstrap = BootstrapConfig {
            name: config.name.clone(),
            advertise_address: config.advertise_address,
            advertise_port: config.advertise_port,
            service_address: allocator.first(),
            extension_authentication: config.front_proxy.clone().map(|proxy| {
                Box::new(move || {
                    let trusted = proxy.authorities.borrow();
                    front_proxy::config_map(&trusted.client_ca_pem, &trusted.ca_pem, FrontProxy::CLIENT_NAME)
                }) as _
            }),
            runtime_config: config.runtime_config.clone(),
        };
        let admission =
            Admission::new(storage.clone(), authorization.clone(), &egress, &config.admission_plugins, &config.admission_manifests);
        let pipeline = Arc::new(WritePipeline::new(storage.clone(), authorization.clone(), admission, Arc::new(allocator)));
        let resources = Resources {
            pipeline: pipeline.clone(),
            watches: Arc::new(Watches::new(registry, stop.clone())),
            egress: egress.clone(),
            authenticator: authenticator.clone(),
            token_issuer: TokenIssuer {
                name: config.issuer.clone(),
                key: config.service_account_key.clone(),
                max_expiration: config.tokens.max_expiration,
                extend_expiration: config.tokens.extend_expiration,
            },
        };
        Arc::new(Self {
            resource_metrics: config.resource_metrics.then(|| ResourceMetrics::new(storage.clone(), egress.clone())),
            custom_resources: Arc::new(CustomResources::new(pipeline.clone(), egress.clone())),
            aggregator: Arc::new(Aggregator::new(
                pipeline.clone(),
                egress,
                config.front_proxy.as_ref().map(|proxy| proxy.identity.clone()),
            )),
            bootstrap: Arc::new(Bootstrap::new(pipeline.clone(), bootstrap, stop.clone())),
            limits: Limits::new(
                config.priority_and_fairness,
                config.max_mutating_requests,
                config.max_reading_requests,
                config.max_long_running_requests,
            ),
            metrics: Metrics::new(),
            impersonation: Impersonation::default(),
            openapi: OpenApi::default(),
            connections: Arc::new(Semaphore::new(config.max_connections)),
            withdrawn_address: Default::default(),
            config,
            storage,
            authenticator,
            authorization,
            pipeline,
            resources,
            stop,
        })
    }

    fn spawn_tasks(&self) -> Tasks {
        let mut tasks = Tasks::new(self.stop.clone());
        let registry = self.storage.registry.clone();
        tasks.spawn("authentication configuration", &self.config.authentication, Authentication::run);
        tasks.spawn("admission manifests", &self.config.admission_manifests, AdmissionManifests::run);
        authorization::spawn(&self.authorization, &registry, &mut tasks);
        tasks.spawn("custom resources", &self.custom_resources, controller::run);
        tasks.spawn("aggregator", &self.aggregator, Aggregator::run);
        if let Some(flow) = &self.limits.flow {
            tasks.spawn("flow control", flow, move |flow| flowcontrol::follow(flow, registry.clone()));
        }
        tasks.spawn("watch termination", &self.resources.watches, Watches::end_while_cut_off);
        self.bootstrap.spawn(&mut tasks);
        tasks.spawn("allocation repair", &self.pipeline.allocator, allocator::repair);
        tasks
    }

    /// The checks of `/readyz` and `/healthz`.
    fn ready_checks(&self) -> Vec<Check> {
        let store = self.storage.registry.store();
        let is_in_touch = store.leadership().borrow().is_receiving_updates();
        let mut checks = vec![
            ("ping", true),
            ("log", true),
            ("etcd", is_in_touch),
            ("etcd-readiness", is_in_touch && !store.is_stalled()),
            ("informer-sync", self.authorization.is_synced()),
            ("shutdown", !self.stop.is_cancelled()),
        ];
        checks.extend(health::startup_checks(|part| match part {
            Part::Authorization => self.authorization.is_synced(),
            Part::CustomResources => self.custom_resources.is_ready(),
            Part::Aggregator => self.aggregator.is_ready(),
            Part::Bootstrap => self.bootstrap.is_ready(),
        }));
        checks.extend(self.storage.registry.encryption().kms_health().map(|is_healthy| ("kms-providers", is_healthy)));
        checks
    }

    /// Renders `/metrics`.
    pub(crate) fn render_metrics(&self) -> Result<String, Status> {
        let mut all = prometheus_client::registry::Registry::default();
        self.metrics.register(&mut all);
        self.authenticator.service_accounts.register_metrics(&mut all);
        self.pipeline.admission.dynamic.register_metrics(&mut all);
        self.limits.flow.iter().for_each(|flow| flow.register(&mut all));
        self.config.audit.iter().for_each(|audit| audit.register(&mut all));
        self.aggregator.register(&mut all);
        self.custom_resources.conversion.register_metrics(&mut all);
        let id = bootstrap::lease_name(&self.config.name);
        self.config.authentication.register(&mut all, &id);
        self.config.authorizers.register(&mut all, &id);
        self.config.admission_manifests.register(&mut all, &id);
        tricorn_client::register_metrics(&mut all);
        metrics::register_storage_and_build(&self.storage, &mut all);
        metrics::render(all)
    }
}

/// A Kubernetes API server. Clones refer to the same server.
#[derive(Clone)]
pub struct ApiServer {
    server: Arc<Server>,
    /// Taken at shutdown.
    tasks: Arc<Mutex<Option<Tasks>>>,
}

impl ApiServer {
    /// Starts the background tasks. Must be called within a Tokio runtime.
    ///
    /// The server can be used at once. Until the tasks have synced, `/readyz` fails and users outside `system:masters` get 503.
    pub fn start(config: ApiServerConfig, registry: Registry) -> Self {
        let server = Server::new(config, registry);
        let tasks = Arc::new(Mutex::new(Some(server.spawn_tasks())));
        Self { server, tasks }
    }

    /// The registry that the server reads and writes.
    pub fn registry(&self) -> &Registry {
        &self.server.storage.registry
    }

    /// Whether every check of `/readyz` passes.
    pub fn is_ready(&self) -> bool {
        self.server.ready_checks().iter().all(|(_, passes)| *passes)
    }

    /// What `/metrics` returns, without a request that could wait for the store or for flow control.
    pub async fn metrics(&self) -> Result<String, Status> {
        self.server.metrics.extended(self.server.render_metrics()?).await
    }

    /// Adds the metrics of `source` to `/metrics`, for as long as the caller keeps it.
    pub fn extend_metrics(&self, source: &Arc<dyn MetricsSource>) {
        self.server.metrics.set_source(source);
    }

    /// Shuts down gracefully: `/readyz` fails, watches end, connections close after their open requests, and the background tasks stop.
    pub async fn shutdown(&self) {
        self.server.stop.cancel();
        let tasks = self.tasks.lock().take();
        if let Some(tasks) = tasks {
            tasks.shutdown().await;
        }
        bootstrap::withdraw(&self.server.bootstrap).await;
    }
}
