//! Tests of flushes, compactions, disk space and caches, on real files.
#![allow(clippy::unwrap_used)]

use super::disk::{COMPACTION_NICE, HISTORY_SORTED_RUNS, MASS_DELETION_BLOBS, TARGET_FILE_BYTES, deletion_order, list_dir};
use super::rate_limiter::BURST_BYTES;
use super::*;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, fstatfs};
use rocksdb::{ColumnFamilyDescriptor, InfoLogger, LogLevel, Options};
use std::fs;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tricorn_store::engine::{Disk, Purpose};

trait ReadRow: Engine {
    /// Reads the current value of a row, from the disk if necessary.
    fn row(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.view().unwrap().get(table, key).unwrap()
    }
}

impl<E: Engine + ?Sized> ReadRow for E {}

/// Puts of history rows, each an incompressible kilobyte.
fn history_puts(rows: Range<u32>) -> Vec<Change> {
    let value = || (0..125).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect::<Vec<u8>>();
    rows.map(|n| Change { table: Table::OLD, key: n.to_be_bytes().to_vec().into(), value: Some(value().into()) }).collect()
}

/// Deletes of history rows.
fn history_deletes(rows: Range<u32>) -> Vec<Change> {
    rows.map(|n| Change { table: Table::OLD, key: n.to_be_bytes().to_vec().into(), value: None }).collect()
}

/// The state's files with this extension.
fn files_of(root: &Path, extension: &str) -> impl Iterator<Item = PathBuf> {
    list_dir(&root.join("state")).unwrap().into_iter().filter(move |path| path.extension() == Some(extension.as_ref()))
}

/// Polls `sizes` until the result is `wanted`.
async fn wait_for<T: std::fmt::Debug>(sizes: impl Fn() -> T, wanted: impl Fn(&T) -> bool) -> T {
    let started = Instant::now();
    loop {
        let sizes = sizes();
        if wanted(&sizes) {
            return sizes;
        }
        assert!(started.elapsed() < Duration::from_secs(30), "{sizes:?} bytes are left");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn until_small(engine: &dyn Engine) {
    wait_for(|| engine.size(), |size| *size <= 2_000_000).await;
}

#[test]
fn compaction_thread_runs_at_a_lower_priority() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    // proc_pid_stat(5): the name is the second field, and the nice value the nineteenth.
    let nice = |stat: &str| stat.rsplit(") ").next().unwrap().split(' ').nth(16).unwrap().parse::<i32>().unwrap();
    let threads = list_dir(Path::new("/proc/self/task")).unwrap().into_iter().filter_map(|task| fs::read_to_string(task.join("stat")).ok());
    let compaction_threads: Vec<i32> = threads.filter(|stat| stat.contains("(rocksdb:low)")).map(|stat| nice(&stat)).collect();
    let own = nice(&fs::read_to_string("/proc/thread-self/stat").unwrap());
    assert_eq!(compaction_threads, [(own + COMPACTION_NICE).min(19)]);
    drop(engine);
}

#[test]
fn level0_backlog_slows_writes_down() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let families = Table::ALL.map(|table| {
        let mut options = disk.cf_options(table).unwrap();
        options.set_disable_auto_compactions(true);
        ColumnFamilyDescriptor::new(table.name(), options)
    });
    let db = DB::open_cf_descriptors(&disk.db_options().unwrap(), dir.path(), families).unwrap();
    let engine = RocksEngine::new(db, &disk);
    (0..60).for_each(|_| engine.write(history_puts(0..1), true).unwrap());
    let (megabyte, started) = (history_puts(0..1000), Instant::now());
    engine.write(megabyte, false).unwrap();
    assert!(started.elapsed() >= Duration::from_millis(200), "{:?}", started.elapsed());
    assert_eq!(disk.hooks.rate_limiter.lock().overdue_files, 60 - u64::from(HISTORY_SORTED_RUNS.unsigned_abs()));
}

#[test]
fn flushes_are_rate_limited_and_closing_releases_the_hooks() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = open_engine(&disk);
    engine.write(history_puts(0..6000), false).unwrap();
    // Simulate continuous light client writes.
    disk.hooks.rate_limiter.lock().record_client_write(Instant::now() + Duration::from_hours(1), 0);
    let started = Instant::now();
    engine.flush().unwrap();
    assert!(started.elapsed() >= Duration::from_millis(200), "{:?}", started.elapsed());
    drop(engine);
    assert_eq!(Arc::strong_count(&disk.hooks), 1);
}

