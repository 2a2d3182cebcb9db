//! The store's data directory: the state in RocksDB, behind the store's [`Engine`] and `Disk` traits. Each MVCC table is a column family.
//!
//! This is a separate crate so that only the binary and the store's tests compile C++. It must not know about Raft or what the keys mean.

mod blob_gc;
mod blob_stats;
mod disk;
mod disk_space;
mod file_system;
mod hooks;
mod low_memory;
mod rate_limiter;
mod scrub;
#[cfg(test)]
mod tests;
mod tombstone_cache;
mod view;
mod write_slowdown;
mod write_stall;

pub use disk::{RocksDisk, RocksOptions};

use blob_gc::BlobGc;
use bytes::Bytes;
use disk::level0_trigger;
use hooks::Hooks;
use low_memory::LowMemoryProfile;
use parking_lot::Mutex;
use rocksdb::{ColumnFamily, DB, ErrorKind, FlushOptions, WriteBatch};
use scrub::{FileChecksums, Scrub};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tombstone_cache::TombstoneCache;
use tricorn_mvcc::{Change, Error, Result, Table, View};
use tricorn_store::engine::{Engine, ScrubSteps};
use view::{ReadSource, RocksView};
use write_slowdown::WriteSlowdown;

/// How often the blob GC cutoff and the memtable sizes are re-evaluated. Writes trigger the check.
const TUNE_INTERVAL: Duration = Duration::from_secs(1);

/// Upper bound on the per-row overhead in a write batch.
const BATCH_ROW_OVERHEAD_BYTES: usize = 16;

/// Properties for the size of a column family's live SST files and blob files.
const SST_BYTES_PROPERTY: &str = "rocksdb.live-sst-files-size";
const BLOB_BYTES_PROPERTY: &str = "rocksdb.live-blob-file-size";
/// Properties that add up to a column family's size. Obsolete files pinned by readers are excluded, or a backup could exhaust the quota.
const SIZE_PROPERTIES: [&str; 3] = [SST_BYTES_PROPERTY, BLOB_BYTES_PROPERTY, "rocksdb.cur-size-all-mem-tables"];

fn to_io_error(error: rocksdb::Error) -> io::Error {
    io::Error::new(if error.kind() == ErrorKind::Corruption { io::ErrorKind::InvalidData } else { io::ErrorKind::Other }, error)
}

/// Whether an error means that a file is missing or unreadable. RocksDB reports this only in the message text.
fn is_data_loss(error: &str) -> bool {
    let mentions = |any: &[&str]| any.iter().any(|words| error.contains(words));
    // A disk that rejects writes may still have all its data.
    let writes = [
        "While fsync",
        "While fdatasync",
        "While sync_file_range",
        "appending",
        "While renaming",
        "for lock",
        "While mkdir",
        "Failed to create",
        "Unable to persist",
    ];
    mentions(&["No such file", "Input/output error"]) && !mentions(&writes)
}

fn family(db: &DB, table: Table) -> Result<&ColumnFamily> {
    db.cf_handle(table.name()).ok_or_else(|| Error::State(format!("column family {} is missing", table.name())))
}

/// Reads a numeric property of a column family.
fn cf_property(db: &DB, table: Table, property: &str) -> Option<u64> {
    // Some numeric properties are only available as strings.
    db.property_value_cf(family(db, table).ok()?, property).ok()??.parse().ok()
}

struct RocksEngine {
    db: Arc<DB>,
    slowdown: WriteSlowdown,
    hooks: Arc<Hooks>,
    low_memory: LowMemoryProfile,
    /// For the column families in which tombstones lie between the live rows that clients scan.
    tombstones: [(Table, Mutex<TombstoneCache>); 3],
    /// Held from the update of the tombstone caches until the write is done.
    write_lock: Mutex<()>,
    blob_gc: Arc<BlobGc>,
    /// See [`TUNE_INTERVAL`].
    last_tuned: Mutex<Option<Instant>>,
    /// The most recent thread started to collect blob garbage.
    gc_thread: Mutex<Option<JoinHandle<()>>>,
}

/// The compaction backlog, as the maximum over all column families.
#[derive(Default)]
struct Backlog {
    /// Level-0 files.
    files: u64,
    /// Level-0 files beyond the compaction trigger.
    overdue_files: u64,
}

