//! Unlinks large files at once, and frees their space gradually.
//!
//! Deleting a log file takes milliseconds, and on a file system mounted with `discard` every fsync waits as long. Files are deleted by the
//! dozen, on all members at the same time. An open file keeps its blocks after it is unlinked, so it is held here and truncated in small
//! steps. If the process exits, the kernel frees the rest, and the next start has nothing to clean up.

use super::sync_dir;
use nix::sys::statvfs::fstatvfs;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::mpsc;

/// Bytes truncated in one step.
const TRUNCATE_STEP_BYTES: u64 = 256 << 10;
/// The pause before each step.
const TRUNCATE_PAUSE: Duration = Duration::from_millis(8);
/// There are no pauses while more bytes than this are pending.
const MAX_PENDING_BYTES: u64 = 256 << 20;
/// Nor while fewer bytes than this are free.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// Pending files, each of which is open. Beyond this, the caller frees the space itself.
const MAX_PENDING_FILES: usize = 128;

/// Deletes the large files of one disk gradually. Dropping it frees all remaining space.
#[derive(Debug)]
pub struct DeleteScheduler {
    // Drop order matters: the thread stops pausing without the first field, and ends without the second.
    /// Bytes that have not been freed yet.
    waiting: Arc<AtomicU64>,
    files: mpsc::Sender<Unlinked>,
    _thread: Joined,
}

#[derive(Debug)]
struct Joined(Option<JoinHandle<()>>);

impl Drop for Joined {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}

/// An unlinked file that still takes `bytes`.
#[derive(Debug)]
struct Unlinked {
    file: File,
    dir: PathBuf,
    bytes: u64,
}

impl DeleteScheduler {
    /// Starts the thread. If that fails, files are deleted normally.
    #[allow(clippy::new_without_default)] // it starts a thread
    pub fn new() -> Self {
        let (waiting, (files, mut taken)) = (Arc::<AtomicU64>::default(), mpsc::channel(MAX_PENDING_FILES));
        let pending = Arc::downgrade(&waiting);
        let work = move || std::iter::from_fn(|| taken.blocking_recv()).for_each(|file| truncate_gradually(file, &pending));
        let thread = std::thread::Builder::new().name("file-deleter".into()).spawn(work);
        Self { waiting, files, _thread: Joined(thread.ok()) }
    }

    /// Deletes a file like [`fs::remove_file`]. It must have no more readers. A file with another hard link is not truncated.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let file = File::options().write(true).open(path);
        fs::remove_file(path)?;
        let unlinked = file.ok().and_then(|file| {
            let bytes = file.metadata().ok().filter(|found| found.nlink() == 0 && found.len() > TRUNCATE_STEP_BYTES)?.len();
            Some(Unlinked { file, dir: path.parent()?.to_owned(), bytes })
        });
        if let Some(unlinked @ Unlinked { bytes, .. }) = unlinked {
            self.waiting.fetch_add(bytes, Ordering::Relaxed);
            if self.files.try_send(unlinked).is_err() {
                self.waiting.fetch_sub(bytes, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

fn may_throttle(waiting: u64, free: u64) -> bool {
    waiting <= MAX_PENDING_BYTES && free >= MIN_FREE_BYTES
}

/// Truncates a file in steps, as long as throttling is allowed and nothing fails. Closing it frees the rest.
fn truncate_gradually(Unlinked { file, dir, mut bytes }: Unlinked, pending: &Weak<AtomicU64>) {
    let waiting = || pending.upgrade().map_or(u64::MAX, |waiting| waiting.load(Ordering::Relaxed));
    let free = || fstatvfs(&file).map_or(0, |disk| disk.blocks_available().saturating_mul(disk.fragment_size()));
    let given = |bytes| pending.upgrade().map(|waiting| waiting.fetch_sub(bytes, Ordering::Relaxed));
    // Sync the unlink first: a crash must not bring back the name of a truncated file, which would look like damage.
    let is_gone = || sync_dir(&dir).err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound);
    if may_throttle(waiting(), free()) && is_gone() {
        while bytes > 0 && may_throttle(waiting(), free()) {
            #[allow(clippy::disallowed_methods)] // a thread of its own
            std::thread::sleep(TRUNCATE_PAUSE);
            let step = bytes.min(TRUNCATE_STEP_BYTES);
            if file.set_len(bytes - step).is_err() {
                break;
            }
            bytes -= step;
            given(step);
        }
    }
    drop(file);
    given(bytes);
}

/// Waits until a file has been truncated by the scheduler. A plain unlink would leave an open file's length unchanged.
#[cfg(test)]
pub(crate) fn wait_until_truncated(file: &File) {
    tests::until_none(|| tests::length(file));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    /// A sparse file, and a handle to observe it.
    fn made(dir: &Path, name: &str, bytes: u64) -> (PathBuf, File) {
        let file = File::create(dir.join(name)).unwrap();
        file.set_len(bytes).unwrap();
        (dir.join(name), file)
    }

    pub fn until_none(bytes: impl Fn() -> u64) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while bytes() > 0 {
            assert!(Instant::now() < deadline, "{} bytes are left; is a gigabyte free?", bytes());
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }

    pub fn length(file: &File) -> u64 {
        file.metadata().unwrap().len()
    }

    fn emptied(deleter: &DeleteScheduler) {
        until_none(|| deleter.waiting.load(Ordering::Relaxed));
    }

    #[test]
    fn a_file_is_unlinked_at_once_and_truncated_in_steps() {
        let (dir, deleter, started) = (tempfile::tempdir().unwrap(), DeleteScheduler::new(), Instant::now());
        let (path, file) = made(dir.path(), "a", 3 * TRUNCATE_STEP_BYTES + 1);
        deleter.remove(&path).unwrap();
        assert_eq!(deleter.remove(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        wait_until_truncated(&file);
        emptied(&deleter);
        assert!(started.elapsed() >= TRUNCATE_PAUSE * 4, "{:?}", started.elapsed());
    }

    #[test]
    fn hard_links_and_symlink_targets_are_not_truncated() {
        let (dir, deleter) = (tempfile::tempdir().unwrap(), DeleteScheduler::new());
        let (path, file) = made(dir.path(), "a", 3 * TRUNCATE_STEP_BYTES);
        let [backup, pointer] = ["backup", "pointer"].map(|name| dir.path().join(name));
        fs::hard_link(&path, &backup).unwrap();
        std::os::unix::fs::symlink(&backup, &pointer).unwrap();
        for gone in [path, pointer] {
            deleter.remove(&gone).unwrap();
            emptied(&deleter);
            assert_eq!(length(&file), 3 * TRUNCATE_STEP_BYTES);
        }
    }

    #[test]
    fn throttling_stops_with_a_large_backlog_a_full_disk_or_a_shutdown() {
        assert!(may_throttle(MAX_PENDING_BYTES, MIN_FREE_BYTES) && !may_throttle(TRUNCATE_STEP_BYTES, MIN_FREE_BYTES - 1));
        let (dir, deleter) = (tempfile::tempdir().unwrap(), DeleteScheduler::new());
        let (path, much) = made(dir.path(), "a", MAX_PENDING_BYTES + 1);
        deleter.remove(&path).unwrap();
        emptied(&deleter);
        assert_eq!(length(&much), MAX_PENDING_BYTES + 1, "it was closed as it was");
        let (path, last) = made(dir.path(), "b", MAX_PENDING_BYTES);
        deleter.remove(&path).unwrap();
        drop(deleter);
        assert!(length(&last) > 0, "its steps were not waited for");
    }
}
