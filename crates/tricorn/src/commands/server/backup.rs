//! The flags of scheduled backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use tricorn_cluster::backup::{BACKUPS_DIR, BackupConfig, BackupSecret, S3Path};

use crate::commands::backup::s3;
use crate::units;

#[derive(clap::Args)]
#[group(id = "backup")]
pub struct Flags {
    /// Time between backups; 0 for no schedule
    #[arg(long, env = "TRICORN_BACKUP_INTERVAL", value_name = "DURATION", default_value = "6h", value_parser = units::duration)]
    backup_interval: Duration,
    /// Number of scheduled backups to keep in the directory and in the bucket, and as many manual ones; 0 keeps all
    #[arg(long, env = "TRICORN_BACKUP_RETENTION", value_name = "COUNT", default_value_t = 12)]
    backup_retention: usize,
    /// Directory for this server's backups [default: backups in the data directory]
    #[arg(long, env = "TRICORN_BACKUP_DIR", value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// File with a secret of at least 32 random characters, to encrypt backups with; the same on all servers [default: the cluster's own]
    #[arg(long, env = "TRICORN_BACKUP_SECRET_FILE", value_name = "FILE")]
    backup_secret_file: Option<PathBuf>,
    /// Also upload backups to s3://BUCKET/PREFIX; the same on all servers
    #[arg(long, env = "TRICORN_BACKUP_S3", value_name = "URL")]
    backup_s3: Option<S3Path>,
    #[command(flatten)]
    s3: s3::Flags,
}

impl Flags {
    /// Checks the flags and the files that they name. An unreachable bucket does not keep a server from starting.
    pub fn config(self, data_dir: &Path) -> Result<BackupConfig> {
        if self.backup_interval.subsec_nanos() != 0 {
            bail!("--backup-interval must be a whole number of seconds");
        }
        self.backup_secret_file.as_deref().map(BackupSecret::read).transpose()?;
        let s3 = self.backup_s3.map(|path| (path, self.s3.config()));
        match &s3 {
            Some((path, config)) => config.check(path)?,
            None if self.s3.config().endpoint.is_some() => tracing::warn!("no backups are uploaded, since --backup-s3 is not set"),
            None => {}
        }
        Ok(BackupConfig {
            interval: self.backup_interval,
            retention: self.backup_retention,
            dir: self.backup_dir.map_or_else(|| Ok(data_dir.join(BACKUPS_DIR)), std::path::absolute)?,
            s3,
            secret_file: self.backup_secret_file,
            ..BackupConfig::default()
        })
    }
}
