//! Serves the metrics of the proxy and of NetworkPolicy, where kube-proxy serves its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use http::StatusCode;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const PORT: u16 = 10249;
/// kube-proxy, which takes the place of a disabled proxy, needs the usual port.
const PORT_WITHOUT_PROXY: u16 = 10247;
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Serves `registry` until `shutdown`, by default on loopback.
pub async fn serve(address: Option<SocketAddr>, has_proxy: bool, mut registry: Registry, shutdown: CancellationToken) {
    let address = address.unwrap_or((Ipv4Addr::LOCALHOST, if has_proxy { PORT } else { PORT_WITHOUT_PROXY }).into());
    tricorn_metrics::register_process_metrics(&mut registry);
    let registry = Arc::new(registry);
    let metrics = move || std::future::ready(tricorn_metrics::encode(&registry).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR));
    let mut routes = Router::new().route("/metrics", get(metrics));
    if has_proxy {
        routes = routes.route("/proxyMode", get(async || "iptables"));
    }
    shutdown.run_until_cancelled(async { axum::serve(listen(address).await, routes).await }).await;
}

async fn listen(address: SocketAddr) -> TcpListener {
    let mut warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(_) if std::mem::replace(&mut warned, true) => {}
            Err(error) => tracing::warn!(%address, %error, "failed to listen on --metrics-bind-address; retrying"),
        }
        tokio::time::sleep(LISTEN_RETRY_DELAY).await;
    }
}
