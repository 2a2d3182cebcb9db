//! The result of `tricorn status`. Its JSON form is a stable interface.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Serialize;

use crate::backup::LastBackup;

/// The status of a cluster.
#[derive(Debug, Serialize)]
pub struct ClusterStatus {
    /// The verdict.
    pub health: Health,
    /// The name of the leader, if a quorum has one.
    pub leader: Option<String>,
    /// The highest term that a server reports.
    pub term: u64,
    /// The highest revision that a server reports.
    pub revision: i64,
    /// How many members vote.
    pub voters: usize,
    /// How many of them work.
    pub working_voters: usize,
    /// How many more servers can fail before writes stop; `None` without a quorum.
    pub tolerated_failures: Option<usize>,
    /// The servers, by name.
    pub servers: Vec<ServerSummary>,
    /// The API's virtual IP, if a server has one.
    pub vip: Option<VipStatus>,
    /// The workers, if they could be listed.
    pub nodes: Option<Nodes>,
    /// The store's active alarms.
    pub alarms: Vec<String>,
    /// When the first certificate of a server expires, in Unix seconds.
    pub certificates_expire: Option<i64>,
    /// When the first certificate authority expires, in Unix seconds.
    pub authorities_expire: Option<i64>,
    /// The newest backup that a server knows of.
    pub last_backup: Option<LastBackup>,
    /// What needs attention. The cluster is healthy if there is nothing.
    pub problems: Vec<String>,
    /// What is worth knowing, but may be intended.
    pub notes: Vec<String>,
}

/// The verdict on a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// There is no problem.
    Healthy,
    /// It takes writes, but there is a problem.
    Degraded,
    /// It takes no writes, or no server answers.
    Unavailable,
}

/// The status of one server. What only the server can tell is `None` if it did not answer.
#[derive(Debug, Serialize)]
pub struct ServerSummary {
    /// Its name.
    pub name: String,
    /// The `HOST:PORT` of its API.
    pub address: String,
    /// Whether it is a non-voting member.
    pub learner: bool,
    /// Its condition.
    pub state: ServerState,
    /// The version it runs.
    pub version: Option<String>,
    /// The index of the last log entry that it has applied.
    pub applied: Option<u64>,
    /// By how many entries that is behind the most advanced server.
    pub lag: Option<u64>,
    /// When the first of its certificates expires, in Unix seconds.
    pub certificates_expire: Option<i64>,
}

/// The condition of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerState {
    /// It has just served a linearizable read.
    Healthy,
    /// It follows a working leader, but has not caught up.
    Lagging,
    /// It answers, but is not part of a quorum.
    NoQuorum,
    /// It applies no entries, or its WAL disk hangs.
    Stalled,
    /// Its data is corrupt.
    Damaged,
    /// Its store runs, but it has not begun to serve its API.
    Waiting,
    /// Its host accepts connections, but the process does not respond.
    Silent,
    /// Its host refuses connections.
    Down,
    /// Its host does not respond.
    Unreachable,
    /// The request failed in another way, or the server belongs to another cluster.
    Error,
}

impl ServerState {
    /// The state's name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Lagging => "lagging",
            Self::NoQuorum => "no-quorum",
            Self::Stalled => "stalled",
            Self::Damaged => "damaged",
            Self::Waiting => "waiting",
            Self::Silent => "silent",
            Self::Down => "down",
            Self::Unreachable => "unreachable",
            Self::Error => "error",
        }
    }
}

/// The API's virtual IP.
#[derive(Debug, Serialize)]
pub struct VipStatus {
    /// The address.
    pub address: IpAddr,
    /// The servers that answered and have it.
    pub holders: Vec<String>,
}

/// The cluster's Nodes.
#[derive(Debug, Default, Serialize)]
pub struct Nodes {
    /// How many there are.
    pub total: usize,
    /// How many are Ready.
    pub ready: usize,
    /// How many run each version of Tricorn.
    pub versions: BTreeMap<String, usize>,
}