/// Dirty bytes of a file in the page cache. `None` on kernels without cachestat(2).
fn dirty_bytes(file: &fs::File) -> Option<u64> {
    const CACHESTAT: libc::c_long = 451;
    let (whole, mut pages) = ([0_u64; 2], [0_u64; 5]);
    // SAFETY: cachestat reads two numbers and writes five, the second being the dirty pages. sysconf touches no memory.
    let (result, page) =
        unsafe { (libc::syscall(CACHESTAT, file.as_raw_fd(), &raw const whole, &raw mut pages, 0), libc::sysconf(libc::_SC_PAGESIZE)) };
    (result == 0).then(|| pages[1] * page.unsigned_abs())
}

/// By default RocksDB writes back the last megabyte of a file at once, which delays fsyncs of the log.
#[test]
fn at_most_one_burst_of_an_sst_file_awaits_writeback() {
    let dir = tempfile::tempdir().unwrap();
    let probe = tempfile::tempfile_in(dir.path()).unwrap();
    if fstatfs(&probe).unwrap().filesystem_type() != EXT4_SUPER_MAGIC || dirty_bytes(&probe).is_none() {
        return eprintln!("skipped: counting dirty pages needs ext4 and Linux 6.5");
    }
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = open_engine(&disk);
    let rows = history_puts(0..3000);
    engine.write(rows.clone(), false).unwrap();
    // Simulate continuous light client writes. The delay after each burst leaves time to sample.
    disk.hooks.rate_limiter.lock().record_client_write(Instant::now() + Duration::from_hours(1), 0);
    let most = std::thread::scope(|scope| {
        let flush = scope.spawn(|| engine.flush().unwrap());
        let look = || files_of(dir.path(), "sst").find_map(|path| dirty_bytes(&fs::File::open(path).ok()?));
        std::iter::from_fn(|| (!flush.is_finished()).then(look)).flatten().max()
    });
    assert!(most.is_some_and(|most| most <= 2 * BURST_BYTES), "{most:?} bytes");
    assert!(rows.iter().all(|row| engine.row(row.table, &row.key) == row.value));
}

#[test]
fn large_value_is_rate_limited_burst_by_burst() {
    let hooks = Hooks::new();
    // Simulate continuous light client writes.
    hooks.rate_limiter.lock().record_client_write(Instant::now() + Duration::from_hours(1), 0);
    let started = Instant::now();
    hooks.wait(1 << 20);
    let (taken, left) = (started.elapsed(), hooks.rate_limiter.lock().reserve(Instant::now(), 0));
    assert!(taken >= Duration::from_millis(240) && left <= Duration::from_millis(90), "{taken:?}, {left:?}");
}

/// Otherwise purging the history of long keys fills memtables faster than they are flushed, and all writes stall.
#[test]
fn background_writes_raise_the_rate_but_do_not_start_limiting() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let (engine, before) = (open_engine(&disk), Instant::now());
    engine.write_background(vec![Change { table: Table::OLD, key: vec![7; 1 << 20].into(), value: None }]).unwrap();
    let mut rate_limiter = disk.hooks.rate_limiter.lock();
    assert_eq!([(); 2].map(|()| rate_limiter.reserve(before, 1 << 20)), [Duration::ZERO; 2], "clients are idle");
    rate_limiter.record_client_write(before, 0);
    assert_eq!([(); 2].map(|()| rate_limiter.reserve(before, 1 << 20).as_millis()), [0, 62]);
}

