//! The data of `tricorn status`: each host's process state, and what each server reports about itself.

use std::time::Duration;

use serde::Serialize;

use super::access::ApiAccess;
use super::launch;
use crate::error::Result;
use crate::network::Network;
use crate::network::dialer::Dialer;
use crate::state::{HostRecord, Role, StateFile};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of a cluster. Its JSON form is a stable interface.
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// Every host runs, every server responds, and they agree on a leader.
    pub healthy: bool,
    /// The name of the leader, if there is one.
    pub leader: Option<String>,
    /// The highest term that a server reports.
    pub term: u64,
    /// The highest revision that a server reports.
    pub revision: i64,
    /// The hosts.
    pub hosts: Vec<HostStatus>,
}

/// The status of one host.
#[derive(Clone, Debug, Serialize)]
pub struct HostStatus {
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Its address in the primary IP family.
    pub address: String,
    /// Its address in the other family, with dual stack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub second_address: Option<String>,
    /// Its network namespace; empty in loopback mode.
    pub netns: String,
    /// The PID of its main process, in the machine's PID namespace.
    pub pid: Option<i32>,
    /// `running`, `paused`, `starting`, `failed` or `off`. A running server may instead be `silent` (it does not respond), `stalled` (it
    /// applies no entries while others do) or `damaged` (its database is corrupt).
    pub state: String,
    /// The index of the last log entry that a server has applied.
    pub applied: Option<u64>,
    /// Resident memory of its main process.
    pub rss_bytes: Option<u64>,
}

struct ServerReport {
    leader: Option<String>,
    term: u64,
    revision: i64,
    applied: u64,
    /// `stalled` or `damaged`, if the server reports that.
    problem: Option<&'static str>,
}

/// Returns the status of the cluster of `file`.
pub async fn status(file: &StateFile) -> Result<Status> {
    let state = file.read()?;
    let access = access(file);
    let queries = state.hosts.iter().map(|host| {
        let access = access.as_ref();
        async move { (host, query_server(host, access).await) }
    });
    let reports = futures::future::join_all(queries).await;
    let mut cluster = Status { healthy: true, leader: None, term: 0, revision: 0, hosts: Vec::new() };
    let mut leaders = Vec::new();
    for (host, report) in reports {
        let mut entry = process_status(host);
        match report {
            Some(report) => {
                entry.applied = Some(report.applied);
                if let Some(problem) = report.problem {
                    problem.clone_into(&mut entry.state);
                }
                cluster.revision = cluster.revision.max(report.revision);
                if report.term >= cluster.term {
                    cluster.term = report.term;
                    cluster.leader = report.leader.clone().or(cluster.leader);
                }
                leaders.push(report.leader);
            }
            None if host.role == Role::Server && entry.state == "running" => entry.state = "silent".to_owned(),
            None => {}
        }
        cluster.healthy &= entry.state == "running";
        cluster.hosts.push(entry);
    }
    leaders.dedup();
    cluster.healthy &= leaders.len() == 1 && cluster.leader.is_some();
    Ok(cluster)
}

fn access(file: &StateFile) -> Option<ApiAccess> {
    let state = file.read().ok()?;
    let hub = state.network().map(|network| Network::netns_path(&network.hub()));
    let dialer = Dialer::start(hub).ok()?;
    let first = state.servers().map(|s| launch::server_kubeconfig(file.dir(), &s.name)).find(|p| p.is_file())?;
    ApiAccess::new(&first, dialer).ok()
}

fn process_status(host: &HostRecord) -> HostStatus {
    let main = host.main.filter(|p| p.alive());
    HostStatus {
        name: host.name.clone(),
        role: host.role,
        address: host.address.to_string(),
        second_address: host.second_address.map(|address| address.to_string()),
        netns: host.netns.clone(),
        pid: main.map(|p| p.pid),
        state: host.state().to_owned(),
        applied: None,
        rss_bytes: main.and_then(|p| p.resident_bytes()),
    }
}

async fn query_server(host: &HostRecord, access: Option<&ApiAccess>) -> Option<ServerReport> {
    if host.role != Role::Server || host.state() != "running" {
        return None;
    }
    let body = access?.json(host.address, "/tricorn/v1/status", REQUEST_TIMEOUT).await.ok()?;
    let leader = body.get("leader").and_then(|v| v.as_str()).filter(|l| !l.is_empty()).map(str::to_owned);
    Some(ServerReport {
        leader,
        term: body.get("term")?.as_u64()?,
        revision: body.get("revision")?.as_i64()?,
        applied: body.get("applied")?.as_u64()?,
        problem: ["stalled", "damaged"].into_iter().find(|problem| body[problem] == true),
    })
}
