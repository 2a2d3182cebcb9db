//! Starts the server: builds the routers and binds the listeners. An address serves gRPC, HTTP/1.1 or both, with or without TLS.

mod call_metrics;
mod client_stream;
mod connection;
mod fast_path;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::future::BoxFuture;
use http::Request;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tower::util::{MapRequestLayer, MapResponseLayer};
use tricorn_proto::etcdserverpb::auth_server::AuthServer;
use tricorn_proto::etcdserverpb::cluster_server::ClusterServer;
use tricorn_proto::etcdserverpb::kv_server::{Kv, KvServer};
use tricorn_proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use tricorn_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use tricorn_proto::tricornpb::quota_server::QuotaServer;
use tricorn_proto::v3electionpb::election_server::{Election, ElectionServer};
use tricorn_proto::v3lockpb::lock_server::LockServer;
use tricorn_store::Store;

use crate::budget::{MemoryBudget, guard_body, is_client_stream};
use crate::config::EtcdApiConfig;
use crate::http::browser::BrowserPolicy;
use crate::http::endpoints::{Endpoints, not_found, require_grpc, routes};
use crate::http::gateway;
use crate::metrics::{EtcdMetrics, Metrics};
use crate::services::{ServiceContext, watch};
use crate::transport::limits::{LimitedStream, buffer_unary};
use crate::transport::listener::{Address, Listener};
use crate::transport::{gzip, streaming};
use call_metrics::with_call_metrics;
use connection::ConnectionServer;

/// Why the server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// An address could not be bound.
    #[error("cannot listen on {address} for etcd clients: {source}")]
    Listen {
        /// The address.
        address: Address,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The gateway's path table names an unknown method, which is a bug.
    #[error("failed to build the JSON gateway: {0}")]
    Gateway(String),
}

/// A running etcd API server.
pub struct EtcdApi {
    /// The bound TCP addresses for clients. The HTTP-only ones come last.
    pub addresses: Vec<SocketAddr>,
    /// The addresses for health and metrics.
    pub metrics_addresses: Vec<SocketAddr>,
    tasks: JoinSet<()>,
    /// Cleanup that outlives dropped calls.
    background: TaskTracker,
    drain_timeout: Duration,
    metrics: EtcdMetrics,
}

impl EtcdApi {
    /// Its metrics and the store's.
    pub fn metrics(&self) -> EtcdMetrics {
        self.metrics.clone()
    }

    /// Waits until the shutdown token has been cancelled and open requests have ended or been cut off.
    pub async fn closed(mut self) {
        while self.tasks.join_next().await.is_some() {}
        self.background.close();
        if tokio::time::timeout(self.drain_timeout, self.background.wait()).await.is_err() {
            tracing::info!(
                waiters = self.background.len(),
                "timed out removing lock and election waiters; their keys stay until their leases expire"
            );
        }
    }
}

/// Binds the listeners and serves until `shutdown` is cancelled. Dropping the returned [`EtcdApi`] closes all connections.
pub fn serve(store: Store, config: EtcdApiConfig, shutdown: CancellationToken) -> BoxFuture<'static, Result<EtcdApi, ServeError>> {
    Box::pin(start(store, config, shutdown))
}

