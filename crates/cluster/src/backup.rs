//! Snapshot files: verifying, saving and restoring them, in Tricorn's format or etcd's.

use std::fs::File;
use std::io::{BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use tricorn_store::{
    Disk, InitialMember, RestoreConfig, SnapshotInfo, Store, inspect, inspect_etcd, is_etcd, put_back, restore, restore_etcd, set_aside,
};

use crate::server_file::ServerFile;

/// The revision bump when the clock is too far behind to use. etcd's guide recommends the same number.
const FALLBACK_REVISION_BUMP: i64 = 1_000_000_000;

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
        let micros = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros());
        let replaced = dir.join(format!("replaced-{micros}"));
        set_aside(&*disk, &replaced).with_context(|| format!("move the old store to {}", replaced.display()))?;
        let name = server.name().to_owned();
        let config = RestoreConfig {
            members: vec![InitialMember { name: name.clone(), peer_urls }],
            name,
            disk: disk.clone(),
            // Random, so that servers that joined after an earlier restore of the same file have a different cluster id.
            token: rand::random::<u64>().to_string(),
            // The billion that etcd's guide recommends is too little after an earlier restore.
            bump_revision: revision_bump(revision, now).max(min_revision_bump),
            mark_compacted: true,
        };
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
        File::open(self.path).with_context(|| format!("open {}", self.path.display()))
    }
}

/// Fails if a snapshot would overwrite a file. Call it before requesting the snapshot.
pub fn check_destination(path: &Path) -> Result<()> {
    if path.exists() {
        bail!("{} already exists: choose another name, or delete it", path.display());
    }
    Ok(())
}

/// Writes `chunks` to a temporary file, verifies it, and only then renames it to `path`.
pub async fn save(mut chunks: impl Stream<Item = Result<Bytes>> + Unpin, path: &Path) -> Result<SnapshotInfo> {
    let mut temporary = path.to_owned();
    temporary.as_mut_os_string().push(format!(".part{}", std::process::id()));
    let write = async {
        // `create_new`, because an existing file may be readable by other users.
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary).context("create the file")?;
        while let Some(chunk) = chunks.try_next().await.context("receive the snapshot")? {
            file.write_all(&chunk).context("write the file")?;
        }
        file.sync_all().context("fsync the file")?;
        let info = SnapshotFile { path: &temporary, skip_hash_check: false }.verify()?;
        std::fs::rename(&temporary, path).context("rename the file")?;
        File::open(std::path::absolute(path)?.with_file_name(".")).and_then(|dir| dir.sync_all()).context("fsync the directory")?;
        anyhow::Ok(info)
    };
    let result = write.await;
    if result.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    result.with_context(|| format!("save a snapshot to {}", path.display()))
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
    fn a_later_restore_gets_higher_revisions_than_an_earlier_one() {
        let at = |revision: i64, seconds| revision + revision_bump(revision, UNIX_EPOCH + Duration::from_secs(seconds));
        // An older backup is restored a minute later, after 100,000 writes a second.
        assert!(at(500, 1_800_000_060) > at(900, 1_800_000_000) + 6_000_000);
        assert!(at(at(900, 1_800_000_000), 1_800_000_120) > at(at(900, 1_800_000_000), 1_800_000_060) + 6_000_000);
        assert_eq!(at(500, 0), 1_000_000_500);
    }
}

/// Where and when a server saves backups. SKELETON
#[derive(Clone, Debug, Default)]
pub struct BackupConfig {}

/// The newest verified backup.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LastBackup {
    /// When it was taken, in seconds since 1970.
    pub time: i64,
    /// Its file or S3 URL.
    pub location: String,
    /// The server that took it.
    pub server: String,
    /// Why the latest attempt failed, if it did.
    pub error: Option<String>,
}

/// The newest backup that this server's replica knows of. Needs no quorum. SKELETON
pub async fn last_backup(_store: &tricorn_store::Store) -> Result<Option<LastBackup>> {
    Ok(None)
}