impl RocksEngine {
    fn new(db: DB, disk: &RocksDisk) -> Self {
        let db = Arc::new(db);
        Self {
            blob_gc: Arc::new(BlobGc::new(db.clone())),
            db,
            slowdown: WriteSlowdown::default(),
            hooks: disk.hooks.clone(),
            low_memory: LowMemoryProfile::new(disk.options, disk.cache.clone()),
            tombstones: [Table::CURRENT, Table::OLD, Table::LEASE_KEY].map(|table| (table, Mutex::default())),
            write_lock: Mutex::default(),
            last_tuned: Mutex::new(None),
            gc_thread: Mutex::new(None),
        }
    }

    fn family(&self, table: Table) -> Result<&ColumnFamily> {
        family(&self.db, table)
    }

    fn batch(&self, changes: &[Change]) -> io::Result<WriteBatch> {
        // Reserve the full size, because growing a large batch copies it repeatedly.
        let bytes = |change: &Change| change.bytes() + BATCH_ROW_OVERHEAD_BYTES;
        let mut batch = WriteBatch::with_capacity_bytes(changes.iter().map(bytes).sum());
        for changes in changes.chunk_by(|one, next| one.table == next.table) {
            let Some(Change { table, .. }) = changes.first() else { continue };
            let family = self.family(*table)?;
            for change in changes {
                match &change.value {
                    Some(value) => batch.put_cf(family, &change.key, value),
                    None => batch.delete_cf(family, &change.key),
                }
            }
        }
        Ok(batch)
    }

    /// Writes a batch whose puts must all be in `changes`. For `rebuild`, see [`write_stall::write`].
    fn commit(&self, batch: WriteBatch, changes: &[Change], rebuild: impl Fn() -> io::Result<WriteBatch>) -> io::Result<()> {
        let bytes = batch.size_in_bytes() as u64;
        let pause = self.slowdown.delay_for(bytes, || {
            let backlog = self.backlog();
            self.hooks.rate_limiter.lock().overdue_files = backlog.overdue_files;
            backlog.files
        });
        #[allow(clippy::disallowed_methods)] // writers block on the disk anyway, and are not runtime threads
        std::thread::sleep(pause);
        if let Err(error) = self.tune() {
            tracing::warn!(%error, "failed to update the RocksDB options");
        }
        let _guard = self.write_lock.lock();
        let now = self.db.latest_sequence_number();
        for (table, tombstones) in &self.tombstones {
            tombstones
                .lock()
                .record_puts(now, changes.iter().filter(|change| change.table == *table && change.value.is_some()).map(|put| &put.key));
        }
        write_stall::write(&self.db, batch, rebuild)
    }

    /// Adjusts blob garbage collection and memory use, at most once per [`TUNE_INTERVAL`].
    fn tune(&self) -> io::Result<()> {
        let Some(mut last_tuned) =
            self.last_tuned.try_lock().filter(|last_tuned| last_tuned.is_none_or(|at| at.elapsed() >= TUNE_INTERVAL))
        else {
            return Ok(());
        };
        *last_tuned = Some(Instant::now());
        let mut gc_thread = self.gc_thread.lock();
        if self.blob_gc.update_cutoff()? && gc_thread.as_ref().is_none_or(JoinHandle::is_finished) {
            let blob_gc = self.blob_gc.clone();
            let catch_up = move || blob_gc.catch_up().unwrap_or_else(|error| tracing::warn!(%error, "blob garbage collection failed"));
            *gc_thread = Some(std::thread::Builder::new().name("blob-gc".into()).spawn(catch_up)?);
        }
        self.grow_memtables()
    }

    /// Enlarges the memtables if the state has just outgrown the low-memory profile.
    fn grow_memtables(&self) -> io::Result<()> {
        let Some(max) = self.low_memory.end_if_outgrown(|| self.size()) else { return Ok(()) };
        // Each change writes an OPTIONS file, so skip the column families with short rows.
        let set = [Table::CURRENT, Table::OLD, Table::VALUE].map(|table| {
            let bytes = max.memtable_bytes(table).to_string();
            self.db.set_options_cf(self.family(table)?, &[("write_buffer_size", &bytes)]).map_err(to_io_error)
        });
        // Try all before reporting an error: a change takes effect even if its OPTIONS file cannot be written, and this runs only once.
        set.into_iter().collect()
    }

