//! What merging keeps, gives back and costs, on real files.
#![allow(clippy::unwrap_used)]

use super::disk::{BURST_BYTES, FILE_BYTES, MANY_DEAD, MERGING_NICE, PAST_RUNS, listed, removable};
use super::*;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, fstatfs};
use rocksdb::{ColumnFamilyDescriptor, DBCompactionStyle, InfoLogger, LogLevel, Options};
use std::fs;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tricorn_store::engine::{Disk, Purpose};

trait Rows: Engine {
    /// A row as it stands now, from the disk if need be.
    fn row(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.view().unwrap().get(table, key).unwrap()
    }
}

impl<E: Engine + ?Sized> Rows for E {}

/// Rows of history, of a kilobyte each that cannot be compressed.
fn past(rows: Range<u32>) -> Vec<Change> {
    let value = || (0..125).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect::<Vec<u8>>();
    rows.map(|n| Change { table: Table::OLD, key: n.to_be_bytes().to_vec().into(), value: Some(value().into()) }).collect()
}

/// Forgets them.
fn gone(rows: Range<u32>) -> Vec<Change> {
    rows.map(|n| Change { table: Table::OLD, key: n.to_be_bytes().to_vec().into(), value: None }).collect()
}

/// The state's files with this extension, on the disk in `root`.
fn files_of(root: &Path, extension: &str) -> impl Iterator<Item = PathBuf> {
    listed(&root.join("state")).unwrap().into_iter().filter(move |path| path.extension() == Some(extension.as_ref()))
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
    let threads = listed(Path::new("/proc/self/task")).unwrap().into_iter().filter_map(|task| fs::read_to_string(task.join("stat")).ok());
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
    let engine = RocksEngine::new(db, &disk);
    (0..60).for_each(|_| engine.write(past(0..1), true).unwrap());
    let (megabyte, begun) = (past(0..1000), Instant::now());
    engine.write(megabyte, false).unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(200), "{:?}", begun.elapsed());
    assert_eq!(disk.hooks.pace.lock().overdue, 60 - u64::from(PAST_RUNS.unsigned_abs()));
}

#[test]
fn tables_keep_to_the_pace_for_as_long_as_their_engine_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = opened(&disk);
    engine.write(past(0..6000), false).unwrap();
    // As if a little were written all the time.
    disk.hooks.pace.lock().written(Instant::now() + Duration::from_hours(1), 0);
    let begun = Instant::now();
    engine.flush().unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(200), "{:?}", begun.elapsed());
    drop(engine);
    assert_eq!(Arc::strong_count(&disk.hooks), 1);
}

/// Bytes that have been written to a file and not handed to the disk; none where the kernel is older than cachestat(2).
fn held_back(file: &fs::File) -> Option<u64> {
    const CACHESTAT: libc::c_long = 451;
    let (whole, mut pages) = ([0_u64; 2], [0_u64; 5]);
    // SAFETY: it reads two numbers and writes five, of which the second is that of dirty pages. The other call touches no memory.
    let (result, page) =
        unsafe { (libc::syscall(CACHESTAT, file.as_raw_fd(), &raw const whole, &raw mut pages, 0), libc::sysconf(libc::_SC_PAGESIZE)) };
    (result == 0).then(|| pages[1] * page.unsigned_abs())
}

/// The last megabyte of each went at once, and every sync of the log waited for it.
#[test]
fn no_more_than_a_burst_of_a_table_waits_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let probe = tempfile::tempfile_in(dir.path()).unwrap();
    if fstatfs(&probe).unwrap().filesystem_type() != EXT4_SUPER_MAGIC || held_back(&probe).is_none() {
        return eprintln!("skipped: it takes ext4 and Linux 6.5 to see what waits for the disk");
    }
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = opened(&disk);
    let rows = past(0..3000);
    engine.write(rows.clone(), false).unwrap();
    // As if a little were written all the time: there is a rest after each burst, in which to look.
    disk.hooks.pace.lock().written(Instant::now() + Duration::from_hours(1), 0);
    let most = std::thread::scope(|scope| {
        let flush = scope.spawn(|| engine.flush().unwrap());
        let look = || files_of(dir.path(), "sst").find_map(|path| held_back(&fs::File::open(path).ok()?));
        std::iter::from_fn(|| (!flush.is_finished()).then(look)).flatten().max()
    });
    assert!(most.is_some_and(|most| most <= 2 * BURST_BYTES), "{most:?} bytes");
    assert!(rows.iter().all(|row| engine.row(row.table, &row.key) == row.value));
}

