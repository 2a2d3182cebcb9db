//! The configuration of a member.

use crate::engine::Disk;
use crate::types::Member;
use futures::future::BoxFuture;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tricorn_mvcc::Limits;

/// Everything that a member needs to start.
pub struct StoreConfig {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Its data directory.
    pub disk: Arc<dyn Disk>,
    /// How to bootstrap if the data directory is empty. Otherwise the directory takes precedence.
    pub bootstrap: Bootstrap,
    /// Where other members reach it, as `https://HOST:PORT` or `http://HOST:PORT`.
    pub peer_urls: Vec<String>,
    /// Where clients reach it, as shown in member lists.
    pub client_urls: Vec<String>,
    /// Where it listens for other members.
    pub peer_listen: PeerListen,
    /// The source address of outgoing peer connections; by default the kernel chooses.
    pub peer_source: Option<IpAddr>,
    /// Mutual TLS between members. Without it, peer traffic is plaintext.
    pub peer_tls: Option<PeerTls>,
    /// Heartbeats, elections and snapshots.
    pub timing: Timing,
    /// The limits on request size.
    pub limits: Limits,
    /// Bytes that the state may take before writes are refused; 0 for no limit.
    pub quota_bytes: u64,
    /// Automatic compaction of history.
    pub auto_compaction: AutoCompaction,
    /// When members compare hashes of their data.
    pub corruption_checks: CorruptionChecks,
    /// How often this member reads all files of its state and log to find damage; zero for never.
    pub scrub_interval: Duration,
    /// Makes this member the only one of a new cluster, with all data in its directory. The former members are rejected from then on. This
    /// is for clusters that have permanently lost their quorum, and has no effect on an empty directory or a single member. The member gets
    /// `peer_urls`, or keeps its old ones if that is empty.
    pub force_new_cluster: bool,
    /// Refuse to start if the other voters know this member at other URLs than `peer_urls`. It could still take part over reverse
    /// connections, but not with another member that has moved, and a copy of its directory could vote in its place.
    pub verify_peer_urls: bool,
    /// How clients log in.
    pub auth: AuthConfig,
    /// Run Raft and all peer traffic on a dedicated thread instead of the caller's runtime, so that a busy process does not delay
    /// heartbeats, votes or replication. If the caller's runtime stalls for longer than the request timeout, the member transfers
    /// leadership.
    pub has_own_thread: bool,
    /// Cancels a start that waits for other members or for a snapshot, which may take minutes. No effect on a running member.
    pub cancel_start: CancellationToken,
}

/// Automatic compaction of history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Clients compact.
    #[default]
    Off,
    /// Keep this many of the latest revisions.
    Revisions(i64),
    /// Keep the history of this long a period. The clock starts again after a restart.
    Age(Duration),
}

/// When members compare hashes of their data. Each check reads all uncompacted history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CorruptionChecks {
    /// Check at startup, and refuse to start with data that differs from the majority's.
    pub at_start: bool,
    /// How often the leader compares the latest revision; zero for never. A member that differs gets the `CORRUPT` alarm.
    pub newest_every: Duration,
    /// How often the leader looks for a new compaction and compares its revision; zero for never.
    pub compacted_every: Duration,
}

/// How clients log in while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthConfig {
    /// The bcrypt cost, 4 to 31; each step doubles the work. Other values count as 10.
    pub bcrypt_cost: u32,
    /// How long an unused token stays valid.
    pub token_ttl: Duration,
}

/// etcd's default bcrypt cost.
pub(crate) const DEFAULT_BCRYPT_COST: u32 = 10;

impl Default for AuthConfig {
    fn default() -> Self {
        Self { bcrypt_cost: DEFAULT_BCRYPT_COST, token_ttl: Duration::from_secs(300) }
    }
}

