//! The status of a cluster of servers, as text.

use tricorn_cluster::status::{ClusterStatus, Health};
use tricorn_meta::time::short_human_duration;

use crate::commands::table::columns;

const DAY_SECONDS: i64 = 86_400;

/// `now` is in Unix seconds.
pub(super) fn to_text(status: &ClusterStatus, now: i64) -> String {
    let health = match status.health {
        Health::Healthy => "healthy",
        Health::Degraded => "degraded",
        Health::Unavailable => "unavailable",
    };
    let leader = status.leader.as_deref().unwrap_or("none");
    let summary = match status.term {
        // No server has answered.
        0 => format!("Cluster {health}\n"),
        term => format!("Cluster {health} · leader {leader} · term {term} · revision {}\n", status.revision),
    };
    let mut sections = vec![summary, servers(status), facts(status, now)];
    for (title, lines) in [("Problems", &status.problems), ("Notes", &status.notes)] {
        if !lines.is_empty() {
            sections.push(format!("{title}:\n  {}\n", lines.join("\n  ")));
        }
    }
    sections.join("\n")
}

fn servers(status: &ClusterStatus) -> String {
    let mut rows = vec![["NAME", "ADDRESS", "ROLE", "STATE", "LAG", "VERSION"].map(str::to_owned)];
    let dash = || "-".to_owned();
    rows.extend(status.servers.iter().map(|server| {
        let role = match (status.leader.as_ref() == Some(&server.name), server.learner) {
            (true, _) => "leader",
            (_, true) => "learner",
            _ => "voter",
        };
        [
            server.name.clone(),
            server.address.clone(),
            role.to_owned(),
            server.state.as_str().to_owned(),
            server.lag.map_or_else(dash, |lag| lag.to_string()),
            server.version.clone().unwrap_or_else(dash),
        ]
    }));
    columns(&rows)
}

/// One line for each thing that a server has told.
fn facts(status: &ClusterStatus, now: i64) -> String {
    let outlook = match status.tolerated_failures {
        None => "no server that answered takes writes".to_owned(),
        Some(0) => "one more failure stops writes".to_owned(),
        Some(1) => "one more server may fail".to_owned(),
        Some(count) => format!("{count} more servers may fail"),
    };
    let vip = status.vip.as_ref().map(|vip| match vip.holders.as_slice() {
        [] => format!("{}, held by no server that answered", vip.address),
        holders => format!("{} on {}", vip.address, holders.join(", ")),
    });
    let days = |expires: i64| expires.saturating_sub(now) / DAY_SECONDS;
    let expiries = status.certificates_expire.zip(status.authorities_expire);
    let backup = match status.last_backup.as_ref().filter(|last| last.time > 0) {
        Some(last) => format!("{} ago, by {}: {}", short_human_duration((now - last.time).max(0)), last.server, last.location),
        None => "none".to_owned(),
    };
    let alarms = if status.alarms.is_empty() { "none".to_owned() } else { status.alarms.join(", ") };
    // Without a full report from any server, "none" would be a guess.
    let if_reported = |text: String| expiries.map(|_| text);
    let facts = [
        ("Quorum:", Some(format!("{} of {} voters work; {outlook}", status.working_voters, status.voters))),
        ("Virtual IP:", vip),
        ("Nodes:", status.nodes.as_ref().map(|nodes| format!("{} of {} Ready", nodes.ready, nodes.total))),
        ("Alarms:", if_reported(alarms)),
        ("Certificates:", expiries.map(|(own, authority)| format!("{} days left; authorities {} days", days(own), days(authority)))),
        ("Last backup:", if_reported(backup)),
    ];
    columns(&Vec::from_iter(facts.into_iter().filter_map(|(label, text)| Some([label.to_owned(), text?]))))
}
