//! Snapshot files: verifying, saving and restoring them, in Tricorn's format or etcd's.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use tricorn_registry::cluster_key_name;
use tricorn_store::{
    Disk, InitialMember, RestoreConfig, SnapshotInfo, Store, inspect, inspect_etcd, is_etcd, put_back, restore, restore_etcd, set_aside,
};

use super::cipher::MAGIC;
use super::server_files::check_keys;
use crate::secrets_key::{LOST_MARKER, NAME_KEY};
use crate::server_file::ServerFile;

/// The revision bump when the clock is too far behind to use. etcd's guide recommends the same number.
const FALLBACK_REVISION_BUMP: i64 = 1_000_000_000;
/// Keys that only servers write, and never a client of `tricorn etcd`.
const SERVER_KEYS: [&str; 4] = ["/tricorn/tokens/", "/tricorn/nodes/", "/tricorn/backups/", NAME_KEY];
const SEARCH_CHUNK_BYTES: u64 = 1 << 20;

/// A snapshot on disk.
#[derive(Clone, Copy)]
pub struct SnapshotFile<'a> {
    /// The file.
    pub path: &'a Path,
    /// Accept an etcd database that was copied from a data directory, and so has no checksum.
    pub skip_hash_check: bool,
}

impl SnapshotFile<'_> {
    /// Reads the whole file and verifies its checksum.
    pub fn verify(self) -> Result<SnapshotInfo> {
        let file = self.open()?;
        let info = if is_etcd(&file)? { inspect_etcd(&file, self.skip_hash_check) } else { inspect(BufReader::new(file)) };
        info.with_context(|| format!("read {}", self.path.display()))
    }

    /// Whether the snapshot was taken from a cluster of servers, and so is useless without their keys.
    pub fn is_of_servers(self) -> Result<bool> {
        self.contains_any(&SERVER_KEYS)
    }

    /// Fails if a server would refuse to start with this snapshot and the keys in `dir`.
    fn check_keys(self, dir: &Path, server: &ServerFile) -> Result<()> {
        let (name, pki) = (check_keys(dir, server)?.secrets_key.as_ref().map(|key| cluster_key_name(&key.0)), dir.join("pki"));
        let has_key = name.map_or_else(|| Ok(pki.join(LOST_MARKER).exists()), |name| self.contains_any(&[&name]))?;
        if !has_key && self.contains_any(&[NAME_KEY])? {
            bail!("{} lacks the secrets.key that encrypts the snapshot's Secrets: put back the pki/ that was saved with it", pki.display());
        }
        Ok(())
    }

    /// Both formats hold the store's keys and values as they are, so a search of the bytes finds them.
    fn contains_any(self, texts: &[&str]) -> Result<bool> {
        let (file, mut window) = (self.open()?, Vec::new());
        let overlap = texts.iter().map(|text| text.len()).max().unwrap_or(0);
        while (&file).take(SEARCH_CHUNK_BYTES).read_to_end(&mut window).with_context(|| format!("read {}", self.path.display()))? > 0 {
            let chunk = String::from_utf8_lossy(&window);
            if texts.iter().any(|text| chunk.contains(text)) {
                return Ok(true);
            }
            window.drain(..window.len().saturating_sub(overlap));
        }
        Ok(false)
    }

    /// Creates a store from the snapshot.
    pub fn restore(self, config: RestoreConfig) -> Result<SnapshotInfo> {
        let file = self.open()?;
        let info = if is_etcd(&file)? { restore_etcd(&file, self.skip_hash_check, config) } else { restore(BufReader::new(file), config) };
        info.with_context(|| format!("restore {}", self.path.display()))
    }

    /// Makes the stopped `server` in `dir` the only member of a new cluster with the snapshot's data. The caller must lock `dir`.
    ///
    /// The old store on `disk` is moved to `replaced-TIME`, and moved back if the restore fails.
    pub fn restore_server(
        self,
        dir: &Path,
        disk: Arc<dyn Disk>,
        server: &ServerFile,
        peer_urls: Vec<String>,
        min_revision_bump: i64,
    ) -> Result<SnapshotInfo> {
        // Verify before anything is moved.
        let (revision, now) = (self.verify()?.revision, SystemTime::now());
        self.check_keys(dir, server).context("no server could start from the result, so nothing was restored")?;
        let replaced = replaced_dir(dir, now);
        set_aside(&*disk, &replaced).with_context(|| format!("move the old store to {}", replaced.display()))?;
        let config = founder_config(server.name(), peer_urls, disk.clone(), revision_bump(revision, now).max(min_revision_bump));
        let restored = self.restore(config).and_then(|info| {
            let (cluster_id, _) = Store::ids_in(&*disk)?.context("the restored store is missing")?;
            // A failed write may still have replaced the file, which would then not match the old store.
            server.clone().into_founder(cluster_id).write(dir).or_else(|error| server.write(dir).and(Err(error)))?;
            Ok(info)
        });
        restored.map_err(|error| match put_back(&*disk, &replaced) {
            Ok(()) => error.context("nothing was changed"),
            Err(cause) => error.context(format!("the old store is in {} and could not be moved back ({cause})", replaced.display())),
        })
    }

    fn open(self) -> Result<File> {
        let file = File::open(self.path).with_context(|| format!("open {}", self.path.display()))?;
        let mut start = [0; MAGIC.len()];
        if file.read_exact_at(&mut start, 0).is_ok() && start == *MAGIC {
            bail!("{} is an encrypted backup, not a snapshot: use `tricorn backup verify` or `tricorn restore`", self.path.display());
        }
        Ok(file)
    }
}

