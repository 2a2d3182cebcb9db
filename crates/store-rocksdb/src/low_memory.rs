//! The low-memory profile, for a store behind a cache such as the API server's, which need not hold the same rows in memory again.
//!
//! The engine starts with a small block cache and small memtables. The cache grows to its configured size under heavy reads. Both grow once
//! the state is large, because compacting a large state needs large memtables.

use super::RocksOptions;
use rocksdb::Cache;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tricorn_mvcc::Table;

/// Initial block cache size.
const INITIAL_CACHE_BYTES: usize = 4 << 20;
/// Ranges are rare here, so even mid-sized values go to blob files. Inline, each write would read the old value and copy it into history.
const LOW_MEMORY_BLOB_THRESHOLD_BYTES: usize = 1 << 10;
/// The profile ends when the state exceeds this size.
pub(super) const MAX_SMALL_STATE_BYTES: u64 = 64 << 20;
/// The block cache grows after this many rows have been read, since more reads are likely.
pub(super) const GROW_CACHE_ROWS: u64 = 100_000;

impl RocksOptions {
    /// The sizes to start with.
    pub(super) fn initial(self) -> Self {
        let small =
            Self { cache_bytes: self.cache_bytes.min(INITIAL_CACHE_BYTES), write_buffer_bytes: self.write_buffer_bytes / 2, ..self };
        if self.low_memory { small } else { self }
    }

    /// Memtable size of one column family. Unless values are large, writes are split mostly between current keys and history.
    pub(super) fn memtable_bytes(self, table: Table) -> usize {
        if table == Table::VALUE { self.write_buffer_bytes } else { self.write_buffer_bytes / 2 }
    }
}

/// Tracks whether an engine still runs with the small sizes.
pub(super) struct LowMemoryProfile {
    configured: RocksOptions,
    cache: Cache,
    is_active: AtomicBool,
    rows_read: AtomicU64,
}

impl LowMemoryProfile {
    pub fn new(configured: RocksOptions, cache: Cache) -> Self {
        Self { configured, cache, is_active: AtomicBool::new(configured.low_memory), rows_read: AtomicU64::new(0) }
    }

    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// The threshold stays fixed as the state grows: members would change it at different times, and their rows would differ.
    pub fn blob_threshold(&self) -> usize {
        if self.configured.low_memory { LOW_MEMORY_BLOB_THRESHOLD_BYTES } else { tricorn_mvcc::BLOB_THRESHOLD_BYTES }
    }

    /// Records that a reader has read `rows` rows.
    pub fn record_reads(&self, rows: u64) {
        if self.is_active()
            && (GROW_CACHE_ROWS.saturating_sub(rows)..GROW_CACHE_ROWS).contains(&self.rows_read.fetch_add(rows, Ordering::Relaxed))
        {
            self.grow_cache();
        }
    }

    /// Ends the profile for good if the state has become large, and then returns the sizes to switch to.
    pub fn end_if_outgrown(&self, size: impl FnOnce() -> u64) -> Option<RocksOptions> {
        (self.is_active() && size() > MAX_SMALL_STATE_BYTES).then(|| {
            self.is_active.store(false, Ordering::Relaxed);
            self.grow_cache();
            RocksOptions { low_memory: false, ..self.configured }
        })
    }

    fn grow_cache(&self) {
        self.cache.clone().set_capacity(self.configured.cache_bytes);
    }
}