#[test]
fn a_large_value_makes_no_long_rest() {
    let hooks = Hooks::new();
    // As if a little were written all the time.
    hooks.pace.lock().written(Instant::now() + Duration::from_hours(1), 0);
    let begun = Instant::now();
    hooks.wait(1 << 20);
    let (taken, left) = (begun.elapsed(), hooks.pace.lock().rest(Instant::now(), 0));
    assert!(taken >= Duration::from_millis(240) && left <= Duration::from_millis(90), "{taken:?}, {left:?}");
}

/// A compaction of long keys filled the buffers sooner than they were written out, and every write stood still until one was free.
#[test]
fn tables_keep_up_with_what_a_compaction_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let (engine, before) = (opened(&disk), Instant::now());
    engine.keep_house(vec![Change { table: Table::OLD, key: vec![7; 1 << 20].into(), value: None }]).unwrap();
    let mut pace = disk.hooks.pace.lock();
    assert_eq!([(); 2].map(|()| pace.rest(before, 1 << 20)), [Duration::ZERO; 2], "no client would be disturbed");
    pace.written(before, 0);
    assert_eq!([(); 2].map(|()| pace.rest(before, 1 << 20).as_millis()), [0, 62]);
}

#[test]
fn who_writes_few_bytes_for_much_work_may_rest_often_and_a_reader_never() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = opened(&disk);
    let chances = |work: &dyn Fn()| {
        // As if a little were written all the time.
        disk.hooks.pace.lock().written(Instant::now() + Duration::from_hours(1), 0);
        *disk.hooks.eased.lock() = 0;
        work();
        *disk.hooks.eased.lock()
    };
    engine.write(past(0..3200), true).unwrap();
    let read = chances(&|| {
        assert!(engine.row(Table::OLD, &[0; 4]).is_some());
        engine.view().unwrap().scan(Table::OLD, &[], None).unwrap().skip_to(&[0, 0, 9]).unwrap();
    });
    engine.write(gone(0..3200), false).unwrap();
    let deletions = chances(&|| engine.flush().unwrap());
    let merge_that_leaves_nothing = chances(&|| engine.reclaim().unwrap());
    assert!(read == 0 && deletions >= 50 && merge_that_leaves_nothing >= 10, "{read}, {deletions}, {merge_that_leaves_nothing}");
}

/// It waited for RocksDB's recovery from the full disk, and that for it.
#[tokio::test]
#[allow(clippy::await_holding_lock)] // against a thread of RocksDB's
async fn who_waits_for_a_flush_goes_on_behind_it_or_is_told_that_it_has_found_no_room() {
    for is_full in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(dir.path(), RocksOptions { write_buffer_bytes: 1 << 20, ..RocksOptions::default() });
        let engine = Arc::new(opened(&disk));
        for number in (0..200).filter(|_| is_full) {
            std::os::unix::fs::symlink("/dev/full", engine.db.path().join(format!("{number:06}.sst"))).unwrap();
        }
        // A flush that is at leisure counts its rests, and so stands still while this is held.
        disk.hooks.pace.lock().written(Instant::now() + Duration::from_hours(1), 0);
        let held = disk.hooks.eased.lock();
        let writer = engine.clone();
        let writing = std::thread::spawn(move || (0..80).try_for_each(|n| writer.keep_house(past(n * 100..n * 100 + 100))));
        until_merged(|| engine.db.property_int_value("rocksdb.is-write-stopped").unwrap(), |stopped| *stopped == Some(1)).await;
        drop(held);
        until_merged(|| writing.is_finished(), |is_finished| *is_finished).await;
        match writing.join().unwrap() {
            Ok(()) => assert!(!is_full && (0..8000_u32).all(|n| engine.row(Table::OLD, &n.to_be_bytes()).is_some())),
            Err(error) => assert!(is_full && error.to_string().contains("No space left"), "{error}"),
        }
    }
}

