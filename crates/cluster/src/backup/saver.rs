//! Takes a backup of a running server: saves it, verifies it, deletes older ones and records the outcome.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tricorn_store::{SnapshotStream, Store};

use super::archive::{self, Backup, Manifest};
use super::location::{Listed, Repository, Storage};
use super::name::{BackupName, expired};
use super::outcomes::{Destination, Failure, Outcome, Saved, outcomes};
use super::secret::BackupSecret;
use super::server_files::{ServerFiles, check_keys};
use super::{BackupConfig, blocking, directory};
use crate::server_file::ServerFile;
use crate::tokens::seconds_now;

/// Chunks that wait for a client that downloads a backup.
const DOWNLOAD_QUEUE_CHUNKS: usize = 4;

/// The result of saving to one destination. Both fields are set if the backup is saved but older ones could not be deleted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Attempt {
    /// The backup.
    pub saved: Option<Saved>,
    /// What failed.
    pub failure: Option<Failure>,
}

/// The backups that a server can reach.
#[derive(Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The server.
    pub server: String,
    /// Those in its directory, then those in the bucket.
    pub backups: Vec<Listed>,
    /// Why one of the two could not be listed.
    pub errors: Vec<String>,
}

/// Saves the backups of one server.
#[derive(Clone)]
pub struct Saver {
    /// Where and when.
    pub config: BackupConfig,
    /// The server's name.
    pub server: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its store.
    pub store: Store,
}

/// A view of the store, and the files that belong to it.
struct Contents {
    secret: BackupSecret,
    manifest: Manifest,
    snapshot: SnapshotStream,
}

impl Contents {
    fn write(mut self, output: impl Write, stop: &CancellationToken) -> Result<()> {
        let chunks = std::iter::from_fn(|| self.snapshot.chunks.blocking_recv()).map(|chunk| check_running(stop).and(chunk));
        archive::write(output, &self.secret, &self.manifest, chunks)
    }
}

impl Saver {
    /// The secret that this server encrypts with.
    pub fn secret(&self) -> Result<BackupSecret> {
        self.config.secret_file.as_deref().map_or_else(|| BackupSecret::of_cluster(&self.data_dir), BackupSecret::read)
    }

