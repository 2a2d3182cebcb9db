//! `tricorn snapshot`.

mod restore;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Subcommand;
use futures::TryStreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tricorn_cluster::backup::{self, SnapshotFile};
use tricorn_store::SnapshotInfo;

use crate::admin::StoreTarget;

/// Save, verify and restore snapshots of the store
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn snapshot save monday.snap\n  tricorn snapshot save monday.db --endpoints http://127.0.0.1:2379\n  tricorn snapshot status monday.snap\n  tricorn snapshot restore monday.snap --data-dir /var/lib/tricorn"
)]
pub struct Args {
    #[command(flatten)]
    target: StoreTarget,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Save a snapshot to a new file. With --endpoints, the file is an etcd database
    Save {
        /// The file to create
        file: PathBuf,
    },
    /// Verify a snapshot, and show what it contains
    Status {
        /// The snapshot file
        file: PathBuf,
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Create a data directory from a snapshot of Tricorn or etcd
    Restore(restore::Args),
}

impl Args {
    /// Runs the subcommand.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        match self.action {
            Action::Save { file } => {
                let info = save(&self.target, &file).await?;
                eprintln!("saved revision {} ({} bytes) to {}", info.revision, info.bytes, file.display());
                Ok(())
            }
            Action::Status { file, output } => {
                let info = SnapshotFile { path: &file, skip_hash_check: false }.verify()?;
                let (cluster, members) = (format!("{:x}", info.cluster_id), &info.members);
                match output {
                    Some(_) => println!(
                        "{}",
                        json!({"cluster": cluster, "revision": info.revision, "applied": info.applied_index, "rows": info.rows, "bytes": info.bytes, "members": members})
                    ),
                    None => println!(
                        "the snapshot is valid\ncluster   {cluster}\nrevision  {}\napplied   {}\nrows      {}\nbytes     {}\nmembers   {}",
                        info.revision,
                        info.applied_index,
                        info.rows,
                        info.bytes,
                        members.join(", ")
                    ),
                }
                Ok(())
            }
            Action::Restore(restore) => restore.run(),
        }
    }
}

async fn save(target: &StoreTarget, file: &Path) -> Result<SnapshotInfo> {
    backup::check_destination(file)?;
    let admin = target.admin().await?;
    let chunks = admin.snapshot().await?;
    let progress = ProgressBar::new_spinner().with_style(ProgressStyle::with_template("{spinner:.cyan} {bytes}, {bytes_per_sec}")?);
    let verify = |path: &Path| SnapshotFile { path, skip_hash_check: false }.verify();
    let result = backup::save(chunks.inspect_ok(|chunk| progress.inc(chunk.len() as u64)), file, verify).await;
    progress.finish_and_clear();
    result
}
