//! Health checks for load balancers: the proxy's own on port 10256, and one for each Service with a `healthCheckNodePort`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::any;
use axum::{Json, Router};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::services::ServicePort;

/// The proxy is unhealthy while a change has waited longer than this for a sync.
const MAX_SYNC_DELAY: Duration = Duration::from_secs(60);
/// Connections of one listener. Further ones are closed at once.
const MAX_CONNECTIONS: usize = 256;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct HealthState {
    has_synced: bool,
    /// When the oldest change that is not yet synced arrived.
    pending_since: Option<Instant>,
    /// The node is being removed, so load balancers should stop using it.
    node_terminating: bool,
}

/// The proxy's health, shared by the sync loop and the health check server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    state: Arc<Mutex<HealthState>>,
}

impl Health {
    /// Records that a change is waiting for a sync.
    pub(crate) fn mark_pending(&self) {
        self.state.lock().pending_since.get_or_insert_with(Instant::now);
    }

    /// Records a successful sync.
    pub(crate) fn mark_synced(&self, node_terminating: bool) {
        *self.state.lock() = HealthState { has_synced: true, pending_since: None, node_terminating };
    }

    fn is_live(&self) -> bool {
        let state = self.state.lock();
        state.has_synced && state.pending_since.is_none_or(|since| since.elapsed() < MAX_SYNC_DELAY)
    }

    fn is_eligible(&self) -> bool {
        self.is_live() && !self.state.lock().node_terminating
    }

    fn response(&self, healthy: bool) -> (StatusCode, Json<Value>) {
        (status_code(healthy), Json(json!({ "nodeEligible": self.is_eligible(), "healthy": healthy })))
    }

    fn router(self) -> Router {
        Router::new()
            .route("/healthz", any(async |State(health): State<Self>| health.response(health.is_eligible())))
            .route("/livez", any(async |State(health): State<Self>| health.response(health.is_live())))
            .fallback(async || (StatusCode::NOT_FOUND, "404 page not found\n"))
            .with_state(self)
    }
}

fn status_code(healthy: bool) -> StatusCode {
    if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// Serves `router` until `stop`. `axum::serve` is not used because it has no connection limit and no timeouts.
async fn serve(listener: TcpListener, router: Router, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    while let Some((stream, _)) = stop.run_until_cancelled(tricorn_net::accept(&listener)).await {
        while connections.try_join_next().is_some() {}
        if connections.len() < MAX_CONNECTIONS {
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_READ_TIMEOUT)
                .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone()));
            connections.spawn(tokio::time::timeout(MAX_CONNECTION_AGE, connection));
        }
    }
}

async fn listen(address: SocketAddr) -> Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|source| Error::Io { operation: format!("listen on {address}"), source })
}

/// Serves /healthz and /livez on `address` until `stop`.
pub(crate) async fn serve_health(address: SocketAddr, health: Health, stop: CancellationToken) -> Result<()> {
    serve(listen(address).await?, health.router(), stop).await;
    Ok(())
}

/// What a health check node port reports.
#[derive(Debug)]
struct ServiceHealth {
    /// `NAMESPACE/NAME`.
    service: String,
    local_endpoints: usize,
}

/// Responds on every path, as kube-proxy does.
async fn service_health(State(health): State<Arc<Mutex<ServiceHealth>>>) -> (StatusCode, Json<Value>) {
    let health = health.lock();
    let (namespace, name) = health.service.split_once('/').unwrap_or_default();
    let body = json!({
        "service": { "namespace": namespace, "name": name },
        "localEndpoints": health.local_endpoints,
        "serviceProxyHealthy": true,
    });
    (status_code(health.local_endpoints > 0), Json(body))
}

/// One listener for each health check node port.
#[derive(Debug, Default)]
pub(crate) struct NodePortChecks {
    listeners: BTreeMap<u16, (CancellationToken, Arc<Mutex<ServiceHealth>>)>,
    tasks: JoinSet<()>,
}

impl NodePortChecks {
    /// Opens and closes listeners to match `ports`, and updates their endpoint counts.
    pub(crate) async fn update(&mut self, ports: &[ServicePort], stop: &CancellationToken) {
        while self.tasks.try_join_next().is_some() {}
        let mut wanted: BTreeMap<u16, ServiceHealth> = BTreeMap::new();
        for port in ports.iter().filter(|port| port.external_local) {
            if let Some(node_port) = port.health_check_node_port {
                let local = port.endpoints.iter().filter(|endpoint| endpoint.local && endpoint.ready).count();
                let health = wanted.entry(node_port).or_insert_with(|| ServiceHealth { service: port.service.clone(), local_endpoints: 0 });
                health.local_endpoints = health.local_endpoints.max(local);
            }
        }
        for (_, (stop_listener, _)) in self.listeners.extract_if(.., |port, _| !wanted.contains_key(port)) {
            stop_listener.cancel();
        }
        for (port, health) in wanted {
            if let Some((_, served)) = self.listeners.get(&port) {
                *served.lock() = health;
                continue;
            }
            match listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))).await {
                Ok(listener) => {
                    let (stop_listener, health) = (stop.child_token(), Arc::new(Mutex::new(health)));
                    let router = Router::new().fallback(service_health).with_state(health.clone());
                    self.tasks.spawn(serve(listener, router, stop_listener.clone()));
                    self.listeners.insert(port, (stop_listener, health));
                }
                Err(error) => tracing::warn!(service = health.service, %error, "failed to open a health check node port"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_terminating_node_is_live_but_not_eligible() {
        let (listener, health) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Health::default());
        let address = listener.local_addr().unwrap();
        let _server = JoinSet::from_iter([serve(listener, health.clone().router(), CancellationToken::new())]);
        let get = async |path: &str| {
            let request = axum::http::Request::get(path).body(String::new()).unwrap();
            tricorn_net::send_request(tokio::net::TcpStream::connect(address).await.unwrap(), request).await.unwrap().0.status().as_u16()
        };
        assert_eq!([get("/healthz").await, get("/livez").await, get("/other").await], [503, 503, 404]);
        health.mark_synced(false);
        assert_eq!([get("/healthz").await, get("/livez").await], [200, 200]);
        health.mark_synced(true);
        assert_eq!([get("/healthz").await, get("/livez").await], [503, 200]);
    }
}
