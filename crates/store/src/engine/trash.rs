//! Files go at once, and their room comes back bit by bit.
//!
//! To remove a file of the log's size takes milliseconds, and where the file system tells the disk of it (`discard`) every sync waits as long.
//! Files go by the dozen, and on all members at the same time. But a file that is open keeps its room without a name: so it is held here, and cut
//! shorter in small steps. When the process ends the system takes what is left, and the next start has nothing to clear up.

use super::sync_dir;
use nix::sys::statvfs::fstatvfs;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;

/// Bytes that are given back at once, and the rest before them.
const STEP: u64 = 256 << 10;
const REST: Duration = Duration::from_millis(8);
/// There is no rest while more bytes wait, or fewer are free on the disk.
const MOST_BYTES: u64 = 256 << 20;
const TIGHT_BYTES: u64 = 1 << 30;
/// Files that wait, each of which is open. Who has one more gives its room back himself.
const MOST_FILES: usize = 128;

/// Where the large files of one disk go. All their room is back when it has been dropped.
#[derive(Debug)]
pub struct Trash {
    // Dropped in this order: the thread hurries without the first, and ends without the second.
    /// Bytes that have not been given back yet.
    waiting: Arc<AtomicU64>,
    files: mpsc::Sender<Nameless>,
    _thread: Joined,
}

#[derive(Debug)]
struct Joined(Option<JoinHandle<()>>);

impl Drop for Joined {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}

/// A file that has been removed from a directory, and still takes so many bytes.
#[derive(Debug)]
struct Nameless {
    file: File,
    dir: PathBuf,
    bytes: u64,
}

impl Trash {
    /// An empty one. If there is no thread to be had for it, it takes nothing, and files go as they would without it.
    #[allow(clippy::new_without_default)] // it starts a thread
    pub fn new() -> Self {
        let (waiting, (files, mut taken)) = (Arc::<AtomicU64>::default(), mpsc::channel(MOST_FILES));
        let of_all = Arc::downgrade(&waiting);
        let work = move || std::iter::from_fn(|| taken.blocking_recv()).for_each(|file| give_back(file, &of_all));
        let thread = std::thread::Builder::new().name("trash".into()).spawn(work);
        Self { waiting, files, _thread: Joined(thread.ok()) }
    }

    /// Removes a file, as [`fs::remove_file`] does. Nobody may go on reading it; what has another name stays whole.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let file = File::options().write(true).open(path);
        fs::remove_file(path)?;
        let nameless = file.ok().and_then(|file| {
            let bytes = file.metadata().ok().filter(|found| found.nlink() == 0 && found.len() > STEP)?.len();
            Some(Nameless { file, dir: path.parent()?.to_owned(), bytes })
        });
        if let Some(nameless @ Nameless { bytes, .. }) = nameless {
            self.waiting.fetch_add(bytes, Ordering::Relaxed);
            if self.files.try_send(nameless).is_err() {
                self.waiting.fetch_sub(bytes, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

fn may_rest(waiting: u64, free: u64) -> bool {
    waiting <= MOST_BYTES && free >= TIGHT_BYTES
}

/// Cuts a file shorter for as long as there is time for that, and nothing fails. What is left goes when it is closed.
fn give_back(Nameless { file, dir, mut bytes }: Nameless, of_all: &Weak<AtomicU64>) {
    let waiting = || of_all.upgrade().map_or(u64::MAX, |waiting| waiting.load(Ordering::Relaxed));
    let free = || fstatvfs(&file).map_or(0, |disk| disk.blocks_available().saturating_mul(disk.fragment_size()));
    let given = |bytes| of_all.upgrade().map(|waiting| waiting.fetch_sub(bytes, Ordering::Relaxed));
    // A crash must not bring the name back with half of the file: that would be taken for damage.
    let is_gone = || sync_dir(&dir).err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound);
    if may_rest(waiting(), free()) && is_gone() {
        while bytes > 0 && may_rest(waiting(), free()) {
            #[allow(clippy::disallowed_methods)] // a thread of its own
            std::thread::sleep(REST);
            let step = bytes.min(STEP);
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

/// Waits until a file has been through a trash: one that is only removed stays as it is for who has it open.
#[cfg(test)]
pub(super) fn cut_to_nothing(file: &File) {
    tests::until_none(|| tests::length(file));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    /// A file that takes no room, and one who looks at it.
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

    fn emptied(trash: &Trash) {
        until_none(|| trash.waiting.load(Ordering::Relaxed));
    }

    #[test]
    fn a_name_goes_at_once_and_its_room_in_steps() {
        let (dir, trash, begun) = (tempfile::tempdir().unwrap(), Trash::new(), Instant::now());
        let (path, file) = made(dir.path(), "a", 3 * STEP + 1);
        trash.remove(&path).unwrap();
        assert_eq!(trash.remove(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        cut_to_nothing(&file);
        emptied(&trash);
        assert!(begun.elapsed() >= REST * 4, "{:?}", begun.elapsed());
    }

    #[test]
    fn what_has_another_name_or_is_only_pointed_to_stays_whole() {
        let (dir, trash) = (tempfile::tempdir().unwrap(), Trash::new());
        let (path, file) = made(dir.path(), "a", 3 * STEP);
        let [backup, pointer] = ["backup", "pointer"].map(|name| dir.path().join(name));
        fs::hard_link(&path, &backup).unwrap();
        std::os::unix::fs::symlink(&backup, &pointer).unwrap();
        for gone in [path, pointer] {
            trash.remove(&gone).unwrap();
            emptied(&trash);
            assert_eq!(length(&file), 3 * STEP);
        }
    }

    #[test]
    fn nothing_is_held_for_long_when_it_is_much_or_the_disk_is_nearly_full_or_closed() {
        assert!(may_rest(MOST_BYTES, TIGHT_BYTES) && !may_rest(STEP, TIGHT_BYTES - 1));
        let (dir, trash) = (tempfile::tempdir().unwrap(), Trash::new());
        let (path, much) = made(dir.path(), "a", MOST_BYTES + 1);
        trash.remove(&path).unwrap();
        emptied(&trash);
        assert_eq!(length(&much), MOST_BYTES + 1, "it was closed as it was");
        let (path, last) = made(dir.path(), "b", MOST_BYTES);
        trash.remove(&path).unwrap();
        drop(trash);
        assert!(length(&last) > 0, "its steps were not waited for");
    }
}
