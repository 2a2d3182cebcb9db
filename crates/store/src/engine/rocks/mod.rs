//! RocksDB behind the engine trait.

mod blobs;
mod brake;
mod disk;
mod effort;
mod hooks;
mod litter;
mod pace;
#[cfg(test)]
mod tests;
mod thrift;
mod view;

pub use disk::{RocksDisk, RocksOptions};

use super::Engine;
use blobs::Blobs;
use brake::Brake;
use bytes::Bytes;
use disk::merged_together;
use hooks::Hooks;
use litter::Litter;
use parking_lot::Mutex;
use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, FlushOptions, WriteBatch, WriteOptions};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use thrift::Thrift;
use tricorn_mvcc::{Change, Error, Result, Table, View};
use view::RocksView;

/// The share of the files of large values, oldest first, whose living values are moved on while keys are merged, so that the files can go.
const MOVED_ON: &str = "blob_garbage_collection_age_cutoff";
/// So often it is looked whether that share and the buffers still suit, as long as anything is written.
const MOVING_LOOK: Duration = Duration::from_secs(1);

/// What a row takes in a batch beside its bytes, at most.
const ROW_BYTES: usize = 16;

/// What a table takes. Not files that stay only for somebody who is reading: a backup would use the quota up.
const SIZES: [&str; 3] = ["rocksdb.live-sst-files-size", "rocksdb.live-blob-file-size", "rocksdb.cur-size-all-mem-tables"];

fn failed(error: rocksdb::Error) -> io::Error {
    io::Error::other(error)
}

struct RocksEngine {
    db: Arc<DB>,
    brake: Brake,
    hooks: Arc<Hooks>,
    thrift: Thrift,
    /// See [`Litter`]: both are of [`Table::CURRENT`].
    read: AtomicU64,
    written: AtomicU64,
    /// The last merge that readers have asked for: when it began, and the thread that waits for it.
    tidying: Mutex<Option<(Instant, JoinHandle<()>)>>,
    /// Held by a defragmentation for as long as it takes.
    moving: Mutex<Moving>,
    has_ceased: AtomicBool,
}

/// What [`MOVED_ON`] is, and when that was last found to be right.
struct Moving {
    share: f64,
    looked: Option<Instant>,
}

/// The most files of any table that wait to be merged, and the most that should not have had to.
#[derive(Default)]
struct Backlog {
    files: u64,
    overdue: u64,
}

impl RocksEngine {
    fn new(db: DB, disk: &RocksDisk) -> Self {
        Self {
            db: Arc::new(db),
            brake: Brake::default(),
            hooks: disk.hooks.clone(),
            thrift: Thrift::new(disk.options, disk.cache.clone()),
            read: AtomicU64::new(0),
            // Nobody knows what the last run has left.
            written: AtomicU64::new(u64::from(u32::MAX)),
            tidying: Mutex::new(None),
            moving: Mutex::new(Moving { share: 0.0, looked: None }),
            has_ceased: AtomicBool::new(false),
        }
    }

    fn family(&self, table: Table) -> Result<&ColumnFamily> {
        self.db.cf_handle(table.name()).ok_or_else(|| Error::State(format!("no table {}", table.name())))
    }

