//! RocksDB behind the engine trait, and the disk that holds it beside the log's own files.

use super::blobs::Blobs;
use super::brake::{Brake, MOST_FILES};
use super::litter::{self, Litter};
use super::moment::{Moment, Walk};
use super::wal::Wal;
use super::{Disk, Engine, Purpose, private_dir, sync_dir};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB, DBCompactionStyle,
    DBCompressionType, Env, FlushOptions, Options, UniversalCompactOptions, WriteBatch, WriteOptions,
};
use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tricorn_mvcc::{Change, Cursor, Error, Result, Table, View};

/// How much memory RocksDB may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RocksOptions {
    /// Bytes of blocks kept in memory, shared by all engines of one disk.
    pub cache_bytes: usize,
    /// Bytes written before the state goes to disk by itself, give or take an eighth.
    pub write_buffer_bytes: usize,
}

impl Default for RocksOptions {
    fn default() -> Self {
        // Small enough for the processor's caches to hold most of what a write looks at.
        Self { cache_bytes: 256 << 20, write_buffer_bytes: 16 << 20 }
    }
}

/// Values from this size on lie in files of their own: merging tables moves the keys then, and leaves the values where they are. One more
/// read for each is the price, which smaller ones would pay in ranges.
const APART_BYTES: u64 = 4 << 10;
/// The share of such files, oldest first, whose living values are moved on while keys are merged, so that the files can go.
const MOVED_ON: &str = "blob_garbage_collection_age_cutoff";
/// So often it is looked whether that share still suits, as long as anything is written.
const MOVING_LOOK: Duration = Duration::from_secs(1);

/// Files of history that are merged together: each row is copied once until there are so many times as many.
const PAST_RUNS: i32 = 16;

/// Seconds after which all of history is merged, though too little is written for that to happen by itself: what was forgotten gives its
/// room back then. To merge whenever much was forgotten would copy the rest again and again for as long as more is being forgotten.
const PAST_SECONDS: u64 = 24 * 60 * 60;

/// A file with so many deletions in a row is merged at once: until then, every range there goes through them and through what they hide.
const MASS_DELETION: usize = 8192;

/// The blocks of a file that has been merged into others leave the cache with it. Left to age out, they would fill all of the cache on any
/// member that is written to, however little it holds. The number says how long RocksDB looks for them: to the end.
const UNCACHE: &str = "uncache_aggressiveness=10000";

/// Bytes of a table that go to the disk at once. A sync of the log waits for all that the disk has been given. A limit on their rate would help
/// it more, but a thread that gives way to others is late for each of its turns, and merging falls behind until writes stop.
const BURST_BYTES: u64 = 256 << 10;

/// Bytes of a file. A sync of the log also waits while a file is removed, where the file system tells the disk of it (`discard`): the longer the
/// larger the file is.
const FILE_BYTES: u64 = 8 << 20;
/// Steps in which memory is taken for what is not on disk yet: small, so that buffers of nearly the same size are full at different times.
const BUFFER_STEP: usize = 256 << 10;

/// Merging takes a core for seconds, and whoever waits for an answer goes first. But not always: with this it gets a quarter of a core that
/// another thread wants all of. With RocksDB's own lower priority it gets a seventieth, and writes stand still for as long as the machine is busy.
const MERGING_NICE: i32 = 5;

/// What a row takes in a batch beside its bytes, at most.
const ROW_BYTES: usize = 16;

/// What a table takes. Not files that stay only for somebody who is reading: a backup would use the quota up.
const SIZES: [&str; 3] = ["rocksdb.live-sst-files-size", "rocksdb.live-blob-file-size", "rocksdb.cur-size-all-mem-tables"];

/// What every engine's directory has in it.
const IN_USE: &str = "LOCK";

/// A directory with the state's databases and the log in it.
pub struct RocksDisk {
    root: PathBuf,
    options: RocksOptions,
    cache: Cache,
    /// See [`PAST_SECONDS`].
    past_seconds: u64,
}

fn failed(error: rocksdb::Error) -> io::Error {
    io::Error::other(error)
}

