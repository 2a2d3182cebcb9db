//! Wires up a server: the store, the etcd API, the Kubernetes API and, on the leader, the controllers and the scheduler.

mod access;
mod api;
mod backup;
mod config;
mod encryption;
mod leader;
pub mod manifests;
pub mod metrics;
mod networks;
mod readiness;
mod rotation;
mod services;
mod status;
mod store;
pub mod vip;
pub mod worker;

pub use config::{ApiSettings, Config, https_url};
pub use encryption::EncryptionFile;
pub use networks::default_cluster_dns;

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_apiserver::ApiServer;
use tricorn_cluster::join::{ServerMembership, join_server};
use tricorn_cluster::protocol::Addon;
use tricorn_cluster::rotation::Rotator;
use tricorn_cluster::{AGENT_JOINERS, KUBELET_CLIENT, SERVER_JOINERS, ServerCertificates};
use tricorn_controllers::Reserved;
use tricorn_registry::Registry;
use tricorn_store::Store;
use tricorn_store_rocksdb::RocksDisk;

use crate::store::{close_store, open_store};
use leader::LeaderComponents;
use services::Running;

/// Runs a server in a locked data directory until `stop` is cancelled or the store fails, then shuts it down gracefully.
pub async fn run(mut config: Config, stop: CancellationToken) -> Result<()> {
    config.api.encryption.default_to_restored(&config.join.data_dir).await?;
    let data_dir = &config.join.data_dir;
    let _encryption_watch = AbortOnDropHandle::new(tokio::spawn(config.api.encryption.clone().watch()));
    access::check_first_start(&config).await?;
    let listener = bind_api_port(&config).await?;
    vip::prepare(&config).await?;
    let new_settings = || -> Result<_> {
        networks::check_settings(&config.settings)?;
        api::endpoint_address(&config, &config.settings)?;
        Ok(config.settings.clone())
    };
    let Some(membership) = join_server(&config.join, &RocksDisk::at(data_dir), new_settings, &stop).await? else { return Ok(()) };
    if let Some(key) = &membership.keys.secrets_key {
        config.api.encryption.encryption.set_cluster_key(&key.0);
    }

    let (api_url, names) = (
        https_url(config.vip.address.unwrap_or(config.advertise_address), config.api_port),
        api::server_names(&config, &membership.settings)?,
    );
    let certificates = Arc::new(ServerCertificates::issue(membership.keys.clone(), data_dir, api_url, names)?);
    // Started before the store: certificates that were issued with a wrong clock would keep this server from ever finding a leader.
    let _renewal = AbortOnDropHandle::new(tokio::spawn(certificates.clone().renew_periodically()));

    let store_config = store::store_config(&config, &membership, &certificates)?;
    let Some(store) = open_store(store_config, &stop).await.context("open the store")? else { return Ok(()) };
    let served = match metrics::while_starting(&config, &store, membership.complete(&config.join, &store, &stop)).await {
        Ok(true) => Box::pin(serve(&config, &membership, &certificates, &store, listener, &stop)).await,
        other => other.map(drop),
    };
    if served.is_err() {
        // Without a cancelled token, `close_store` would wait for the store to fail.
        stop.cancel();
    }
    close_store(&store, data_dir, &stop).await.and(served)
}

/// Serves both APIs until `stop` is cancelled or the store fails.
async fn serve(
    config: &Config,
    membership: &ServerMembership,
    certificates: &Arc<ServerCertificates>,
    store: &Store,
    listener: TcpListener,
    stop: &CancellationToken,
) -> Result<()> {
    let name = &config.join.name;
    certificates.write_kubeconfig()?;
    let registry = Registry::new(store.clone(), config.api.encryption.encryption.clone());
    let api = ApiServer::start(api::api_config(config, membership, certificates, store)?, registry.clone());
    let stop_etcd_api = CancellationToken::new();
    let etcd_api = store::serve_etcd_api(config, certificates, store, &stop_etcd_api).await?;
    let stop_listener = CancellationToken::new();
    let listening = AbortOnDropHandle::new(tokio::spawn(rotation::listen(&api, listener, certificates, stop_listener.clone())?));
    tracing::info!(server = name, api = https_url(config.advertise_address, config.api_port), "serving the Kubernetes API");

    let rotator = Rotator { store: store.clone(), certificates: certificates.clone(), api_port: config.api_port };
    let rotator = AbortOnDropHandle::new(tokio::spawn(rotator.run()));
    let controllers = Arc::new(tricorn_controllers::Config {
        reserved: Reserved {
            users: vec![KUBELET_CLIENT.to_owned()],
            groups: vec![SERVER_JOINERS.to_owned(), AGENT_JOINERS.to_owned()],
            hosts: api::server_names(config, &membership.settings)?.all(),
        },
        cluster_ranges: membership.settings.pod_ranges()?,
        node_monitor_grace: config.node_monitor_grace,
        local_storage: !config.disabled.contains(&Addon::LocalStorage),
        load_balancer: !config.disabled.contains(&Addon::LoadBalancer),
        ..tricorn_controllers::Config::default()
    });
    let stop_leader = CancellationToken::new();
    let components = LeaderComponents {
        name: name.clone(),
        api: api.clone(),
        controllers,
        scheduler: config.scheduler.clone(),
        disabled: config.disabled.clone(),
    };
    let leader = tokio::spawn(rotation::lead(components, store.clone(), certificates.clone(), stop_leader.clone()));

    let stop_services = stop.child_token();
    let stopping = async {
        stop_services.run_until_cancelled(store.failure()).await;
        tracing::info!(server = name, "shutting down");
        stop_services.cancel();
    };
    let (served, ()) = tokio::join!(
        services::run(Running { config, membership, certificates, store, api: &api, etcd_api: &etcd_api }, &stop_services),
        stopping
    );
    drop(rotator);
    // Leadership goes first, so that the other servers need no election timeout to take over.
    store.step_down().await;
    stop_leader.cancel();
    leader.await.context("stop the controllers and the scheduler")?;
    stop_listener.cancel();
    api.shutdown().await;
    listening.await.context("close the connections of the API")?;
    stop_etcd_api.cancel();
    etcd_api.closed().await;
    registry.shutdown().await;
    if let Some(audit) = &config.api.audit {
        audit.flush().await;
    }
    served
}

/// Binds the API's port and checks that the store's ports are free, before anything is created.
async fn bind_api_port(config: &Config) -> Result<TcpListener> {
    let bind_error = |port: u16, flag: &str, error: std::io::Error| {
        let address = config.store_listen_address(port);
        match error.kind() {
            std::io::ErrorKind::AddrInUse => anyhow!("{address} is taken by another program: stop it, or choose another port with {flag}"),
            _ => anyhow!("listen on {address}: {error}"),
        }
    };
    for (port, flag) in [(config.etcd_port, "--etcd-port"), (config.peer_port, "--peer-port")] {
        std::net::TcpListener::bind(config.store_listen_address(port)).map_err(|error| bind_error(port, flag, error))?;
    }
    let listener = match config.bind_address {
        Some(address) => TcpListener::bind((address, config.api_port)).await,
        None => tricorn_net::listen_on_all(config.api_port),
    };
    listener.map_err(|error| bind_error(config.api_port, "--api-port", error))
}