    fn backlog(&self) -> Backlog {
        Table::ALL.into_iter().fold(Backlog::default(), |max, table| {
            let files = self.cf_property(table, "rocksdb.num-files-at-level0").unwrap_or(0);
            let overdue_files = files.saturating_sub(level0_trigger(table).unsigned_abs().into());
            Backlog { files: max.files.max(files), overdue_files: max.overdue_files.max(overdue_files) }
        })
    }

    /// Verifies the checksums of those `files` that are still live, at the rate limit of compactions.
    fn verify(&self, mut files: FileChecksums) -> io::Result<()> {
        let live = scrub::live_checksums(&self.db);
        files.retain(|name, _| live.contains_key(name));
        for bytes in Scrub::of(&self.db, files) {
            self.blob_gc.check_running()?;
            // A separate statement, so that the lock is released before sleeping.
            let delay = self.hooks.rate_limiter.lock().reserve(Instant::now(), bytes?);
            tricorn_store::engine::throttle_sleep(delay);
        }
        Ok(())
    }

    fn cf_property(&self, table: Table, property: &str) -> Option<u64> {
        cf_property(&self.db, table, property)
    }
}

impl Drop for RocksEngine {
    /// Joins the blob GC thread, so that the directory can be opened again at once.
    fn drop(&mut self) {
        if let Some(thread) = self.gc_thread.get_mut().take() {
            self.blob_gc.stop();
            drop(thread.join());
        }
    }
}

impl Engine for RocksEngine {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(RocksView::of(self, ReadSource::Disk)))
    }

    fn cached_view(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(RocksView::of(self, ReadSource::Memory)))
    }

    fn peek(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        let family = self.family(table)?;
        self.low_memory.record_reads(1);
        Ok(file_system::nonblocking(|| self.db.get_cf(family, key)).map_err(to_io_error)?.map(Bytes::from))
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        let batch = self.batch(&changes)?;
        self.hooks.rate_limiter.lock().record_client_write(Instant::now(), batch.size_in_bytes() as u64);
        self.commit(batch, &changes, || self.batch(&changes))?;
        if sync { self.flush() } else { Ok(()) }
    }

    /// Background writes do not switch the rate limiter on, because no client's latency depends on them.
    fn write_background(&self, changes: Vec<Change>) -> io::Result<()> {
        let batch = self.batch(&changes)?;
        self.hooks.rate_limiter.lock().record_background_write(Instant::now(), batch.size_in_bytes() as u64);
        self.commit(batch, &changes, || self.batch(&changes))
    }

    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()> {
        let family = self.family(table)?;
        let batch = || {
            let mut batch = WriteBatch::default();
            batch.delete_range_cf(family, start, end);
            batch
        };
        self.commit(batch(), &[], || Ok(batch()))
    }

    fn flush(&self) -> io::Result<()> {
        let families = Table::ALL.iter().map(|table| self.family(*table)).collect::<Result<Vec<_>>>()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cfs_opt(&families, &options).map_err(to_io_error)
    }

    fn size(&self) -> u64 {
        SIZE_PROPERTIES.into_iter().flat_map(|kind| Table::ALL.map(|table| self.cf_property(table, kind))).flatten().sum()
    }

    fn headroom(&self) -> u64 {
        disk_space::headroom(&self.db)
    }

    fn reclaim(&self) -> io::Result<()> {
        self.hooks.rate_limiter.lock().defragmenting = Some(Instant::now());
        // A manual compaction neither reports corruption nor reads files that need no compaction, so verify the surviving files afterwards.
        let before = scrub::live_checksums(&self.db);
        let compacted = self.blob_gc.compact_all().and_then(|succeeded| self.verify(before).map(|()| succeeded));
        self.hooks.rate_limiter.lock().defragmenting = None;
        if compacted? { Ok(()) } else { Err(io::Error::other("a RocksDB compaction failed: see the member's log for the cause")) }
    }

    fn scrub(&self) -> ScrubSteps {
        Box::new(Scrub::of(&self.db, scrub::live_checksums(&self.db)))
    }

    fn is_low_memory(&self) -> bool {
        self.low_memory.is_active()
    }

    fn blob_threshold(&self) -> usize {
        self.low_memory.blob_threshold()
    }

    fn stop_background_work(&self) {
        self.blob_gc.stop();
    }
}