/// A writer blocked inside RocksDB would deadlock with the recovery from a full disk.
#[tokio::test]
#[allow(clippy::await_holding_lock)] // the lock blocks a RocksDB thread
async fn stalled_write_resumes_after_the_flush_or_fails_on_a_full_disk() {
    for is_full in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions { write_buffer_bytes: 1 << 20, ..RocksOptions::default() });
        let engine = Arc::new(open_engine(&disk));
        for number in (0..200).filter(|_| is_full) {
            std::os::unix::fs::symlink("/dev/full", engine.db.path().join(format!("{number:06}.sst"))).unwrap();
        }
        // Holding the rate limiter's lock blocks the flush. The writer bypasses the rate limiter, so only the write stall can stop it.
        let held = disk.hooks.rate_limiter.lock();
        let writer = engine.clone();
        let write = move |rows: Vec<Change>| write_stall::write(&writer.db, writer.batch(&rows)?, || writer.batch(&rows));
        let writing = std::thread::spawn(move || (0..80).map(|n| history_puts(n * 100..n * 100 + 100)).try_for_each(write));
        wait_for(|| engine.db.property_int_value("rocksdb.is-write-stopped").unwrap(), |stopped| *stopped == Some(1)).await;
        drop(held);
        wait_for(|| writing.is_finished(), |is_finished| *is_finished).await;
        match writing.join().unwrap() {
            Ok(()) => assert!(!is_full && (0..8000_u32).all(|n| engine.row(Table::OLD, &n.to_be_bytes()).is_some())),
            Err(error) => assert!(is_full && error.to_string().contains("No space left"), "{error}"),
        }
    }
}

#[test]
fn compacted_sst_files_are_truncated_by_the_delete_scheduler() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = open_engine(&disk);
    engine.write(history_puts(0..3000), true).unwrap();
    let table = fs::File::open(files_of(dir.path(), "sst").next().unwrap()).unwrap();
    engine.write(history_puts(0..3000), true).unwrap();
    engine.reclaim().unwrap();
    // A file that is only unlinked keeps its length for a process that has it open.
    let deadline = Instant::now() + Duration::from_secs(60);
    while table.metadata().unwrap().len() > 0 {
        assert!(Instant::now() < deadline, "the file was not truncated; is a gigabyte free?");
        std::thread::park_timeout(Duration::from_millis(1));
    }
}

#[test]
fn deleted_history_frees_disk_space_under_writes() {
    const ROWS: u32 = 200;
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    let frees_space = |round: u32| {
        let mut changes = history_puts(round * ROWS..(round + 1) * ROWS);
        changes.extend(history_deletes(round.saturating_sub(1) * ROWS..round * ROWS));
        engine.write(changes, true).unwrap();
        // By round 60, 12 MB have been written.
        round > 60 && engine.size() < 6_000_000
    };
    assert!((0..1000).any(frees_space), "{} bytes are left", engine.size());
}

#[tokio::test]
async fn deleted_history_frees_disk_space_when_idle() {
    let dir = tempfile::tempdir().unwrap();
    // Compact every second instead of every day.
    let disk = RocksDisk { periodic_compaction_seconds: 1, ..RocksDisk::new(dir.path(), RocksOptions::default()) };
    let engine = disk.open("state", Purpose::State).unwrap();
    engine.write(history_puts(0..4000), true).unwrap();
    engine.write(history_deletes(0..3900), true).unwrap();
    until_small(engine.as_ref()).await;
}

#[tokio::test]
async fn mass_deletion_triggers_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    for rows in [history_puts(0..10_000), history_deletes(0..10_000)] {
        engine.write(rows.into_iter().map(|row| Change { table: Table::CURRENT, ..row }).collect(), true).unwrap();
    }
    until_small(engine.as_ref()).await;
}

fn empty_row(table: Table, key: u32, is_live: bool) -> Change {
    Change { table, key: key.to_be_bytes().to_vec().into(), value: is_live.then(Bytes::new) }
}

fn keys(view: &dyn View, table: Table, start: u32, end: Option<u32>) -> Vec<u32> {
    let end = end.map(u32::to_be_bytes);
    let (mut cursor, mut keys) = (view.scan(table, &start.to_be_bytes(), end.as_ref().map(|end| &end[..])).unwrap(), Vec::new());
    while let Some((key, _)) = cursor.row() {
        keys.push(u32::from_be_bytes(key.try_into().unwrap()));
        cursor.advance().unwrap();
    }
    keys
}

