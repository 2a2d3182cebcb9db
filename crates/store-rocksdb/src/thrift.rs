//! A store under a cache of its own, as the Kubernetes API is, need not keep the same rows in memory a second and third time. It begins with little,
//! and takes what it may once that pays: merging a large state wants large buffers, and readers want blocks.

use super::RocksOptions;
use rocksdb::Cache;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tricorn_mvcc::Table;

/// Bytes of blocks to begin with.
const FIRST_CACHE_BYTES: usize = 4 << 20;
/// What is seldom read by ranges need not lie in its record, where each write would read it back and copy it into history (decision 27).
const APART_BYTES: usize = 1 << 10;
/// A state of more bytes is large.
pub(super) const SMALL_BYTES: u64 = 64 << 20;
/// Who has read so many rows is likely to go on.
pub(super) const MANY_ROWS: u64 = 100_000;

impl RocksOptions {
    /// What is taken to begin with.
    pub(super) fn at_first(self) -> Self {
        let little = Self { cache_bytes: self.cache_bytes.min(FIRST_CACHE_BYTES), write_buffer_bytes: self.write_buffer_bytes / 2, ..self };
        if self.is_thrifty { little } else { self }
    }

    /// The write buffer of one table. Two take most of what is written, the living keys and what they were, unless values are large.
    pub(super) fn table_buffer_bytes(self, table: Table) -> usize {
        if table == Table::VALUE { self.write_buffer_bytes } else { self.write_buffer_bytes / 2 }
    }
}

/// Whether an engine still does with little.
pub(super) struct Thrift {
    most: RocksOptions,
    cache: Cache,
    lasts: AtomicBool,
    read: AtomicU64,
}

impl Thrift {
    pub fn new(most: RocksOptions, cache: Cache) -> Self {
        Self { most, cache, lasts: AtomicBool::new(most.is_thrifty), read: AtomicU64::new(0) }
    }

    pub fn lasts(&self) -> bool {
        self.lasts.load(Ordering::Relaxed)
    }

    /// It does not change as the state grows: members would do that at different moments, and their rows would differ.
    pub fn apart_from(&self) -> usize {
        if self.most.is_thrifty { APART_BYTES } else { tricorn_mvcc::APART_BYTES }
    }

    /// Hears that a reader has gone through so many rows.
    pub fn read(&self, rows: u64) {
        if self.lasts() && (MANY_ROWS.saturating_sub(rows)..MANY_ROWS).contains(&self.read.fetch_add(rows, Ordering::Relaxed)) {
            self.widen_cache();
        }
    }

    /// Ends for good if the state has become large, and then says what is to be taken.
    pub fn outgrown(&self, size: impl FnOnce() -> u64) -> Option<RocksOptions> {
        (self.lasts() && size() > SMALL_BYTES).then(|| {
            self.lasts.store(false, Ordering::Relaxed);
            self.widen_cache();
            RocksOptions { is_thrifty: false, ..self.most }
        })
    }

    fn widen_cache(&self) {
        self.cache.clone().set_capacity(self.most.cache_bytes);
    }
}
