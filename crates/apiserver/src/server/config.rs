//! What an API server is told at its start.

use crate::audit::Audit;
use crate::auth::TokenAuthenticator;
use crate::filters::cors::AllowedOrigin;
use crate::handlers::RuntimeConfig;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tricorn_pki::{ServiceAccountKey, Verifier};

/// What an API server is told at its start.
pub struct ApiServerConfig {
    /// What tells this server from the others of its cluster, in all its runs. Its Lease is named after it.
    pub name: String,
    /// The address under which others reach this server; it becomes an endpoint of the Service `kubernetes`.
    pub advertise_address: IpAddr,
    /// The port that goes with it.
    pub advertise_port: u16,
    /// First address of the range of Service addresses.
    pub service_network: Ipv4Addr,
    /// Its prefix length in bits.
    pub service_prefix_bits: u8,
    /// The cluster DNS address. A Service gets it only by naming it.
    pub cluster_dns: Option<Ipv4Addr>,
    /// Whether only Services in `kube-system` may name that address. One that has it replaces the built-in DNS server for all pods.
    pub reserve_cluster_dns: bool,
    /// Signs service account tokens.
    pub service_account_key: Arc<ServiceAccountKey>,
    /// Checks service account tokens.
    pub service_account_verifier: Verifier,
    /// Who issues service account tokens, and their default audience.
    pub issuer: String,
    /// Further ways to accept a bearer token, such as join tokens.
    pub token_authenticator: Option<Arc<dyn TokenAuthenticator>>,
    /// How this server speaks with kubelets: shows its own client certificate, trusts the cluster's authority. `None`: logs, exec and the like are refused.
    pub kubelet_tls: Option<Arc<rustls::ClientConfig>>,
    /// Served under `/tricorn/` after authentication and before authorization.
    pub extra_routes: axum::Router,
    /// Whether requests without credentials are let in as `system:anonymous`.
    pub anonymous: bool,
    /// Which beta versions are served.
    pub runtime_config: RuntimeConfig,
    /// Where requests are written down.
    pub audit: Option<Arc<Audit>>,
    /// Origins whose pages may use the API from a browser.
    pub cors_allowed_origins: Vec<AllowedOrigin>,
    /// The chance that a request over HTTP/2 has its client told to open another connection, which a load balancer may lead elsewhere.
    pub goaway_chance: f64,
    /// Whether the two limits that follow are added up and divided among priority levels. If not, who finds its limit reached is turned away.
    pub priority_and_fairness: bool,
    /// Requests that write, at once.
    pub max_mutating_requests: usize,
    /// Requests that read, at once.
    pub max_reading_requests: usize,
    /// Watches and streams, at once.
    pub max_long_running_requests: usize,
    /// Connections open at once; further clients wait to be accepted. Each takes a file descriptor, as the store's files do.
    pub max_connections: usize,
    /// A request that is no watch or stream ends after this long.
    pub request_timeout: Duration,
    /// What is let through unasked while the server drains.
    pub drain_timeout: Duration,
}

impl ApiServerConfig {
    /// The default of `max_mutating_requests`.
    pub const MUTATING_REQUESTS: u32 = 400;
    /// The default of `max_reading_requests`.
    pub const READING_REQUESTS: u32 = 800;

    /// The defaults, for a server that is reached at `advertise_address`.
    pub fn new(advertise_address: IpAddr, advertise_port: u16, service_account_key: Arc<ServiceAccountKey>) -> Self {
        let issuer = "https://kubernetes.default.svc.cluster.local".to_owned();
        Self {
            name: advertise_address.to_string(),
            advertise_address,
            advertise_port,
            service_network: Ipv4Addr::new(10, 43, 0, 0),
            service_prefix_bits: 16,
            cluster_dns: None,
            reserve_cluster_dns: false,
            service_account_verifier: service_account_key.verifier(vec![issuer.clone()]),
            service_account_key,
            issuer,
            token_authenticator: None,
            kubelet_tls: None,
            extra_routes: axum::Router::new(),
            anonymous: true,
            runtime_config: RuntimeConfig::default(),
            audit: None,
            cors_allowed_origins: Vec::new(),
            goaway_chance: 0.0,
            priority_and_fairness: true,
            max_mutating_requests: Self::MUTATING_REQUESTS as usize,
            max_reading_requests: Self::READING_REQUESTS as usize,
            max_long_running_requests: 20_000,
            max_connections: 20_000,
            request_timeout: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(10),
        }
    }
}