impl StoreConfig {
    /// A single-member cluster with its data on `disk` and no peer listener.
    #[must_use]
    pub fn new(name: impl Into<String>, disk: impl Disk) -> Self {
        Self {
            name: name.into(),
            disk: Arc::new(disk),
            bootstrap: Bootstrap::Alone,
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            peer_listen: PeerListen::Nowhere,
            peer_source: None,
            peer_tls: None,
            timing: Timing::default(),
            limits: Limits::default(),
            quota_bytes: 0,
            auto_compaction: AutoCompaction::Off,
            corruption_checks: CorruptionChecks::default(),
            scrub_interval: Duration::from_hours(24),
            force_new_cluster: false,
            verify_peer_urls: false,
            auth: AuthConfig::default(),
            has_own_thread: false,
            cancel_start: CancellationToken::new(),
        }
    }
}

/// How a member with an empty data directory gets its cluster.
#[derive(Debug, Clone)]
pub enum Bootstrap {
    /// Bootstrap a single-member cluster, which others may join later.
    Alone,
    /// Bootstrap a cluster with these members. All of them must be started with the same list.
    Group {
        /// The name and peer URLs of each member, including this one.
        members: Vec<InitialMember>,
        /// Distinguishes this cluster from others with the same members. It must be the same on all of them.
        token: String,
    },
    /// Join a running cluster, to which this member has been added with `Store::member_add`.
    Join {
        /// Peer URLs of existing members.
        peers: Vec<String>,
    },
    /// Take over the data directory of a stopped etcd, with its data and ids (see `Store::needs_takeover`). The start waits until all
    /// voters of that cluster do the same.
    Takeover {
        /// etcd's `--wal-dir`, if it was set.
        wal_dir: Option<PathBuf>,
    },
}

/// One of the members that bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// Its name. If empty, the member is identified by its URLs until it publishes its name.
    pub name: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
}

impl From<&InitialMember> for Member {
    fn from(member: &InitialMember) -> Self {
        Self { name: member.name.clone(), peer_urls: member.peer_urls.clone(), ..Self::default() }
    }
}

/// Where a member listens for peer connections.
pub enum PeerListen {
    /// It has no peers.
    Nowhere,
    /// On these addresses.
    Addresses(Vec<SocketAddr>),
    /// On a socket that is already bound.
    Listener(TcpListener),
}

/// Mutual TLS between members. Both configurations must require and present certificates. The store sets ALPN to HTTP/2.
#[derive(Clone)]
pub struct PeerTls {
    /// For incoming connections. `None` while a cluster migrates to TLS and this member still listens in plaintext.
    pub server: Option<Arc<rustls::ServerConfig>>,
    /// For outgoing connections. A peer's certificate is checked against the host of its peer URL.
    pub client: Arc<rustls::ClientConfig>,
    /// An additional check of each client with a valid certificate.
    pub callers: Option<CallerCheck>,
}

/// Decides whether a DER certificate may be presented from an address. The error is the reason for a refusal.
pub type CallerCheck = Arc<dyn Fn(&[u8], IpAddr) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Timeouts and limits of Raft. If members differ, the leader uses the shortest election timeout that it knows of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum and maximum election timeout.
    pub election: (Duration, Duration),
    /// The request timeout.
    pub request: Duration,
    /// Log entries between two snapshots, after each of which the older log can be purged.
    pub snapshot_entries: u64,
    /// Log entries kept before the last snapshot, for members that lag slightly.
    pub keep_entries: u64,
    /// The approximate size limit of those entries: one entry may hold many commands, and the whole log is read at startup. A leader keeps
    /// more for a member that is catching up. A snapshot is also taken after every quarter of this.
    pub keep_bytes: u64,
    /// Pending proposals beyond which more are refused.
    pub max_proposals: usize,
    /// Committed but unapplied entries beyond which writes are refused.
    pub max_apply_gap: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            // Votes are refused until the maximum timeout has passed, and only then does the candidate's own timeout start. So a silent
            // leader is replaced after 0.8 to 1 s, and one whose process is gone after 0.5 s.
            election: (Duration::from_millis(300), Duration::from_millis(500)),
            request: Duration::from_secs(7),
            snapshot_entries: 20_000,
            keep_entries: 5_000,
            keep_bytes: 256 << 20,
            max_proposals: 8192,
            max_apply_gap: 20_000,
        }
    }
}
