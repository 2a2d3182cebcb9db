//! Diagnostics for an aborted run. Its directory may vanish with a CI machine, so the error itself lists the last faults, each member's
//! Raft status and the end of its log.

use crate::check::availability;
use crate::history::History;
use crate::target::System;

/// How many of the last faults are listed.
const MAX_FAULTS: usize = 3;
/// Limits for the log tails, because test reports truncate long output.
const MAX_LINES: usize = 4;
const MAX_LINE_CHARS: usize = 240;

/// Describes the last faults and each member.
pub(crate) async fn describe(cluster: &dyn System, history: &History) -> String {
    let faults: Vec<String> = availability::faults(history).iter().map(|fault| format!("{} {}", fault.f, fault.value)).collect();
    let mut lines = vec![format!("the last faults: {}", last(&faults, MAX_FAULTS).join("; "))];
    for name in cluster.names() {
        lines.push(format!("{name}: {}", state(cluster, &name).await));
        let log = std::fs::read(cluster.log(&name)).unwrap_or_default();
        lines.extend(log_tail(&String::from_utf8_lossy(&log)));
    }
    lines.join("\n")
}

async fn state(cluster: &dyn System, name: &str) -> String {
    let Some(client) = cluster.member(name) else {
        return cluster.check_health(name).await.map_or_else(|failure| failure.to_string(), |()| "answers".into());
    };
    match client.status().await {
        Ok(status) => format!(
            "member {:x}, leader {:x}, term {}, applied {} of {}, {} bytes, errors: [{}]",
            status.header.unwrap_or_default().member_id,
            status.leader,
            status.raft_term,
            status.raft_applied_index,
            status.raft_index,
            status.db_size,
            status.errors.join(", ")
        ),
        Err(failure) => failure.to_string(),
    }
}

fn last<T>(all: &[T], count: usize) -> &[T] {
    &all[all.len().saturating_sub(count)..]
}

fn log_tail(log: &str) -> Vec<String> {
    let short = |line: &&str| format!("    {}", line.chars().take(MAX_LINE_CHARS).collect::<String>());
    last(&log.lines().collect::<Vec<_>>(), MAX_LINES).iter().map(short).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_keeps_the_start_of_the_last_lines() {
        assert!(log_tail("").is_empty());
        let tail = log_tail(&format!("1\n2\n3\n4\n{}\n", "é".repeat(1000)));
        assert_eq!(tail, ["2", "3", "4", &"é".repeat(MAX_LINE_CHARS)].map(|line| format!("    {line}")));
    }
}
