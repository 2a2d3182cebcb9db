//! The store's data directory: the state in RocksDB, behind the store's [`Engine`] and `Disk` traits.
//!
//! It is a crate of its own so that only the binary and the store's tests compile C++. It must not know Raft or what the keys mean.

mod blobs;
mod brake;
mod disk;
mod effort;
mod files;
mod gaps;
mod headroom;
mod hooks;
mod litter;
mod mover;
mod pace;
mod scrub;
mod stall;
#[cfg(test)]
mod tests;
mod thrift;
mod view;

pub use disk::{RocksDisk, RocksOptions};

use brake::Brake;
use bytes::Bytes;
use disk::merged_together;
use gaps::Gaps;
use hooks::Hooks;
use litter::Litter;
use mover::Mover;
use parking_lot::Mutex;
use rocksdb::{ColumnFamily, DB, ErrorKind, FlushOptions, WriteBatch};
use scrub::{Scrub, Sealed};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use thrift::Thrift;
use tricorn_mvcc::{Change, Error, Result, Table, View};
use tricorn_store::engine::{Engine, Steps};
use view::{Reach, RocksView};

/// So often it is looked whether what merges move and the buffers still suit, as long as anything is written.
const LOOK: Duration = Duration::from_secs(1);

/// What a row takes in a batch beside its bytes, at most.
const ROW_BYTES: usize = 16;

/// Bytes of a table's files that are in use: those of its rows, and those of its large values.
const TABLE_BYTES: &str = "rocksdb.live-sst-files-size";
const BLOB_BYTES: &str = "rocksdb.live-blob-file-size";
/// What a table takes. Not files that stay only for somebody who is reading: a backup would use the quota up.
const SIZES: [&str; 3] = [TABLE_BYTES, BLOB_BYTES, "rocksdb.cur-size-all-mem-tables"];

fn failed(error: rocksdb::Error) -> io::Error {
    io::Error::new(if error.kind() == ErrorKind::Corruption { io::ErrorKind::InvalidData } else { io::ErrorKind::Other }, error)
}

/// Whether a file that was to be read is not there, or the disk has nothing to give for it. RocksDB tells that in words only.
fn is_lost(error: &str) -> bool {
    let says = |any: &[&str]| any.iter().any(|words| error.contains(words));
    // A disk that takes nothing may still have all.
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
    says(&["No such file", "Input/output error"]) && !says(&writes)
}

fn family(db: &DB, table: Table) -> Result<&ColumnFamily> {
    db.cf_handle(table.name()).ok_or_else(|| Error::State(format!("no table {}", table.name())))
}

/// A number that RocksDB keeps of a table.
fn of_table(db: &DB, table: Table, property: &str) -> Option<u64> {
    // Some it only tells as text.
    db.property_value_cf(family(db, table).ok()?, property).ok()??.parse().ok()
}

struct RocksEngine {
    db: Arc<DB>,
    brake: Brake,
    hooks: Arc<Hooks>,
    thrift: Thrift,
    /// Of the tables whose deleted rows lie among the living ones that clients ask for.
    gaps: [(Table, Mutex<Gaps>); 3],
    /// Held from when those hear of a write until it is done.
    writing: Mutex<()>,
    /// See [`Litter`]: both are of [`Table::CURRENT`].
    read: AtomicU64,
    written: AtomicU64,
    /// The last merge that readers have asked for: when it began, and the thread that waits for it.
    tidying: Mutex<Option<(Instant, JoinHandle<()>)>>,
    mover: Arc<Mover>,
    /// See [`LOOK`].
    looked: Mutex<Option<Instant>>,
    /// The last thread that was to catch up with dead values.
    moving: Mutex<Option<JoinHandle<()>>>,
}

/// The most files of any table that wait to be merged, and the most that should not have had to.
#[derive(Default)]
struct Backlog {
    files: u64,
    overdue: u64,
}

impl RocksEngine {
    fn new(db: DB, disk: &RocksDisk) -> Self {
        let db = Arc::new(db);
        Self {
            mover: Arc::new(Mover::new(db.clone())),
            db,
            brake: Brake::default(),
            hooks: disk.hooks.clone(),
            thrift: Thrift::new(disk.options, disk.cache.clone()),
            gaps: [Table::CURRENT, Table::OLD, Table::LEASE_KEY].map(|table| (table, Mutex::default())),
            writing: Mutex::default(),
            read: AtomicU64::new(0),
            // Nobody knows what the last run has left.
            written: AtomicU64::new(u64::from(u32::MAX)),
            tidying: Mutex::new(None),
            looked: Mutex::new(None),
            moving: Mutex::new(None),
        }
    }

    fn family(&self, table: Table) -> Result<&ColumnFamily> {
        family(&self.db, table)
    }

    fn batch(&self, changes: &[Change]) -> io::Result<WriteBatch> {
        // A large batch that grows step by step is copied as often.
        let bytes = |change: &Change| change.bytes() + ROW_BYTES;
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
        Ok(batch)
    }

