//! The data directory, which holds RocksDB databases and the write-ahead log, and the RocksDB options.

use super::hooks::Hooks;
use super::rate_limiter::BURST_BYTES;
use super::write_slowdown::STOP_LEVEL0_FILES;
use super::{RocksEngine, file_system, is_data_loss, scrub, to_io_error};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompactionStyle, DBCompressionType, Env, ErrorKind, InfoLogger, LogLevel,
    Options, UniversalCompactOptions,
};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tricorn_mvcc::Table;
use tricorn_store::engine::{Disk, Engine, Purpose, private_dir, sync_dir};
use tricorn_store::wal::Wal;

/// How much memory RocksDB may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RocksOptions {
    /// Block cache size, shared by all engines of one disk.
    pub cache_bytes: usize,
    /// Total memtable size that triggers a flush. Each disk adds a random jitter of up to an eighth.
    pub write_buffer_bytes: usize,
    /// For a store behind a watch cache: uses less memory while the state is small and rarely read, and favours writes over range reads.
    pub low_memory: bool,
}

impl Default for RocksOptions {
    fn default() -> Self {
        // Memtables small enough that the CPU caches hold most of what a write touches.
        Self { cache_bytes: 256 << 20, write_buffer_bytes: 16 << 20, low_memory: false }
    }
}

/// Sorted runs of history that trigger a compaction. [`universal_compaction_options`] decides which runs it picks.
pub(super) const HISTORY_SORTED_RUNS: i32 = 16;

/// Period of full compactions of history, which free the space of deleted rows when too little is written to trigger one. Compacting after
/// every large deletion instead would rewrite the remaining rows over and over while deletions continue.
const PERIODIC_COMPACTION_SECONDS: u64 = 24 * 60 * 60;

/// An SST file with this many consecutive tombstones is compacted at once. Until then, scans cross the tombstones and the rows they hide.
const MASS_DELETION_TOMBSTONES: usize = 8192;

/// An SST file that deletes this many large values is compacted at once, because only a compaction reveals which blob files are garbage.
pub(super) const MASS_DELETION_BLOBS: usize = 4096;

/// SST file size for the keys of large values. One file refers to 100 MB of values or more, and is rewritten whenever some of them move.
const BLOB_KEYS_FILE_BYTES: u64 = 512 << 10;

/// Evicts the blocks of obsolete SST files from the block cache. Left to age out, they would fill the whole cache of any member that takes
/// writes, however small its state. The high value makes RocksDB search for all of them.
const EVICT_OBSOLETE_BLOCKS: &str = "uncache_aggressiveness=10000";

/// Compaction readahead, small because an fsync of the log waits for all I/O queued on the disk.
const READAHEAD_BYTES: usize = 256 << 10;

/// Target file size. When the delete scheduler has no time to truncate a file gradually, deleting it delays fsyncs in proportion to its
/// size.
pub(super) const TARGET_FILE_BYTES: u64 = 8 << 20;
/// Memtable allocation step. It is small so that memtables of nearly equal size fill up at different times.
const ARENA_BLOCK_BYTES: usize = 256 << 10;

/// Nice value of the compaction thread. Requests take priority, but compaction still gets a quarter of a contended core. With RocksDB's own
/// low priority it gets a seventieth, and writes stall for as long as the machine is busy.
pub(super) const COMPACTION_NICE: i32 = 5;

/// A file that every engine's directory contains.
const LOCK_FILE: &str = "LOCK";

/// A data directory with the state's databases and the write-ahead log.
pub struct RocksDisk {
    pub(super) root: PathBuf,
    pub(super) options: RocksOptions,
    pub(super) cache: Cache,
    pub(super) hooks: Arc<Hooks>,
    /// See [`PERIODIC_COMPACTION_SECONDS`].
    pub(super) periodic_compaction_seconds: u64,
}