#[test]
fn scan_skips_tombstones_that_an_earlier_scan_crossed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_engine(&RocksDisk::new(dir.path(), RocksOptions::default()));
    for table in [Table::CURRENT, Table::OLD, Table::LEASE_KEY] {
        engine.write((0..3000).map(|key| empty_row(table, key, key == 1000)).collect(), false).unwrap();
        assert_eq!(keys(engine.view().unwrap().as_ref(), table, 0, None), [1000]);
        // Bypass the tombstone cache, so that only a scan that crosses the tombstones would find these keys.
        for key in [700_u32, 2700] {
            engine.db.put_cf(engine.family(table).unwrap(), key.to_be_bytes(), []).unwrap();
        }
        engine.write(vec![empty_row(table, 500, true), empty_row(table, 1000, false), empty_row(table, 2000, true)], false).unwrap();
        assert_eq!(keys(engine.view().unwrap().as_ref(), table, 0, None), [500, 2000]);
    }
}

/// Keys are put and deleted at random while snapshots of different ages are scanned.
#[test]
fn scans_over_tombstones_miss_no_live_key() {
    const KEYS: u32 = 2000;
    let current = |key, is_live| empty_row(Table::CURRENT, key, is_live);
    let dir = tempfile::tempdir().unwrap();
    let engine = open_engine(&RocksDisk::new(dir.path(), RocksOptions::default()));
    let read = |view: &dyn View| {
        let (start, end) = (rand::random_range(0..KEYS / 2), rand::random::<bool>().then(|| rand::random_range(KEYS / 2..KEYS)));
        let is_live = |key: &u32| view.get(Table::CURRENT, &key.to_be_bytes()).unwrap().is_some();
        assert_eq!(keys(view, Table::CURRENT, start, end), Vec::from_iter((start..end.unwrap_or(KEYS)).filter(is_live)));
    };
    engine.write((0..KEYS).map(|key| current(key, (600..640).contains(&key))).collect(), false).unwrap();
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| (0..100).for_each(|_| read(engine.view().unwrap().as_ref())));
        let (mut live, mut views) = (std::collections::VecDeque::new(), Vec::new());
        while !reader.is_finished() {
            let key = rand::random_range(0..KEYS);
            live.push_back(key);
            let dead = (live.len() > 5).then(|| live.pop_front()).flatten().map(|key| current(key, false));
            engine.write(dead.into_iter().chain([current(key, true)]).collect(), rand::random_ratio(1, 500)).unwrap();
            views.push(engine.view().unwrap());
            if views.len() > 20 {
                read(views.swap_remove(rand::random_range(0..20)).as_ref());
                views.truncate(10);
            }
        }
    });
}

/// 10,000 keys spread over two SST files and the memtable: each is written twice, and every other one is then deleted.
fn with_tombstones(disk: &RocksDisk) -> RocksEngine {
    let engine = open_engine(disk);
    let row = |n: u32, value: Option<u8>| Change {
        table: Table::CURRENT,
        key: n.to_be_bytes().to_vec().into(),
        value: value.map(|value| vec![value].into()),
    };
    (1..=2).for_each(|version| engine.write((0..10_000).map(|n| row(n, Some(version))).collect(), true).unwrap());
    engine.write((0..10_000).step_by(2).map(|n| row(n, None)).collect(), false).unwrap();
    engine
}

/// Opens the concrete engine type, whose fields tests can inspect.
fn open_engine(disk: &RocksDisk) -> RocksEngine {
    open_engine_with(disk, &disk.db_options().unwrap())
}

fn open_engine_with(disk: &RocksDisk, options: &Options) -> RocksEngine {
    let families = Table::ALL.map(|table| ColumnFamilyDescriptor::new(table.name(), disk.cf_options(table).unwrap()));
    RocksEngine::new(DB::open_cf_descriptors(options, disk.root.join("state"), families).unwrap(), disk)
}

/// Scans and checks the live keys of [`with_tombstones`].
fn range(engine: &RocksEngine, start: &[u8]) {
    let view = engine.view().unwrap();
    let mut cursor = view.scan(Table::CURRENT, start, None).unwrap();
    for n in (1..10_000_u32).step_by(2) {
        assert_eq!(cursor.row(), Some((&n.to_be_bytes()[..], &[2][..])));
        cursor.advance().unwrap();
    }
    assert_eq!(cursor.row(), None);
    // Advancing past the end is a no-op.
    cursor.advance().unwrap();
    assert_eq!(cursor.row(), None);
}

