//! Where backups are, on a disk or in S3: listing, finding, opening and deleting them.

use std::fmt;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::archive::Backup;
use super::cipher::Header;
use super::name::{BackupName, EXTENSION, newest};
use super::s3::{Bucket, S3Config, S3Path};
use super::secret::BackupSecret;

/// A backup, or a directory or prefix with backups.
#[derive(Clone, Debug)]
pub enum Location {
    /// On this machine.
    Disk(PathBuf),
    /// In a bucket.
    S3(S3Path),
}

impl FromStr for Location {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        if text.contains("://") { text.parse().map(Self::S3) } else { Ok(Self::Disk(text.into())) }
    }
}

/// A backup, as its name describes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listed {
    /// Its file or S3 URL.
    pub location: String,
    /// When it was taken, in seconds since 1970.
    pub time: i64,
    /// The id of its cluster, in hexadecimal.
    pub cluster: String,
    /// The store's revision.
    pub revision: i64,
    /// Its size.
    pub bytes: u64,
}

/// A [`Location`] that is ready for use. Its methods block.
pub struct Repository(pub(super) Storage);

pub(super) enum Storage {
    Disk(PathBuf),
    S3(S3Path, Box<Bucket>),
}

impl fmt::Display for Repository {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Storage::Disk(path) => write!(formatter, "{}", path.display()),
            Storage::S3(path, _) => write!(formatter, "{path}"),
        }
    }
}

impl Repository {
    /// Reads the S3 credentials, if `location` needs them.
    pub fn new(location: Location, config: &S3Config) -> Result<Self> {
        match location {
            Location::Disk(path) => Ok(Self(Storage::Disk(path))),
            Location::S3(path) => Self::s3(path, config, CancellationToken::new()),
        }
    }

    pub(super) fn s3(path: S3Path, config: &S3Config, stop: CancellationToken) -> Result<Self> {
        let bucket = Bucket::new(&path, config, stop)?;
        Ok(Self(Storage::S3(path, Box::new(bucket))))
    }

    /// The backups of all clusters, oldest first. A missing directory has none.
    pub fn list(&self) -> Result<Vec<Listed>> {
        let listed = self.names()?.into_iter().map(|(name, bytes)| Listed {
            location: self.location_of(&name),
            time: name.time,
            cluster: format!("{:x}", name.cluster),
            revision: name.revision,
            bytes,
        });
        Ok(listed.collect())
    }

    /// Opens the backup at this location, or else the newest under it that one of `secrets` fits. Also returns where it is.
    pub fn open(&self, secrets: &[BackupSecret]) -> Result<(String, Backup)> {
        let may_have_several = match &self.0 {
            Storage::Disk(path) => path.is_dir(),
            Storage::S3(path, _) => !path.key().ends_with(EXTENSION),
        };
        let names: Vec<_> = if may_have_several { self.names()?.into_iter().map(|(name, _)| name).collect() } else { Vec::new() };
        let has_secret = |name: &BackupName| -> Result<bool> {
            let header = self.read(name).and_then(|mut source| Header::read(&mut source));
            Ok(header.with_context(|| format!("read {}", self.location_of(name)))?.find_secret(secrets).is_some())
        };
        let (location, source) = match (newest(&names, has_secret)?, &self.0) {
            (Some(name), _) => (self.location_of(&name), self.read(&name)),
            (None, _) if !names.is_empty() => {
                bail!(
                    "the backup secret is wrong: it fits the newest backup of no cluster in {self}; use the one that `tricorn backup secret` printed"
                )
            }
            (None, Storage::Disk(path)) if !may_have_several => (self.to_string(), open_file(path.clone())),
            (None, Storage::S3(path, bucket)) if !path.key().is_empty() => (self.to_string(), bucket.open(path)),
            (None, _) => bail!("{self} has no backups"),
        };
        let backup = source.and_then(|source| Backup::open(source, secrets)).with_context(|| format!("read {location}"))?;
        Ok((location, backup))
    }

    pub(super) fn names(&self) -> Result<Vec<(BackupName, u64)>> {
        let files = match &self.0 {
            Storage::Disk(dir) => match std::fs::read_dir(dir) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
                Err(error) => Err(error.into()),
                Ok(entries) => {
                    let size = |entry: &std::fs::DirEntry| entry.metadata().map_or(0, |metadata| metadata.len());
                    entries
                        .map(|entry| anyhow::Ok(entry.map(|entry| (entry.file_name().to_string_lossy().into_owned(), size(&entry)))?))
                        .collect()
                }
            },
            Storage::S3(prefix, bucket) => bucket.list(prefix),
        };
        let files = files.with_context(|| format!("list {self}"))?;
        let mut names: Vec<_> = files.iter().filter_map(|(name, bytes)| Some((BackupName::parse(name)?, *bytes))).collect();
        names.sort();
        Ok(names)
    }

    pub(super) fn location_of(&self, name: &BackupName) -> String {
        match &self.0 {
            Storage::Disk(dir) => dir.join(name.to_string()).display().to_string(),
            Storage::S3(prefix, _) => prefix.join(&name.to_string()).to_string(),
        }
    }

    pub(super) fn delete(&self, name: &BackupName) -> Result<()> {
        let deleted = match &self.0 {
            Storage::Disk(dir) => match std::fs::remove_file(dir.join(name.to_string())) {
                // Servers may share a directory.
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                other => other.map_err(Into::into),
            },
            Storage::S3(prefix, bucket) => bucket.delete(&prefix.join(&name.to_string())),
        };
        deleted.with_context(|| format!("delete the old backup {}", self.location_of(name)))
    }

    fn read(&self, name: &BackupName) -> Result<Box<dyn Read + Send>> {
        match &self.0 {
            Storage::Disk(dir) => open_file(dir.join(name.to_string())),
            Storage::S3(prefix, bucket) => bucket.open(&prefix.join(&name.to_string())),
        }
    }
}

fn open_file(path: PathBuf) -> Result<Box<dyn Read + Send>> {
    Ok(Box::new(File::open(path)?))
}