    /// Writes a batch, which has no puts but those among `changes`. For `again`, see [`stall::write`].
    fn commit(&self, batch: WriteBatch, changes: &[Change], again: impl Fn() -> io::Result<WriteBatch>) -> io::Result<()> {
        let bytes = batch.size_in_bytes() as u64;
        let pause = self.brake.after(bytes, || {
            let backlog = self.backlog();
            self.hooks.pace.lock().overdue = backlog.overdue;
            backlog.files
        });
        #[allow(clippy::disallowed_methods)] // who writes here waits for the disk anyway, and is no thread of the runtime's
        std::thread::sleep(pause);
        if let Err(error) = self.look() {
            tracing::warn!(%error, "the state's options stay as they were, though others would suit it better");
        }
        let _turn = self.writing.lock();
        let now = self.db.latest_sequence_number();
        for (table, gaps) in &self.gaps {
            gaps.lock().put(now, changes.iter().filter(|change| change.table == *table && change.value.is_some()).map(|put| &put.key));
        }
        stall::write(&self.db, batch, again)
    }

    /// See [`LOOK`].
    fn look(&self) -> io::Result<()> {
        let Some(mut looked) = self.looked.try_lock().filter(|looked| looked.is_none_or(|at| at.elapsed() >= LOOK)) else { return Ok(()) };
        *looked = Some(Instant::now());
        let mut moving = self.moving.lock();
        if self.mover.look()? && moving.as_ref().is_none_or(JoinHandle::is_finished) {
            let mover = self.mover.clone();
            let catch_up = move || mover.catch_up().unwrap_or_else(|error| tracing::warn!(%error, "dead values go on taking room"));
            *moving = Some(std::thread::Builder::new().name("moving".into()).spawn(catch_up)?);
        }
        self.grow()
    }

    /// Takes larger buffers, if the state has just outgrown its small ones.
    fn grow(&self) -> io::Result<()> {
        let Some(most) = self.thrift.outgrown(|| self.size()) else { return Ok(()) };
        // RocksDB writes a file for each, and the others have short rows.
        let set = [Table::CURRENT, Table::OLD, Table::VALUE].map(|table| {
            let bytes = most.table_buffer_bytes(table).to_string();
            self.db.set_options_cf(self.family(table)?, &[("write_buffer_size", &bytes)]).map_err(failed)
        });
        // Each counts though its file could not be written, and there is no second time.
        set.into_iter().collect()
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
            if let Ok(family) = family(&db, Table::CURRENT) {
                db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
            }
        };
        match std::thread::Builder::new().name("tidying".into()).spawn(merge) {
            Ok(thread) => *last = Some((Instant::now(), thread)),
            Err(error) => tracing::warn!(%error, "ranges go on passing keys that are overwritten or deleted"),
        }
    }

    /// Reads those of some files that are still in use, at the pace of merges.
    fn verify(&self, mut files: Sealed) -> io::Result<()> {
        let in_use = scrub::sealed(&self.db);
        files.retain(|name, _| in_use.contains_key(name));
        for bytes in Scrub::of(&self.db, files) {
            self.mover.goes_on()?;
            // Not while the pace is held.
            let rest = self.hooks.pace.lock().rest(Instant::now(), bytes?);
            tricorn_store::engine::nap(rest);
        }
        Ok(())
    }

    fn of_table(&self, table: Table, property: &str) -> Option<u64> {
        of_table(&self.db, table, property)
    }
}

impl Drop for RocksEngine {
    /// The directory is free when this returns.
    fn drop(&mut self) {
        let tidying = self.tidying.get_mut().take().map(|(_, thread)| thread);
        for thread in [tidying, self.moving.get_mut().take()].into_iter().flatten() {
            self.mover.cease();
            drop(thread.join());
        }
    }
}

impl Engine for RocksEngine {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(RocksView::of(self, Reach::Disk)))
    }

    fn glance(&self) -> io::Result<Box<dyn View + '_>> {
        Ok(Box::new(RocksView::of(self, Reach::Memory)))
    }

    fn peek(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        let family = self.family(table)?;
        self.thrift.read(1);
        Ok(files::without_waiting(|| self.db.get_cf(family, key)).map_err(failed)?.map(Bytes::from))
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        let batch = self.batch(&changes)?;
        self.hooks.pace.lock().written(Instant::now(), batch.size_in_bytes() as u64);
        self.commit(batch, &changes, || self.batch(&changes))?;
        if sync { self.flush() } else { Ok(()) }
    }

    /// The pace tells it from a write: a compaction would pass for many clients, and have tables made in a hurry beside the few that there are.
    fn keep_house(&self, changes: Vec<Change>) -> io::Result<()> {
        let batch = self.batch(&changes)?;
        self.hooks.pace.lock().kept_house(Instant::now(), batch.size_in_bytes() as u64);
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
        self.db.flush_cfs_opt(&families, &options).map_err(failed)
    }

    fn size(&self) -> u64 {
        SIZES.into_iter().flat_map(|kind| Table::ALL.map(|table| self.of_table(table, kind))).flatten().sum()
    }

    fn headroom(&self) -> u64 {
        headroom::of(&self.db)
    }

    fn reclaim(&self) -> io::Result<()> {
        self.hooks.pace.lock().defragmenting = Some(Instant::now());
        // RocksDB does not say that a merge has met damage, and does not read what needs none.
        let before = scrub::sealed(&self.db);
        let merged = self.mover.merge_all().and_then(|is_whole| self.verify(before).map(|()| is_whole));
        self.hooks.pace.lock().defragmenting = None;
        if merged? { Ok(()) } else { Err(io::Error::other("a merge has failed: the member's log says why")) }
    }

    fn scrub(&self) -> Steps {
        Box::new(Scrub::of(&self.db, scrub::sealed(&self.db)))
    }

    fn is_thrifty(&self) -> bool {
        self.thrift.lasts()
    }

    fn apart_from(&self) -> usize {
        self.thrift.apart_from()
    }

    fn cease(&self) {
        self.mover.cease();
    }
}
