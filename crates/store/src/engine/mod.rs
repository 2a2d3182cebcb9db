//! The disk as the store sees it: ordered tables, batches that are written whole, and a line between what is written and
//! what would survive a crash.

mod memory;
pub mod readback;
pub mod space;
pub mod trash;
pub mod wal;

pub use crate::host::nap;
pub use memory::MemoryDisk;
pub use wal::inspect_log;

use bytes::Bytes;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use tricorn_mvcc::{Change, Table, View};

/// Work in short steps, each of which blocks, and says how many bytes it has read.
pub type Steps = Box<dyn Iterator<Item = io::Result<u64>> + Send>;

/// Ordered tables that outlive the process. Where they are damaged, an error is of the kind [`io::ErrorKind::InvalidData`].
pub trait Engine: Send + Sync + 'static {
    /// Rows as they stand now; later writes do not show.
    fn view(&self) -> io::Result<Box<dyn View + '_>>;

    /// The same for a thread that must not wait for the disk: to read what is not in memory fails. Once a view has read it, it may be.
    fn glance(&self) -> io::Result<Box<dyn View + '_>> {
        self.view()
    }

    /// One row of a glance, as it stands now whatever that is for others: cheaper still.
    fn peek(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.glance()?.get(table, key)?)
    }

    /// Hands `each` the keys of a table from `start` on, in their order, until it fails. An engine that can leaves their values unread.
    fn keys(&self, table: Table, start: &[u8], each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let view = self.view()?;
        let mut cursor = view.scan(table, start, None)?;
        while let Some((key, _)) = cursor.row() {
            each(key)?;
            cursor.advance()?;
        }
        Ok(())
    }

    /// Writes all of `changes` or, if the process dies, none. With `sync` it survives a crash once this returns; without,
    /// once [`Engine::flush`] has.
    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()>;

    /// The same, without `sync`, for what no client has asked for or waits for.
    fn keep_house(&self, changes: Vec<Change>) -> io::Result<()> {
        self.write(changes, false)
    }

    /// Removes the rows from `start` up to but without `end`, as one write.
    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()>;

    /// Makes everything written so far survive a crash.
    fn flush(&self) -> io::Result<()>;

    /// Bytes on disk and in memory, about.
    fn size(&self) -> u64;

    /// Bytes that its disk lets it grow by, so that it can still merge and shrink afterwards; `u64::MAX` where that is not known.
    fn headroom(&self) -> u64 {
        u64::MAX
    }

    /// Gives space back that deleted rows still take. A state's checks what [`Engine::scrub`] does; a log's goes on in a new file.
    fn reclaim(&self) -> io::Result<()>;

    /// Checks what it has on the disk now. The steps do not keep it open.
    fn scrub(&self) -> Steps {
        Box::new(std::iter::empty())
    }

    /// Whether it keeps few rows in memory for now, and who stands on it should too.
    fn is_thrifty(&self) -> bool {
        false
    }

    /// Values of so many bytes and more are best kept apart from their records.
    fn apart_from(&self) -> usize {
        tricorn_mvcc::APART_BYTES
    }

    /// Gives up what goes on in the background, [`Engine::reclaim`] too. Nothing is written after it.
    fn cease(&self) {}
}

/// What an engine will be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Synced appends, read back at start.
    Log,
    /// Many reads; durable only by [`Engine::flush`].
    State,
}

/// The place where a store keeps its engines and a few small files.
pub trait Disk: Send + Sync + 'static {
    /// Opens the engine called `name`, made if it is not there.
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>>;

    /// Removes an engine that is not open any more, if it is there.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Names of the engines that are there.
    fn engines(&self) -> io::Result<Vec<String>>;

    /// A small file's content.
    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>>;

    /// Replaces a small file, whole and synced; with nothing, removes it.
    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()>;

    /// Sees to it that a small file is there, whatever it holds. That is to work on a full disk, too.
    fn touch(&self, file: &str) -> io::Result<()> {
        self.replace(file, b"\n")
    }

    /// Where it is, for people.
    fn location(&self) -> String;

    /// Its directory, if it is on a file system.
    fn dir(&self) -> Option<&Path> {
        None
    }
}

/// Makes an engine's directory, which nobody else may look into: what clients keep is in it, secrets too.
pub fn private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    if fs::metadata(path)?.mode() & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(0o700))
    {
        tracing::warn!(path = %path.display(), %error, "others can read what the store holds");
    }
    Ok(())
}

/// Makes what was made, renamed or removed in a directory survive a crash.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
