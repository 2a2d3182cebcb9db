//! Translates the store's configuration into openraft's.

use crate::config::{StoreConfig, Timing};
use crate::error::{Error, Result};
use openraft::{Config, SnapshotPolicy};
use std::time::Duration;

/// The largest request. It leaves space in a peer message for other entries.
const MAX_REQUEST_BYTES: usize = crate::transport::grpc::MAX_MESSAGE_BYTES - (4 << 20);

/// Validates the store's limits and timing, and returns openraft's configuration.
pub(crate) fn raft_config(config: &StoreConfig) -> Result<Config> {
    if config.limits.request_bytes > MAX_REQUEST_BYTES {
        return Err(Error::Config(format!(
            "--max-request-bytes may be {MAX_REQUEST_BYTES} at most: a larger write would not fit in a peer message"
        )));
    }
    let timing = &config.timing;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft = Config {
        cluster_name: "tricorn".into(),
        heartbeat_interval: millis(timing.heartbeat),
        // The `heartbeats` module sends them.
        enable_tick: false,
        // A follower that has just acknowledged entries needs no heartbeat. Capped, because other members may use the default interval.
        heartbeat_min_interval: Some(millis(timing.heartbeat.min(Timing::default().heartbeat) / 4)),
        election_timeout_min: millis(timing.election.0),
        election_timeout_max: millis(timing.election.1),
        install_snapshot_timeout: 600_000,
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_entries),
        // `maintenance::log_purge` purges the log.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: timing.keep_entries.max(1000),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // A follower whose disk lost the end of its log gets it again. Otherwise it would silently stay behind until the next election. The
        // `reversion` module counts and logs each case.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    raft.validate().map_err(|error| Error::Config(error.to_string()))
}
