//! The flags that name a backup and its secret.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use tricorn_cluster::backup::{Backup, BackupSecret, Location, Repository, blocking};

#[derive(clap::Args)]
#[group(id = "backup_source")]
pub struct Flags {
    /// A file or s3://BUCKET/KEY; or a directory or s3://BUCKET/PREFIX, for the newest backup there
    #[arg(value_name = "BACKUP")]
    location: Location,
    /// File with the output of `tricorn backup secret` [default: the copy in the data directory]
    #[arg(long, env = "TRICORN_BACKUP_SECRET_FILE", value_name = "FILE")]
    backup_secret_file: Option<PathBuf>,
    #[command(flatten)]
    s3: super::s3::Flags,
}

impl Flags {
    /// Finds the backup and reads its manifest. Also returns where it is.
    pub async fn open(&self, data_dir: &Path) -> Result<(String, Backup)> {
        let secrets = match &self.backup_secret_file {
            Some(path) => vec![BackupSecret::read(path)?],
            None => BackupSecret::found_in(data_dir),
        };
        if secrets.is_empty() {
            bail!(
                "no backup secret can be read in {}: put the output of `tricorn backup secret` into a file, and set --backup-secret-file",
                data_dir.display()
            );
        }
        let repository = Repository::new(self.location.clone(), &self.s3.config())?;
        blocking(move || repository.open(&secrets)).await
    }
}
