//! The flags of scheduled backups. SKELETON

use std::path::Path;

use anyhow::Result;
use tricorn_cluster::backup::BackupConfig;

#[derive(clap::Args)]
#[group(id = "backup")]
pub struct Flags {}

impl Flags {
    /// Checks the flags.
    pub fn config(self, _data_dir: &Path) -> Result<BackupConfig> {
        Ok(BackupConfig::default())
    }
}