#[test]
fn housekeeping_puts_nobody_in_a_hurry() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let (engine, now) = (opened(&disk), Instant::now());
    engine.write(past(0..1), false).unwrap();
    engine.keep_house(gone(0..300_000)).unwrap();
    assert!(disk.hooks.pace.lock().is_leisurely(now) && engine.row(Table::OLD, &[0; 4]).is_none());
    engine.write(gone(0..300_000), false).unwrap();
    assert!(!disk.hooks.pace.lock().is_leisurely(now));
}

#[test]
fn tables_that_have_been_merged_go_to_the_trash() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let engine = opened(&disk);
    engine.write(past(0..3000), true).unwrap();
    let table = fs::File::open(files_of(dir.path(), "sst").next().unwrap()).unwrap();
    engine.write(past(0..3000), true).unwrap();
    engine.reclaim().unwrap();
    // A file that is only unlinked keeps its length for a process that has it open.
    let deadline = Instant::now() + Duration::from_secs(60);
    while table.metadata().unwrap().len() > 0 {
        assert!(Instant::now() < deadline, "the file was not truncated; is a gigabyte free?");
        std::thread::park_timeout(Duration::from_millis(1));
    }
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
    let earlier = RocksEngine::new(db, &disk);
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

fn bare(table: Table, key: u32, lives: bool) -> Change {
    Change { table, key: key.to_be_bytes().to_vec().into(), value: lives.then(Bytes::new) }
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
fn a_range_jumps_over_the_deleted_keys_that_an_earlier_one_has_gone_through() {
    let dir = tempfile::tempdir().unwrap();
    let engine = opened(&RocksDisk::new(dir.path(), RocksOptions::default()));
    for table in [Table::CURRENT, Table::OLD, Table::LEASE_KEY] {
        engine.write((0..3000).map(|key| bare(table, key, key == 1000)).collect(), false).unwrap();
        assert_eq!(keys(engine.view().unwrap().as_ref(), table, 0, None), [1000]);
        // Behind its back: only who goes through them finds these.
        for key in [700_u32, 2700] {
            engine.db.put_cf(engine.family(table).unwrap(), key.to_be_bytes(), []).unwrap();
        }
        engine.write(vec![bare(table, 500, true), bare(table, 1000, false), bare(table, 2000, true)], false).unwrap();
        assert_eq!(keys(engine.view().unwrap().as_ref(), table, 0, None), [500, 2000]);
    }
}

/// Stretches die, single keys come back, and views of all ages read beside that.
#[test]
fn ranges_among_many_deleted_keys_miss_no_living_one() {
    const KEYS: u32 = 2000;
    let current = |key, lives| bare(Table::CURRENT, key, lives);
    let dir = tempfile::tempdir().unwrap();
    let engine = opened(&RocksDisk::new(dir.path(), RocksOptions::default()));
    let read = |view: &dyn View| {
        let (start, end) = (rand::random_range(0..KEYS / 2), rand::random::<bool>().then(|| rand::random_range(KEYS / 2..KEYS)));
        let lives = |key: &u32| view.get(Table::CURRENT, &key.to_be_bytes()).unwrap().is_some();
        assert_eq!(keys(view, Table::CURRENT, start, end), Vec::from_iter((start..end.unwrap_or(KEYS)).filter(lives)));
    };
    engine.write((0..KEYS).map(|key| current(key, (600..640).contains(&key))).collect(), false).unwrap();
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| (0..100).for_each(|_| read(engine.view().unwrap().as_ref())));
        let (mut living, mut views) = (std::collections::VecDeque::new(), Vec::new());
        while !reader.is_finished() {
            let key = rand::random_range(0..KEYS);
            living.push_back(key);
            let dead = (living.len() > 5).then(|| living.pop_front()).flatten().map(|key| current(key, false));
            engine.write(dead.into_iter().chain([current(key, true)]).collect(), rand::random_ratio(1, 500)).unwrap();
            views.push(engine.view().unwrap());
            if views.len() > 20 {
                read(views.swap_remove(rand::random_range(0..20)).as_ref());
                views.truncate(10);
            }
        }
    });
}

/// 10,000 keys in two files and the buffer: written twice, and every other one deleted then.
fn littered(disk: &RocksDisk) -> RocksEngine {
    let engine = opened(disk);
    let row = |n: u32, value: Option<u8>| Change {
        table: Table::CURRENT,
        key: n.to_be_bytes().to_vec().into(),
        value: value.map(|value| vec![value].into()),
    };
    (1..=2).for_each(|version| engine.write((0..10_000).map(|n| row(n, Some(version))).collect(), true).unwrap());
    engine.write((0..10_000).step_by(2).map(|n| row(n, None)).collect(), false).unwrap();
    engine
}

