//! The API server's configuration.

use crate::admission::AdmissionManifests;
use crate::audit::Audit;
use crate::auth::{Authentication, Authorizers, RevokedCertificates, TokenAuthenticator};
use crate::filters::cors::AllowedOrigin;
use crate::handlers::RuntimeConfig;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tricorn_admission::PluginSelection;
use tricorn_pki::{RotatingIdentity, ServiceAccountKey, Verifier};

/// The credentials with which the API server passes users on to extension API servers.
#[derive(Clone)]
pub struct FrontProxy {
    /// What extension API servers must trust. It changes when the cluster's CAs are rotated.
    pub authorities: tokio::sync::watch::Receiver<ExtensionAuthorities>,
    /// The client certificate, whose common name is [`Self::CLIENT_NAME`].
    pub identity: Arc<RotatingIdentity>,
}

/// The CAs with which extension API servers verify requests.
#[derive(Clone, Default)]
pub struct ExtensionAuthorities {
    /// The CAs (PEM) of [`FrontProxy::identity`]. They issue nothing else, and their certificates are not valid for users.
    pub ca_pem: String,
    /// The CAs (PEM) of users' certificates.
    pub client_ca_pem: String,
}

impl FrontProxy {
    /// The common name of the client certificate.
    pub const CLIENT_NAME: &str = "system:auth-proxy";
}

/// The settings of service account tokens and bootstrap tokens.
#[derive(Clone, Copy, Debug)]
pub struct TokenOptions {
    /// A TokenRequest for a longer lifetime gets this one.
    pub max_expiration: Option<Duration>,
    /// Whether the token that pods get by default stays valid for a year, although it is replaced every hour.
    pub extend_expiration: bool,
    /// Whether bootstrap tokens authenticate.
    pub bootstrap_tokens: bool,
}

/// The configuration of an API server.
pub struct ApiServerConfig {
    /// Identifies this server in its cluster, across restarts. Its identity Lease is named after it.
    pub name: String,
    /// The address at which others reach this server. It becomes an endpoint of the `kubernetes` Service if it is of the primary family.
    pub advertise_address: IpAddr,
    /// The advertised port.
    pub advertise_port: u16,
    /// Where OpenID discovery says that the service account keys are, if not at the advertised address and port.
    pub jwks_address: Option<SocketAddr>,
    /// The Service ranges: one, or one of each family with the primary first.
    pub service_ranges: Vec<IpNet>,
    /// The cluster DNS address. A Service gets it only by naming it.
    pub cluster_dns: Option<IpAddr>,
    /// Whether only Services in `kube-system` may name that address. One that has it replaces the built-in DNS server for all pods.
    pub reserve_cluster_dns: bool,
    /// Signs service account tokens.
    pub service_account_key: Arc<ServiceAccountKey>,
    /// Verifies service account tokens.
    pub service_account_verifier: Verifier,
    /// The issuer of service account tokens, and their default audience.
    pub issuer: String,
    /// The lifetimes of service account tokens, and whether bootstrap tokens are accepted.
    pub tokens: TokenOptions,
    /// Authenticates other bearer tokens, such as join tokens.
    pub token_authenticator: Option<Arc<dyn TokenAuthenticator>>,
    /// The client certificates that are refused.
    pub revoked_certificates: Arc<RevokedCertificates>,
    /// The client certificate and CA for connections to kubelets. Without it, logs, exec, attach and port-forward fail.
    pub kubelet_tls: Option<Arc<rustls::ClientConfig>>,
    /// The client certificate and CAs for extension API servers.
    pub front_proxy: Option<FrontProxy>,
    /// Served under `/tricorn/` after authentication and before authorization.
    pub extra_routes: axum::Router,
    /// JWT issuers, the token webhook and anonymous access.
    pub authentication: Arc<Authentication>,
    /// The authorizers, in order.
    pub authorizers: Arc<Authorizers>,
    /// Which beta versions are served.
    pub runtime_config: RuntimeConfig,
    /// Whether the server itself serves `metrics.k8s.io` while no APIService does.
    pub resource_metrics: bool,
    /// Which admission plugins run.
    pub admission_plugins: PluginSelection,
    /// The webhooks and policies that come from files.
    pub admission_manifests: Arc<AdmissionManifests>,
    /// What `/flagz` shows. It must hold no secret.
    pub flags: BTreeMap<String, String>,
    /// The audit policy and backends, if auditing is on.
    pub audit: Option<Arc<Audit>>,
    /// The origins that CORS allows.
    pub cors_allowed_origins: Vec<AllowedOrigin>,
    /// The probability that an HTTP/2 request triggers a GOAWAY, so that the client reconnects, perhaps to another server behind a load
    /// balancer.
    pub goaway_chance: f64,
    /// Enables API Priority and Fairness, which shares the sum of the next two limits among priority levels. Without it, a request beyond
    /// its limit gets 429.
    pub priority_and_fairness: bool,
    /// The limit on concurrent mutating requests.
    pub max_mutating_requests: usize,
    /// The limit on concurrent read-only requests.
    pub max_reading_requests: usize,
    /// The limit on concurrent watches and streams.
    pub max_long_running_requests: usize,
    /// The limit on open connections, beyond which clients wait to be accepted. Connections compete with the store's files for file
    /// descriptors.
    pub max_connections: usize,
    /// The timeout of requests other than watches and streams.
    pub request_timeout: Duration,
    /// How long shutdown waits for open connections to finish.
    pub drain_timeout: Duration,
}

impl ApiServerConfig {
    /// The default of `issuer`.
    pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
    /// The default of `max_mutating_requests`.
    pub const MUTATING_REQUESTS: u32 = 400;
    /// The default of `max_reading_requests`.
    pub const READING_REQUESTS: u32 = 800;

    /// The defaults, for a server that is reached at `advertise_address`.
    pub fn new(advertise_address: IpAddr, advertise_port: u16, service_account_key: Arc<ServiceAccountKey>) -> Self {
        let issuer = Self::ISSUER.to_owned();
        Self {
            name: advertise_address.to_string(),
            advertise_address,
            advertise_port,
            jwks_address: None,
            service_ranges: vec![IpNet::new_assert([10, 43, 0, 0].into(), 16)],
            cluster_dns: None,
            reserve_cluster_dns: false,
            service_account_verifier: service_account_key.verifier(vec![issuer.clone()]),
            service_account_key,
            issuer,
            tokens: TokenOptions { max_expiration: None, extend_expiration: true, bootstrap_tokens: true },
            token_authenticator: None,
            revoked_certificates: Arc::default(),
            kubelet_tls: None,
            front_proxy: None,
            extra_routes: axum::Router::new(),
            authentication: Arc::default(),
            authorizers: Arc::default(),
            runtime_config: RuntimeConfig::default(),
            resource_metrics: true,
            admission_plugins: PluginSelection::default(),
            admission_manifests: Arc::default(),
            flags: BTreeMap::new(),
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