    /// Saves a manual backup to every destination.
    pub async fn save_now(&self) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for destination in self.destinations() {
            attempts.push(self.save(destination, true).await);
        }
        attempts
    }

    /// Streams a new backup to a client. An error ends the stream.
    pub async fn download(&self) -> Result<mpsc::Receiver<io::Result<Bytes>>> {
        let (contents, (sender, receiver)) = (self.contents().await?, mpsc::channel(DOWNLOAD_QUEUE_CHUNKS));
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = contents.write(ChannelWriter(&sender), &CancellationToken::new()) {
                let _client_is_gone = sender.blocking_send(Err(io::Error::other(format!("{error:#}"))));
            }
        }));
        Ok(receiver)
    }

    /// Lists every destination.
    pub async fn list(&self) -> Listing {
        let mut listing = Listing { server: self.server.clone(), backups: Vec::new(), errors: Vec::new() };
        let stop = CancellationToken::new();
        let _cancel = stop.clone().drop_guard();
        for destination in self.destinations() {
            let (saver, stop) = (self.clone(), stop.clone());
            match blocking(move || saver.repository(destination, stop)?.list()).await {
                Ok(backups) => listing.backups.extend(backups),
                Err(error) => listing.errors.push(format!("{error:#}")),
            }
        }
        listing
    }

    pub(super) fn destinations(&self) -> Vec<Destination> {
        [Destination::Disk].into_iter().chain(self.config.s3.as_ref().map(|_| Destination::S3)).collect()
    }

    /// The directory or prefix of `destination`.
    fn target(&self, destination: Destination) -> String {
        match (destination, &self.config.s3) {
            (Destination::S3, Some((path, _))) => path.to_string(),
            _ => self.config.dir.display().to_string(),
        }
    }

    /// The recorded outcome of this server's `destination`.
    pub(super) async fn outcome(&self, destination: Destination) -> Result<Option<Outcome>> {
        let is_own = |outcome: &Outcome| destination == Destination::S3 || outcome.member == self.store.member_id();
        let target = self.target(destination);
        Ok(outcomes(&self.store).await?.into_iter().find(|outcome| outcome.target == target && is_own(outcome)))
    }

    /// Saves one backup, and logs and records the outcome. Dropping the future cancels it.
    pub(super) async fn save(&self, destination: Destination, is_manual: bool) -> Attempt {
        let (started, stop) = (Instant::now(), CancellationToken::new());
        let _cancel = stop.clone().drop_guard();
        let save = async {
            let (contents, saver) = (self.contents().await?, self.clone());
            blocking(move || saver.write(destination, contents, is_manual, &stop)).await
        };
        let (saved, error) = match save.await {
            Ok((saved, pruned)) => (Some(saved), pruned.err()),
            Err(error) => (None, Some(error.context(format!("save a backup to {}", self.target(destination))))),
        };
        let attempt = Attempt { saved, failure: error.map(|error| Failure { time: seconds_now(), error: format!("{error:#}") }) };
        if let Some(Saved { location, bytes, .. }) = &attempt.saved {
            tracing::info!(location, bytes, took = ?started.elapsed(), "saved and verified a backup");
        }
        if let Some(Failure { error, .. }) = &attempt.failure {
            tracing::error!(error, "a backup failed");
        }
        if let Err(error) = self.record(destination, &attempt, is_manual).await {
            tracing::warn!(error = format!("{error:#}"), "failed to record a backup; status and metrics show the previous one");
        }
        attempt
    }

    async fn record(&self, destination: Destination, attempt: &Attempt, is_manual: bool) -> Result<()> {
        let (success, scheduled) = self.outcome(destination).await?.map(|earlier| (earlier.success, earlier.scheduled)).unwrap_or_default();
        let outcome = Outcome {
            destination,
            server: self.server.clone(),
            success: attempt.saved.clone().or(success),
            failure: attempt.failure.clone(),
            interval_seconds: self.config.interval.as_secs(),
            member: self.store.member_id(),
            target: self.target(destination),
            scheduled: attempt.saved.as_ref().filter(|_| !is_manual).map(|saved| saved.time).or(scheduled),
        };
        outcome.write(&self.store).await
    }

    async fn contents(&self) -> Result<Contents> {
        let (secret, files) = self.read_files().await?;
        let snapshot = self.store.snapshot().await.context("take a snapshot")?;
        // A key that is added meanwhile may already have encrypted something in the snapshot.
        if self.read_files().await?.1 != files {
            bail!("the server's keys changed while they were read: try again");
        }
        let manifest = Manifest {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            time: seconds_now(),
            server: self.server.clone(),
            revision: snapshot.revision,
            vip: self.config.vip,
            files,
        };
        Ok(Contents { secret, manifest, snapshot })
    }

    async fn read_files(&self) -> Result<(BackupSecret, ServerFiles)> {
        let saver = self.clone();
        blocking(move || {
            let dir = &saver.data_dir;
            let files = ServerFiles::read(dir, saver.config.encryption_config.as_deref())?;
            // A backup that could not be restored must not replace those that can.
            check_keys(dir, &ServerFile::read(dir)?.context("server.json is missing")?)?;
            Ok((saver.secret()?, files))
        })
        .await
    }

    fn repository(&self, destination: Destination, stop: CancellationToken) -> Result<Repository> {
        match (destination, &self.config.s3) {
            (Destination::S3, Some((path, config))) => Repository::s3(path.clone(), config, stop),
            _ => Ok(Repository(Storage::Disk(self.config.dir.clone()))),
        }
    }

    /// Returns the backup, and whether the older ones were deleted. Blocks.
    fn write(
        &self,
        destination: Destination,
        contents: Contents,
        is_manual: bool,
        stop: &CancellationToken,
    ) -> Result<(Saved, Result<()>)> {
        let repository = self.repository(destination, stop.clone())?;
        let Manifest { time, revision, .. } = contents.manifest;
        let (name, secrets) = (BackupName { time, revision, cluster: self.store.cluster_id(), is_manual }, [contents.secret.clone()]);
        let write = |output: &mut dyn Write| contents.write(output, stop);
        let verify = |source| Backup::open(Box::new(CancellableReader(source, stop.clone())), &secrets)?.verify().map(drop);
        let bytes = match &repository.0 {
            Storage::Disk(dir) => {
                let reserve_bytes = directory::reserve_bytes(dir, &self.data_dir, self.store.status().db_size);
                directory::save(dir, &name.to_string(), reserve_bytes, write, verify)?
            }
            Storage::S3(prefix, bucket) => bucket.save(&prefix.join(&name.to_string()), write, verify)?,
        };
        let pruned = repository.names().and_then(|all| {
            expired(all.into_iter().map(|(name, _)| name), name, self.config.retention).iter().try_for_each(|old| repository.delete(old))
        });
        Ok((Saved { time, location: repository.location_of(&name), bytes, server: self.server.clone() }, pruned))
    }
}

fn check_running(stop: &CancellationToken) -> io::Result<()> {
    if stop.is_cancelled() { Err(io::Error::other("cancelled")) } else { Ok(()) }
}

struct CancellableReader(Box<dyn Read + Send>, CancellationToken);

impl Read for CancellableReader {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        check_running(&self.1).and_then(|()| self.0.read(output))
    }
}

struct ChannelWriter<'a>(&'a mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
