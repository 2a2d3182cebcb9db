//! The age and the failures of backups.

use prometheus_client::registry::Registry;
use tricorn_cluster::backup::{BackupConfig, Destination, Outcome, outcomes};
use tricorn_store::Store;

use super::cluster::{READ_TIMEOUT, register_gauges};

/// Reports each destination that is configured, even before its first backup, so that a schedule that never runs raises an alert.
pub(super) async fn register(all: &mut Registry, store: &Store, server: &str, config: &BackupConfig) {
    let Ok(Ok(outcomes)) = tokio::time::timeout(READ_TIMEOUT, outcomes(store)).await else { return };
    let destinations = [Some(Destination::Disk), config.s3.as_ref().map(|_| Destination::S3)];
    let mut gauge = |name: &str, help: &str, value: &dyn Fn(Option<&Outcome>) -> Option<i64>| {
        let series = destinations.into_iter().flatten().map(|destination| {
            let is_ours = |outcome: &&Outcome| destination == Destination::S3 || outcome.server == server;
            let outcome = outcomes.iter().filter(is_ours).find(|outcome| outcome.destination == destination);
            ([("destination", destination.as_str().to_owned())], value(outcome).unwrap_or(0))
        });
        register_gauges(all, name, help, series);
    };
    gauge("tricorn_backup_last_success_timestamp_seconds", "When the newest backup was taken; 0 if there is none", &|outcome| {
        Some(outcome?.success.as_ref()?.time)
    });
    gauge("tricorn_backup_size_bytes", "Size of the newest backup", &|outcome| outcome?.success.as_ref()?.bytes.try_into().ok());
    gauge("tricorn_backup_last_attempt_failed", "1 from a failure until the next success", &|outcome| {
        Some(outcome?.failure.is_some().into())
    });
    gauge("tricorn_backup_interval_seconds", "Time between scheduled backups; 0 for none", &|_| config.interval.as_secs().try_into().ok());
}