/// An engine whose insides can be looked at.
fn opened(disk: &RocksDisk) -> RocksEngine {
    opened_with(disk, &disk.database().unwrap())
}

fn opened_with(disk: &RocksDisk, options: &Options) -> RocksEngine {
    let families = Table::ALL.map(|table| ColumnFamilyDescriptor::new(table.name(), disk.family(table).unwrap()));
    RocksEngine::new(DB::open_cf_descriptors(options, disk.root.join("state"), families).unwrap(), disk)
}

/// Reads what is left of the keys of [`littered`].
fn range(engine: &RocksEngine, start: &[u8]) {
    let view = engine.view().unwrap();
    let mut cursor = view.scan(Table::CURRENT, start, None).unwrap();
    for n in (1..10_000_u32).step_by(2) {
        assert_eq!(cursor.row(), Some((&n.to_be_bytes()[..], &[2][..])));
        cursor.advance().unwrap();
    }
    assert_eq!(cursor.row(), None);
    // To go on from the end leads nowhere.
    cursor.advance().unwrap();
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
    assert_eq!(disk.open("state", Purpose::State).unwrap().row(Table::CURRENT, &[0, 0, 0, 1]).unwrap()[..], [2]);
}

#[tokio::test]
async fn history_that_is_merged_makes_no_large_file() {
    const ROWS: u32 = 1500;
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksDisk::new(dir.path(), RocksOptions::default()).open("state", Purpose::State).unwrap();
    let runs = PAST_RUNS.cast_unsigned();
    (0..runs).for_each(|run| engine.write(past(run * ROWS..(run + 1) * ROWS), true).unwrap());
    let sizes = || -> Vec<u64> { files_of(dir.path(), "sst").filter_map(|path| Some(path.metadata().ok()?.len())).collect() };
    let sizes = until_merged(sizes, |sizes| sizes.len() < runs as usize).await;
    assert!(sizes.iter().all(|size| *size < FILE_BYTES + (1 << 20)), "{sizes:?}");
}

/// Rows of 64 KiB that cannot be compressed.
fn large(rows: Range<u32>) -> Vec<Change> {
    let value: Bytes = (0..8192).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect();
    rows.map(|n| Change { table: Table::VALUE, key: n.to_be_bytes().to_vec().into(), value: Some(value.clone()) }).collect()
}

