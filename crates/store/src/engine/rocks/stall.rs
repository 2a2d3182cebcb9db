//! A writer that RocksDB has stopped waits here, and not within it. There it would wait for the recovery from a full disk, and that for the writer.

use super::failed;
use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};
use std::io;
use std::time::Duration;

/// Between two looks whether writes may go on.
const LOOK: Duration = Duration::from_millis(1);

/// Whether writes are stopped, until a buffer is on the disk or files are merged.
pub(super) fn is_stopped(db: &DB) -> bool {
    says(db, "rocksdb.is-write-stopped")
}

fn says(db: &DB, property: &str) -> bool {
    db.property_int_value(property).is_ok_and(|value| value > Some(0))
}

/// Writes `batch`. RocksDB keeps one that it refuses: `again` makes the same once more.
pub(super) fn write(db: &DB, mut batch: WriteBatch, again: impl Fn() -> io::Result<WriteBatch>) -> io::Result<()> {
    let is_taken = |batch, may_wait: bool| {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(!may_wait);
        match db.write_opt(batch, &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Write stall") => Ok(false),
            written => written.map(|()| true).map_err(failed),
        }
    };
    let mut may_wait = false;
    while !is_taken(batch, may_wait)? {
        // Only a write tells that the flush which is waited for has failed.
        while is_stopped(db) && !is_taken(WriteBatch::default(), false)? {
            #[allow(clippy::disallowed_methods)] // who writes here waits for the disk anyway, and is no thread of the runtime's
            std::thread::sleep(LOOK);
        }
        // Its own brake, behind ours, lets nobody through who does not wait.
        (batch, may_wait) = (again()?, says(db, "rocksdb.actual-delayed-write-rate"));
    }
    Ok(())
}
