//! Makes a data directory from a backup. All is unpacked beside the directory's contents and moved into place only when it is complete.

use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use tricorn_store::{Disk, Store, put_back, restore, set_aside};

use super::BACKUPS_DIR;
use super::archive::{Backup, Manifest};
use super::name::EXTENSION;
use super::secret::SECRET_FILE;
use super::server_files::{SERVER_ENTRIES, check_keys};
use super::snapshot::{founder_config, replaced_dir, revision_bump};
use crate::server_file::ServerFile;

/// Where the backup is unpacked. What an interrupted restore has left there is deleted.
const STAGING_DIR: &str = "restoring";
/// What a directory may have and still count as empty: what an uninstall keeps, and what is not a cluster's state.
const HARMLESS_ENTRIES: [&str; 9] =
    [BACKUPS_DIR, STAGING_DIR, "storage", "images", "manifests", "apply", "existing-cluster", "lock", "lost+found"];
/// Files of the replaced server that may not fit the restored data. The server writes them anew.
const OUTDATED_ENTRIES: [&str; 3] = ["token", "kubeconfig", "members.json"];
/// The file that marks a store as complete.
const STORE_IDENTITY: &str = "store.json";

/// The server that a backup is restored as.
pub struct RestoreTarget {
    /// Its data directory, which the caller has locked.
    pub dir: PathBuf,
    /// Its name.
    pub name: String,
    /// A guess at its peer URL, which the server corrects when it starts.
    pub peer_url: String,
    /// Whether the directory may belong to a server already.
    pub replace: bool,
    /// Opens the store in a directory.
    pub disk: fn(&Path) -> Arc<dyn Disk>,
}

/// A completed restore.
pub struct Restored {
    /// What the backup said about itself.
    pub manifest: Manifest,
    /// The directory with the store and keys that were there before, if any.
    pub replaced: Option<PathBuf>,
}

impl RestoreTarget {
    /// Makes the server the only member of a new cluster with the backup's data and keys. Blocks.
    pub fn restore(&self, backup: Backup) -> Result<Restored> {
        self.check_directory()?;
        let staging = self.dir.join(STAGING_DIR);
        let remove_staging = || std::fs::remove_dir_all(&staging).or_else(ignore_missing);
        remove_staging()
            .and_then(|()| DirBuilder::new().mode(0o700).create(&staging))
            .with_context(|| format!("create {}", staging.display()))?;
        let manifest = backup.manifest.clone();
        let replaced = self.unpack(backup, &staging).context("nothing was changed").and_then(|()| self.move_into_place(&staging));
        // If this fails, the next restore deletes it.
        let _ = remove_staging();
        Ok(Restored { manifest, replaced: replaced? })
    }

    fn check_directory(&self) -> Result<()> {
        let is_harmless = |name: &str| HARMLESS_ENTRIES.contains(&name) || name.starts_with(SECRET_FILE) || name.ends_with(EXTENSION);
        let names = entries(&self.dir).with_context(|| format!("list {}", self.dir.display()))?;
        let Some(other) = names.iter().map(|name| name.to_string_lossy()).find(|name| !is_harmless(name)) else { return Ok(()) };
        let dir = self.dir.display();
        match (self.dir.join("server.json").exists() || Store::is_bootstrapped(&self.dir), self.replace) {
            (true, true) => Ok(()),
            (true, false) => {
                bail!("the data directory {dir} is not empty, it belongs to a server: add --replace, or choose another with --data-dir")
            }
            (false, _) => bail!("the data directory {dir} is not empty, it has {other}: move that away, or choose another with --data-dir"),
        }
    }

    fn unpack(&self, backup: Backup, staging: &Path) -> Result<()> {
        backup.manifest.files.write(staging)?;
        let server = ServerFile::read(staging)?.context("the backup has no server.json")?;
        // The restored cluster goes on with the secret that the operator is known to have.
        backup.secret.write(&staging.join("pki").join(SECRET_FILE))?;
        check_keys(staging, &server)?;
        let (disk, bump) = ((self.disk)(staging), revision_bump(backup.manifest.revision, SystemTime::now()));
        restore(backup.snapshot, founder_config(&self.name, vec![self.peer_url.clone()], disk.clone(), bump))?;
        let (cluster_id, _) = Store::ids_in(&*disk)?.context("the restored store is missing")?;
        server.into_founder(cluster_id).renamed(&self.name).write(staging)
    }

    /// `server.json` comes first and the store's identity last, so that no server starts from a directory that a crash has left between.
    fn move_into_place(&self, staging: &Path) -> Result<Option<PathBuf>> {
        let (disk, replaced) = ((self.disk)(&self.dir), replaced_dir(&self.dir, SystemTime::now()));
        let mut names: Vec<OsString> = SERVER_ENTRIES.iter().chain(&OUTDATED_ENTRIES).map(OsString::from).collect();
        let store: Vec<_> = entries(staging)?.into_iter().filter(|name| !names.contains(name)).collect();
        names.extend(store);
        names.sort_by_key(|name| name == STORE_IDENTITY);
        set_aside(&*disk, &replaced).with_context(|| format!("move the old store to {}", replaced.display()))?;
        let mut moved = Vec::new();
        let swapped = names.iter().try_for_each(|name| {
            std::fs::rename(self.dir.join(name), replaced.join(name)).or_else(ignore_missing)?;
            std::fs::rename(staging.join(name), self.dir.join(name)).map(|()| moved.push(name)).or_else(ignore_missing)
        });
        if let Err(error) = swapped.and_then(|()| File::open(&self.dir)?.sync_all()) {
            let moved_out = moved.iter().rev().try_for_each(|name| std::fs::rename(self.dir.join(name), staging.join(name)));
            match moved_out.and_then(|()| put_back(&*disk, &replaced)) {
                Ok(()) => bail!("nothing was changed: move the restored files into {}: {error}", self.dir.display()),
                Err(cause) => bail!(
                    "move the restored files: {error}; the old ones are in {} and could not be moved back ({cause})",
                    replaced.display()
                ),
            }
        }
        // Only an empty directory is removed.
        Ok(std::fs::remove_dir(&replaced).is_err().then_some(replaced))
    }
}

fn entries(dir: &Path) -> io::Result<Vec<OsString>> {
    std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
}

fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }
}