#[test]
fn many_large_values_lie_still_until_some_are_dead_and_give_their_room_back_then() {
    const ROWS: u32 = 4800;
    let dir = tempfile::tempdir().unwrap();
    let engine = opened(&RocksDisk::new(dir.path(), RocksOptions::default()));
    (0..ROWS).step_by(100).for_each(|n| engine.write(large(n..n + 100), false).unwrap());
    engine.reclaim().unwrap();
    let before: Vec<PathBuf> = files_of(dir.path(), "blob").collect();
    // These lie among the keys of all files, and are merged with them.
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
async fn large_values_give_their_room_back_without_a_defragmentation_though_some_in_every_file_live() {
    let dir = tempfile::tempdir().unwrap();
    let engine = opened(&RocksDisk::new(dir.path(), RocksOptions::default()));
    let shortened = |row: Change| Change { value: row.value.map(|value| value.slice(..4 << 10)), ..row };
    let all: Vec<Change> = large(0..u32::try_from(MANY_DEAD * 5 / 4).unwrap()).into_iter().map(shortened).collect();
    all.chunks(256).for_each(|some| engine.write(some.to_vec(), true).unwrap());
    until_merged(|| files_of(dir.path(), "sst").count(), |tables| *tables < 10).await;
    let (whole, live) = (engine.size(), |row: &&Change| row.key[3].is_multiple_of(16));
    engine.write(all.iter().filter(|row| !live(row)).map(|row| Change { value: None, ..row.clone() }).collect(), true).unwrap();
    // Nothing is flushed any more, and writes are the occasion to look.
    until_merged(|| engine.write(Vec::new(), false).map(|()| engine.size()).unwrap(), |size| *size < whole / 3).await;
    assert!(all.iter().filter(live).all(|row| engine.row(row.table, &row.key) == row.value));
}

#[tokio::test]
async fn dead_values_give_their_room_back_behind_old_files_in_which_all_live() {
    let dir = tempfile::tempdir().unwrap();
    let engine = opened(&RocksDisk::new(dir.path(), RocksOptions::default()));
    let (lasting, brief) = (large(0..400), large(400..1300));
    engine.write(lasting.clone(), true).unwrap();
    // One in each file lives on. Nobody has looked whether that is to be moved before all is known to be dead.
    *engine.looked.lock() = Some(Instant::now() + Duration::from_hours(1));
    for some in brief.chunks(100) {
        engine.write(some.to_vec(), true).unwrap();
        engine.write(some[1..].iter().map(|row| Change { value: None, ..row.clone() }).collect(), true).unwrap();
    }
    engine.db.compact_range_cf(engine.family(Table::VALUE).unwrap(), None::<&[u8]>, None::<&[u8]>);
    assert!(engine.size() > 1300 << 16);
    *engine.looked.lock() = None;
    engine.write(Vec::new(), false).unwrap();
    until_merged(|| engine.mover.blobs().bytes, |bytes| *bytes < 850 << 16).await;
    assert!(lasting.iter().chain(brief.iter().step_by(100)).all(|row| engine.row(row.table, &row.key) == row.value));
}

#[test]
fn large_values_that_an_earlier_build_kept_under_their_keys_are_read_and_go_when_they_are_dead() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let families = [Table::CURRENT].map(|table| ColumnFamilyDescriptor::new(table.name(), disk.family(Table::VALUE).unwrap()));
    let earlier = DB::open_cf_descriptors(&disk.database().unwrap(), dir.path().join("state"), families).unwrap();
    let (family, rows) = (earlier.cf_handle(Table::CURRENT.name()).unwrap(), large(0..50));
    rows.iter().for_each(|row| earlier.put_cf(family, &row.key, row.value.as_ref().unwrap()).unwrap());
    earlier.flush_cf(family).unwrap();
    drop(earlier);

    let engine = opened(&disk);
    engine.reclaim().unwrap();
    assert!(rows.iter().all(|row| engine.row(Table::CURRENT, &row.key) == row.value));
    engine.write(rows.into_iter().map(|row| Change { table: Table::CURRENT, value: None, ..row }).collect(), true).unwrap();
    engine.reclaim().unwrap();
    assert!(engine.size() < 2_500_000, "{} bytes are left", engine.size());
}

#[test]
fn a_damaged_value_is_an_error() {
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

#[tokio::test]
async fn the_last_reader_of_a_merged_file_leaves_its_removal_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(dir.path(), RocksOptions::default());
    let (mut options, remover) = (disk.database().unwrap(), Arc::new(Mutex::new(None)));
    let last = remover.clone();
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Info, move |_, line| {
        if line.contains("table_file_deletion") {
            *last.lock() = Some(std::thread::current().id());
        }
    }));
    let engine = opened_with(&disk, &options);
    let tables = || files_of(dir.path(), "sst").count();
    engine.write(past(0..100), true).unwrap();
    let view = engine.view().unwrap();
    let rows = view.scan(Table::OLD, b"", None).unwrap();
    engine.write(past(0..100), true).unwrap();
    engine.reclaim().unwrap();
    until_merged(tables, |tables| *tables == 2).await;
    drop(rows);
    until_merged(tables, |tables| *tables == 1).await;
    drop(view);
    drop(engine);
    assert_ne!(remover.lock().unwrap(), std::thread::current().id());
}