/// What lies in a directory; nothing if it is not there.
fn listed(path: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| entry.map(|entry| entry.path())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The same for an engine, in the order in which it can go: what tells that there is one comes last, so that it is found again when a crash
/// has left half of it.
fn removable(path: &Path) -> io::Result<Vec<PathBuf>> {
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

/// Starts the thread that merges tables, for all engines of the process, unless it is there. It has the priority of whoever starts it.
fn merging_gives_way() -> io::Result<Env> {
    let start = || {
        // SAFETY: `nice` takes a number and touches no memory. On Linux it concerns the calling thread alone, which ends here.
        unsafe { libc::nice(MERGING_NICE) };
        let mut env = Env::new().map_err(failed)?;
        env.set_background_threads(1);
        Ok(env)
    };
    std::thread::Builder::new().spawn(start)?.join().map_err(|_| io::Error::other("the thread that merges tables could not be started"))?
}

/// Files are merged with others that are at most twice as large as all before them.
fn like_with_like() -> UniversalCompactOptions {
    let mut options = UniversalCompactOptions::default();
    options.set_size_ratio(100);
    options.set_min_merge_width(PAST_RUNS / 2);
    // Never everything only because there is much that is new.
    options.set_max_size_amplification_percent(1_000_000);
    options
}

impl RocksDisk {
    /// A disk in `root`; nothing is made before the first engine or file is.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>, options: RocksOptions) -> Self {
        // All members write the same. If they all went to disk with it at the same time, there would be no quorum of quick ones.
        let (mean, eighth) = (options.write_buffer_bytes, options.write_buffer_bytes / 8);
        let options = RocksOptions { write_buffer_bytes: rand::random_range(mean - eighth..=mean + eighth), ..options };
        Self { root: root.into(), options, cache: Cache::new_lru_cache(options.cache_bytes), past_seconds: PAST_SECONDS }
    }

    fn database(&self) -> io::Result<Options> {
        // Room that was set aside for a file and is not needed would be given back as that of a removed one is.
        let mut options = Options::default().get_options_from_string("allow_fallocate=false").map_err(failed)?;
        options.set_env(&merging_gives_way()?);
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_background_jobs(2);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(8 << 20);
        options.set_max_open_files(512);
        options.set_bytes_per_sync(BURST_BYTES);
        options.set_writable_file_max_buffer_size(BURST_BYTES);
        options.set_atomic_flush(true);
        options.set_db_write_buffer_size(self.options.write_buffer_bytes);
        // One thread writes: it need not agree with others on where.
        options.set_allow_concurrent_memtable_write(false);
        Ok(options)
    }

    fn family(&self, table: Table) -> io::Result<Options> {
        let mut options = Options::default().get_options_from_string(UNCACHE).map_err(failed)?;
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
        if table == Table::CURRENT || table == Table::LEASE_KEY {
            options.add_compact_on_deletion_collector_factory(MASS_DELETION, MASS_DELETION * 7 / 8, 0.0);
        }
        if table != Table::LOG {
            blocks.set_bloom_filter(10.0, false);
        }
        options.set_block_based_table_factory(&blocks);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(self.options.write_buffer_bytes / 2);
        options.set_arena_block_size(BUFFER_STEP);
        options.set_target_file_size_base(FILE_BYTES);
        options.set_level_compaction_dynamic_level_bytes(true);
        // Files are merged less often, and more at a time: a read that has to look into a few more of them asks their filters first.
        options.set_level_zero_file_num_compaction_trigger(if table == Table::CURRENT { 4 } else { 8 });
        options.set_level_zero_slowdown_writes_trigger(MOST_FILES);
        options.set_level_zero_stop_writes_trigger(MOST_FILES * 2);
        if table == Table::OLD || table == Table::LOG {
            // It is written once, seldom read, and soon forgotten. In levels, what is new would be merged again and again into all of it.
            options.set_compaction_style(DBCompactionStyle::Universal);
            options.set_universal_compaction_options(&like_with_like());
            // What is merged is cut into files only if there is a level for it.
            options.set_num_levels(PAST_RUNS * 2);
            options.set_periodic_compaction_seconds(self.past_seconds);
            options.set_level_zero_file_num_compaction_trigger(PAST_RUNS);
        }
        if table == Table::CURRENT || table == Table::OLD {
            options.set_enable_blob_files(true);
            options.set_min_blob_size(APART_BYTES);
            options.set_blob_file_size(FILE_BYTES);
            options.set_blob_compression_type(DBCompressionType::Lz4);
            // What is old is forgotten in the order in which it was written, so its files empty themselves.
            options.set_enable_blob_gc(table == Table::CURRENT);
            // Merges begin before anybody has looked.
            options.set_blob_gc_age_cutoff(0.0);
            options.set_blob_gc_force_threshold(0.5);
        }
        Ok(options)
    }
}

impl Disk for RocksDisk {
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
        let path = self.root.join(name);
        let what = |reason: &dyn std::fmt::Display| format!("open {}: {reason}", path.display());
        if purpose == Purpose::Log {
            return Ok(Arc::new(Wal::open(&path).map_err(|error| io::Error::new(error.kind(), what(&error)))?));
        }
        private_dir(&path)?;
        let family = |table: Table| Ok(ColumnFamilyDescriptor::new(table.name(), self.family(table)?));
        let families = Table::ALL.into_iter().map(family).collect::<io::Result<Vec<_>>>()?;
        let db = DB::open_cf_descriptors(&self.database()?, &path, families).map_err(|error| io::Error::other(what(&error)))?;
        Ok(Arc::new(RocksEngine::new(db)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        for inside in removable(&path)? {
            removed(if inside.is_dir() { fs::remove_dir_all(inside) } else { fs::remove_file(inside) })?;
        }
        removed(fs::remove_dir_all(path))
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        let engines = listed(&self.root)?.into_iter().filter(|path| path.join(IN_USE).is_file());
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
        let fresh = path.with_extension("new");
        let mut out = File::create(&fresh)?;
        out.write_all(content)?;
        out.sync_all()?;
        fs::rename(&fresh, &path)?;
        sync_dir(&self.root)
    }

    fn location(&self) -> String {
        self.root.display().to_string()
    }
}

struct RocksEngine {
    db: Arc<DB>,
    brake: Brake,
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

impl RocksEngine {
    fn new(db: DB) -> Self {
        Self {
            db: Arc::new(db),
            brake: Brake::default(),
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
        let pause = self.brake.after(batch.size_in_bytes() as u64, || self.waiting());
        #[allow(clippy::disallowed_methods)] // who writes here waits for the disk anyway, and is no thread of the runtime's
        std::thread::sleep(pause);
        if let Some(mut moving) = self.moving.try_lock()
            && moving.looked.is_none_or(|looked| looked.elapsed() >= MOVING_LOOK)
            && let Err(error) = self.move_on(&mut moving, self.blobs().moved_on())
        {
            tracing::warn!(%error, "large values go on being moved as they were");
        }
        self.db.write_opt(batch, &options).map_err(failed)
    }

    /// The most files of any table that wait to be merged.
    fn waiting(&self) -> u64 {
        self.of_tables("rocksdb.num-files-at-level0").max().unwrap_or(0)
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
            waiting: self.waiting(),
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

    fn blobs(&self) -> Blobs {
        let of_current = |property| self.of_table(Table::CURRENT, property).unwrap_or(0);
        Blobs {
            files: of_current("rocksdb.num-blob-files"),
            bytes: of_current("rocksdb.live-blob-file-size"),
            dead: of_current("rocksdb.live-blob-file-garbage-size"),
        }
    }

    /// Sets [`MOVED_ON`]. RocksDB writes a file for that, so not if it is so already.
    fn move_on(&self, moving: &mut Moving, share: f64) -> io::Result<()> {
        moving.looked = Some(Instant::now());
        if moving.share.total_cmp(&share).is_ne() && !self.has_ceased.load(Ordering::Relaxed) {
            self.db.set_options_cf(self.family(Table::CURRENT)?, &[(MOVED_ON, &share.to_string())]).map_err(failed)?;
            moving.share = share;
        }
        Ok(())
    }

    /// A number that RocksDB keeps of a table.
    fn of_table(&self, table: Table, property: &str) -> Option<u64> {
        // Some it only tells as text.
        self.db.property_value_cf(self.family(table).ok()?, property).ok()??.parse().ok()
    }

    /// The same of each.
    fn of_tables<'a>(&'a self, property: &'a str) -> impl Iterator<Item = u64> + 'a {
        Table::ALL.into_iter().filter_map(move |table| self.of_table(table, property))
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
        Ok(Box::new(RocksView { engine: self, moment: Moment::of(&self.db), read: Cell::new(0) }))
    }

    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        let family = self.family(table)?;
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
        SIZES.into_iter().flat_map(|kind| self.of_tables(kind)).sum()
    }

    fn reclaim(&self) -> io::Result<()> {
        let mut moving = self.moving.lock();
        // Only merging tells which large values are dead.
        self.move_on(&mut moving, 0.0)?;
        for table in Table::ALL {
            self.db.compact_range_cf(self.family(table)?, None::<&[u8]>, None::<&[u8]>);
        }
        let at_first = self.blobs();
        let step = at_first.round(self.of_table(Table::CURRENT, "rocksdb.live-sst-files-size").unwrap_or(0));
        let mut all = CompactOptions::default();
        all.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for _ in (0..at_first.files.div_ceil(step)).take_while(|_| self.blobs().are_worth_moving()) {
            self.move_on(&mut moving, self.blobs().share_of(step))?;
            self.db.compact_range_cf_opt(self.family(Table::CURRENT)?, None::<&[u8]>, None::<&[u8]>, &all);
        }
        // RocksDB does not say that it has left off.
        if self.has_ceased.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        self.move_on(&mut moving, self.blobs().moved_on())
    }

    fn cease(&self) {
        self.has_ceased.store(true, Ordering::Relaxed);
        self.db.cancel_all_background_work(true);
        // Until a defragmentation has left.
        drop(self.moving.lock());
    }
}

struct RocksView<'a> {
    engine: &'a RocksEngine,
    moment: Moment<'a>,
    /// Rows of [`Table::CURRENT`] that ranges have gone through.
    read: Cell<u64>,
}

impl RocksView<'_> {
    fn walk<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>, walk: Walk) -> Result<Box<dyn Cursor + 'a>> {
        let mut rows = self.moment.rows(self.engine.family(table)?, start, end, walk)?;
        if table == Table::CURRENT && walk != Walk::RowsOnce {
            rows.count_in(&self.read);
        }
        Ok(Box::new(rows))
    }
}