/// Where a restore keeps what it replaces.
pub(super) fn replaced_dir(dir: &Path, now: SystemTime) -> PathBuf {
    dir.join(format!("replaced-{}", now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros())))
}

/// The store of a server that becomes the only member of a new cluster.
pub(super) fn founder_config(name: &str, peer_urls: Vec<String>, disk: Arc<dyn Disk>, bump_revision: i64) -> RestoreConfig {
    RestoreConfig {
        members: vec![InitialMember { name: name.to_owned(), peer_urls }],
        name: name.to_owned(),
        disk,
        // Random, so that servers that joined after an earlier restore of the same file have a different cluster id.
        token: rand::random::<u64>().to_string(),
        bump_revision,
        mark_compacted: true,
    }
}

/// Fails if [`save`] would overwrite a file. Call it before requesting the data.
pub fn check_destination(path: &Path) -> Result<()> {
    if path.exists() {
        bail!("{} already exists: choose another name, or delete it", path.display());
    }
    Ok(())
}

/// Writes `chunks` to a temporary file, calls `verify` on it, and only then renames it to `path`.
pub async fn save<T>(
    mut chunks: impl Stream<Item = Result<Bytes>> + Unpin,
    path: &Path,
    verify: impl FnOnce(&Path) -> Result<T>,
) -> Result<T> {
    let mut temporary = path.to_owned();
    temporary.as_mut_os_string().push(format!(".part{}", std::process::id()));
    let write = async {
        // `create_new`, because an existing file may be readable by other users.
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary).context("create the file")?;
        while let Some(chunk) = chunks.try_next().await.context("receive the data")? {
            file.write_all(&chunk).context("write the file")?;
        }
        file.sync_all().context("fsync the file")?;
        let info = verify(&temporary)?;
        std::fs::rename(&temporary, path).context("rename the file")?;
        File::open(std::path::absolute(path)?.with_file_name(".")).and_then(|dir| dir.sync_all()).context("fsync the directory")?;
        anyhow::Ok(info)
    };
    let result = write.await;
    if result.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    result.with_context(|| format!("save {}", path.display()))
}

/// How much to add to `revision` when a cluster may have lost writes. Agents have seen the lost revisions, and would ignore new events
/// that reuse those numbers.
///
/// The revision jumps to the Unix time in microseconds. No cluster writes that fast, so this also exceeds the revisions that followed an
/// earlier restore.
pub(crate) fn revision_bump(revision: i64, now: SystemTime) -> i64 {
    let micros = now.duration_since(UNIX_EPOCH).ok().and_then(|since| i64::try_from(since.as_micros()).ok());
    micros.map(|micros| micros - revision).filter(|bump| *bump > 0).unwrap_or(FALLBACK_REVISION_BUMP)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_keys_of_servers_are_found_across_chunks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, expected) in [("/tricorn/tokens/ab", true), ("/var/lib/tricorn/storage", false)] {
            std::fs::write(&file, [&vec![0; SEARCH_CHUNK_BYTES as usize - 5], text.as_bytes()].concat()).unwrap();
            assert_eq!(SnapshotFile { path: file.path(), skip_hash_check: false }.is_of_servers().unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn a_later_restore_gets_higher_revisions_than_an_earlier_one() {
        let at = |revision: i64, seconds| revision + revision_bump(revision, UNIX_EPOCH + Duration::from_secs(seconds));
        // An older backup is restored a minute later, after 100,000 writes a second.
        assert!(at(500, 1_800_000_060) > at(900, 1_800_000_000) + 6_000_000);
        assert!(at(at(900, 1_800_000_000), 1_800_000_120) > at(at(900, 1_800_000_000), 1_800_000_060) + 6_000_000);
        assert_eq!(at(500, 0), 1_000_000_500);
    }
}