    fn commit(&self, batch: WriteBatch) -> io::Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let bytes = batch.size_in_bytes() as u64;
        self.hooks.pace.lock().written(Instant::now(), bytes);
        let pause = self.brake.after(bytes, || {
            let backlog = self.backlog();
            self.hooks.pace.lock().overdue = backlog.overdue;
            backlog.files
        });
        #[allow(clippy::disallowed_methods)] // who writes here waits for the disk anyway, and is no thread of the runtime's
        std::thread::sleep(pause);
        if let Some(mut moving) = self.moving.try_lock()
            && moving.looked.is_none_or(|looked| looked.elapsed() >= MOVING_LOOK)
            && let Err(error) = self.move_on(&mut moving, self.blobs().moved_on()).and(self.grow())
        {
            tracing::warn!(%error, "the state's options stay as they were, though others would suit it better");
        }
        self.db.write_opt(batch, &options).map_err(failed)
    }

    /// Takes larger buffers, if the state has just outgrown its small ones.
    fn grow(&self) -> io::Result<()> {
        let Some(most) = self.thrift.outgrown(|| self.size()) else { return Ok(()) };
        // RocksDB writes a file for each, and the others have short rows.
        [Table::CURRENT, Table::OLD, Table::VALUE].into_iter().try_for_each(|table| {
            let bytes = most.table_buffer_bytes(table).to_string();
            self.db.set_options_cf(self.family(table)?, &[("write_buffer_size", &bytes)]).map_err(failed)
        })
    }

    fn backlog(&self) -> Backlog {
        Table::ALL.into_iter().fold(Backlog::default(), |most, table| {
            let files = self.of_table(table, "rocksdb.num-files-at-level0").unwrap_or(0);
            let overdue = files.saturating_sub(merged_together(table).unsigned_abs().into());
            Backlog { files: most.files.max(files), overdue: most.overdue.max(overdue) }
        })
    }

    /// Hears that a reader has gone through so many rows, and begins a merge if that is worth it. Does not wait for it.
    fn tidy_after(&self, rows: u64) {
        let read = self.read.fetch_add(rows, Ordering::Relaxed) + rows;
        if read % litter::STEP >= rows {
            return;
        }
        let Some(mut last) = self.tidying.try_lock().filter(|last| last.as_ref().is_none_or(|(_, thread)| thread.is_finished())) else {
            return;
        };
        let of_current = |property| self.of_table(Table::CURRENT, property).unwrap_or(0);
        let litter = Litter {
            read,
            written: self.written.load(Ordering::Relaxed),
            since: last.as_ref().map(|(begun, _)| begun.elapsed()),
            rows: of_current("rocksdb.estimate-num-keys"),
            bytes: SIZES.into_iter().map(of_current).sum(),
            waiting: self.backlog().files,
        };
        if !litter.is_worth_merging() {
            return;
        }
        self.read.store(0, Ordering::Relaxed);
        self.written.store(0, Ordering::Relaxed);
        let db = self.db.clone();
        let merge = move || {
            if let Some(family) = db.cf_handle(Table::CURRENT.name()) {
                db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
            }
        };
        match std::thread::Builder::new().name("tidying".into()).spawn(merge) {
            Ok(thread) => *last = Some((Instant::now(), thread)),
            Err(error) => tracing::warn!(%error, "ranges go on passing keys that are overwritten or deleted"),
        }
    }

    /// Merges every table into one run, and moves the large values on until few dead ones are left among them.
    fn merge_all(&self, moving: &mut Moving) -> io::Result<()> {
        // Only merging tells which large values are dead.
        self.move_on(moving, 0.0)?;
        for table in Table::ALL {
            self.db.compact_range_cf(self.family(table)?, None::<&[u8]>, None::<&[u8]>);
        }
        let at_first = self.blobs();
        let step = at_first.round(self.of_table(Table::VALUE, "rocksdb.live-sst-files-size").unwrap_or(0));
        let mut all = CompactOptions::default();
        all.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for _ in (0..at_first.files.div_ceil(step)).take_while(|_| self.blobs().are_worth_moving()) {
            self.move_on(moving, self.blobs().share_of(step))?;
            self.db.compact_range_cf_opt(self.family(Table::VALUE)?, None::<&[u8]>, None::<&[u8]>, &all);
        }
        // RocksDB does not say that it has left off.
        if self.has_ceased.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        self.move_on(moving, self.blobs().moved_on())
    }

    fn blobs(&self) -> Blobs {
        let of_values = |property| self.of_table(Table::VALUE, property).unwrap_or(0);
        Blobs {
            files: of_values("rocksdb.num-blob-files"),
            bytes: of_values("rocksdb.live-blob-file-size"),
            dead: of_values("rocksdb.live-blob-file-garbage-size"),
        }
    }

    /// Sets [`MOVED_ON`]. RocksDB writes a file for that, so not if it is so already.
    fn move_on(&self, moving: &mut Moving, share: f64) -> io::Result<()> {
        moving.looked = Some(Instant::now());
        if moving.share.total_cmp(&share).is_ne() && !self.has_ceased.load(Ordering::Relaxed) {
            self.db.set_options_cf(self.family(Table::VALUE)?, &[(MOVED_ON, &share.to_string())]).map_err(failed)?;
            moving.share = share;
        }
        Ok(())
    }

    /// A number that RocksDB keeps of a table.
    fn of_table(&self, table: Table, property: &str) -> Option<u64> {
        // Some it only tells as text.
        self.db.property_value_cf(self.family(table).ok()?, property).ok()??.parse().ok()
    }
}

impl Drop for RocksEngine {
    /// The directory is free when this returns.
    fn drop(&mut self) {
        if let Some((_, thread)) = self.tidying.get_mut().take() {
            self.db.cancel_all_background_work(true);
            drop(thread.join());
        }
    }
}

impl Engine for RocksEngine {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(RocksView::of(self)))
    }

    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        let family = self.family(table)?;
        self.thrift.read(1);
        Ok(self.db.get_cf(family, key).map_err(failed)?.map(Bytes::from))
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        // A large batch that grows step by step is copied as often.
        let bytes = |change: &Change| change.key.len() + change.value.as_ref().map_or(0, Bytes::len) + ROW_BYTES;
        let mut batch = WriteBatch::with_capacity_bytes(changes.iter().map(bytes).sum());
        for changes in changes.chunk_by(|one, next| one.table == next.table) {
            let Some(Change { table, .. }) = changes.first() else { continue };
            let family = self.family(*table)?;
            if *table == Table::CURRENT {
                self.written.fetch_add(changes.len() as u64, Ordering::Relaxed);
            }
            for change in changes {
                match &change.value {
                    Some(value) => batch.put_cf(family, &change.key, value),
                    None => batch.delete_cf(family, &change.key),
                }
            }
        }
        self.commit(batch)?;
        if sync { self.flush() } else { Ok(()) }
    }

    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()> {
        let family = self.family(table)?;
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(family, start, end);
        self.commit(batch)
    }

    fn flush(&self) -> io::Result<()> {
        let families = Table::ALL.iter().map(|table| self.family(*table)).collect::<Result<Vec<_>>>()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cfs_opt(&families, &options).map_err(failed)
    }

    fn size(&self) -> u64 {
        SIZES.into_iter().flat_map(|kind| Table::ALL.map(|table| self.of_table(table, kind))).flatten().sum()
    }

    fn reclaim(&self) -> io::Result<()> {
        let mut moving = self.moving.lock();
        self.hooks.pace.lock().defragmenting = Some(Instant::now());
        let merged = self.merge_all(&mut moving);
        self.hooks.pace.lock().defragmenting = None;
        merged
    }

    fn is_thrifty(&self) -> bool {
        self.thrift.lasts()
    }

    fn cease(&self) {
        self.has_ceased.store(true, Ordering::Relaxed);
        self.db.cancel_all_background_work(true);
        // Until a defragmentation has left.
        drop(self.moving.lock());
    }
}
