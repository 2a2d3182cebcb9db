//! Manual compactions and garbage collection of blob files, following the policy in [`BlobStats`].

use super::blob_stats::BlobStats;
use super::{BLOB_BYTES_PROPERTY, SST_BYTES_PROPERTY, cf_property, disk_space, family, to_io_error};
use parking_lot::Mutex;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tricorn_mvcc::Table;

/// The option for the fraction of blob files, oldest first, whose live values a compaction relocates so that the files can be deleted.
const AGE_CUTOFF_OPTION: &str = "blob_garbage_collection_age_cutoff";

/// Sets the blob GC age cutoff and runs manual compactions.
pub(super) struct BlobGc {
    db: Arc<DB>,
    /// The current value of [`AGE_CUTOFF_OPTION`]. The lock is held for the whole of a manual compaction.
    cutoff: Mutex<f64>,
    is_stopped: AtomicBool,
}

impl BlobGc {
    pub fn new(db: Arc<DB>) -> Self {
        Self { db, cutoff: Mutex::new(0.0), is_stopped: AtomicBool::new(false) }
    }

    pub fn blobs(&self) -> BlobStats {
        let of_values = |property| cf_property(&self.db, Table::VALUE, property).unwrap_or(0);
        BlobStats {
            files: of_values("rocksdb.num-blob-files"),
            bytes: of_values(BLOB_BYTES_PROPERTY),
            garbage_bytes: of_values("rocksdb.live-blob-file-garbage-size"),
        }
    }

    /// Updates the cutoff for automatic compactions, unless a manual one is running. Returns whether [`BlobGc::catch_up`] is needed.
    pub fn update_cutoff(&self) -> io::Result<bool> {
        let Some(mut cutoff) = self.cutoff.try_lock() else { return Ok(false) };
        let blobs = self.blobs();
        self.set_cutoff(&mut cutoff, blobs.auto_cutoff())?;
        Ok(blobs.is_mostly_garbage())
    }

    /// Collects garbage for as long as it makes up most of the blob files.
    pub fn catch_up(&self) -> io::Result<()> {
        self.collect_while(&mut self.cutoff.lock(), BlobStats::is_mostly_garbage)
    }

    /// Fully compacts every column family, then collects blob garbage until little is left. Returns whether all compactions succeeded.
    pub fn compact_all(&self) -> io::Result<bool> {
        let mut cutoff = self.cutoff.lock();
        // Relocate nothing in the first pass: only a compaction reveals which blobs are garbage.
        self.set_cutoff(&mut cutoff, 0.0)?;
        let failures = || self.db.property_int_value("rocksdb.background-errors").ok().flatten();
        let before = failures();
        disk_space::with_space_guard(&self.db, || {
            for table in Table::ALL {
                self.db.compact_range_cf(family(&self.db, table)?, None::<&[u8]>, None::<&[u8]>);
            }
            self.collect_while(&mut cutoff, BlobStats::is_worth_defragmenting)
        })?;
        // A manual compaction reports neither cancellation nor failure.
        self.check_running().map(|()| failures() == before)
    }

    /// Fails once [`BlobGc::stop`] has been called.
    pub fn check_running(&self) -> io::Result<()> {
        if self.is_stopped.load(Ordering::Relaxed) { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }

    /// Cancels all background work permanently, and waits for any manual compaction to return.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.db.cancel_all_background_work(true);
        drop(self.cutoff.lock());
    }

    /// Rewrites the oldest blob files in rounds, each file at most once.
    fn collect_while(&self, cutoff: &mut f64, is_wanted: fn(BlobStats) -> bool) -> io::Result<()> {
        let initial = self.blobs();
        let step = initial.files_per_round(cf_property(&self.db, Table::VALUE, SST_BYTES_PROPERTY).unwrap_or(0));
        let mut all = CompactOptions::default();
        all.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for _ in (0..initial.files.div_ceil(step)).take_while(|_| is_wanted(self.blobs())) {
            self.set_cutoff(cutoff, self.blobs().cutoff_for(step))?;
            self.db.compact_range_cf_opt(family(&self.db, Table::VALUE)?, None::<&[u8]>, None::<&[u8]>, &all);
        }
        self.set_cutoff(cutoff, self.blobs().auto_cutoff())
    }

    /// Sets [`AGE_CUTOFF_OPTION`] if it differs, since every change writes an OPTIONS file.
    fn set_cutoff(&self, cutoff: &mut f64, wanted: f64) -> io::Result<()> {
        if cutoff.total_cmp(&wanted).is_ne() && !self.is_stopped.load(Ordering::Relaxed) {
            self.db.set_options_cf(family(&self.db, Table::VALUE)?, &[(AGE_CUTOFF_OPTION, &wanted.to_string())]).map_err(to_io_error)?;
            *cutoff = wanted;
        }
        Ok(())
    }
}
