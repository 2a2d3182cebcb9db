//! Keeps disk space free for compactions. A member with a full disk cannot even drop its history, because that requires writing first.

use super::disk::list_dir;
use super::{BLOB_BYTES_PROPERTY, SST_BYTES_PROPERTY, cf_property};
use rocksdb::{AsRawPtr, DB};
use std::io;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tricorn_mvcc::Table;
use tricorn_store::engine::space::DiskSpace;

/// How often free space is checked during a defragmentation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Free space minus the reserve and the largest automatic compaction, which rewrites a whole history column family before deleting any of
/// it.
pub(super) fn headroom(db: &DB) -> u64 {
    let Some(spare) = DiskSpace::of(db.path()).map(DiskSpace::available) else { return u64::MAX };
    let largest = [Table::OLD, Table::LOG].into_iter().filter_map(|table| cf_property(db, table, SST_BYTES_PROPERTY)).max().unwrap_or(0);
    // That compaction may already be running.
    let transient_bytes = if (1..=largest).contains(&spare) { transient_bytes(db) } else { 0 };
    spare.saturating_sub(largest.saturating_sub(transient_bytes))
}

/// Bytes of files that running compactions are writing or have made obsolete.
fn transient_bytes(db: &DB) -> u64 {
    let files = list_dir(db.path()).unwrap_or_default();
    let all: u64 = files.iter().filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum();
    let live = [SST_BYTES_PROPERTY, BLOB_BYTES_PROPERTY].into_iter().flat_map(|kind| Table::ALL.map(|table| cf_property(db, table, kind)));
    all.saturating_sub(live.flatten().sum())
}

/// Runs manual `compactions`, whose output size is unknown in advance. Cancels them if free space falls below both a quarter of the reserve
/// and half of what was free at the start.
pub(super) fn with_space_guard(db: &DB, compactions: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let (done, mut is_done) = oneshot::channel::<()>();
    let min_free_bytes = DiskSpace::of(db.path()).map_or(0, |space| (space.reserve() / 4).min(space.free / 2));
    let watch = move || {
        while is_done.try_recv() == Err(TryRecvError::Empty) {
            if DiskSpace::of(db.path()).is_some_and(|space| space.free < min_free_bytes) {
                // SAFETY: the database is open while it is borrowed, and this call is thread-safe.
                unsafe { librocksdb_sys::rocksdb_disable_manual_compaction(db.as_raw_ptr()) };
                return true;
            }
            tricorn_store::engine::throttle_sleep(POLL_INTERVAL);
        }
        false
    };
    std::thread::scope(|scope| {
        let watching = std::thread::Builder::new().spawn_scoped(scope, watch)?;
        let result = compactions();
        drop(done);
        if !watching.join().unwrap_or(false) {
            return result;
        }
        // SAFETY: as above. RocksDB counts these calls, and this one matches the disabling call.
        unsafe { librocksdb_sys::rocksdb_enable_manual_compaction(db.as_raw_ptr()) };
        Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "no space left on device to rewrite the SST files: compact more history, or free disk space",
        ))
    })
}
