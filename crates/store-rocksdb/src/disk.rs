//! The directory that holds RocksDB beside the log's own files, and how RocksDB is set up in it.

use super::brake::MOST_FILES;
use super::hooks::Hooks;
use super::{RocksEngine, failed, files, is_lost, scrub};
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
use tricorn_store::engine::wal::Wal;
use tricorn_store::engine::{Disk, Engine, Purpose, private_dir, sync_dir};

/// How much memory RocksDB may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RocksOptions {
    /// Bytes of blocks kept in memory, shared by all engines of one disk.
    pub cache_bytes: usize,
    /// Bytes written before the state goes to disk by itself, give or take an eighth.
    pub write_buffer_bytes: usize,
    /// For a store under a cache: takes less of both while the state is small and seldom read, and favours writes over ranges.
    pub is_thrifty: bool,
}

impl Default for RocksOptions {
    fn default() -> Self {
        // Small enough for the processor's caches to hold most of what a write looks at.
        Self { cache_bytes: 256 << 20, write_buffer_bytes: 16 << 20, is_thrifty: false }
    }
}

/// Runs of history at which a merge is due. Which of them it takes, [`like_with_like`] says.
pub(super) const PAST_RUNS: i32 = 16;

/// Seconds after which all of history is merged, though too little is written for that to happen by itself: what was forgotten gives its
/// room back then. To merge whenever much was forgotten would copy the rest again and again for as long as more is being forgotten.
const PAST_SECONDS: u64 = 24 * 60 * 60;

/// A file with so many deletions in a row is merged at once: until then, every range there goes through them and through what they hide.
const MASS_DELETION: usize = 8192;

/// A file that has so many large values go is merged at once: only that tells which of their files can go too.
pub(super) const MANY_DEAD: usize = 4096;

/// Bytes of a file of their keys, which stands for a hundred megabytes of them and more. All of it is written anew when some of them are moved.
const VALUE_KEYS_BYTES: u64 = 512 << 10;

/// The blocks of a file that has been merged into others leave the cache with it. Left to age out, they would fill all of the cache on any
/// member that is written to, however little it holds. The number says how long RocksDB looks for them: to the end.
const UNCACHE: &str = "uncache_aggressiveness=10000";

/// Bytes of a table that go to the disk at once; the next wait until it has taken these. A sync of the log waits for all that the disk has been
/// given. How soon they follow, and whether several go together, is for [`super::pace`] to say.
pub(super) const BURST_BYTES: u64 = 256 << 10;
/// Bytes that a merge asks of the disk at once, for the same reason.
const AHEAD_BYTES: usize = 256 << 10;

/// Bytes of a file. Where [`tricorn_store::engine::trash`] has no time for steps, a sync of the log waits while one is removed: the longer the larger it is.
pub(super) const FILE_BYTES: u64 = 8 << 20;
/// Steps in which memory is taken for what is not on disk yet: small, so that buffers of nearly the same size are full at different times.
const BUFFER_STEP: usize = 256 << 10;

/// Merging takes a core for seconds, and whoever waits for an answer goes first. But not always: with this it gets a quarter of a core that
/// another thread wants all of. With RocksDB's own lower priority it gets a seventieth, and writes stand still for as long as the machine is busy.
pub(super) const MERGING_NICE: i32 = 5;

/// What every engine's directory has in it.
const IN_USE: &str = "LOCK";

/// A directory with the state's databases and the log in it.
pub struct RocksDisk {
    pub(super) root: PathBuf,
    pub(super) options: RocksOptions,
    pub(super) cache: Cache,
    pub(super) hooks: Arc<Hooks>,
    /// See [`PAST_SECONDS`].
    pub(super) past_seconds: u64,
}

