//! Serves the metrics of the proxy and of NetworkPolicy, where kube-proxy serves its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::process::metrics_port;

const PORT: u16 = 10249;
/// kube-proxy, which takes the place of a disabled proxy, needs the usual port.
const PORT_WITHOUT_PROXY: u16 = 10247;

/// Serves `registry` until `shutdown`, by default on loopback.
pub async fn serve(address: Option<SocketAddr>, has_proxy: bool, mut registry: Registry, shutdown: CancellationToken) {
    let address = address.unwrap_or((Ipv4Addr::LOCALHOST, if has_proxy { PORT } else { PORT_WITHOUT_PROXY }).into());
    tricorn_metrics::register_process_metrics(&mut registry);
    let registry = Arc::new(registry);
    let metrics = move || std::future::ready(metrics_port::scrape_response(tricorn_metrics::encode(&registry)));
    let mut routes = Router::new().route("/metrics", get(metrics));
    if has_proxy {
        routes = routes.route("/proxyMode", get(async || "iptables"));
    }
    let report = |error| tracing::warn!(%address, %error, "failed to listen on --metrics-bind-address; retrying");
    shutdown.run_until_cancelled(async { metrics_port::serve(metrics_port::listen_when_free(address, report).await, routes).await }).await;
}
