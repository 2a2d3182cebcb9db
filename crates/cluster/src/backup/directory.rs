//! Writes a backup into a directory without filling its disk.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statvfs::fstatvfs;

const MIB: u64 = 1 << 20;
/// What the store's log and its reserve need, with a margin for growth.
const STORE_RESERVE_BYTES: u64 = 1024 * MIB;
/// What stays free on a disk that does not hold the store.
const OTHER_RESERVE_BYTES: u64 = 64 * MIB;
/// The file is synced in steps, because one large sync would delay those of the store's log.
const SYNC_STEP_BYTES: u64 = 4 * MIB;
const PARTIAL_PREFIX: &str = ".tricorn-partial-";
/// A partial file that has not changed for this long was left by a crash. A newer one may be another server's, in a shared directory.
const ABANDONED_AFTER: Duration = Duration::from_hours(1);

/// The bytes that must stay free in `dir`. On the store's disk that includes twice its state, for compactions and repairs.
pub(super) fn reserve_bytes(dir: &Path, data_dir: &Path, state_bytes: u64) -> u64 {
    let device = |path: &Path| path.ancestors().find_map(|path| path.metadata().ok()).map(|metadata| metadata.dev());
    if device(dir) == device(data_dir) { state_bytes.saturating_mul(2).saturating_add(STORE_RESERVE_BYTES) } else { OTHER_RESERVE_BYTES }
}

/// Creates `dir/name` with `write`, and gives it that name only once `verify` has read it back from the disk. Returns its size.
pub(super) fn save(
    dir: &Path,
    name: &str,
    reserve_bytes: u64,
    write: impl FnOnce(&mut dyn Write) -> Result<()>,
    verify: impl FnOnce(Box<dyn Read + Send>) -> Result<()>,
) -> Result<u64> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).context("create the directory")?;
    remove_abandoned(dir);
    let partial = tempfile::Builder::new().prefix(PARTIAL_PREFIX).tempfile_in(dir).context("create a file")?;
    let mut output = GuardedFile { file: partial.as_file(), reserve_bytes, unsynced_bytes: 0 };
    write(&mut output)?;
    output.flush().context("sync the file")?;
    verify(Box::new(partial.reopen()?)).context("read the backup back")?;
    let file = partial.persist(dir.join(name)).map_err(|error| error.error).context("rename the file")?;
    File::open(dir).and_then(|dir| dir.sync_all()).context("sync the directory")?;
    Ok(file.metadata()?.len())
}

fn remove_abandoned(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if entry.file_name().to_string_lossy().starts_with(PARTIAL_PREFIX)
            && age().is_some_and(|age| age > ABANDONED_AFTER)
            && let Err(error) = std::fs::remove_file(entry.path())
        {
            tracing::warn!(%error, path = %entry.path().display(), "failed to delete an unfinished backup");
        }
    }
}

/// Refuses a write that would leave less than the reserve.
struct GuardedFile<'a> {
    file: &'a File,
    reserve_bytes: u64,
    unsynced_bytes: u64,
}

impl Write for GuardedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let disk = fstatvfs(self.file)?;
        let free = disk.blocks_available().saturating_mul(disk.fragment_size());
        if free < self.reserve_bytes.saturating_add(bytes.len() as u64) {
            let message = format!(
                "the disk is nearly full: {} MiB are free, and a backup must leave {} MiB; free some space, or set --backup-dir",
                free / MIB,
                self.reserve_bytes / MIB
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        let written = self.file.write(bytes)?;
        self.unsynced_bytes += written as u64;
        if self.unsynced_bytes >= SYNC_STEP_BYTES {
            self.flush()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        self.file.sync_data()?;
        // Without the cached pages, the verification reads the disk. Not every file system takes the advice.
        let _ = posix_fadvise(self.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    #[test]
    fn only_a_verified_backup_that_fits_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let attempt = |reserve_bytes, expected: &str| {
            let verify = |source| -> Result<()> {
                ensure!(io::read_to_string(source)? == expected, "it differs");
                Ok(())
            };
            let saved = save(dir.path(), "a", reserve_bytes, |output| Ok(output.write_all(b"data")?), verify);
            (saved.map_err(|error| format!("{error:#}")), std::fs::read_dir(&dir).unwrap().count())
        };
        assert!(matches!(attempt(u64::MAX, "data"), (Err(error), 0) if error.contains("nearly full")));
        assert!(matches!(attempt(0, "other"), (Err(error), 0) if error.contains("it differs")));
        assert_eq!(attempt(0, "data"), (Ok(4), 1));
        assert_eq!(reserve_bytes(&dir.path().join("missing"), dir.path(), MIB), 1026 * MIB);
    }
}
