//! The settings of a server, after its flags have been parsed.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tricorn_apiserver::{
    AdmissionManifests, AllowedOrigin, ApiServerConfig, Audit, Authentication, Authorizers, PluginSelection, RuntimeConfig, TokenOptions,
};
use tricorn_cluster::join::ServerJoinConfig;
use tricorn_cluster::protocol::{Addon, NetworkSettings};
use tricorn_store::{AutoCompaction, Timing};

use super::encryption::EncryptionFile;

/// The settings of a server.
pub struct Config {
    /// Its name and data directory, and how it finds its cluster.
    pub join: ServerJoinConfig,
    /// The address at which others reach it.
    pub advertise_address: IpAddr,
    /// The address to listen on; `None` for all.
    pub bind_address: Option<IpAddr>,
    /// The port of the Kubernetes API.
    pub api_port: u16,
    /// The port of the etcd API.
    pub etcd_port: u16,
    /// The port for Raft traffic.
    pub peer_port: u16,
    /// Additional names for its certificate.
    pub tls_san: Vec<String>,
    /// The network settings of a new cluster. Ignored when the cluster exists.
    pub settings: NetworkSettings,
    /// The components that are switched off.
    pub disabled: Vec<Addon>,
    /// How long a node may miss heartbeats before it is marked unreachable.
    pub node_monitor_grace: Duration,
    /// The scheduler's profiles and extenders.
    pub scheduler: Arc<tricorn_scheduler::Config>,
    /// The store's quota; 0 for no limit.
    pub quota_bytes: u64,
    /// How much history the store keeps.
    pub auto_compaction: AutoCompaction,
    /// The interval between two scrubs of the store's files; zero disables them.
    pub scrub_interval: Duration,
    /// Heartbeats and elections.
    pub timing: Timing,
    /// The limits on a request to the store.
    pub limits: tricorn_mvcc::Limits,
    /// The size of the store's cache.
    pub cache_bytes: usize,
    /// The settings of the Kubernetes API.
    pub api: ApiSettings,
    /// The API's virtual IP.
    pub vip: super::vip::Config,
    /// Scheduled backups.
    pub backups: tricorn_cluster::backup::BackupConfig,
    /// The metrics port.
    pub metrics: super::metrics::Config,
    /// The directory of manifests that are kept applied.
    pub manifests: super::manifests::Config,
    /// The worker that runs in this process, with `--worker`.
    pub worker: Option<super::worker::Config>,
}

impl Config {
    /// Where a port of the store listens. Members and clients use the advertised address, so its family is enough.
    pub(super) fn store_listen_address(&self, port: u16) -> SocketAddr {
        let any: IpAddr = if self.advertise_address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        SocketAddr::new(self.bind_address.unwrap_or(any), port)
    }
}

/// The API server's settings that come from flags. [`ApiServerConfig`] documents each.
pub struct ApiSettings {
    pub encryption: EncryptionFile,
    pub admission_plugins: PluginSelection,
    pub admission_manifests: Arc<AdmissionManifests>,
    pub audit: Option<Arc<Audit>>,
    pub authentication: Arc<Authentication>,
    pub authorizers: Arc<Authorizers>,
    pub tokens: TokenOptions,
    pub priority_and_fairness: bool,
    pub max_reading_requests: usize,
    pub max_mutating_requests: usize,
    pub cors_allowed_origins: Vec<AllowedOrigin>,
    pub goaway_chance: f64,
    pub runtime_config: RuntimeConfig,
}

impl ApiSettings {
    pub(super) fn apply_to(&self, defaults: ApiServerConfig) -> ApiServerConfig {
        ApiServerConfig {
            admission_plugins: self.admission_plugins.clone(),
            admission_manifests: self.admission_manifests.clone(),
            audit: self.audit.clone(),
            authentication: self.authentication.clone(),
            authorizers: self.authorizers.clone(),
            tokens: self.tokens,
            priority_and_fairness: self.priority_and_fairness,
            max_reading_requests: self.max_reading_requests,
            max_mutating_requests: self.max_mutating_requests,
            cors_allowed_origins: self.cors_allowed_origins.clone(),
            goaway_chance: self.goaway_chance,
            runtime_config: self.runtime_config.clone(),
            ..defaults
        }
    }
}

/// The URL of a TLS listener.
pub fn https_url(address: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(address, port))
}
