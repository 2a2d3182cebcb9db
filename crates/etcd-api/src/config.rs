//! What the etcd door needs to be told.

use std::sync::Arc;
use std::time::Duration;

use crate::listener::Address;
use crate::tokens::TokenMode;

/// The etcd version that clients are told: they switch features on by it. It is the first that wants a user for lists of members and for
/// renewals, as this door does.
pub const ETCD_VERSION: &str = "3.6.9";
/// The version all members speak, as etcd reports it.
pub const ETCD_CLUSTER_VERSION: &str = "3.6.0";
/// The version of etcd whose database a snapshot is.
pub(crate) const STORAGE_VERSION: &str = "3.6.0";
/// Bytes beyond the largest request: what the message around it takes; etcd's number.
const OVERHEAD_BYTES: usize = 512 << 10;

/// Settings of the door.
#[derive(Clone, Debug)]
pub struct EtcdApiConfig {
    /// Where to listen for clients; gRPC and HTTP/1.1 share each address.
    pub listen: Vec<Address>,
    /// Where to listen for clients that do not speak gRPC. If there is such an address, those of `listen` are for gRPC alone.
    pub http_listen: Vec<Address>,
    /// Further addresses that serve health and metrics only.
    pub metrics_listen: Vec<Address>,
    /// TLS of all addresses. Whether clients must show certificates is set in there; ALPN is set here.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Addresses where there is no TLS all the same.
    pub without_tls: Vec<Address>,
    /// A client that shows a certificate is the user that its common name says, unless it shows a token. Certificates are
    /// checked by `tls`.
    pub client_cert_auth: bool,
    /// What clients show after they have logged in.
    pub tokens: TokenMode,
    /// Whether the API is served as JSON, too.
    pub gateway: bool,
    /// The hosts under whose names HTTP requests without TLS are taken; none, or `*`, for all.
    pub hosts: Vec<String>,
    /// The origins whose pages may read answers in a browser, or `*` for all.
    pub origins: Vec<String>,
    /// Members that may stay learners at once; those that vote by themselves once they have caught up do not count.
    pub max_learners: usize,
    /// Largest request, in bytes. Answers to watches that allow it are cut into pieces of this size.
    pub max_request_bytes: usize,
    /// Bytes that all requests together may have while they come in; further large ones are "too many requests".
    pub max_arriving_bytes: usize,
    /// The same for streams of watches and keep-alives, each of which counts with its largest message until it ends.
    pub max_streaming_bytes: usize,
    /// Bytes that answers to ranges may have together until they are taken, beside one of any size; and as many for those of single keys, and
    /// of writes. Further large reads wait for their turn; further large answers to writes are not given.
    pub max_leaving_bytes: usize,
    /// Bytes that watches, and callers who wait for a lock or an election or observe one, may take together, beyond 16 KiB a stream or call; further ones
    /// are "too many requests".
    pub max_waiting_bytes: usize,
    /// Requests and streams under way at once on one connection.
    pub max_concurrent_streams: u32,
    /// How long a connection may be quiet before its client is asked whether it is there, if ever.
    pub ping_interval: Option<Duration>,
    /// How long the client may take to answer that.
    pub ping_timeout: Duration,
    /// How long a connection of HTTP/1 may be without a request. etcd has no end to that, and a request that meets the end fails: Patroni asks
    /// every ten seconds. So long, too, it may take no byte of an answer; and one of HTTP/2, if there are no pings.
    pub idle: Duration,
    /// Connections of clients open at once; further ones wait to be accepted.
    pub max_connections: usize,
    /// The same at the addresses for metrics.
    pub max_metrics_connections: usize,
    /// How often a watch that asked for it is told how far it has come.
    pub progress_interval: Duration,
    /// How long a stream that requires a leader goes on without one.
    pub no_leader_grace: Duration,
    /// How long open requests may take to end after a shutdown has been asked for.
    pub drain: Duration,
}

impl EtcdApiConfig {
    /// Bytes of the largest message that is taken.
    pub(crate) fn largest_message(&self) -> usize {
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
            max_arriving_bytes: 512 << 20,
            max_streaming_bytes: 128 << 20,
            max_leaving_bytes: 256 << 20,
            max_waiting_bytes: 1 << 30,
            max_concurrent_streams: 10_000,
            ping_interval: Some(Duration::from_secs(30)),
            ping_timeout: Duration::from_secs(20),
            idle: Duration::from_mins(10),
            max_connections: 20_000,
            max_metrics_connections: 20_000,
            progress_interval: Duration::from_mins(10),
            no_leader_grace: Duration::from_secs(3),
            drain: Duration::from_secs(5),
        }
    }
}
