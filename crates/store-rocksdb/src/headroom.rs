//! How much of the disk must stay free. A member whose disk is full cannot even drop its history: that takes writing first.

use super::disk::listed;
use super::{BLOB_BYTES, TABLE_BYTES, of_table};
use rocksdb::{AsRawPtr, DB};
use std::io;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tricorn_mvcc::Table;
use tricorn_store::engine::space::Space;

/// Between two looks beside a defragmentation.
const LOOK: Duration = Duration::from_millis(20);

/// What is free beyond the reserve, and the largest merge that comes by itself: all of a table of history is written anew before any of it goes.
pub(super) fn of(db: &DB) -> u64 {
    let Some(spare) = Space::of(db.path()).map(Space::spare) else { return u64::MAX };
    let largest = [Table::OLD, Table::LOG].into_iter().filter_map(|table| of_table(db, table, TABLE_BYTES)).max().unwrap_or(0);
    // That very merge may be under way.
    let passing = if (1..=largest).contains(&spare) { passing(db) } else { 0 };
    spare.saturating_sub(largest.saturating_sub(passing))
}

/// Bytes of files that merges are writing, or have made needless.
fn passing(db: &DB) -> u64 {
    let files = listed(db.path()).unwrap_or_default();
    let all: u64 = files.iter().filter_map(|file| file.metadata().ok()).map(|about| about.len()).sum();
    let live = [TABLE_BYTES, BLOB_BYTES].into_iter().flat_map(|kind| Table::ALL.map(|table| of_table(db, table, kind)));
    all.saturating_sub(live.flatten().sum())
}

/// Runs `merges` that are asked for, and calls them off when they leave less than a quarter of the reserve, and than half of what was free. How much they will write is not known before.
pub(super) fn sparing(db: &DB, merges: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let (done, mut is_done) = oneshot::channel::<()>();
    let floor = Space::of(db.path()).map_or(0, |space| (space.reserve() / 4).min(space.free / 2));
    let watch = move || {
        while is_done.try_recv() == Err(TryRecvError::Empty) {
            if Space::of(db.path()).is_some_and(|space| space.free < floor) {
                // SAFETY: the database is open for as long as it is borrowed, and may be told this from any thread.
                unsafe { librocksdb_sys::rocksdb_disable_manual_compaction(db.as_raw_ptr()) };
                return true;
            }
            tricorn_store::engine::nap(LOOK);
        }
        false
    };
    std::thread::scope(|scope| {
        let watching = std::thread::Builder::new().spawn_scoped(scope, watch)?;
        let merged = merges();
        drop(done);
        if !watching.join().unwrap_or(false) {
            return merged;
        }
        // SAFETY: as above. RocksDB counts these calls, and this one is the other's match.
        unsafe { librocksdb_sys::rocksdb_enable_manual_compaction(db.as_raw_ptr()) };
        Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on device to write the tables anew: compact more, or make room"))
    })
}