/// Lists a directory. A missing directory counts as empty.
pub(super) fn list_dir(path: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| entry.map(|entry| entry.path())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Lists an engine's files in deletion order. The lock file comes last, so that a half-deleted engine is still found after a crash.
pub(super) fn deletion_order(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = list_dir(path)?;
    paths.sort_by_key(|path| path.ends_with(LOCK_FILE));
    Ok(paths)
}

/// Treats "already deleted" as success.
fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Classifies a failure to open a database. Corruption can also show as a missing file, or as an unknown format or option.
fn open_error_kind(error: &rocksdb::Error) -> io::ErrorKind {
    // RocksDB uses these words for any failure to open CURRENT, even when the process is out of file descriptors.
    let is_environmental =
        ["incompatible with filesystem", "Direct I/O is not supported"].iter().any(|words| error.as_ref().contains(words));
    match error.kind() {
        _ if is_environmental && !is_data_loss(error.as_ref()) => io::ErrorKind::Other,
        ErrorKind::Corruption | ErrorKind::InvalidArgument | ErrorKind::NotSupported | ErrorKind::NotFound => io::ErrorKind::InvalidData,
        _ if is_data_loss(error.as_ref()) => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    }
}

/// Starts the process-wide compaction thread unless it is running. It inherits the priority of the thread that starts it.
fn start_compaction_thread() -> io::Result<()> {
    let start = || {
        // SAFETY: `nice` touches no memory. On Linux it affects only the calling thread, which exits right after.
        unsafe { libc::nice(COMPACTION_NICE) };
        Env::new().map(|mut env| env.set_background_threads(1)).map_err(to_io_error)
    };
    std::thread::Builder::new().spawn(start)?.join().map_err(|_| io::Error::other("failed to start the RocksDB compaction thread"))?
}

/// Forwards RocksDB's log to ours, with the target `rocksdb`. RocksDB writes its own LOG file while holding the database mutex, so a hung
/// disk would block even snapshots and size queries. Levels are lowered by one: its warnings are about write stalls and cancelled
/// compactions, and real failures are returned to callers.
fn logger() -> InfoLogger {
    let least = if tracing::enabled!(target: "rocksdb", tracing::Level::DEBUG) { LogLevel::Info } else { LogLevel::Warn };
    InfoLogger::new_callback_logger(least, |level, line| match level {
        LogLevel::Error | LogLevel::Fatal => tracing::warn!(target: "rocksdb", "{}", line.trim_end()),
        LogLevel::Warn => tracing::info!(target: "rocksdb", "{}", line.trim_end()),
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => tracing::debug!(target: "rocksdb", "{}", line.trim_end()),
    })
}

/// Level-0 files that trigger a compaction. Fewer, larger compactions than RocksDB's default cost reads little, thanks to Bloom filters.
pub(super) fn level0_trigger(table: Table) -> i32 {
    match table {
        Table::CURRENT => 4,
        Table::OLD | Table::LOG => HISTORY_SORTED_RUNS,
        _ => 8,
    }
}

/// A compaction includes the next run if it is at most twice as large as all newer runs together, so the first three compactions take all
/// runs. Leaving older runs out would save 5% of a put's CPU time, but deleted history would then make the state 25% larger.
fn universal_compaction_options() -> UniversalCompactOptions {
    let mut options = UniversalCompactOptions::default();
    options.set_size_ratio(100);
    options.set_min_merge_width(HISTORY_SORTED_RUNS / 2);
    // Never run a full compaction just because there is much new data.
    options.set_max_size_amplification_percent(1_000_000);
    options
}

impl RocksDisk {
    /// A disk in `root` with the default options.
    #[must_use]
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self::new(root, RocksOptions::default())
    }

    /// A disk in `root`. The directory is created with the first engine or file.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>, options: RocksOptions) -> Self {
        // All members apply the same writes. Without jitter they would flush at the same time, and no quorum would be fast.
        let (mean, eighth) = (options.write_buffer_bytes, options.write_buffer_bytes / 8);
        let options = RocksOptions { write_buffer_bytes: rand::random_range(mean - eighth..=mean + eighth), ..options };
        let cache = Cache::new_lru_cache(options.initial().cache_bytes);
        Self { root: root.into(), options, cache, hooks: Arc::new(Hooks::new()), periodic_compaction_seconds: PERIODIC_COMPACTION_SECONDS }
    }

    pub(super) fn db_options(&self) -> io::Result<Options> {
        // Releasing unused preallocated space delays fsyncs just as deleting a file does. For strict_bytes_per_sync, see `BURST_BYTES`.
        let mut options =
            Options::default().get_options_from_string("allow_fallocate=false;strict_bytes_per_sync=true").map_err(to_io_error)?;
        start_compaction_thread()?;
        file_system::install(&mut options);
        scrub::enable_file_checksums(&mut options);
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_background_jobs(2);
        options.set_info_logger(logger());
        options.set_max_manifest_file_size(8 << 20);
        options.set_max_open_files(512);
        // The default is 16 threads, and RocksDB aborts if a process limit allows fewer.
        options.set_max_file_opening_threads(1);
        options.set_bytes_per_sync(BURST_BYTES);
        options.set_writable_file_max_buffer_size(BURST_BYTES);
        options.set_compaction_readahead_size(READAHEAD_BYTES);
        self.hooks.clone().install(&mut options);
        options.set_atomic_flush(true);
        // Otherwise the last reader of obsolete files deletes them, at milliseconds each. That could be a range request or the apply
        // thread.
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_db_write_buffer_size(self.options.write_buffer_bytes);
        // There is only one writer.
        options.set_allow_concurrent_memtable_write(false);
        Ok(options)
    }

    pub(super) fn cf_options(&self, table: Table) -> io::Result<Options> {
        let mut options = Options::default().get_options_from_string(EVICT_OBSOLETE_BLOCKS).map_err(to_io_error)?;
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&self.cache);
        blocks.set_cache_index_and_filter_blocks(true);
        if table == Table::CURRENT {
            // Files grow with the level, so that gigabytes of keys fit within the limit on open files.
            options.set_target_file_size_multiplier(2);
            // Ranges scan this column family, and larger blocks mean fewer lookups.
            blocks.set_block_size(32 << 10);
            // Every put first looks up its key, and a new key is not in the memtable.
            options.set_memtable_whole_key_filtering(true);
            options.set_memtable_prefix_bloom_ratio(0.01);
        }
        if table == Table::OLD || table == Table::LOG {
            // Blocks are compressed separately, and the versions of a key are similar.
            blocks.set_block_size(16 << 10);
        }
        if table == Table::CURRENT || table == Table::LEASE_KEY {
            options.add_compact_on_deletion_collector_factory(MASS_DELETION_TOMBSTONES, MASS_DELETION_TOMBSTONES * 7 / 8, 0.0);
        }
        if table != Table::LOG {
            blocks.set_bloom_filter(10.0, false);
        }
        options.set_block_based_table_factory(&blocks);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(self.options.initial().memtable_bytes(table));
        // With two memtables, writes stall whenever one fills just before the other is flushed. The third takes no memory until then.
        options.set_max_write_buffer_number(3);
        options.set_arena_block_size(ARENA_BLOCK_BYTES);
        options.set_target_file_size_base(TARGET_FILE_BYTES);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_level_zero_file_num_compaction_trigger(level0_trigger(table));
        // Disable RocksDB's own slowdown, which rejects every `no_slowdown` write (see `write_stall`). A soft limit of 0 leaves only the
        // hard one.
        options.set_level_zero_slowdown_writes_trigger(STOP_LEVEL0_FILES);
        options.set_level_zero_stop_writes_trigger(STOP_LEVEL0_FILES);
        options.set_soft_pending_compaction_bytes_limit(0);
        if table == Table::OLD || table == Table::LOG {
            // History is written once, rarely read and soon deleted. Leveled compaction would merge new rows into all of it repeatedly.
            options.set_compaction_style(DBCompactionStyle::Universal);
            options.set_universal_compaction_options(&universal_compaction_options());
            // Universal compaction splits its output into files only if it has a level to put them in.
            options.set_num_levels(HISTORY_SORTED_RUNS * 2);
            options.set_periodic_compaction_seconds(self.periodic_compaction_seconds);
        }
        if table == Table::VALUE {
            // With blob files, compactions rewrite only the keys and leave the values in place.
            options.set_enable_blob_files(true);
            options.set_blob_file_size(TARGET_FILE_BYTES);
            options.set_blob_compression_type(DBCompressionType::Lz4);
            options.set_enable_blob_gc(true);
            // Compactions can start before `BlobGc` has chosen a cutoff.
            options.set_blob_gc_age_cutoff(0.0);
            options.set_blob_gc_force_threshold(0.5);
            options.add_compact_on_deletion_collector_factory(MASS_DELETION_BLOBS * 2, MASS_DELETION_BLOBS, 0.0);
            options.set_periodic_compaction_seconds(self.periodic_compaction_seconds);
            options.set_target_file_size_base(BLOB_KEYS_FILE_BYTES);
            options.set_max_bytes_for_level_base(BLOB_KEYS_FILE_BYTES * 4);
            // Lookups are only for values that exist.
            options.set_optimize_filters_for_hits(true);
            // Keys arrive in order, so their tiny files would be moved down unmerged and number thousands. A different compression forces a
            // rewrite.
            options.set_bottommost_compression_type(DBCompressionType::None);
        }
        Ok(options)
    }
}