#[tokio::test]
async fn history_compaction_keeps_sst_files_small() {
    const ROWS: u32 = 1500;
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    let runs = HISTORY_SORTED_RUNS.cast_unsigned();
    (0..runs).for_each(|run| engine.write(history_puts(run * ROWS..(run + 1) * ROWS), true).unwrap());
    let sizes = || -> Vec<u64> { files_of(dir.path(), "sst").filter_map(|path| Some(path.metadata().ok()?.len())).collect() };
    let sizes = wait_for(sizes, |sizes| sizes.len() < runs as usize).await;
    assert!(sizes.iter().all(|size| *size < TARGET_FILE_BYTES + (1 << 20)), "{sizes:?}");
}

/// Puts of incompressible 64 KiB values.
fn large(rows: Range<u32>) -> Vec<Change> {
    let value: Bytes = (0..8192).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect();
    rows.map(|n| Change { table: Table::VALUE, key: n.to_be_bytes().to_vec().into(), value: Some(value.clone()) }).collect()
}

#[test]
fn defragmentation_rewrites_blob_files_only_when_they_hold_garbage() {
    const ROWS: u32 = 4800;
    let dir = tempfile::tempdir().unwrap();
    let engine = open_engine(&RocksDisk::new(dir.path(), RocksOptions::default()));
    (0..ROWS).step_by(100).for_each(|n| engine.write(large(n..n + 100), false).unwrap());
    engine.reclaim().unwrap();
    let before: Vec<PathBuf> = files_of(dir.path(), "blob").collect();
    // These keys are spread over all files, so all files are compacted.
    (1..9).for_each(|n| engine.write(large(n * 500..n * 500 + 1), true).unwrap());
    engine.reclaim().unwrap();
    assert!(before.len() > 30 && before.iter().all(|file| file.exists()), "{before:?}");

    let (whole, all) = (engine.size(), large(0..ROWS));
    engine.write(all.iter().step_by(2).map(|row| Change { value: None, ..row.clone() }).collect(), true).unwrap();
    engine.reclaim().unwrap();
    assert!(engine.size() < whole / 100 * 55, "{} of {whole} bytes are left", engine.size());
    assert!(all.iter().skip(1).step_by(2).all(|row| engine.row(row.table, &row.key).is_some_and(|value| value.len() == 64 << 10)));
}

#[tokio::test]
async fn blob_gc_frees_space_although_every_file_has_live_values() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_engine(&RocksDisk::new(dir.path(), RocksOptions::default()));
    let shortened = |row: Change| Change { value: row.value.map(|value| value.slice(..4 << 10)), ..row };
    let all: Vec<Change> = large(0..u32::try_from(MASS_DELETION_BLOBS * 5 / 4).unwrap()).into_iter().map(shortened).collect();
    all.chunks(256).for_each(|some| engine.write(some.to_vec(), true).unwrap());
    wait_for(|| files_of(dir.path(), "sst").count(), |tables| *tables < 10).await;
    let (whole, live) = (engine.size(), |row: &&Change| row.key[3].is_multiple_of(16));
    engine.write(all.iter().filter(|row| !live(row)).map(|row| Change { value: None, ..row.clone() }).collect(), true).unwrap();
    // No more flushes happen, but even empty writes trigger the check for garbage.
    wait_for(|| engine.write(Vec::new(), false).map(|()| engine.size()).unwrap(), |size| *size < whole / 3).await;
    assert!(all.iter().filter(live).all(|row| engine.row(row.table, &row.key) == row.value));
}

#[tokio::test]
async fn blob_gc_reaches_garbage_behind_old_fully_live_files() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_engine(&RocksDisk::new(dir.path(), RocksOptions::default()));
    let (long_lived, short_lived) = (large(0..400), large(400..1300));
    engine.write(long_lived.clone(), true).unwrap();
    // One value per file stays live. Suspend the periodic check until all garbage is known.
    *engine.last_tuned.lock() = Some(Instant::now() + Duration::from_hours(1));
    for some in short_lived.chunks(100) {
        engine.write(some.to_vec(), true).unwrap();
        engine.write(some[1..].iter().map(|row| Change { value: None, ..row.clone() }).collect(), true).unwrap();
    }
    engine.db.compact_range_cf(engine.family(Table::VALUE).unwrap(), None::<&[u8]>, None::<&[u8]>);
    assert!(engine.size() > 1300 << 16);
    *engine.last_tuned.lock() = None;
    engine.write(Vec::new(), false).unwrap();
    wait_for(|| engine.blob_gc.blobs().bytes, |bytes| *bytes < 850 << 16).await;
    assert!(long_lived.iter().chain(short_lived.iter().step_by(100)).all(|row| engine.row(row.table, &row.key) == row.value));
}

