//! Backups and snapshots. A snapshot is the store's data alone. A backup is one encrypted file with a snapshot and the files that a
//! server needs beside it; `docs/backups.md` describes the format.
//!
//! Files are read and written by blocking code, as streams, so memory does not grow with the store.

mod archive;
mod cipher;
mod directory;
mod location;
mod name;
mod outcomes;
mod restore;
mod s3;
mod saver;
mod schedule;
mod secret;
mod server_files;
mod snapshot;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use archive::{Backup, Manifest};
pub use location::{Listed, Location, Repository};
pub use outcomes::{Destination, Failure, LastBackup, Outcome, Saved, last_backup, outcomes};
pub use restore::{RestoreTarget, Restored};
pub use s3::{S3Config, S3Path};
pub use saver::{Attempt, Listing, Saver};
pub use schedule::run_schedule;
pub use secret::BackupSecret;
pub use server_files::ENCRYPTION_CONFIG_FILE;
pub(crate) use snapshot::revision_bump;
pub use snapshot::{SnapshotFile, check_destination, save};

/// The default directory of backups, in the data directory.
pub const BACKUPS_DIR: &str = "backups";

/// Where and when a server saves backups.
#[derive(Clone, Debug, Default)]
pub struct BackupConfig {
    /// The time between scheduled backups; zero for none.
    pub interval: Duration,
    /// How many scheduled backups each destination keeps, and as many manual ones; 0 for all.
    pub retention: usize,
    /// The directory on this server.
    pub dir: PathBuf,
    /// The bucket and prefix, and how to reach them.
    pub s3: Option<(S3Path, S3Config)>,
    /// A file with the secret to use instead of the cluster's own.
    pub secret_file: Option<PathBuf>,
    /// The file of `--encryption-provider-config`, which is included.
    pub encryption_config: Option<PathBuf>,
    /// The API's virtual IP, which a restore reminds the operator of.
    pub vip: Option<IpAddr>,
}

/// Runs blocking work off the runtime's threads.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