#[test]
fn a_glance_fails_for_what_is_not_in_memory_and_is_never_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, rows) = (RocksDisk::new(dir.path(), RocksOptions::default()), [past(0..1), large(0..1)].concat());
    // Whether a peek, a get and a scan have found a row.
    let finds = |engine: &RocksEngine, Change { table, key, value }: &Change| {
        let glance = engine.glance().unwrap();
        let scanned = glance.scan(*table, key, None).map(|rows| rows.row().map(|(_, value)| Bytes::copy_from_slice(value)));
        let found = [engine.peek(*table, key).ok(), glance.get(*table, key).ok(), scanned.ok()];
        found.map(|found| found.inspect(|found| assert_eq!(found, value)).is_some())
    };
    let engine = opened(&disk);
    engine.write(rows.clone(), false).unwrap();
    assert!(rows.iter().all(|row| finds(&engine, row) == [true; 3]));
    engine.flush().unwrap();
    drop(engine);

    let (engine, [short, large]) = (opened(&disk), [&rows[0], &rows[1]]);
    assert_eq!(finds(&engine, large), [false; 3], "its file is not open");
    assert!(matches!(engine.glance().unwrap().get(large.table, &large.key), Err(Error::Unreadable(_))), "that is no damage");
    assert!(rows.iter().all(|row| engine.row(row.table, &row.key) == row.value));
    assert_eq!(finds(&engine, short), [true; 3]);
    assert!(!dir.path().join("state/LOG").exists());

    // A large value is in no cache but the kernel's, which may let it go at any time, and be quick to fetch it: so each is tried often.
    let values = fs::File::open(files_of(dir.path(), "blob").next().unwrap()).unwrap();
    if fstatfs(&values).unwrap().filesystem_type() != EXT4_SUPER_MAGIC {
        return eprintln!("skipped the kernel's cache: it is known only of ext4 that it can be asked, and emptied");
    }
    let evict = || posix_fadvise(&values, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).is_ok();
    let fetch = || engine.view().unwrap().get(large.table, &large.key).is_ok();
    assert!((0..50).any(|_| fetch() && evict() && engine.peek(large.table, &large.key).is_err()));
    assert!((0..50).any(|_| fetch() && evict() && engine.glance().unwrap().get(large.table, &large.key).is_err()));
    assert!((0..50).any(|_| fetch() && finds(&engine, large) == [true, true, false]));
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
        assert!(rows.iter().all(|row| engine.row(row.table, &row.key) == row.value));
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

#[test]
fn a_thrifty_engine_takes_memory_when_it_is_much_read_or_large() {
    let dir = tempfile::tempdir().unwrap();
    let most = RocksOptions { is_thrifty: true, ..RocksOptions::default() };
    let [read, grown] = ["read", "grown"].map(|name| {
        fs::create_dir(dir.path().join(name)).unwrap();
        littered(&RocksDisk::new(dir.path().join(name), most))
    });
    let cache_mib = |engine: &RocksEngine| engine.of_table(Table::CURRENT, "rocksdb.block-cache-capacity").unwrap() >> 20;
    (1..thrift::MANY_ROWS / 5000).for_each(|_| range(&read, &[0]));
    assert_eq!(cache_mib(&read), 4);
    (0..5000).for_each(|_| drop(read.peek(Table::CURRENT, b"a")));
    assert_eq!((cache_mib(&read), read.is_thrifty()), (256, true));

    let buffers_six_megabytes = || {
        grown.flush().unwrap();
        (0..60).for_each(|n| grown.write(past(n * 100..n * 100 + 100), false).unwrap());
        grown.of_table(Table::OLD, "rocksdb.num-entries-active-mem-table") == Some(6000)
    };
    assert!(!buffers_six_megabytes());
    grown.write(large(0..u32::try_from(thrift::SMALL_BYTES >> 16).unwrap()), true).unwrap();
    *grown.looked.lock() = None;
    grown.write(past(0..1), false).unwrap();
    assert_eq!((cache_mib(&grown), grown.is_thrifty(), buffers_six_megabytes()), (256, false, true));
}

/// A member that was started while its syncs failed took its state for damaged.
#[test]
fn what_cannot_be_read_is_lost_and_what_cannot_be_written_is_not() {
    for (error, expected) in [
        ("IO error: While pread offset 0 len 53: state-1/000012.sst: Input/output error", true),
        ("IO error: No such file or directory: While open a file for random read: state-1/000012.sst", true),
        ("IO error: Unable to persist options.: IO error: While fsync: a directory: Input/output error", false),
        ("IO error: While renaming a file to state-1/CURRENT: state-1/000017.dbtmp: Input/output error", false),
        ("IO error: While open a file for appending: state-1/000018.log: Input/output error", false),
        ("IO error: While fdatasync: state-1/MANIFEST-000048: Input/output error", false),
    ] {
        assert_eq!(super::is_lost(error), expected, "{error}");
    }
}