#[test]
fn corrupt_blob_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    engine.write(large(0..20), true).unwrap();
    for file in files_of(dir.path(), "blob") {
        let damaged: Vec<u8> = fs::read(&file).unwrap().into_iter().map(|byte| !byte).collect();
        fs::write(file, damaged).unwrap();
    }
    let view = engine.view().unwrap();
    for error in [view.scan(Table::VALUE, &[], None).err(), view.get(Table::VALUE, &[0; 4]).err()] {
        assert!(matches!(&error, Some(Error::State(reason)) if reason.starts_with("Corruption")), "{error:?}");
    }
}

#[test]
fn defragmentation_fails_after_background_work_is_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    engine.write(history_puts(0..3000), true).unwrap();
    engine.write(history_deletes(0..3000), true).unwrap();
    engine.stop_background_work();
    assert_eq!(engine.reclaim().unwrap_err().kind(), io::ErrorKind::Interrupted);
    assert!(engine.size() > 2_000_000, "{} bytes are left", engine.size());
}

#[test]
fn half_removed_engine_is_still_listed_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    drop(disk.open("state-1", Purpose::State).unwrap());
    let files = deletion_order(&dir.path().join("state-1")).unwrap();
    assert!(files.len() > 2, "{files:?}");
    for file in files {
        assert_eq!(disk.engines().unwrap(), ["state-1"], "{} is still there", file.display());
        fs::remove_file(file).unwrap();
    }
    disk.remove("state-1").unwrap();
    assert!(!dir.path().join("state-1").exists());
}

#[tokio::test]
async fn last_reader_of_an_obsolete_file_does_not_delete_it_itself() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let (mut options, remover) = (disk.db_options().unwrap(), Arc::new(Mutex::new(None)));
    let last = remover.clone();
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Info, move |_, line| {
        if line.contains("table_file_deletion") {
            *last.lock() = Some(std::thread::current().id());
        }
    }));
    let engine = open_engine_with(&disk, &options);
    let tables = || files_of(dir.path(), "sst").count();
    engine.write(history_puts(0..100), true).unwrap();
    let view = engine.view().unwrap();
    let rows = view.scan(Table::OLD, b"", None).unwrap();
    engine.write(history_puts(0..100), true).unwrap();
    engine.reclaim().unwrap();
    wait_for(tables, |tables| *tables == 2).await;
    drop(rows);
    wait_for(tables, |tables| *tables == 1).await;
    drop(view);
    drop(engine);
    assert_ne!(remover.lock().unwrap(), std::thread::current().id());
}

#[test]
fn memory_only_read_is_correct_or_fails() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, rows) = (RocksDisk::new(dir.path(), RocksOptions::default()), [history_puts(0..1), large(0..1)].concat());
    // Whether a peek, a get and a scan have found a row.
    let finds = |engine: &RocksEngine, Change { table, key, value }: &Change| {
        let cached = engine.cached_view().unwrap();
        let scanned = cached.scan(*table, key, None).map(|rows| rows.row().map(|(_, value)| Bytes::copy_from_slice(value)));
        let found = [engine.peek(*table, key).ok(), cached.get(*table, key).ok(), scanned.ok()];
        found.map(|found| found.inspect(|found| assert_eq!(found, value)).is_some())
    };
    let engine = open_engine(&disk);
    engine.write(rows.clone(), false).unwrap();
    assert!(rows.iter().all(|row| finds(&engine, row) == [true; 3]));
    engine.flush().unwrap();
    drop(engine);

    let (engine, [short, large]) = (open_engine(&disk), [&rows[0], &rows[1]]);
    assert_eq!(finds(&engine, large), [false; 3], "its file is not open");
    assert!(matches!(engine.cached_view().unwrap().get(large.table, &large.key), Err(Error::Unreadable(_))), "this is not corruption");
    assert!(rows.iter().all(|row| engine.row(row.table, &row.key) == row.value));
    assert_eq!(finds(&engine, short), [true; 3]);
    assert!(!dir.path().join("state/LOG").exists());

    // A large value is only in the page cache, which can evict or reload it at any time, so each case is retried.
    let values = fs::File::open(files_of(dir.path(), "blob").next().unwrap()).unwrap();
    if fstatfs(&values).unwrap().filesystem_type() != EXT4_SUPER_MAGIC {
        return eprintln!("skipped the page cache cases: RWF_NOWAIT and eviction are only known to work on ext4");
    }
    let evict = || posix_fadvise(&values, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).is_ok();
    let fetch = || engine.view().unwrap().get(large.table, &large.key).is_ok();
    assert!((0..50).any(|_| fetch() && evict() && engine.peek(large.table, &large.key).is_err()));
    assert!((0..50).any(|_| fetch() && evict() && engine.cached_view().unwrap().get(large.table, &large.key).is_err()));
    assert!((0..50).any(|_| fetch() && finds(&engine, large) == [true, true, false]));
}

