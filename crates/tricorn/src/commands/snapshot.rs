//! `tricorn snapshot`.

use std::fs::File;
use std::io::{BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use futures::TryStreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tricorn_store::{SnapshotInfo, inspect, inspect_etcd, is_etcd};

use crate::admin::Place;

/// Backups of the whole store, checked when they are written and when they are read.
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn snapshot save monday.snap\n  tricorn snapshot save monday.db --endpoints http://127.0.0.1:2379\n  tricorn snapshot status monday.snap\n  tricorn snapshot restore monday.snap --data-dir /var/lib/tricorn"
)]
pub struct Args {
    #[command(flatten)]
    place: Place,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Save the store's state to a new file; through --endpoints, as a database of etcd's
    Save {
        /// The file
        file: PathBuf,
    },
    /// Check a snapshot, and show what is in it
    Status {
        /// The file
        file: PathBuf,
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Make a data directory from a snapshot, Tricorn's or another etcd's
    Restore(super::restore::Args),
}

impl Args {
    /// Does what the verb says.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        match self.verb {
            Verb::Save { file } => {
                let info = save(&self.place, &file).await?;
                eprintln!("saved revision {} ({} bytes) to {}", info.revision, info.bytes, file.display());
                Ok(())
            }
            Verb::Status { file, output } => {
                let info = look(&file, false)?;
                let (cluster, members) = (format!("{:x}", info.cluster_id), &info.members);
                match output {
                    Some(_) => println!(
                        "{}",
                        json!({"cluster": cluster, "revision": info.revision, "applied": info.applied_index, "rows": info.rows, "bytes": info.bytes, "members": members})
                    ),
                    None => println!(
                        "whole and sound\ncluster   {cluster}\nrevision  {}\napplied   {}\nrows      {}\nbytes     {}\nmembers   {}",
                        info.revision,
                        info.applied_index,
                        info.rows,
                        info.bytes,
                        members.join(", ")
                    ),
                }
                Ok(())
            }
            Verb::Restore(restore) => restore.run(),
        }
    }
}

/// Reads a snapshot to its end; `copied`: it is a database file of etcd's that never had a checksum.
pub fn look(file: &Path, copied: bool) -> Result<SnapshotInfo> {
    let opened = File::open(file).with_context(|| format!("open {}", file.display()))?;
    let info = if is_etcd(&opened)? { inspect_etcd(&opened, copied) } else { inspect(BufReader::new(opened)) };
    info.with_context(|| format!("read {}", file.display()))
}

/// Writes beside the file, checks, and only then gives it its name.
async fn save(place: &Place, file: &Path) -> Result<SnapshotInfo> {
    if file.exists() {
        bail!("{} is there already: choose another name, or delete it", file.display());
    }
    let mut part = file.to_owned();
    part.as_mut_os_string().push(format!(".part{}", std::process::id()));
    let admin = place.admin().await?;
    let mut pieces = admin.snapshot().await?;
    let progress = ProgressBar::new_spinner().with_style(ProgressStyle::with_template("{spinner:.cyan} {bytes}, {bytes_per_sec}")?);
    let result = async {
        // A file that is there already may be somebody else's to read.
        let mut out = File::options().write(true).create_new(true).mode(0o600).open(&part).context("open it")?;
        while let Some(piece) = pieces.try_next().await.context("receive the snapshot")? {
            out.write_all(&piece).context("write it")?;
            progress.inc(piece.len() as u64);
        }
        out.sync_all().context("make it durable")?;
        let info = look(&part, false)?;
        std::fs::rename(&part, file).context("give it its name")?;
        File::open(std::path::absolute(file)?.with_file_name(".")).and_then(|dir| dir.sync_all()).context("make its name durable")?;
        Ok(info)
    };
    let result: Result<SnapshotInfo> = result.await;
    progress.finish_and_clear();
    if result.is_err() {
        let _ = std::fs::remove_file(&part);
    }
    result.with_context(|| format!("save a snapshot to {}", file.display()))
}
