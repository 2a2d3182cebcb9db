//! A writer that RocksDB has stopped waits here, and not within it. There it would wait for the recovery from a full disk, and that for the writer.

use super::failed;
use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};
use std::io;
use std::time::Duration;

/// Between two looks whether writes may go on.
const LOOK: Duration = Duration::from_millis(1);

/// Writes `batch`. RocksDB keeps one that it refuses: `again` makes the same once more.
pub(super) fn write(db: &DB, mut batch: WriteBatch, again: impl Fn() -> io::Result<WriteBatch>) -> io::Result<()> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options.set_no_slowdown(true);
    let is_taken = |batch| match db.write_opt(batch, &options) {
        Err(error) if error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Write stall") => Ok(false),
        written => written.map(|()| true).map_err(failed),
    };
    while !is_taken(batch)? {
        // Only a write tells that the flush which is waited for has failed.
        while !is_taken(WriteBatch::default())? {
            #[allow(clippy::disallowed_methods)] // who writes here waits for the disk anyway, and is no thread of the runtime's
            std::thread::sleep(LOOK);
        }
        batch = again()?;
    }
    Ok(())
}