#[test]
fn block_cache_drops_blocks_of_deleted_files() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = disk.open("state", Purpose::State).unwrap();
    // The same two megabytes, ten times over.
    for _ in 0..10 {
        let rows: Vec<_> = history_puts(0..2000).into_iter().map(|row| Change { table: Table::CURRENT, ..row }).collect();
        engine.write(rows.clone(), true).unwrap();
        assert!(rows.iter().all(|row| engine.row(row.table, &row.key) == row.value));
        engine.reclaim().unwrap();
    }
    assert!(disk.cache.get_usage() < 6_000_000, "{} bytes are kept", disk.cache.get_usage());
}

#[test]
fn full_scan_does_not_fill_the_block_cache() {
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

#[test]
fn low_memory_profile_grows_under_reads_or_with_a_large_state() {
    let dir = tempfile::tempdir().unwrap();
    let options = RocksOptions { low_memory: true, ..RocksOptions::default() };
    let [read, grown] = ["read", "grown"].map(|name| {
        fs::create_dir(dir.path().join(name)).unwrap();
        with_tombstones(&RocksDisk::new(dir.path().join(name), options))
    });
    let cache_mib = |engine: &RocksEngine| engine.cf_property(Table::CURRENT, "rocksdb.block-cache-capacity").unwrap() >> 20;
    (1..low_memory::GROW_CACHE_ROWS / 5000).for_each(|_| range(&read, &[0]));
    assert_eq!(cache_mib(&read), 4);
    (0..5000).for_each(|_| drop(read.peek(Table::CURRENT, b"a")));
    assert_eq!((cache_mib(&read), read.is_low_memory()), (256, true));

    let buffers_six_megabytes = || {
        grown.flush().unwrap();
        (0..60).for_each(|n| grown.write(history_puts(n * 100..n * 100 + 100), false).unwrap());
        grown.cf_property(Table::OLD, "rocksdb.num-entries-active-mem-table") == Some(6000)
    };
    assert!(!buffers_six_megabytes());
    grown.write(large(0..u32::try_from(low_memory::MAX_SMALL_STATE_BYTES >> 16).unwrap()), true).unwrap();
    *grown.last_tuned.lock() = None;
    grown.write(history_puts(0..1), false).unwrap();
    assert_eq!((cache_mib(&grown), grown.is_low_memory(), buffers_six_megabytes()), (256, false, true));
}

/// Otherwise a member that starts while fsync fails would consider its state corrupt.
#[test]
fn only_read_errors_count_as_data_loss() {
    for (error, expected) in [
        ("IO error: While pread offset 0 len 53: state-1/000012.sst: Input/output error", true),
        ("IO error: No such file or directory: While open a file for random read: state-1/000012.sst", true),
        ("IO error: Unable to persist options.: IO error: While fsync: a directory: Input/output error", false),
        ("IO error: While renaming a file to state-1/CURRENT: state-1/000017.dbtmp: Input/output error", false),
        ("IO error: While open a file for appending: state-1/000018.log: Input/output error", false),
        ("IO error: While fdatasync: state-1/MANIFEST-000048: Input/output error", false),
    ] {
        assert_eq!(super::is_data_loss(error), expected, "{error}");
    }
}