impl Disk for RocksDisk {
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
        let path = self.root.join(name);
        let what = |reason: &dyn std::fmt::Display| format!("open {}: {reason}", path.display());
        if purpose == Purpose::Log {
            let log = Wal::open(&path, self.hooks.delete_scheduler.clone());
            return Ok(Arc::new(log.map_err(|error| io::Error::new(error.kind(), what(&error)))?));
        }
        private_dir(&path)?;
        let family = |table: Table| Ok(ColumnFamilyDescriptor::new(table.name(), self.cf_options(table)?));
        let families = Table::ALL.into_iter().map(family).collect::<io::Result<Vec<_>>>()?;
        let db = DB::open_cf_descriptors(&self.db_options()?, &path, families)
            .map_err(|error| io::Error::new(open_error_kind(&error), what(&error)))?;
        Ok(Arc::new(RocksEngine::new(db, self)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        for file in deletion_order(&path)?.into_iter().filter(|inside| !inside.is_dir()) {
            ignore_not_found(self.hooks.delete_scheduler.remove(&file))?;
        }
        // Keep a symlink or mount point: it also decides where the next engine of this name is stored.
        let is_mounted = || path.metadata().ok().map(|it| it.dev()) != self.root.metadata().ok().map(|root| root.dev());
        match (!path.is_symlink() && !is_mounted()).then(|| ignore_not_found(fs::remove_dir_all(&path))) {
            // A bind mount from the same file system shows only as EBUSY.
            Some(Err(error)) if error.kind() != io::ErrorKind::ResourceBusy => Err(error),
            _ => Ok(()),
        }
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        // Also look for CURRENT, because operators delete what looks like a stale lock file.
        let is_engine = |path: &PathBuf| [LOCK_FILE, "CURRENT"].iter().any(|file| path.join(file).is_file()) || Wal::is_in(path);
        let engines = list_dir(&self.root)?.into_iter().filter(is_engine);
        Ok(engines.filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned())).collect())
    }

    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.root.join(file)) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        let path = self.root.join(file);
        if content.is_empty() {
            return ignore_not_found(fs::remove_file(path)).and_then(|()| sync_dir(&self.root));
        }
        let fresh = path.with_extension("new");
        let mut out = File::create(&fresh)?;
        out.write_all(content)?;
        out.sync_all()?;
        fs::rename(&fresh, &path)?;
        sync_dir(&self.root)
    }

    /// Works on a full disk, because an empty file needs no block.
    fn touch(&self, file: &str) -> io::Result<()> {
        File::create(self.root.join(file))?.sync_all()?;
        sync_dir(&self.root)
    }

    fn location(&self) -> String {
        self.root.display().to_string()
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.root)
    }
}
