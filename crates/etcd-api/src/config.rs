//! Configuration of the etcd API server, and the etcd versions that it reports.

use std::sync::Arc;
use std::time::Duration;

use crate::authn::TokenMode;
use crate::transport::listener::Address;

/// The etcd version reported to clients, which enable features by it. It is the first release that, like this server, requires an
/// authenticated user to list members and to renew leases.
pub const ETCD_VERSION: &str = "3.6.9";
/// The cluster version reported to clients.
pub const ETCD_CLUSTER_VERSION: &str = "3.6.0";
/// The etcd storage version of the snapshots that clients download.
pub(crate) const STORAGE_VERSION: &str = "3.6.0";
/// Allowance for the gRPC message around the largest request. Same as etcd's.
const OVERHEAD_BYTES: usize = 512 << 10;

/// Configuration of the etcd API server.
#[derive(Clone, Debug)]
pub struct EtcdApiConfig {
    /// Where to listen for clients; gRPC and HTTP/1.1 share each address.
    pub listen: Vec<Address>,
    /// Where to listen for HTTP clients. If set, the addresses in `listen` serve only gRPC.
    pub http_listen: Vec<Address>,
    /// Further addresses that serve health and metrics only.
    pub metrics_listen: Vec<Address>,
    /// TLS for all addresses, including whether client certificates are required. The server sets ALPN itself.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Addresses that serve plaintext even though `tls` is set.
    pub without_tls: Vec<Address>,
    /// Authenticate a client without a token as the common name of its certificate, which `tls` has verified.
    pub client_cert_auth: bool,
    /// The kind of token that `Authenticate` issues.
    pub tokens: TokenMode,
    /// Whether to serve the JSON gateway.
    pub gateway: bool,
    /// The `Host` values accepted on plaintext HTTP (`--host-whitelist`). Empty or `*` accepts all.
    pub hosts: Vec<String>,
    /// The origins allowed by CORS. `*` allows all.
    pub origins: Vec<String>,
    /// The most learners at once. Learners that are promoted automatically after catching up do not count.
    pub max_learners: usize,
    /// The largest request. Also the fragment size for watches that accept fragments.
    pub max_request_bytes: usize,
    /// Memory for all request bodies being received. Beyond it, large requests fail with "too many requests".
    pub request_budget_bytes: usize,
    /// Memory for the messages of watch and keep-alive streams. A stream is charged for its largest message until it ends.
    pub stream_budget_bytes: usize,
    /// Memory for responses that clients have not read yet. Ranges, single-key reads and writes each get this much, plus one response of
    /// any size. Beyond it, large reads wait, and large responses to writes are dropped.
    pub response_budget_bytes: usize,
    /// Memory for watches, lock and election waiters and election observers, beyond 16 KiB for each stream or call. Beyond it, new ones
    /// fail with "too many requests".
    pub watch_budget_bytes: usize,
    /// The most concurrent requests and streams on one connection.
    pub max_concurrent_streams: u32,
    /// How long a connection may be idle before the server sends an HTTP/2 ping. `None` disables pings.
    pub ping_interval: Option<Duration>,
    /// How long to wait for the ping's acknowledgement.
    pub ping_timeout: Duration,
    /// How long an HTTP/1 connection may go without a request. It is long because etcd has no such limit, and a request that races with the
    /// close fails (Patroni polls every ten seconds). It also limits how long a client may read nothing of a response: on HTTP/1, and on
    /// HTTP/2 without pings.
    pub idle_timeout: Duration,
    /// The most open client connections. Further ones wait in the listen backlog.
    pub max_connections: usize,
    /// The most open connections on the metrics addresses.
    pub max_metrics_connections: usize,
    /// The interval of progress notifications, for watches that ask for them.
    pub progress_interval: Duration,
    /// How long a stream that requires a leader survives without one.
    pub no_leader_grace: Duration,
    /// How long open requests may take to finish at shutdown.
    pub drain_timeout: Duration,
}

impl EtcdApiConfig {
    /// The largest gRPC message that is accepted.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes + OVERHEAD_BYTES
    }
}

impl Default for EtcdApiConfig {
    fn default() -> Self {
        Self {
            listen: vec![Address::Tcp(([127, 0, 0, 1], 2379).into())],
            http_listen: Vec::new(),
            metrics_listen: Vec::new(),
            tls: None,
            without_tls: Vec::new(),
            client_cert_auth: false,
            tokens: TokenMode::Simple,
            gateway: true,
            hosts: Vec::new(),
            origins: Vec::new(),
            max_learners: 1,
            max_request_bytes: 1_572_864,
            request_budget_bytes: 512 << 20,
            stream_budget_bytes: 128 << 20,
            response_budget_bytes: 256 << 20,
            watch_budget_bytes: 1 << 30,
            max_concurrent_streams: 10_000,
            ping_interval: Some(Duration::from_secs(30)),
            ping_timeout: Duration::from_secs(20),
            idle_timeout: Duration::from_mins(10),
            max_connections: 20_000,
            max_metrics_connections: 20_000,
            progress_interval: Duration::from_mins(10),
            no_leader_grace: Duration::from_secs(3),
            drain_timeout: Duration::from_secs(5),
        }
    }
}
