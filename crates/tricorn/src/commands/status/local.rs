//! The status of a cluster of `tricorn up`, as text.

use tricorn_testbed::{HostStatus, Role, Status};

use crate::commands::table::columns;

/// A summary line and the table of hosts.
pub(super) fn to_text(status: &Status) -> String {
    let health = if status.healthy { "healthy" } else { "not healthy" };
    let leader = status.leader.as_deref().unwrap_or("none");
    let mut text = format!("Cluster {health} · leader {leader} · term {} · revision {}\n\n", status.term, status.revision);
    text.push_str(&hosts_table(&status.hosts));
    text
}

/// A table with one row for each host.
pub fn hosts_table(hosts: &[HostStatus]) -> String {
    let mut rows = vec![["NAME", "ROLE", "ADDRESS", "STATE", "APPLIED", "MEMORY", "PID"].map(str::to_owned)];
    let dash = || "-".to_owned();
    rows.extend(hosts.iter().map(|host| {
        let role = match host.role {
            Role::Server => "server",
            Role::Worker => "worker",
        };
        [
            host.name.clone(),
            role.to_owned(),
            host.second_address.as_ref().map_or_else(|| host.address.clone(), |second| format!("{},{second}", host.address)),
            host.state.clone(),
            host.applied.map_or_else(dash, |n| n.to_string()),
            host.rss_bytes.map_or_else(dash, |bytes| format!("{} MiB", bytes / (1024 * 1024))),
            host.pid.map_or_else(dash, |n| n.to_string()),
        ]
    }));
    columns(&rows)
}
