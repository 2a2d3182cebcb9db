//! Runs the schedule of backups.

use anyhow::Result;
use tokio_util::sync::CancellationToken;
use tricorn_cluster::backup::{BackupConfig, Saver, run_schedule};

use super::{Config, Running};

/// The backup flags, together with the other settings that go into a backup.
pub(super) fn config(config: &Config) -> BackupConfig {
    BackupConfig { encryption_config: config.api.encryption.path().map(Into::into), vip: config.vip.address, ..config.backups.clone() }
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let join = &server.config.join;
    let saver =
        Saver { config: config(server.config), server: join.name.clone(), data_dir: join.data_dir.clone(), store: server.store.clone() };
    stop.run_until_cancelled(run_schedule(&saver)).await;
    Ok(())
}
