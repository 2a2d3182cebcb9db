//! Parsers for the store flags that `tricorn server` and `tricorn etcd` share.

use std::time::Duration;

use anyhow::{Result, bail};
use tricorn_store::{AutoCompaction, Timing};

pub use crate::units::{duration as parse_duration, positive_duration as parse_positive_duration};

/// The Raft timing for `--heartbeat-interval` and `--election-timeout`, both in milliseconds.
pub fn timing(heartbeat_interval: Option<u64>, election_timeout: Option<u64>) -> Result<Timing> {
    let defaults = Timing::default();
    let heartbeat = heartbeat_interval.map_or(defaults.heartbeat, Duration::from_millis);
    let election = match election_timeout.map(Duration::from_millis) {
        // A range, so that members do not all start an election at once.
        Some(longest) => (longest.mul_f64(0.6), longest),
        None if heartbeat_interval.is_none() => defaults.election,
        None => (heartbeat * 3, heartbeat * 5).max(defaults.election),
    };
    if election.1 < heartbeat * 5 {
        bail!("--election-timeout {}: must be at least five times --heartbeat-interval {}", election.1.as_millis(), heartbeat.as_millis());
    }
    // As in etcd, the request timeout is long enough to span an election.
    Ok(Timing { heartbeat, election, request: defaults.request.max(Duration::from_secs(5) + election.1 * 2), ..defaults })
}

/// Interprets `--auto-compaction-mode` and `--auto-compaction-retention`. In periodic mode, a bare number means hours.
pub fn auto_compaction(mode: &str, retention: &str) -> Result<AutoCompaction> {
    let number = retention.parse::<u32>().ok();
    Ok(match (mode, number) {
        _ if number == Some(0) || parse_duration(retention).is_ok_and(|duration| duration.is_zero()) => AutoCompaction::Off,
        ("revision", Some(kept)) => AutoCompaction::Revisions(i64::from(kept)),
        ("revision", None) => {
            bail!("--auto-compaction-retention {retention}: expected a number of revisions")
        }
        (_, Some(hours)) => AutoCompaction::Age(Duration::from_secs(u64::from(hours) * 3600)),
        (_, None) => match parse_positive_duration(retention) {
            Ok(duration) => AutoCompaction::Age(duration),
            Err(error) => bail!("--auto-compaction-retention {retention}: {error}, or a number of hours"),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_parsed_as_in_etcd() {
        let hours = |count: u64| AutoCompaction::Age(Duration::from_secs(count * 3600));
        for (mode, retention, expected) in [
            ("periodic", "0", AutoCompaction::Off),
            ("periodic", "0h", AutoCompaction::Off),
            ("periodic", "0d", AutoCompaction::Off),
            ("periodic", "0h0m0s", AutoCompaction::Off),
            ("revision", "0", AutoCompaction::Off),
            ("periodic", "1", hours(1)),
            ("periodic", "72h", hours(72)),
            ("periodic", "5m", AutoCompaction::Age(Duration::from_secs(300))),
            ("periodic", "1h30m", AutoCompaction::Age(Duration::from_secs(5400))),
            ("revision", "1000", AutoCompaction::Revisions(1000)),
        ] {
            assert_eq!(auto_compaction(mode, retention).unwrap(), expected, "{mode} {retention}");
        }
        for (mode, retention) in
            [("revision", "5m"), ("periodic", "soon"), ("revision", "-1"), ("periodic", ""), ("periodic", "-1h"), ("periodic", "2562048h")]
        {
            let refused = auto_compaction(mode, retention).unwrap_err().to_string();
            assert!(refused.starts_with("--auto-compaction-retention"), "{refused}");
        }
    }
}
