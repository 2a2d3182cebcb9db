//! Health checks for load balancers, with kube-proxy's responses: the proxy's own, and those of Services with a `healthCheckNodePort`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Json, Router};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tricorn_meta::IpFamily;

use crate::metrics::Metrics;

/// The proxy is unhealthy while a change has waited longer than this for a sync.
const MAX_SYNC_DELAY: Duration = Duration::from_secs(60);
/// Connections of one listener. Further ones are closed at once.
const MAX_CONNECTIONS: usize = 256;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct FamilyHealth {
    last_synced: Option<Timestamp>,
    /// When the oldest change arrived that a sync has taken and not yet written.
    syncing_since: Option<Instant>,
}

#[derive(Debug, Default)]
struct HealthState {
    families: BTreeMap<IpFamily, FamilyHealth>,
    /// When the oldest change arrived that no sync has taken.
    queued_since: Option<Instant>,
    node_eligible: bool,
}

impl HealthState {
    fn is_family_healthy(&self, family: &FamilyHealth, now: Instant) -> bool {
        family.last_synced.is_some() && family.syncing_since.or(self.queued_since).is_none_or(|since| now < since + MAX_SYNC_DELAY)
    }

    fn is_healthy(&self, now: Instant) -> bool {
        self.families.values().all(|family| self.is_family_healthy(family, now))
    }
}

/// The proxy's health, shared by the sync loop and the health check servers.
#[derive(Clone, Debug)]
pub(crate) struct Health {
    state: Arc<Mutex<HealthState>>,
}

impl Health {
    pub(crate) fn new(families: impl Iterator<Item = IpFamily>) -> Self {
        let families = families.map(|family| (family, FamilyHealth::default())).collect();
        Self { state: Arc::new(Mutex::new(HealthState { families, ..HealthState::default() })) }
    }

    pub(crate) fn change_queued(&self) {
        self.state.lock().queued_since.get_or_insert_with(Instant::now);
    }

    pub(crate) fn sync_started(&self) {
        let mut state = self.state.lock();
        let since = state.queued_since.take().unwrap_or_else(Instant::now);
        for family in state.families.values_mut() {
            family.syncing_since.get_or_insert(since);
        }
    }

    pub(crate) fn synced(&self, family: IpFamily) {
        self.state.lock().families.insert(family, FamilyHealth { last_synced: Some(Timestamp::now()), syncing_since: None });
    }

    pub(crate) fn set_node_eligible(&self, eligible: bool) {
        self.state.lock().node_eligible = eligible;
    }

    /// The response of /healthz, which also fails for a node that is being removed, or of /livez.
    fn response(&self, is_healthz: bool) -> Response {
        let (state, now, current_time) = (self.state.lock(), Instant::now(), Timestamp::now());
        let (healthy, text) = (state.is_healthy(now), |time: Option<Timestamp>| time.unwrap_or(Timestamp::UNIX_EPOCH).to_string());
        let passes = healthy && (state.node_eligible || !is_healthz);
        let last_updated = if passes { Some(current_time) } else { state.families.values().filter_map(|family| family.last_synced).max() };
        let mut body = json!({ "lastUpdated": text(last_updated), "currentTime": current_time.to_string(), "healthy": healthy });
        if is_healthz {
            body["nodeEligible"] = json!(state.node_eligible);
        }
        for (name, family) in &state.families {
            body["status"][name.as_str()] =
                json!({ "lastUpdated": text(family.last_synced), "healthy": state.is_family_healthy(family, now) });
        }
        respond(passes, body)
    }

    /// The response of the health check node port of `service`, which is `NAMESPACE/NAME`.
    pub(crate) fn service_response(&self, service: &str, local_endpoints: usize) -> Response {
        let (healthy, (namespace, name)) = (self.state.lock().is_healthy(Instant::now()), service.split_once('/').unwrap_or_default());
        let body = json!({ "service": { "namespace": namespace, "name": name }, "localEndpoints": local_endpoints, "serviceProxyHealthy": healthy });
        ([("x-load-balancing-endpoint-weight", local_endpoints.to_string())], respond(healthy && local_endpoints > 0, body)).into_response()
    }

    /// Serves /healthz and /livez on all addresses of the host. It never returns.
    pub(crate) async fn serve(&self, port: u16, metrics: &Metrics) {
        let check = |is_healthz: bool| {
            let (health, metrics) = (self.clone(), metrics.clone());
            any(move || {
                let response = health.response(is_healthz);
                metrics.health_checked(is_healthz, response.status().as_u16());
                std::future::ready(response)
            })
        };
        let router = Router::new().route("/healthz", check(true)).route("/livez", check(false));
        let router = router.fallback(async || (StatusCode::NOT_FOUND, "404 page not found\n"));
        let mut warned = false;
        loop {
            match tricorn_net::listen_on_all(port) {
                Ok(listener) => return serve(listener, router).await,
                Err(_) if warned => {}
                Err(error) => tracing::warn!(port, %error, "failed to listen for the proxy's health checks; retrying"),
            }
            warned = true;
            tokio::time::sleep(LISTEN_RETRY_DELAY).await;
        }
    }
}

fn respond(passes: bool, body: Value) -> Response {
    let status = if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, [("x-content-type-options", "nosniff")], Json(body)).into_response()
}

/// Serves `router`, and never returns. `axum::serve` is not used because it has no connection limit and no timeouts.
pub(crate) async fn serve(listener: TcpListener, router: Router) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = tricorn_net::accept(&listener).await;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_being_removed_is_live_but_not_eligible() {
        let health = Health::new(IpFamily::ALL.into_iter());
        let codes = || [true, false].map(|is_healthz| health.response(is_healthz).status().as_u16());
        health.set_node_eligible(true);
        health.synced(IpFamily::V4);
        assert_eq!(codes(), [503, 503]);
        health.synced(IpFamily::V6);
        assert_eq!(codes(), [200, 200]);
        health.set_node_eligible(false);
        assert_eq!(codes(), [503, 200]);
    }

    #[test]
    fn a_change_that_arrives_during_a_sync_still_counts_as_waiting() {
        let health = Health::new([IpFamily::V4].into_iter());
        let stays_healthy = || health.state.lock().is_healthy(Instant::now() + MAX_SYNC_DELAY);
        health.sync_started();
        health.change_queued();
        health.synced(IpFamily::V4);
        assert!(!stays_healthy());
        health.sync_started();
        assert!(!stays_healthy());
        health.synced(IpFamily::V4);
        assert!(stays_healthy());
    }
}
