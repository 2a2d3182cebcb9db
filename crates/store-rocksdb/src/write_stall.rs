//! Waits out write stalls outside of RocksDB. A writer blocked inside it would deadlock with the recovery from a full disk: each waits for
//! the other.

use super::to_io_error;
use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};
use std::io;
use std::time::Duration;

/// How often a stalled writer checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Writes `batch`. RocksDB consumes a batch even when it rejects it, so `rebuild` must create the same batch again.
pub(super) fn write(db: &DB, mut batch: WriteBatch, rebuild: impl Fn() -> io::Result<WriteBatch>) -> io::Result<()> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options.set_no_slowdown(true);
    let try_write = |batch| match db.write_opt(batch, &options) {
        Err(error) if error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Write stall") => Ok(false),
        written => written.map(|()| true).map_err(to_io_error),
    };
    while !try_write(batch)? {
        // Probe with an empty write, because only a write reports that the awaited flush has failed.
        while !try_write(WriteBatch::default())? {
            #[allow(clippy::disallowed_methods)] // writers block on the disk anyway, and are not runtime threads
            std::thread::sleep(POLL_INTERVAL);
        }
        batch = rebuild()?;
    }
    Ok(())
}
