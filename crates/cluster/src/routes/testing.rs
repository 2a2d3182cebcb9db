//! Fixtures for the tests of the routes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tricorn_registry::{Encryption, Store};
use tricorn_store::{MemoryDisk, StoreConfig};

use super::RouteState;
use crate::protocol::NetworkSettings;
use crate::{ClusterKeys, JoinTokens, ServerCertificates, ServerNames};

/// A store whose only member is `b`.
pub(super) async fn single_member_store() -> Store {
    let mut config = StoreConfig::new("b", MemoryDisk::default());
    config.peer_urls = vec!["https://10.0.0.12:2380".into()];
    let store = Store::start(config).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
    store
}

/// The state of server `a`, with its data in `dir`.
pub(super) fn route_state(store: &Store, keys: &Arc<ClusterKeys>, dir: &std::path::Path) -> RouteState {
    let settings = NetworkSettings {
        cluster_cidr: "10.42.0.0/16".into(),
        service_cidr: "10.43.0.0/16".into(),
        cluster_dns: "10.43.0.10".into(),
        cluster_domain: "cluster.local".into(),
    };
    let names = ServerNames {
        name: "a".into(),
        address: IpAddr::from([10, 0, 0, 11]),
        service: IpAddr::from([10, 43, 0, 1]),
        domain: settings.cluster_domain.clone(),
        extra_sans: vec!["API.example.org".into(), "*.k8s.example.org".into()],
    };
    RouteState {
        name: "a".into(),
        serving_names: names.all(),
        store: store.clone(),
        encryption: Encryption::default(),
        certificates: Arc::new(ServerCertificates::issue(keys.clone(), dir, "https://10.0.0.11:6443".into(), names).unwrap()),
        tokens: JoinTokens::new(store.clone(), keys.ca.hash()),
        revocations: Arc::default(),
        settings,
        disabled: Vec::new(),
        data_dir: dir.to_owned(),
        vip: None,
        shared_settings: Default::default(),
        backups: Default::default(),
        api_port: 6443,
    }
}

/// The state of server `a`, over a store whose member is `b`.
pub(super) async fn test_state() -> Arc<RouteState> {
    let (store, keys) = (single_member_store().await, Arc::new(ClusterKeys::create().unwrap()));
    // The certificates are held in memory, so the directory can be deleted.
    let dir = tempfile::tempdir().unwrap();
    Arc::new(route_state(&store, &keys, dir.path()))
}
