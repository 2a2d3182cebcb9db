//! The metrics of all components of a server, and the port that serves them without credentials. Nothing here waits for a quorum.

mod backups;
mod cluster;
pub(super) mod leader;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use axum::routing::get;
use http::StatusCode;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tricorn_apiserver::{ApiServer, MetricsSource};
use tricorn_cluster::backup::BackupConfig;
use tricorn_etcd_api::EtcdMetrics;
use tricorn_store::Store;

use super::Running;
use crate::process::metrics_port;

/// Not etcd's customary 2381, which is the obvious `--etcd-port` of a second server on one machine.
const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 10251);

/// Where the metrics port listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Config {
    /// On loopback, as soon as the port is free. Of several servers on one machine, only one gets it.
    #[default]
    Default,
    /// At this address, or else the server fails.
    At(SocketAddr),
    /// Nowhere.
    Off,
}

impl Config {
    /// Fails if a chosen address cannot be used.
    pub fn check_free(self) -> Result<()> {
        if let Self::At(address) = self {
            std::net::TcpListener::bind(address).with_context(|| listen_error(address))?;
        }
        Ok(())
    }

    /// Serves `routes` until it is dropped. Returns only if a chosen address cannot be used.
    async fn serve(self, routes: Router) -> anyhow::Error {
        let listener = match self {
            Self::Off => std::future::pending().await,
            Self::At(address) => match TcpListener::bind(address).await.with_context(|| listen_error(address)) {
                Ok(listener) => listener,
                Err(error) => return error,
            },
            Self::Default => {
                let message = "running without a metrics port until it is free; --server-metrics-bind-address chooses another";
                metrics_port::listen_when_free(DEFAULT_ADDRESS, |cause| tracing::info!(address = %DEFAULT_ADDRESS, %cause, "{message}"))
                    .await
            }
        };
        metrics_port::serve(listener, routes).await
    }
}

fn listen_error(address: SocketAddr) -> String {
    format!("listen on {address} for metrics (--server-metrics-bind-address chooses another address)")
}

/// What a server can report as soon as its store is open.
#[derive(Clone)]
struct Local {
    name: String,
    store: Store,
    pki: PathBuf,
    vip: Option<IpAddr>,
    backups: BackupConfig,
}

impl Local {
    fn new(config: &super::Config, store: &Store) -> Self {
        Self {
            name: config.join.name.clone(),
            store: store.clone(),
            pki: config.join.data_dir.join("pki"),
            vip: config.vip.address,
            backups: config.backups.clone(),
        }
    }

    async fn registry(&self, is_ready: bool) -> Registry {
        let mut all = Registry::default();
        cluster::register_server(&mut all, &self.name, is_ready);
        cluster::register_vip(&mut all, self.vip);
        cluster::register_store(&mut all, &self.store).await;
        cluster::register_certificates(&mut all, &self.pki).await;
        backups::register(&mut all, &self.store, &self.name, &self.backups).await;
        all
    }
}

/// Everything but the API server, which adds its own metrics and the process's.
struct Components {
    local: Local,
    api: ApiServer,
    etcd: EtcdMetrics,
}

#[async_trait::async_trait]
impl MetricsSource for Components {
    async fn render(&self) -> Result<String, fmt::Error> {
        let mut all = self.local.registry(self.api.is_ready()).await;
        leader::register(&mut all);
        Ok(tricorn_metrics::encode(&all)? + &self.etcd.render().await?)
    }
}

/// Serves the port until `start` ends. A server that restarts without a quorum stays in `start`, and has no APIs yet.
pub(super) async fn while_starting<T>(config: &super::Config, store: &Store, start: impl Future<Output = Result<T>>) -> Result<T> {
    let local = Local::new(config, store);
    let render = move || {
        let local = local.clone();
        async move {
            let mut all = local.registry(false).await;
            let has_leader = i64::from(local.store.leadership().borrow().leader.is_some());
            all.register("etcd_server_has_leader", "1 if this member knows a leader", ConstGauge::new(has_leader));
            tricorn_metrics::register_process_metrics(&mut all);
            Ok(tricorn_metrics::encode(&all)?)
        }
    };
    // A failure to listen must not interrupt a join. `run` listens again, and reports it.
    let port = async {
        config.metrics.serve(routes(render, || false)).await;
        std::future::pending().await
    };
    tokio::select! {
        started = start => started,
        never = port => never,
    }
}

/// Adds all components to the API's `/metrics`, and serves the same on the metrics port, until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let (api, probed) = (server.api.clone(), server.api.clone());
    let components: Arc<dyn MetricsSource> =
        Arc::new(Components { local: Local::new(server.config, server.store), api: api.clone(), etcd: server.etcd_api.metrics() });
    api.extend_metrics(&components);
    let render = move || {
        let api = api.clone();
        async move { api.metrics().await.map_err(anyhow::Error::msg) }
    };
    stop.run_until_cancelled(server.config.metrics.serve(routes(render, move || probed.is_ready()))).await.map_or(Ok(()), Err)
}

fn routes<R>(render: impl Fn() -> R + Clone + Send + Sync + 'static, is_ready: impl Fn() -> bool + Clone + Send + Sync + 'static) -> Router
where
    R: Future<Output = Result<String>> + Send + 'static,
{
    // One scrape at a time, so that unauthenticated clients cannot occupy more than one core.
    let turn = Arc::new(tokio::sync::Mutex::new(()));
    let metrics = move || async move {
        let _turn = turn.lock().await;
        metrics_port::scrape_response(render().await)
    };
    let ready =
        move || std::future::ready(if is_ready() { (StatusCode::OK, "ok") } else { (StatusCode::SERVICE_UNAVAILABLE, "not ready") });
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(async || "ok"))
        .route("/readyz", get(ready.clone()))
        .route("/healthz", get(ready))
}
