//! The settings of a server's store member and of its etcd API.

use std::sync::Arc;

use anyhow::Result;
use tokio_util::sync::CancellationToken;
use tricorn_cluster::ServerCertificates;
use tricorn_cluster::join::ServerMembership;
use tricorn_etcd_api::{EtcdApi, EtcdApiConfig};
use tricorn_pki::{Allowed, ClientAuth, TlsPolicy, server_config};
use tricorn_store::{PeerListen, PeerTls, Store, StoreConfig};
use tricorn_store_rocksdb::{RocksDisk, RocksOptions};

use super::config::{Config, https_url};
use crate::process::open_files;

/// The store's settings, with mutual TLS between members.
pub fn store_config(config: &Config, membership: &ServerMembership, certificates: &ServerCertificates) -> Result<StoreConfig> {
    let peers = ClientAuth::Required(certificates.etcd_authorities.clone());
    // The same CA signs the certificates of etcd clients, which must not get a peer's full access.
    let only_peers = TlsPolicy { allowed: Allowed::Servers, ..TlsPolicy::default() };
    let peer_tls = PeerTls {
        server: Some(Arc::new(only_peers.server_config(certificates.peer.clone(), &peers, &[])?)),
        client: Arc::new(TlsPolicy::default().client_config(
            certificates.etcd_authorities.clone(),
            Some(certificates.peer.clone()),
            &[],
        )?),
        callers: None,
    };
    let options = RocksOptions { cache_bytes: config.cache_bytes, low_memory: true, ..RocksOptions::default() };
    let mut store = StoreConfig::new(&config.join.name, RocksDisk::new(&config.join.data_dir, options));
    store.bootstrap = membership.bootstrap.clone();
    store.peer_urls = vec![config.join.peer_url.clone()];
    store.client_urls = vec![https_url(config.advertise_address, config.etcd_port)];
    store.peer_listen = PeerListen::Addresses(vec![config.store_listen_address(config.peer_port)]);
    store.peer_tls = Some(peer_tls);
    store.quota_bytes = config.quota_bytes;
    store.auto_compaction = config.auto_compaction;
    store.force_new_cluster = membership.force_new_cluster;
    store.verify_peer_urls = true;
    store.has_own_thread = true;
    store.scrub_interval = config.scrub_interval;
    store.timing = config.timing;
    store.limits = config.limits;
    Ok(store)
}

/// Serves the etcd v3 API to clients with a certificate from the etcd CA, until `stop` is cancelled.
pub async fn serve_etcd_api(
    config: &Config,
    certificates: &ServerCertificates,
    store: &Store,
    stop: &CancellationToken,
) -> Result<EtcdApi> {
    let clients = ClientAuth::Required(certificates.etcd_authorities.clone());
    let defaults = EtcdApiConfig::default();
    let etcd_config = EtcdApiConfig {
        listen: vec![tricorn_etcd_api::Address::Tcp(config.store_listen_address(config.etcd_port))],
        tls: Some(Arc::new(server_config(certificates.server.clone(), &clients, &[])?)),
        client_cert_auth: true,
        max_request_bytes: config.limits.request_bytes,
        max_connections: open_files::connection_limit(defaults.max_connections, 2),
        ..defaults
    };
    Ok(tricorn_etcd_api::serve(store.clone(), etcd_config, stop.clone()).await?)
}