/// What lies in a directory; nothing if it is not there.
pub(super) fn listed(path: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| entry.map(|entry| entry.path())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The same for an engine, in the order in which it can go: what tells that there is one comes last, so that it is found again when a crash
/// has left half of it.
pub(super) fn removable(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = listed(path)?;
    paths.sort_by_key(|path| path.ends_with(IN_USE));
    Ok(paths)
}

/// Who has removed something does not matter.
fn removed(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// What it means that a database cannot be opened. With bits turned it may name a file that is not there, or a format or an option that nobody knows.
fn why_closed(error: &rocksdb::Error) -> io::ErrorKind {
    // So RocksDB calls any failure to open CURRENT, also for want of a descriptor.
    let is_of_system = ["incompatible with filesystem", "Direct I/O is not supported"].iter().any(|words| error.as_ref().contains(words));
    match error.kind() {
        _ if is_of_system && !is_lost(error.as_ref()) => io::ErrorKind::Other,
        ErrorKind::Corruption | ErrorKind::InvalidArgument | ErrorKind::NotSupported | ErrorKind::NotFound => io::ErrorKind::InvalidData,
        _ if is_lost(error.as_ref()) => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    }
}

/// Starts the thread that merges tables, for all engines of the process, unless it is there. It has the priority of whoever starts it.
fn merging_gives_way() -> io::Result<()> {
    let start = || {
        // SAFETY: `nice` takes a number and touches no memory. On Linux it concerns the calling thread alone, which ends here.
        unsafe { libc::nice(MERGING_NICE) };
        Env::new().map(|mut env| env.set_background_threads(1)).map_err(failed)
    };
    std::thread::Builder::new().spawn(start)?.join().map_err(|_| io::Error::other("the thread that merges tables could not be started"))?
}

/// Has RocksDB speak through our log, as `rocksdb`. To a file of its own it writes while it holds its lock: where the disk hangs, so would
/// everybody who only wants a view or a size. Its warnings are of writes that wait, or of merges that were called off; what fails, callers are told.
fn logger() -> InfoLogger {
    let least = if tracing::enabled!(target: "rocksdb", tracing::Level::DEBUG) { LogLevel::Info } else { LogLevel::Warn };
    InfoLogger::new_callback_logger(least, |level, line| match level {
        LogLevel::Error | LogLevel::Fatal => tracing::warn!(target: "rocksdb", "{}", line.trim_end()),
        LogLevel::Warn => tracing::info!(target: "rocksdb", "{}", line.trim_end()),
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => tracing::debug!(target: "rocksdb", "{}", line.trim_end()),
    })
}

/// So many new files of a table are due to be merged. That is done less often, and with more at a time, than RocksDB would: a read that has to look
/// into a few more of them asks their filters first.
pub(super) fn merged_together(table: Table) -> i32 {
    match table {
        Table::CURRENT => 4,
        Table::OLD | Table::LOG => PAST_RUNS,
        _ => 8,
    }
}

/// Files are merged with others that are at most twice as large as all before them: the first three merges take all there is. To leave the
/// older ones out saves a twentieth of a put's processor time, but what compactions have forgotten then makes the state a quarter larger.
fn like_with_like() -> UniversalCompactOptions {
    let mut options = UniversalCompactOptions::default();
    options.set_size_ratio(100);
    options.set_min_merge_width(PAST_RUNS / 2);
    // Never everything only because there is much that is new.
    options.set_max_size_amplification_percent(1_000_000);
    options
}

impl RocksDisk {
    /// A disk in `root` with the default options.
    #[must_use]
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self::new(root, RocksOptions::default())
    }

    /// A disk in `root`; nothing is made before the first engine or file is.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>, options: RocksOptions) -> Self {
        // All members write the same. If they all went to disk with it at the same time, there would be no quorum of quick ones.
        let (mean, eighth) = (options.write_buffer_bytes, options.write_buffer_bytes / 8);
        let options = RocksOptions { write_buffer_bytes: rand::random_range(mean - eighth..=mean + eighth), ..options };
        let cache = Cache::new_lru_cache(options.at_first().cache_bytes);
        Self { root: root.into(), options, cache, hooks: Arc::new(Hooks::new()), past_seconds: PAST_SECONDS }
    }

    pub(super) fn database(&self) -> io::Result<Options> {
        // Room that was set aside for a file and is not needed would be given back as that of a removed one is. For the other, see `BURST_BYTES`.
        let mut options = Options::default().get_options_from_string("allow_fallocate=false;strict_bytes_per_sync=true").map_err(failed)?;
        merging_gives_way()?;
        files::set(&mut options);
        scrub::seal(&mut options);
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_background_jobs(2);
        options.set_info_logger(logger());
        options.set_max_manifest_file_size(8 << 20);
        options.set_max_open_files(512);
        // Else it starts sixteen, and aborts where a limit allows fewer.
        options.set_max_file_opening_threads(1);
        options.set_bytes_per_sync(BURST_BYTES);
        options.set_writable_file_max_buffer_size(BURST_BYTES);
        options.set_compaction_readahead_size(AHEAD_BYTES);
        self.hooks.clone().set(&mut options);
        options.set_atomic_flush(true);
        // Else the last one to read what has been merged meanwhile removes its files, milliseconds for each: a range, or apply in a compaction.
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_db_write_buffer_size(self.options.write_buffer_bytes);
        // One thread writes: it need not agree with others on where.
        options.set_allow_concurrent_memtable_write(false);
        Ok(options)
    }

    pub(super) fn family(&self, table: Table) -> io::Result<Options> {
        let mut options = Options::default().get_options_from_string(UNCACHE).map_err(failed)?;
        self.hooks.clone().set(&mut options);
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&self.cache);
        blocks.set_cache_index_and_filter_blocks(true);
        if table == Table::CURRENT {
            // Files of gigabytes of keys are larger, so that all of them can stay open.
            options.set_target_file_size_multiplier(2);
            // It is what ranges go through: fewer blocks to look up, and below fewer files to merge.
            blocks.set_block_size(32 << 10);
            // Each new key is looked for first, and is not among what is still in memory either.
            options.set_memtable_whole_key_filtering(true);
            options.set_memtable_prefix_bloom_ratio(0.01);
        }
        if table == Table::OLD || table == Table::LOG {
            // Each is compressed by itself, and the versions of a key are much alike.
            blocks.set_block_size(16 << 10);
        }
        if table == Table::CURRENT || table == Table::LEASE_KEY {
            options.add_compact_on_deletion_collector_factory(MASS_DELETION, MASS_DELETION * 7 / 8, 0.0);
        }
        if table != Table::LOG {
            blocks.set_bloom_filter(10.0, false);
        }
        options.set_block_based_table_factory(&blocks);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(self.options.at_first().table_buffer_bytes(table));
        // With two, writes stop whenever the next is full a moment before the last is on the disk. The third takes no memory until then.
        options.set_max_write_buffer_number(3);
        options.set_arena_block_size(BUFFER_STEP);
        options.set_target_file_size_base(FILE_BYTES);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_level_zero_file_num_compaction_trigger(merged_together(table));
        // RocksDB's own brake is never on: it lets nobody through who does not wait within it, see `stall`. Without a soft limit the hard one counts.
        options.set_level_zero_slowdown_writes_trigger(MOST_FILES);
        options.set_level_zero_stop_writes_trigger(MOST_FILES);
        options.set_soft_pending_compaction_bytes_limit(0);
        if table == Table::OLD || table == Table::LOG {
            // It is written once, seldom read, and soon forgotten. In levels, what is new would be merged again and again into all of it.
            options.set_compaction_style(DBCompactionStyle::Universal);
            options.set_universal_compaction_options(&like_with_like());
            // What is merged is cut into files only if there is a level for it.
            options.set_num_levels(PAST_RUNS * 2);
            options.set_periodic_compaction_seconds(self.past_seconds);
        }
        if table == Table::VALUE {
            // Merging moves their keys, and leaves them where they are.
            options.set_enable_blob_files(true);
            options.set_blob_file_size(FILE_BYTES);
            options.set_blob_compression_type(DBCompressionType::Lz4);
            options.set_enable_blob_gc(true);
            // Merges begin before anybody has looked.
            options.set_blob_gc_age_cutoff(0.0);
            options.set_blob_gc_force_threshold(0.5);
            options.add_compact_on_deletion_collector_factory(MANY_DEAD * 2, MANY_DEAD, 0.0);
            options.set_periodic_compaction_seconds(self.past_seconds);
            options.set_target_file_size_base(VALUE_KEYS_BYTES);
            options.set_max_bytes_for_level_base(VALUE_KEYS_BYTES * 4);
            // Who asks for one knows that it is there.
            options.set_optimize_filters_for_hits(true);
            // Keys come in order, so their tiny files would be moved down one by one and stay thousands, were it not for another compression there.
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
            let log = Wal::open(&path, self.hooks.trash.clone());
            return Ok(Arc::new(log.map_err(|error| io::Error::new(error.kind(), what(&error)))?));
        }
        private_dir(&path)?;
        let family = |table: Table| Ok(ColumnFamilyDescriptor::new(table.name(), self.family(table)?));
        let families = Table::ALL.into_iter().map(family).collect::<io::Result<Vec<_>>>()?;
        let db = DB::open_cf_descriptors(&self.database()?, &path, families)
            .map_err(|error| io::Error::new(why_closed(&error), what(&error)))?;
        Ok(Arc::new(RocksEngine::new(db, self)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        for file in removable(&path)?.into_iter().filter(|inside| !inside.is_dir()) {
            removed(self.hooks.trash.remove(&file))?;
        }
        // A link or a mount point says where the next one is to lie, too.
        let is_mounted = || path.metadata().ok().map(|it| it.dev()) != self.root.metadata().ok().map(|root| root.dev());
        match (!path.is_symlink() && !is_mounted()).then(|| removed(fs::remove_dir_all(&path))) {
            // One of the same file system shows only so.
            Some(Err(error)) if error.kind() != io::ErrorKind::ResourceBusy => Err(error),
            _ => Ok(()),
        }
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        // People remove what looks like a stale lock.
        let is_engine = |path: &PathBuf| [IN_USE, "CURRENT"].iter().any(|file| path.join(file).is_file()) || Wal::is_in(path);
        let engines = listed(&self.root)?.into_iter().filter(is_engine);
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
            return removed(fs::remove_file(path)).and_then(|()| sync_dir(&self.root));
        }
        let fresh = path.with_extension("new");
        let mut out = File::create(&fresh)?;
        out.write_all(content)?;
        out.sync_all()?;
        fs::rename(&fresh, &path)?;
        sync_dir(&self.root)
    }

    /// An empty file takes no block.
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
