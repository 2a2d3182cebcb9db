//! Files that let a restarted kubelet work while no server answers. They are written in the background, and no failure is fatal.

use std::collections::HashMap;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Changes within this time are written together.
const WRITE_DELAY: Duration = Duration::from_millis(100);
/// What is left free for containerd and the host, which fail when `/run` is full.
const RESERVED_BYTES: u64 = 16 << 20;

/// Makes a file's content, or `None` to remove the file.
type Encode = Box<dyn FnOnce() -> Option<Vec<u8>> + Send>;

/// A directory of JSON files, by kind and key.
#[derive(Clone)]
pub(crate) struct Checkpoints(Arc<Inner>);

struct Inner {
    directory: PathBuf,
    /// At most one write for each file.
    pending: Mutex<HashMap<PathBuf, Encode>>,
    /// The file that is being written. A removal clears it, which cancels the write.
    writing: Mutex<Option<PathBuf>>,
    changed: Notify,
    is_failing: AtomicBool,
}

impl std::fmt::Debug for Checkpoints {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Checkpoints").field(&self.0.directory).finish()
    }
}

impl Checkpoints {
    /// The checkpoints in `directory`.
    pub fn new(directory: PathBuf) -> Self {
        let (pending, writing, changed, is_failing) = Default::default();
        Self(Arc::new(Inner { directory, pending, writing, changed, is_failing }))
    }

    /// Whether the files stay off the disk.
    pub fn is_in_memory(&self) -> bool {
        statfs(&self.0.directory).is_ok_and(|stat| stat.filesystem_type() == TMPFS_MAGIC)
    }

    /// Reads all checkpoints of a kind, and removes those that are damaged or were never completed.
    pub fn load<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        let read = |path: PathBuf| {
            if path.extension().is_some_and(|extension| extension == "json") {
                match std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
                    Some(value) => return Some(value),
                    // The decoder's error could quote a Secret.
                    None => tracing::warn!(path = %path.display(), "ignoring a checkpoint that cannot be read"),
                }
            }
            let _ = std::fs::remove_file(path);
            None
        };
        std::fs::read_dir(self.0.directory.join(kind)).into_iter().flatten().flatten().filter_map(|entry| read(entry.path())).collect()
    }

    /// Schedules a write.
    pub fn save(&self, kind: &str, key: &str, value: impl Serialize + Send + 'static) {
        self.save_with(kind, key, move || serde_json::to_vec(&value).ok());
    }

    /// Schedules a write of what `encode` returns by then. `None` removes the checkpoint.
    pub fn save_with(&self, kind: &str, key: &str, encode: impl FnOnce() -> Option<Vec<u8>> + Send + 'static) {
        let _replaced = self.0.pending.lock().insert(self.path(kind, key), Box::new(encode));
        self.0.changed.notify_one();
    }

    /// Removes a checkpoint now, and cancels its write.
    pub fn remove(&self, kind: &str, key: &str) {
        let path = self.path(kind, key);
        let mut writing = self.0.writing.lock();
        writing.take_if(|current| *current == path);
        self.0.pending.lock().remove(&path);
        let _ = std::fs::remove_file(path);
    }

    /// Carries out the scheduled writes until cancelled, and once more then.
    pub async fn run(&self, stop: &CancellationToken) {
        loop {
            let due = async {
                self.0.changed.notified().await;
                tokio::time::sleep(WRITE_DELAY).await;
            };
            let is_last = stop.run_until_cancelled(due).await.is_none();
            let this = self.clone();
            let _ = tokio::task::spawn_blocking(move || this.flush()).await;
            if is_last {
                return;
            }
        }
    }

    /// Carries out the scheduled writes.
    pub fn flush(&self) {
        let paths: Vec<PathBuf> = self.0.pending.lock().keys().cloned().collect();
        let results: Vec<_> = paths.iter().map(|path| self.write(path).map_err(|error| (path, error))).collect();
        if results.is_empty() {
            return;
        }
        let failure = results.into_iter().find_map(Result::err);
        if let (false, Some((path, error))) = (self.0.is_failing.swap(failure.is_some(), Ordering::Relaxed), failure) {
            tracing::warn!(path = %path.display(), %error, "failed to write a checkpoint; after a restart, some pods will wait for a server");
        }
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let encode = {
            let mut writing = self.0.writing.lock();
            let Some(encode) = self.0.pending.lock().remove(path) else { return Ok(()) };
            *writing = Some(path.to_owned());
            encode
        };
        let temporary = path.with_extension("tmp");
        let written = encode().map(|bytes| write_private(&temporary, &bytes));
        let mut writing = self.0.writing.lock();
        let result = match (writing.take(), written) {
            (Some(_), Some(written)) => match written.and_then(|()| std::fs::rename(&temporary, path)) {
                Ok(()) => return Ok(()),
                Err(error) => Err(error),
            },
            _ => Ok(()),
        };
        // No checkpoint is better than an outdated one.
        let _ = [path, &temporary].map(std::fs::remove_file);
        result
    }

    /// Keys are hashed, since a namespace and a name together can exceed the length of a file name.
    fn path(&self, kind: &str, key: &str) -> PathBuf {
        self.0.directory.join(kind).join(format!("{}.json", hash(key.as_bytes())))
    }
}

/// 128 bits of SHA-256, as hex digits.
pub(super) fn hash(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().take(super::STATIC_UID_LENGTH / 2).map(|byte| format!("{byte:02x}")).collect()
}

fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let stat = nix::sys::statvfs::statvfs(directory)?;
    if stat.blocks() > 0 && stat.blocks_available().saturating_mul(stat.fragment_size()) < RESERVED_BYTES + bytes.len() as u64 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_last_value_is_kept_for_root_only_and_damaged_files_are_dropped() {
        let root = tempfile::tempdir().unwrap();
        let checkpoints = Checkpoints::new(root.path().into());
        for (key, value) in [("a", 1), ("a", 2), ("b", 3)] {
            checkpoints.save("numbers", key, value);
        }
        checkpoints.flush();
        std::fs::write(checkpoints.path("numbers", "b"), "{").unwrap();
        std::fs::write(root.path().join("numbers/c.tmp"), "4").unwrap();
        assert_eq!(checkpoints.load::<u32>("numbers"), [2]);
        assert_eq!(std::fs::read_dir(root.path().join("numbers")).unwrap().count(), 1);
        assert_eq!(checkpoints.path("numbers", "a").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_removal_wins_over_a_write_in_progress() {
        let root = tempfile::tempdir().unwrap();
        let checkpoints = Checkpoints::new(root.path().into());
        let other = checkpoints.clone();
        checkpoints.save_with("numbers", "a", move || {
            other.remove("numbers", "a");
            Some(b"1".to_vec())
        });
        checkpoints.flush();
        assert!(checkpoints.load::<u32>("numbers").is_empty());
    }

    #[test]
    fn a_failed_write_removes_the_outdated_checkpoint() {
        let root = tempfile::tempdir().unwrap();
        let checkpoints = Checkpoints::new(root.path().into());
        checkpoints.save("numbers", "a", 1);
        checkpoints.flush();
        std::fs::create_dir(checkpoints.path("numbers", "a").with_extension("tmp")).unwrap();
        checkpoints.save("numbers", "a", 2);
        checkpoints.flush();
        assert!(checkpoints.load::<u32>("numbers").is_empty());
    }
}
