//! `tricorn backup`.

pub mod s3;
pub mod source;

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use futures::TryStreamExt;
use indicatif::HumanBytes;
use jiff::Timestamp;
use tokio_util::compat::FuturesAsyncReadCompatExt;
use tokio_util::io::ReaderStream;
use tricorn_cluster::backup::{self, Attempt, Backup, BackupSecret, Listed, Listing, Location, Repository, blocking};

use super::table::columns;
use crate::admin::{AdminClient, KubeconfigArgs};

const DOWNLOAD_BUFFER_BYTES: usize = 256 << 10;

/// Save, list and verify backups, and show their secret
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn backup secret > backup-secret        keep it outside the cluster\n  tricorn backup save                          to the server's directory and bucket\n  tricorn backup save monday.backup            to this machine\n  tricorn backup list\n  tricorn backup verify s3://backups/prod --backup-secret-file backup-secret"
)]
pub struct Args {
    #[command(flatten)]
    cluster: KubeconfigArgs,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Save and verify a backup now
    Save {
        /// A new file on this machine [default: the server's directory, and its bucket]
        file: Option<PathBuf>,
    },
    /// List backups, oldest first
    List {
        /// A directory or s3://BUCKET/PREFIX, which needs no cluster [default: the server's directory, and its bucket]
        location: Option<Location>,
        /// Print as JSON
        #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
        output: Option<String>,
        #[command(flatten)]
        s3: s3::Flags,
    },
    /// Decrypt a backup and check all of it; needs no cluster
    Verify {
        /// Data directory in which to look for the secret
        #[arg(long, env = "TRICORN_DATA_DIR", value_name = "DIR", default_value = "/var/lib/tricorn")]
        data_dir: PathBuf,
        #[command(flatten)]
        source: source::Flags,
    },
    /// Print the secret without which no backup can be restored
    Secret,
}

impl Args {
    /// Runs the subcommand.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        match self.action {
            Action::Save { file: Some(file) } => download(&self.cluster.admin().await?, &file).await,
            Action::Save { file: None } => {
                let attempts: Vec<Attempt> =
                    self.cluster.admin().await?.post("/backups", &()).await.context("ask the server for a backup")?;
                for saved in attempts.iter().filter_map(|attempt| attempt.saved.as_ref()) {
                    println!("{} saved and verified {} ({})", saved.server, saved.location, HumanBytes(saved.bytes));
                }
                fail_with(attempts.into_iter().filter_map(|attempt| Some(attempt.failure?.error)).collect())
            }
            Action::List { location, output, s3 } => {
                let (backups, errors) = match location {
                    Some(location) => (list(location, &s3).await?, Vec::new()),
                    None => {
                        let listing: Listing =
                            self.cluster.admin().await?.get("/backups").await.context("ask the server for its backups")?;
                        eprintln!("Backups that server {} reaches; the others have their own directories.", listing.server);
                        (listing.backups, listing.errors)
                    }
                };
                print!("{}", if output.is_some() { serde_json::to_string(&backups)? + "\n" } else { table(&backups) });
                fail_with(errors)
            }
            Action::Verify { data_dir, source } => {
                let (location, backup) = source.open(&data_dir).await?;
                let manifest = backup.manifest.clone();
                let info = blocking(move || backup.verify()).await.with_context(|| format!("read {location}"))?;
                println!(
                    "the backup is valid\nlocation  {location}\ntaken     {}\nserver    {}\nversion   {}\ncluster   {:x}\nrevision  {}\nrows      {}",
                    utc(manifest.time),
                    manifest.server,
                    manifest.version,
                    info.cluster_id,
                    info.revision,
                    info.rows
                );
                Ok(())
            }
            Action::Secret => {
                let secret = async { secret(&self.cluster.admin().await?).await }.await;
                println!("{}", secret.context("each server also has the secret in its data directory, as backup-secret")?.expose());
                Ok(())
            }
        }
    }
}

/// A time in seconds since 1970, as RFC 3339.
pub fn utc(seconds: i64) -> String {
    Timestamp::from_second(seconds).unwrap_or_default().to_string()
}

fn fail_with(errors: Vec<String>) -> Result<()> {
    if errors.is_empty() { Ok(()) } else { bail!("{}", errors.join("\n")) }
}

async fn secret(admin: &AdminClient) -> Result<BackupSecret> {
    BackupSecret::parse(&admin.get::<String>("/backups/secret").await.context("ask the server for the backup secret")?)
}

#[allow(clippy::print_stdout)]
async fn download(admin: &AdminClient, file: &Path) -> Result<()> {
    if file.to_string_lossy().contains("://") {
        bail!("{} is not a file: to save to S3, set --backup-s3 on the servers and give no argument", file.display());
    }
    backup::check_destination(file)?;
    let secrets = [secret(admin).await?];
    let chunks = ReaderStream::with_capacity(admin.stream("/backups/download").await?.compat(), DOWNLOAD_BUFFER_BYTES).err_into();
    let info = backup::save(Box::pin(chunks), file, |path| Backup::open(Box::new(File::open(path)?), &secrets)?.verify()).await?;
    println!("saved and verified {} (revision {}, {})", file.display(), info.revision, HumanBytes(file.metadata()?.len()));
    Ok(())
}

async fn list(location: Location, s3: &s3::Flags) -> Result<Vec<Listed>> {
    if let Location::Disk(dir) = &location {
        std::fs::metadata(dir).with_context(|| format!("list {}", dir.display()))?;
    }
    let repository = Repository::new(location, &s3.config())?;
    blocking(move || repository.list()).await
}

fn table(backups: &[Listed]) -> String {
    let rows = backups.iter().map(|one| [utc(one.time), HumanBytes(one.bytes).to_string(), one.location.clone()]);
    columns(&[["TAKEN", "SIZE", "LOCATION"].map(str::to_owned)].into_iter().chain(rows).collect::<Vec<_>>())
}