async fn start(store: Store, config: EtcdApiConfig, shutdown: CancellationToken) -> Result<EtcdApi, ServeError> {
    let config = Arc::new(config);
    let context = ServiceContext::new(store, config.clone(), shutdown.clone());
    let metrics = Arc::new(Metrics::new());
    let endpoints = || routes(Endpoints::new(context.clone(), metrics.clone()));
    let mut tasks = JoinSet::new();
    let (reporter, health) = tonic_health::server::health_reporter();
    tasks.spawn(report_health(context.clone(), reporter));
    // Drop tonic's fallback: ours distinguishes gRPC from HTTP requests.
    let services = grpc_routes(&context).add_service(health).into_axum_router().reset_fallback().merge(stream_routes(&context));
    let max_bytes = config.max_message_bytes();
    let [request_budget, stream_budget] = [config.request_budget_bytes, config.stream_budget_bytes].map(MemoryBudget::new);
    let (requests, streams) = (request_budget.clone(), stream_budget.clone());
    let limit_requests =
        MapRequestLayer::new(move |request: Request<Body>| match (is_client_stream(request.uri().path()), gzip::is_gzip(&request)) {
            (true, true) => gzip::decompress(request, max_bytes, &streams),
            (true, false) => request.map(|body| Body::new(LimitedStream::new(body, max_bytes, streams.reservation()))),
            (false, true) => gzip::decompress(request, max_bytes, &requests).map(|body| buffer_unary(body, max_bytes)),
            (false, false) => request.map(|body| buffer_unary(body, max_bytes)),
        });
    let services = with_call_metrics(services.layer((limit_requests, MapResponseLayer::new(guard_body))), metrics.clone());
    let services = services.route_layer(axum::middleware::from_fn(require_grpc));
    let max_txn_ops = context.store.limits().total_txn_ops();
    let gateway = if config.gateway { gateway::routes(&services, max_bytes, max_txn_ops, &stream_budget) } else { Ok(Router::new()) };
    let http = gateway.map_err(ServeError::Gateway)?.merge(endpoints());
    let clients = if config.http_listen.is_empty() { services.merge(http.clone()) } else { services.fallback(not_found) };

    let tls = config.tls.as_ref().map(|tls| acceptor(tls));
    // Separate limits, so that connections to the unauthenticated metrics port cannot lock clients out.
    let [client_connections, metrics_connections] =
        [config.max_connections, config.max_metrics_connections].map(|limit| Arc::new(Semaphore::new(limit)));
    let (mut addresses, mut metrics_addresses) = (Vec::new(), Vec::new());
    for (service, app, all) in [
        (ListenerKind::Clients, clients, &config.listen),
        (ListenerKind::Http, http, &config.http_listen),
        (ListenerKind::Metrics, endpoints(), &config.metrics_listen),
    ] {
        for wanted in all {
            let listener = Listener::bind(wanted).await.map_err(|source| ServeError::Listen { address: wanted.clone(), source })?;
            let bound_to = if service == ListenerKind::Metrics { &mut metrics_addresses } else { &mut addresses };
            bound_to.extend(listener.tcp_address());
            let tls = tls.clone().filter(|_| !config.without_tls.contains(wanted));
            let server = ConnectionServer {
                app: app.clone(),
                fast_path: (service == ListenerKind::Clients).then(|| context.clone()),
                browser_policy: service.browser_policy(&config, tls.is_some()),
                tls,
                config: config.clone(),
                metrics: metrics.clone(),
                connections: if service == ListenerKind::Metrics { metrics_connections.clone() } else { client_connections.clone() },
                request_budget: request_budget.clone(),
                shutdown: shutdown.clone(),
            };
            tasks.spawn(server.accept(listener));
        }
    }
    let bound_addresses = addresses.iter().map(ToString::to_string);
    let sockets = config.listen.iter().chain(&config.http_listen).filter_map(Address::path).map(|path| path.display().to_string());
    let listening = bound_addresses.chain(sockets).collect::<Vec<_>>().join(",");
    tracing::info!(addresses = %listening, tls = config.tls.is_some(), "ready to serve client requests");
    let (background, drain_timeout) = (context.background.clone(), config.drain_timeout);
    Ok(EtcdApi { addresses, metrics_addresses, tasks, background, drain_timeout, metrics: EtcdMetrics { metrics, context } })
}

fn grpc_routes(context: &ServiceContext) -> Routes {
    let max_bytes = context.config.max_message_bytes();
    Routes::new(KvServer::new(context.clone()).max_decoding_message_size(max_bytes))
        .add_service(LeaseServer::new(context.clone()))
        .add_service(ClusterServer::new(context.clone()))
        .add_service(MaintenanceServer::new(context.clone()))
        .add_service(QuotaServer::new(context.clone()))
        .add_service(AuthServer::new(context.clone()))
        .add_service(LockServer::new(context.clone()))
        .add_service(ElectionServer::new(context.clone()).max_decoding_message_size(max_bytes))
}

/// The streaming calls, which use our own encoder. These routes take precedence over the same methods in [`grpc_routes`].
fn stream_routes(context: &ServiceContext) -> Router {
    let [watching, ranging, observing, renewing] = [(); 4].map(|()| context.clone());
    let watch = move |request| async move { watch::open(watching, request) };
    let range = move |request| async move { ranging.range_stream(streaming::single_request(request).await?).await };
    let observe = move |request| async move { observing.observe(streaming::single_request(request).await?).await };
    let renew = move |request| async move { renewing.lease_keep_alive(request).await };
    Router::new()
        .route("/etcdserverpb.Lease/LeaseKeepAlive", streaming::serve(renew))
        .route("/etcdserverpb.Watch/Watch", streaming::serve(watch))
        .route("/etcdserverpb.KV/RangeStream", streaming::serve(range))
        .route("/v3electionpb.Election/Observe", streaming::serve(observe))
}

fn acceptor(tls: &rustls::ServerConfig) -> TlsAcceptor {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(tls))
}

/// Keeps the gRPC health service at "serving" while there is a leader and this member is not stalled.
async fn report_health(context: ServiceContext, reporter: tonic_health::server::HealthReporter) {
    let mut leadership = context.store.leadership();
    loop {
        let has_leader = leadership.borrow_and_update().is_receiving_updates();
        reporter.set_service_status("", if has_leader { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
        tokio::select! {
            () = context.stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

/// What an address serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListenerKind {
    Clients,
    Http,
    Metrics,
}

impl ListenerKind {
    /// The browser policy of an address. TLS already defeats DNS rebinding, and metrics are not secret.
    fn browser_policy(self, config: &EtcdApiConfig, has_tls: bool) -> BrowserPolicy {
        match self {
            Self::Metrics => BrowserPolicy::default(),
            _ => BrowserPolicy { hosts: if has_tls { Vec::new() } else { config.hosts.clone() }, origins: config.origins.clone() },
        }
    }
}
