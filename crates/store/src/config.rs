//! How a store is set up.

use crate::engine::Disk;
use crate::passwords::DEFAULT_COST;
use crate::types::Member;
use futures::future::BoxFuture;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tricorn_mvcc::Limits;

/// Everything a member needs to know before it starts.
pub struct StoreConfig {
    /// Its name, unique in the group.
    pub name: String,
    /// Where its data lives.
    pub disk: Arc<dyn Disk>,
    /// How its group comes about, when the data directory is empty; otherwise what is there counts.
    pub bootstrap: Bootstrap,
    /// Where other members reach it, as `https://HOST:PORT` or `http://HOST:PORT`.
    pub peer_urls: Vec<String>,
    /// Where clients reach it; told to clients by member lists.
    pub client_urls: Vec<String>,
    /// Where it listens for other members.
    pub peer_listen: PeerListen,
    /// The address that it calls them from; without one the system chooses.
    pub peer_source: Option<IpAddr>,
    /// Mutual TLS between members; without, peers speak in the clear.
    pub peer_tls: Option<PeerTls>,
    /// Heartbeats, elections and snapshots.
    pub timing: Timing,
    /// How large requests may be.
    pub limits: Limits,
    /// Bytes the state may take before writes are refused; 0 for no bound.
    pub quota_bytes: u64,
    /// What of the past goes by itself.
    pub auto_compaction: AutoCompaction,
    /// When members compare what they hold.
    pub corruption_checks: CorruptionChecks,
    /// Between two times that this member reads all files of its state and its log, to find damage; zero for never.
    pub scrub_interval: Duration,
    /// The member begins anew as the only one of its group, with everything that its directory holds; the others are forgotten, and
    /// strangers from then on. For groups that have lost their quorum for good. Nothing in an empty directory, or where it is alone.
    /// It has `peer_urls` from then on; without any, those that it had.
    pub force_new_cluster: bool,
    /// The member does not start if other voters look for it elsewhere than at `peer_urls`. It would take part all the same, over connections of
    /// its own: but not with another that has moved, and a copy of its directory would vote whenever it is away.
    pub stays_put: bool,
    /// How clients log in.
    pub auth: AuthConfig,
    /// Raft, and all that members say to each other, runs on a thread of its own and not on the caller's runtime. For a process that has
    /// other work: however busy that is, heartbeats, votes and the writes of other members do not wait for it. While that runtime
    /// stands still for longer than a request may take, the member does not keep the lead.
    pub has_own_thread: bool,
    /// Has a start fail that waits for other members or for the state of one, which may take minutes. It means nothing once the member runs.
    pub give_up: CancellationToken,
}

/// What of the past becomes unreadable by itself, and its space free.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Nothing: somebody else compacts.
    #[default]
    Off,
    /// All but so many of the newest revisions.
    Revisions(i64),
    /// What was superseded so long ago. Counted anew after a restart.
    Age(Duration),
}

/// When members compare what they hold. To do so each goes over everything that can be read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CorruptionChecks {
    /// Before this member takes part. It does not start with other data than a majority has.
    pub at_start: bool,
    /// Between two looks of the leader at the newest revision; zero for never. A member that holds something else has the alarm `CORRUPT`.
    pub newest_every: Duration,
    /// Between two looks of the leader whether there has been a compaction, whose revision is then compared; zero for never.
    pub compacted_every: Duration,
}

/// How clients log in, once authentication is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthConfig {
    /// How hard a password is to guess from its hash: each step doubles the work. 4 to 31; other numbers count as 10.
    pub bcrypt_cost: u32,
    /// How long a token lives that nobody shows.
    pub token_ttl: Duration,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self { bcrypt_cost: DEFAULT_COST, token_ttl: Duration::from_secs(300) }
    }
}

impl StoreConfig {
    /// A member called `name` with its data on `disk`, alone in its group and reachable by no other.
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
            stays_put: false,
            auth: AuthConfig::default(),
            has_own_thread: false,
            give_up: CancellationToken::new(),
        }
    }
}

/// How a group comes about.
#[derive(Debug, Clone)]
pub enum Bootstrap {
    /// This member begins a group of its own; others join it later.
    Alone,
    /// These members begin a group together. Every one of them is started with the same list.
    Group {
        /// Name and peer URLs of each, this one too.
        members: Vec<InitialMember>,
        /// Sets this group apart from others with the same members; the same at each.
        token: String,
    },
    /// This member has been added to a running group (see `Store::member_add`) and asks there who it is.
    Join {
        /// Peer URLs of members of the group.
        peers: Vec<String>,
    },
    /// The directory is that of an etcd which has been stopped (see `Store::takes_over`). This member goes on in its place, with its data and
    /// its ids, once all voters of that group do: until then the start waits.
    Takeover {
        /// Where etcd's log is, if not in its directory.
        wal_dir: Option<PathBuf>,
    },
}

/// One of the members that begin a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// Its name. Without one it is known by its URLs, until it runs and tells it.
    pub name: String,
    /// Where the others reach it.
    pub peer_urls: Vec<String>,
}

impl From<&InitialMember> for Member {
    fn from(member: &InitialMember) -> Self {
        Self { name: member.name.clone(), peer_urls: member.peer_urls.clone(), ..Self::default() }
    }
}

/// Where a member listens for the others.
pub enum PeerListen {
    /// It has no others.
    Nowhere,
    /// On these addresses.
    Addresses(Vec<SocketAddr>),
    /// On a socket that is open already.
    Listener(TcpListener),
}

/// Mutual TLS between members. Both configurations must ask for and present certificates; HTTP/2 is negotiated by the store.
#[derive(Clone)]
pub struct PeerTls {
    /// For connections that come in; none while a group is changing to TLS, and this member still listens in the clear.
    pub server: Option<Arc<rustls::ServerConfig>>,
    /// For connections to others; their certificates are checked against the host of their peer URL.
    pub client: Arc<rustls::ClientConfig>,
    /// Is asked of each who has called and shown a good certificate; without one, that is enough.
    pub callers: Option<CallerCheck>,
}

/// Says whether a certificate, in DER, may be shown from an address; or why not.
pub type CallerCheck = Arc<dyn Fn(&[u8], IpAddr) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The clocks of a group. Where they differ, a leader goes by the shortest election timeout that it has been told of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Between two signs of life of the leader.
    pub heartbeat: Duration,
    /// Shortest and longest silence after which a member stands for election.
    pub election: (Duration, Duration),
    /// Until a request without an answer is given up.
    pub request: Duration,
    /// Log entries between two snapshots, each of which lets the log before it go.
    pub snapshot_entries: u64,
    /// Log entries kept behind a snapshot for members that lag a little.
    pub keep_entries: u64,
    /// Bytes of them, about: an entry may hold many commands, and all of the log is read at a start. A leader keeps more for a member that is
    /// catching up. A snapshot is also made with every quarter of it.
    pub keep_bytes: u64,
    /// Requests under way at once before more are refused.
    pub max_proposals: usize,
    /// Log entries that may be committed and not applied before writes are refused.
    pub max_apply_gap: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            // A vote is refused until the longest silence has passed, and only then is the candidate's own time counted: a leader that
            // is silent is replaced after 0.8 to 1 s, one whose process is gone after 0.5 s.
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
