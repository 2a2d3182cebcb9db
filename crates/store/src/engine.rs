//! The storage interface of the store: ordered tables, atomic write batches, and explicit durability.

pub mod delete_scheduler;
mod memory;
pub mod readback;
pub mod space;

pub use crate::runtime::host::throttle_sleep;
pub use memory::MemoryDisk;

use bytes::Bytes;
use std::fs::{File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};
use tricorn_mvcc::{Change, Table, View};

/// Work in short blocking steps, each of which returns the number of bytes that it read.
pub type ScrubSteps = Box<dyn Iterator<Item = io::Result<u64>> + Send>;

/// Persistent ordered tables. Damage is reported as [`io::ErrorKind::InvalidData`].
pub trait Engine: Send + Sync + 'static {
    /// A consistent view of the current rows. Later writes are not visible.
    fn view(&self) -> io::Result<Box<dyn View + '_>>;

    /// A view for a thread that must not wait for the disk: reading an uncached row fails. A normal view may bring it into the cache.
    fn cached_view(&self) -> io::Result<Box<dyn View + '_>> {
        self.view()
    }

    /// One cached row, without the cost of a view, and so not consistent with other reads.
    fn peek(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.cached_view()?.get(table, key)?)
    }

    /// Calls `each` with the keys of a table from `start` on, in order, until it fails. An engine may skip reading the values.
    fn keys(&self, table: Table, start: &[u8], each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let view = self.view()?;
        let mut cursor = view.scan(table, start, None)?;
        while let Some((key, _)) = cursor.row() {
            each(key)?;
            cursor.advance()?;
        }
        Ok(())
    }

    /// Writes `changes` atomically. With `sync` they survive a crash once this returns; without, once [`Engine::flush`] has returned.
    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()>;

    /// An unsynced write for background work that no client waits for.
    fn write_background(&self, changes: Vec<Change>) -> io::Result<()> {
        self.write(changes, false)
    }

    /// Deletes the rows in `start..end`, as one write.
    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()>;

    /// Makes everything written so far survive a crash.
    fn flush(&self) -> io::Result<()>;

    /// The approximate size in bytes, on disk and in memory.
    fn size(&self) -> u64;

    /// Bytes by which its disk lets it grow while leaving space for compactions; `u64::MAX` if unknown.
    fn headroom(&self) -> u64 {
        u64::MAX
    }

    /// Frees the space of deleted rows. A state engine also verifies its files, like [`Engine::scrub`]; a log rotates to a new file.
    fn reclaim(&self) -> io::Result<()>;

    /// Verifies the files that are on disk now. The steps do not keep the engine open.
    fn scrub(&self) -> ScrubSteps {
        Box::new(std::iter::empty())
    }

    /// Whether it is in its low-memory profile, in which caches above it should be small too.
    fn is_low_memory(&self) -> bool {
        false
    }

    /// Values of at least this many bytes are best stored separately from their records.
    fn blob_threshold(&self) -> usize {
        tricorn_mvcc::BLOB_THRESHOLD_BYTES
    }

    /// Cancels background work, including [`Engine::reclaim`]. Nothing is written afterwards.
    fn stop_background_work(&self) {}
}

/// What an engine will be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The Raft log: synced appends, read back at startup.
    Log,
    /// The applied state: many reads, and durable only after [`Engine::flush`].
    State,
}

/// A data directory: named engines and a few small files.
pub trait Disk: Send + Sync + 'static {
    /// Opens the engine called `name`, creating it if necessary.
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>>;

    /// Deletes a closed engine, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// The names of the existing engines.
    fn engines(&self) -> io::Result<Vec<String>>;

    /// A small file's content.
    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>>;

    /// Atomically replaces a small file and syncs it. Empty content deletes the file.
    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()>;

    /// Creates a marker file with any content. This should also work on a full disk.
    fn touch(&self, file: &str) -> io::Result<()> {
        self.replace(file, b"\n")
    }

    /// Its location, for messages.
    fn location(&self) -> String;

    /// Its directory, if it is on a file system.
    fn dir(&self) -> Option<&Path> {
        None
    }
}

/// Creates a directory that only its owner can access, because client data includes secrets.
pub fn private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    if fs::metadata(path)?.mode() & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(0o700))
    {
        tracing::warn!(
            path = %path.display(),
            %error,
            "failed to restrict the directory's permissions; other users can read the store's data"
        );
    }
    Ok(())
}

/// Fsyncs a directory, so that creations, renames and deletions in it survive a crash.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