impl Drop for RocksView<'_> {
    fn drop(&mut self) {
        if self.read.get() > 0 {
            self.engine.tidy_after(self.read.get());
        }
    }
}

impl View for RocksView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.moment.get(self.engine.family(table)?, key)
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        self.walk(table, start, end, if start.is_empty() && end.is_none() { Walk::RowsOnce } else { Walk::Rows })
    }

    fn keys<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        self.walk(table, start, end, Walk::Keys)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::ops::Range;

    /// Rows of history, of a kilobyte each that cannot be compressed.
    fn past(rows: Range<u32>) -> Vec<Change> {
        let value = || (0..125).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect::<Vec<u8>>();
        rows.map(|n| Change { table: Table::OLD, key: n.to_be_bytes().to_vec().into(), value: Some(value().into()) }).collect()
    }

    /// Forgets them.
    fn gone(rows: Range<u32>) -> Vec<Change> {
        rows.map(|n| Change { table: Table::OLD, key: n.to_be_bytes().to_vec().into(), value: None }).collect()
    }

    /// Waits until merging has made some sizes what is wanted.
    async fn until_merged<T: std::fmt::Debug>(sizes: impl Fn() -> T, wanted: impl Fn(&T) -> bool) -> T {
        let begun = Instant::now();
        loop {
            let sizes = sizes();
            if wanted(&sizes) {
                return sizes;
            }
            assert!(begun.elapsed() < Duration::from_secs(30), "{sizes:?} bytes are left");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn until_small(engine: &dyn Engine) {
        until_merged(|| engine.size(), |size| *size <= 2_000_000).await;
    }

    #[test]
    fn merging_gives_way_to_others_and_is_not_starved_by_them() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        // proc_pid_stat(5): the name is the second field, and the nice value the nineteenth.
        let nice = |stat: &str| stat.rsplit(") ").next().unwrap().split(' ').nth(16).unwrap().parse::<i32>().unwrap();
        let threads =
            listed(Path::new("/proc/self/task")).unwrap().into_iter().filter_map(|task| fs::read_to_string(task.join("stat")).ok());
        let merging: Vec<i32> = threads.filter(|stat| stat.contains("(rocksdb:low)")).map(|stat| nice(&stat)).collect();
        let own = nice(&fs::read_to_string("/proc/thread-self/stat").unwrap());
        assert_eq!(merging, [(own + MERGING_NICE).min(19)]);
        drop(engine);
    }

    #[test]
    fn files_that_wait_to_be_merged_slow_writes_down() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions::default());
        let families = Table::ALL.map(|table| {
            let mut options = disk.family(table).unwrap();
            options.set_disable_auto_compactions(true);
            ColumnFamilyDescriptor::new(table.name(), options)
        });
        let db = DB::open_cf_descriptors(&disk.database().unwrap(), dir.path(), families).unwrap();
        let engine = RocksEngine::new(db);
        (0..60).for_each(|_| engine.write(past(0..1), true).unwrap());
        let (megabyte, begun) = (past(0..1000), Instant::now());
        engine.write(megabyte, false).unwrap();
        assert!(begun.elapsed() >= Duration::from_millis(200), "{:?}", begun.elapsed());
    }

    #[test]
    fn history_that_an_earlier_build_kept_in_levels_is_read_and_gives_its_room_back() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions::default());
        let families = Table::ALL.map(|table| {
            let mut options = disk.family(table).unwrap();
            options.set_compaction_style(DBCompactionStyle::Level);
            options.set_num_levels(7);
            ColumnFamilyDescriptor::new(table.name(), options)
        });
        let db = DB::open_cf_descriptors(&disk.database().unwrap(), dir.path().join("state"), families).unwrap();
        let earlier = RocksEngine::new(db);
        earlier.write(past(0..2000), true).unwrap();
        // These go to the lowest level, and the next ones stay above them.
        earlier.reclaim().unwrap();
        earlier.write(past(2000..4000), true).unwrap();
        drop(earlier);

        let engine = disk.open("state", Purpose::State).unwrap();
        engine.write(gone(0..3900), true).unwrap();
        let gives_back = |_| {
            engine.reclaim().unwrap();
            engine.size() < 2_000_000
        };
        assert!((0..10).any(gives_back), "{} bytes are left", engine.size());
        let view = engine.view().unwrap();
        let mut cursor = view.scan(Table::OLD, &[], None).unwrap();
        for n in 3900..4000_u32 {
            assert_eq!(cursor.row().unwrap().0, n.to_be_bytes());
            cursor.advance().unwrap();
        }
        assert_eq!(cursor.row(), None);
    }

    #[test]
    fn forgotten_history_gives_its_room_back_while_more_is_written() {
        const ROWS: u32 = 200;
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        let gives_back = |round: u32| {
            let mut changes = past(round * ROWS..(round + 1) * ROWS);
            changes.extend(gone(round.saturating_sub(1) * ROWS..round * ROWS));
            engine.write(changes, true).unwrap();
            // Twelve megabytes have been written by then.
            round > 60 && engine.size() < 6_000_000
        };
        assert!((0..1000).any(gives_back), "{} bytes are left", engine.size());
    }

    #[tokio::test]
    async fn forgotten_history_gives_its_room_back_though_nothing_more_is_written() {
        let dir = tempfile::tempdir().unwrap();
        // A day is over in a second here.
        let disk = RocksDisk { past_seconds: 1, ..RocksDisk::new(dir.path(), RocksOptions::default()) };
        let engine = disk.open("state", Purpose::State).unwrap();
        engine.write(past(0..4000), true).unwrap();
        engine.write(gone(0..3900), true).unwrap();
        until_small(engine.as_ref()).await;
    }

    #[tokio::test]
    async fn many_keys_that_are_deleted_at_once_leave_nothing_for_ranges_to_go_through() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        for rows in [past(0..10_000), gone(0..10_000)] {
            engine.write(rows.into_iter().map(|row| Change { table: Table::CURRENT, ..row }).collect(), true).unwrap();
        }
        until_small(engine.as_ref()).await;
    }

    /// 10,000 keys in two files and the buffer: written twice, and every other one deleted then.
    fn littered(disk: &RocksDisk) -> RocksEngine {
        let families = Table::ALL.map(|table| ColumnFamilyDescriptor::new(table.name(), disk.family(table).unwrap()));
        let engine = RocksEngine::new(DB::open_cf_descriptors(&disk.database().unwrap(), disk.root.join("state"), families).unwrap());
        let row = |n: u32, value: Option<u8>| Change {
            table: Table::CURRENT,
            key: n.to_be_bytes().to_vec().into(),
            value: value.map(|value| vec![value].into()),
        };
        (1..=2).for_each(|version| engine.write((0..10_000).map(|n| row(n, Some(version))).collect(), true).unwrap());
        engine.write((0..10_000).step_by(2).map(|n| row(n, None)).collect(), false).unwrap();
        engine
    }

    /// Reads what is left of them.
    fn range(engine: &RocksEngine, start: &[u8]) {
        let view = engine.view().unwrap();
        let mut cursor = view.scan(Table::CURRENT, start, None).unwrap();
        for n in (1..10_000_u32).step_by(2) {
            assert_eq!(cursor.row(), Some((&n.to_be_bytes()[..], &[2][..])));
            cursor.advance().unwrap();
        }
        assert_eq!(cursor.row(), None);
    }

    #[tokio::test]
    async fn what_ranges_pass_again_and_again_is_merged_away() {
        let dir = tempfile::tempdir().unwrap();
        let engine = littered(&RocksDisk::new(dir.path(), RocksOptions::default()));
        // Neither backups nor a few ranges are a reason.
        (0..40).for_each(|_| range(&engine, &[]));
        (0..19).for_each(|_| range(&engine, &[0]));
        assert!(engine.tidying.lock().is_none());
        range(&engine, &[0]);
        let rows_in_files = || engine.db.live_files().unwrap().iter().map(|file| file.num_entries).sum::<u64>();
        until_merged(rows_in_files, |rows| *rows == 5000).await;
        range(&engine, &[0]);
    }

    #[test]
    fn an_engine_that_is_closed_while_it_merges_for_readers_can_be_opened_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions::default());
        let engine = littered(&disk);
        engine.tidy_after(litter::STEP);
        assert!(engine.tidying.lock().is_some());
        drop(engine);
        assert_eq!(disk.open("state", Purpose::State).unwrap().get(Table::CURRENT, &[0, 0, 0, 1]).unwrap().unwrap()[..], [2]);
    }

    #[tokio::test]
    async fn history_that_is_merged_makes_no_large_file() {
        const ROWS: u32 = 1500;
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        let runs = PAST_RUNS.cast_unsigned();
        (0..runs).for_each(|run| engine.write(past(run * ROWS..(run + 1) * ROWS), true).unwrap());
        let sizes = || -> Vec<u64> {
            let tables = listed(&dir.path().join("state")).unwrap().into_iter().filter(|path| path.extension() == Some("sst".as_ref()));
            tables.filter_map(|path| Some(path.metadata().ok()?.len())).collect()
        };
        let sizes = until_merged(sizes, |sizes| sizes.len() < runs as usize).await;
        assert!(sizes.iter().all(|size| *size < FILE_BYTES + (1 << 20)), "{sizes:?}");
    }

    /// Rows of 64 KiB that cannot be compressed.
    fn large(rows: Range<u32>) -> Vec<Change> {
        let value: Bytes = (0..8192).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect();
        rows.map(|n| Change { table: Table::CURRENT, key: n.reverse_bits().to_be_bytes().to_vec().into(), value: Some(value.clone()) })
            .collect()
    }

    #[test]
    fn many_large_values_lie_still_until_some_are_dead_and_give_their_room_back_then() {
        const ROWS: u32 = 4800;
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        (0..ROWS).step_by(100).for_each(|n| engine.write(large(n..n + 100), false).unwrap());
        engine.reclaim().unwrap();
        let files = || listed(&dir.path().join("state")).unwrap().into_iter().filter(|path| path.extension() == Some("blob".as_ref()));
        let before: Vec<PathBuf> = files().collect();
        // Their keys lie among those of all files, and are merged with them.
        (ROWS..ROWS + 8).for_each(|n| engine.write(large(n..n + 1), true).unwrap());
        engine.reclaim().unwrap();
        assert!(before.len() > 30 && before.iter().all(|file| file.exists()), "{before:?}");

        let (whole, all) = (engine.size(), large(0..ROWS));
        engine.write(all.iter().step_by(2).map(|row| Change { value: None, ..row.clone() }).collect(), true).unwrap();
        engine.reclaim().unwrap();
        assert!(engine.size() < whole / 100 * 55, "{} of {whole} bytes are left", engine.size());
        assert!(
            all.iter().skip(1).step_by(2).all(|row| engine.get(row.table, &row.key).unwrap().is_some_and(|value| value.len() == 64 << 10))
        );
    }

    #[test]
    fn keys_are_walked_without_their_large_values_and_a_damaged_value_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        engine.write(large(0..20), true).unwrap();
        for file in listed(&dir.path().join("state")).unwrap().into_iter().filter(|path| path.extension() == Some("blob".as_ref())) {
            let damaged: Vec<u8> = fs::read(&file).unwrap().into_iter().map(|byte| !byte).collect();
            fs::write(file, damaged).unwrap();
        }
        let view = engine.view().unwrap();
        engine.write(large(20..30), false).unwrap();
        let (mut cursor, mut keys) = (view.keys(Table::CURRENT, &[], None).unwrap(), 0);
        while cursor.row().is_some() {
            keys += 1;
            cursor.advance().unwrap();
        }
        assert_eq!(keys, 20);
        // To go on from the end leads nowhere.
        cursor.advance().unwrap();
        assert_eq!(cursor.row(), None);
        for error in [view.scan(Table::CURRENT, &[], None).err(), view.get(Table::CURRENT, &[0; 4]).err()] {
            assert!(matches!(&error, Some(Error::State(reason)) if reason.starts_with("Corruption")), "{error:?}");
        }
    }

    #[test]
    fn an_engine_that_has_ceased_gives_no_room_back_and_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
        engine.write(past(0..3000), true).unwrap();
        engine.write(gone(0..3000), true).unwrap();
        engine.cease();
        assert_eq!(engine.reclaim().unwrap_err().kind(), io::ErrorKind::Interrupted);
        assert!(engine.size() > 2_000_000, "{} bytes are left", engine.size());
    }

    #[test]
    fn an_engine_that_a_crash_has_left_half_removed_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions::default());
        drop(disk.open("state-1", Purpose::State).unwrap());
        let files = removable(&dir.path().join("state-1")).unwrap();
        assert!(files.len() > 2, "{files:?}");
        for file in files {
            assert_eq!(disk.engines().unwrap(), ["state-1"], "{} is still there", file.display());
            fs::remove_file(file).unwrap();
        }
        disk.remove("state-1").unwrap();
        assert!(!dir.path().join("state-1").exists());
    }

    #[test]
    fn the_cache_keeps_nothing_of_files_that_are_gone() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions::default());
        let engine = disk.open("state", Purpose::State).unwrap();
        // The same two megabytes, ten times over.
        for _ in 0..10 {
            let rows: Vec<_> = past(0..2000).into_iter().map(|row| Change { table: Table::CURRENT, ..row }).collect();
            engine.write(rows.clone(), true).unwrap();
            assert!(rows.iter().all(|row| engine.get(row.table, &row.key).unwrap() == row.value));
            engine.reclaim().unwrap();
        }
        assert!(disk.cache.get_usage() < 6_000_000, "{} bytes are kept", disk.cache.get_usage());
    }

    #[test]
    fn a_walk_through_a_whole_table_leaves_the_cache_to_others() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions::default());
        let engine = disk.open("state", Purpose::State).unwrap();
        let row = |n: u32| Change { table: Table::CURRENT, key: n.to_be_bytes().to_vec().into(), value: Some(vec![7_u8; 1000].into()) };
        engine.write((0..2000).map(row).collect(), true).unwrap();
        let cached_after = |start: &[u8]| {
            let view = engine.view().unwrap();
            let mut cursor = view.scan(Table::CURRENT, start, None).unwrap();
            while cursor.row().is_some() {
                cursor.advance().unwrap();
            }
            drop(cursor);
            disk.cache.get_usage()
        };
        assert!(cached_after(&[]) < 1_000_000);
        assert!(cached_after(&[0]) > 1_900_000);
    }
}
