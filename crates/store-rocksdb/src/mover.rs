//! Moves large values on, when [`Blobs`] says so.

use super::blobs::Blobs;
use super::{BLOB_BYTES, TABLE_BYTES, failed, family, headroom, of_table};
use parking_lot::Mutex;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tricorn_mvcc::Table;

/// The share of the files of large values, oldest first, whose living values are moved on while keys are merged, so that the files can go.
const MOVED_ON: &str = "blob_garbage_collection_age_cutoff";

/// Decides which large values merges move, and makes merges for that.
pub(super) struct Mover {
    db: Arc<DB>,
    /// What [`MOVED_ON`] is. Held by who merges on purpose, for as long as that takes.
    share: Mutex<f64>,
    has_ceased: AtomicBool,
}

impl Mover {
    pub fn new(db: Arc<DB>) -> Self {
        Self { db, share: Mutex::new(0.0), has_ceased: AtomicBool::new(false) }
    }

    pub fn blobs(&self) -> Blobs {
        let of_values = |property| of_table(&self.db, Table::VALUE, property).unwrap_or(0);
        Blobs {
            files: of_values("rocksdb.num-blob-files"),
            bytes: of_values(BLOB_BYTES),
            dead: of_values("rocksdb.live-blob-file-garbage-size"),
        }
    }

    /// Has ordinary merges move what suits the files as they are now, unless others are under way. Returns whether [`Mover::catch_up`] is due.
    pub fn look(&self) -> io::Result<bool> {
        let Some(mut share) = self.share.try_lock() else { return Ok(false) };
        let blobs = self.blobs();
        self.move_on(&mut share, blobs.moved_on())?;
        Ok(blobs.are_mostly_dead())
    }

    /// Moves values on for as long as most are dead.
    pub fn catch_up(&self) -> io::Result<()> {
        self.move_while(&mut self.share.lock(), Blobs::are_mostly_dead)
    }

    /// Merges every table into one run, and moves the large values on until few dead ones are left among them. Returns whether no merge has failed.
    pub fn merge_all(&self) -> io::Result<bool> {
        let mut share = self.share.lock();
        // Only merging tells which large values are dead.
        self.move_on(&mut share, 0.0)?;
        let failures = || self.db.property_int_value("rocksdb.background-errors").ok().flatten();
        let before = failures();
        headroom::sparing(&self.db, || {
            for table in Table::ALL {
                self.db.compact_range_cf(family(&self.db, table)?, None::<&[u8]>, None::<&[u8]>);
            }
            self.move_while(&mut share, Blobs::are_worth_moving)
        })?;
        // RocksDB does not say that it has left off, or failed.
        self.goes_on().map(|()| failures() == before)
    }

    /// Fails once all merging has been ended.
    pub fn goes_on(&self) -> io::Result<()> {
        if self.has_ceased.load(Ordering::Relaxed) { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }

    /// Ends all merging for good, and returns when nobody waits for any.
    pub fn cease(&self) {
        self.has_ceased.store(true, Ordering::Relaxed);
        self.db.cancel_all_background_work(true);
        drop(self.share.lock());
    }

    /// Empties the oldest files in rounds, and each at most once.
    fn move_while(&self, share: &mut f64, is_wanted: fn(Blobs) -> bool) -> io::Result<()> {
        let at_first = self.blobs();
        let step = at_first.round(of_table(&self.db, Table::VALUE, TABLE_BYTES).unwrap_or(0));
        let mut all = CompactOptions::default();
        all.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for _ in (0..at_first.files.div_ceil(step)).take_while(|_| is_wanted(self.blobs())) {
            self.move_on(share, self.blobs().share_of(step))?;
            self.db.compact_range_cf_opt(family(&self.db, Table::VALUE)?, None::<&[u8]>, None::<&[u8]>, &all);
        }
        self.move_on(share, self.blobs().moved_on())
    }

    /// Sets [`MOVED_ON`]. RocksDB writes a file for that, so not if it is so already.
    fn move_on(&self, share: &mut f64, wanted: f64) -> io::Result<()> {
        if share.total_cmp(&wanted).is_ne() && !self.has_ceased.load(Ordering::Relaxed) {
            self.db.set_options_cf(family(&self.db, Table::VALUE)?, &[(MOVED_ON, &wanted.to_string())]).map_err(failed)?;
            *share = wanted;
        }
        Ok(())
    }
}
