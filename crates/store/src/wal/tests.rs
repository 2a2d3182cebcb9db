//! Crash recovery and damage detection, on real files.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use super::*;
use crate::engine::delete_scheduler::wait_until_truncated;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(dir: &Path) -> io::Result<Wal> {
    Wal::open(dir, Arc::new(DeleteScheduler::new()))
}

fn put(table: Table, key: &[u8], value: &[u8]) -> Change {
    Change { table, key: Bytes::copy_from_slice(key), value: Some(Bytes::copy_from_slice(value)) }
}

fn entry(index: u64, bytes: usize) -> Change {
    put(Table::LOG, &index.to_be_bytes(), &vec![u8::try_from(index % 251).unwrap(); bytes])
}

fn rows(wal: &Wal, table: Table) -> Model {
    let view = wal.view().unwrap();
    let mut cursor = view.scan(table, b"", None).unwrap();
    let mut found = Model::new();
    while let Some((key, value)) = cursor.row() {
        found.insert(key.to_vec(), value.to_vec());
        cursor.advance().unwrap();
    }
    found
}

fn numbers(dir: &Path) -> Vec<u32> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "wal") {
            numbers.push(u32::from_str_radix(path.file_stem().unwrap().to_str().unwrap(), 16).unwrap());
        }
    }
    numbers.sort_unstable();
    numbers
}

fn refused(dir: &Path) -> String {
    open(dir).err().expect("damage is refused").to_string()
}

/// A log that has rotated several times and purged its first files.
fn long(dir: &Path) -> (Model, Model) {
    let wal = open(dir).unwrap();
    wal.write(vec![put(Table::META, b"vote", b"once")], true).unwrap();
    for index in 0..100 {
        wal.write(vec![entry(index, 1 << 20)], index % 3 == 0).unwrap();
        wal.write(vec![put(Table::META, b"committed", &index.to_be_bytes())], false).unwrap();
        if index >= 10 {
            wal.delete_range(Table::LOG, &0_u64.to_be_bytes(), &(index - 9).to_be_bytes()).unwrap();
        }
    }
    (rows(&wal, Table::LOG), rows(&wal, Table::META))
}

#[test]
fn purged_files_are_released_and_the_rest_survives_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let (log, meta) = long(dir.path());
    assert_eq!((log.len(), meta.len()), (10, 2));
    let left = numbers(dir.path());
    assert!(left.len() <= 4 && left[0] > 3, "{left:?}");
    let wal = open(dir.path()).unwrap();
    assert_eq!((rows(&wal, Table::LOG), rows(&wal, Table::META)), (log, meta));
    assert_eq!(wal.size(), 10 * (1 << 20) + 4 + 8);
}

#[test]
fn a_view_outlives_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![entry(0, 1 << 20)], true).unwrap();
    let view = wal.view().unwrap();
    for index in 1..60 {
        wal.write(vec![entry(index, 1 << 20)], false).unwrap();
        wal.delete_range(Table::LOG, b"", &index.to_be_bytes()).unwrap();
    }
    assert!(numbers(dir.path())[0] > 1);
    assert_eq!(view.get(Table::LOG, &0_u64.to_be_bytes()).unwrap().unwrap(), vec![0; 1 << 20]);
}

/// Deleting them on the writer's thread would block every write for that long.
#[test]
fn surplus_and_recycled_files_go_to_the_delete_scheduler() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    let fill = |index| wal.write(vec![entry(index, 5 << 20)], false).unwrap();
    let last = files::MAX_RECYCLED as u64;
    (0..=last).for_each(fill);
    let one_too_many = File::open(files::path(dir.path(), FIRST + u32::try_from(last).unwrap())).unwrap();
    fill(last + 1);
    wal.delete_range(Table::LOG, b"", &(last + 1).to_be_bytes()).unwrap();
    fill(last + 2);
    wait_until_truncated(&one_too_many);
    let kept = File::open(files::path(dir.path(), FIRST).with_extension("new")).unwrap();
    drop(wal);
    let wal = open(dir.path()).unwrap();
    wait_until_truncated(&kept);
    assert_eq!(rows(&wal, Table::LOG).len(), 2);
}

#[test]
fn a_batch_may_be_larger_than_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![entry(1, 100)], true).unwrap();
    wal.write(vec![entry(2, 40 << 20)], true).unwrap();
    wal.write(vec![entry(3, 100)], true).unwrap();
    let before = rows(&wal, Table::LOG);
    drop(wal);
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::LOG), before);
}

#[test]
fn zeroing_is_throttled_unless_it_is_behind_schedule() {
    const KIB: usize = 1 << 10;
    for (made, due, rests, step) in [
        (0, 0, true, 128),
        (512, 500, true, 128),
        (512, 513, false, 128),
        (512, 1000, false, 512),
        (512, 1024, false, 512),
        (512, 1 << 40, false, 1024),
    ] {
        let (rest, bytes) = files::next_step(made * KIB, due * KIB);
        assert_eq!((!rest.is_zero(), bytes / KIB), (rests, step), "{made} KiB made, {due} due");
    }
}

#[test]
fn a_purged_file_is_recycled_when_none_can_be_created() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    fs::create_dir(dir.path().join("00000003.new")).unwrap();
    wal.write(vec![put(Table::META, b"vote", b"once")], true).unwrap();
    for index in 0_u64.. {
        wal.write(vec![entry(index, 1 << 20)], false).unwrap();
        match wal.writer.lock().current.number {
            1 => continue,
            2 => {}
            _ => break,
        }
        wal.delete_range(Table::LOG, &0_u64.to_be_bytes(), &index.to_be_bytes()).unwrap();
    }
    let before = [Table::LOG, Table::META].map(|table| rows(&wal, table));
    drop(wal);
    fs::remove_dir(dir.path().join("00000003.new")).unwrap();
    let wal = open(dir.path()).unwrap();
    assert!([Table::LOG, Table::META].map(|table| rows(&wal, table)) == before && !numbers(dir.path()).contains(&1));
}

#[test]
fn writes_fail_after_a_failed_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    // It accepts writes, but not fsync.
    let null = Arc::new(File::options().write(true).open("/dev/null").unwrap());
    let real = std::mem::replace(&mut wal.writer.lock().current.file, null);
    wal.write(vec![entry(1, 10)], true).unwrap_err();
    wal.writer.lock().current.file = real;
    assert!(wal.flush().is_err() && wal.write(vec![entry(2, 10)], false).is_err());
}

/// The next file's first batch may or may not be on disk.
#[test]
fn writes_fail_after_a_failed_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![entry(1, 10)], true).unwrap();
    {
        let preallocator = &mut wal.writer.lock().preallocator;
        let next = preallocator.take(FIRST + 1, 0).unwrap();
        let file = Arc::new(File::options().write(true).open("/dev/null").unwrap());
        *preallocator = Preallocator::new(dir.path(), Some(Segment { file, ..next }), Arc::new(DeleteScheduler::new()));
    }
    wal.reclaim().unwrap_err();
    wal.write(vec![entry(2, 10)], false).unwrap_err();
    drop(wal);
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::LOG).len(), 1);
}

#[test]
fn recovery_rewrites_the_tail_that_may_be_unsynced() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    let ends = [(1, true), (2, false), (3, true)].map(|(index, sync)| {
        wal.write(vec![entry(index, 10)], sync).unwrap();
        wal.writer.lock().at
    });
    let (tag, path) = (wal.writer.lock().current.tag, files::path(dir.path(), FIRST));
    drop(wal);
    let walked = walk(&fs::read(&path).unwrap(), tag, |_| Ok(())).unwrap();
    assert_eq!(walked.synced..walked.end, ends[0]..ends[2]);
    File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::LOG).len(), 3);
    assert!(path.metadata().unwrap().modified().unwrap() > std::time::UNIX_EPOCH);
}

/// It would sit exactly where the next batch is expected, and be taken for it.
#[test]
fn a_batch_after_a_lost_one_does_not_reappear() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    let ends = [0, 1, 2].map(|index| {
        wal.write(vec![entry(index, 100)], index == 0).unwrap();
        wal.writer.lock().at
    });
    files::wipe(&wal.writer.lock().current.file, ends[0]..ends[1]).unwrap();
    drop(wal);
    open(dir.path()).unwrap().write(vec![entry(1, 100)], true).unwrap();
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::LOG).len(), 2);
}

#[test]
fn one_process_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let _first = open(dir.path()).unwrap();
    assert!(refused(dir.path()).contains("in use"));
}

#[test]
fn missing_truncated_or_invalid_files_are_detected() {
    type Harm = fn(PathBuf);
    let harms: [(&str, usize, Harm); 5] = [
        ("a missing file in the middle", 1, |path| fs::remove_file(path).unwrap()),
        ("a cut file", 1, |path| File::options().write(true).open(path).unwrap().set_len(5000).unwrap()),
        ("an emptied file", 0, |path| fs::write(path, "").unwrap()),
        ("a file of something else", 0, |path| fs::write(path, "this is no log").unwrap()),
        ("a file of zeros", 1, |path| wipe_whole(&path)),
    ];
    for (what, location, harm) in harms {
        let dir = tempfile::tempdir().unwrap();
        long(dir.path());
        let number = numbers(dir.path())[location];
        harm(files::path(dir.path(), number));
        assert!(refused(dir.path()).contains("Corruption"), "{what}");
    }
}

fn wipe_whole(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    files::wipe(&file, FILE_HEADER_BYTES..usize::try_from(file.metadata().unwrap().len()).unwrap()).unwrap();
}

/// An operation on a log.
#[derive(Debug, Clone)]
enum WalOp {
    Write { sync: bool, rows: Vec<(u8, Option<u16>)> },
    Purge(u8),
    Reopen,
}

fn step() -> impl Strategy<Value = WalOp> {
    let row = (any::<u8>(), proptest::option::weighted(0.8, any::<u16>()));
    prop_oneof![
        8 => (any::<bool>(), proptest::collection::vec(row, 1..5)).prop_map(|(sync, rows)| WalOp::Write { sync, rows }),
        1 => any::<u8>().prop_map(WalOp::Purge),
        1 => Just(WalOp::Reopen),
    ]
}

/// Runs the operations. Returns, after each, the file's end, its synced offset, and the rows.
fn play(dir: &Path, steps: &[WalOp]) -> Vec<(usize, usize, Model)> {
    let mut wal = open(dir).unwrap();
    let mut model = Model::new();
    let mut past = vec![(FILE_HEADER_BYTES, FILE_HEADER_BYTES, model.clone())];
    for step in steps {
        match step {
            WalOp::Write { sync, rows } => {
                let row = |(key, value): &(u8, Option<u16>)| Change {
                    table: Table::LOG,
                    key: Bytes::copy_from_slice(&[*key]),
                    value: value.map(|value| Bytes::from(vec![*key; usize::from(value % 300)])),
                };
                wal.write(rows.iter().map(row).collect(), *sync).unwrap();
                for (key, value) in rows {
                    match value {
                        Some(value) => model.insert(vec![*key], vec![*key; usize::from(value % 300)]),
                        None => model.remove(&vec![*key]),
                    };
                }
            }
            WalOp::Purge(upto) => {
                wal.delete_range(Table::LOG, &[], &[*upto]).unwrap();
                model = model.split_off(&vec![*upto]);
            }
            WalOp::Reopen => {
                drop(wal);
                wal = open(dir).unwrap();
            }
        }
        assert_eq!(rows(&wal, Table::LOG), model);
        let writer = wal.writer.lock();
        past.push((writer.at, writer.synced, model.clone()));
    }
    past
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// A crash keeps what was synced and a prefix of the other batches, whatever the disk did to them.
    #[test]
    fn a_crash_keeps_what_was_synced(
        steps in proptest::collection::vec(step(), 1..25),
        torn in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let past = play(dir.path(), &steps);
        let (end, synced, _) = *past.last().map(|(end, synced, _)| (*end, *synced, ())).as_ref().unwrap();
        let path = files::path(dir.path(), FIRST);
        let mut bytes = fs::read(&path).unwrap();
        if synced < end {
            // The unsynced bytes have reached the disk only in part.
            let lost = synced + cut.index(end - synced);
            bytes[lost..end].fill(0);
            for (location, byte) in torn {
                bytes[synced + location.index(end - synced)] = byte;
            }
        }
        fs::write(&path, &bytes).unwrap();
        let wal = open(dir.path()).unwrap();
        let found = rows(&wal, Table::LOG);
        prop_assert!(past.iter().any(|(at, _, model)| *at >= synced && *model == found), "{found:?}");
        // The log is writable afterwards.
        wal.write(vec![put(Table::LOG, b"new", b"row")], true).unwrap();
        drop(wal);
        let again = rows(&open(dir.path()).unwrap(), Table::LOG);
        prop_assert_eq!(again.get(&b"new"[..]).map(Vec::as_slice), Some(&b"row"[..]));
        prop_assert_eq!(again.len(), found.len() + 1);
    }

    /// A bit flip in anything synced before the last batch is detected. In the last batch it looks like a torn write.
    #[test]
    fn damage_is_detected(steps in proptest::collection::vec(step(), 2..25), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let dir = tempfile::tempdir().unwrap();
        let steps: Vec<WalOp> = steps.into_iter().map(|step| match step {
            WalOp::Write { rows, .. } => WalOp::Write { sync: true, rows },
            other => other,
        }).collect();
        let past = play(dir.path(), &steps);
        let last = past.last().unwrap().0;
        let first_at_end = past.iter().position(|(end, ..)| *end == last).unwrap();
        prop_assume!(first_at_end > 0);
        // The synced offset that the last batch recorded.
        let safe = past[first_at_end - 1].1;
        let location = FILE_HEADER_BYTES + at.index(last - FILE_HEADER_BYTES);
        let path = files::path(dir.path(), FIRST);
        let mut bytes = fs::read(&path).unwrap();
        bytes[location] ^= 1 << bit;
        fs::write(&path, &bytes).unwrap();
        let found = open(dir.path()).map(|wal| rows(&wal, Table::LOG));
        match found {
            Err(error) => prop_assert!(error.to_string().contains("Corruption")),
            Ok(found) => prop_assert!(past.iter().any(|(end, _, model)| *end >= safe && *model == found)),
        }
    }
}

fn scrubbed(steps: ScrubSteps) -> io::Result<u64> {
    steps.sum()
}

#[test]
fn a_scrub_finds_what_recovery_would_refuse_and_damage_to_the_last_batch() {
    let dir = tempfile::tempdir().unwrap();
    let write = |wal: &Wal, indexes: std::ops::Range<u64>| indexes.for_each(|index| wal.write(vec![entry(index, 200_000)], true).unwrap());
    write(&open(dir.path()).unwrap(), 0..45);
    let wal = open(dir.path()).unwrap();
    write(&wal, 45..47);
    assert!(scrubbed(wal.scrub()).unwrap() > 47 * 200_000);
    let ends: Vec<(u32, usize)> = wal.rows().ends().collect();
    assert_eq!(ends.len(), 2);
    for (number, end) in ends {
        let path = files::path(dir.path(), number);
        let (whole, file) = (fs::read(&path).unwrap(), File::options().write(true).open(&path).unwrap());
        for at in [3, FILE_HEADER_BYTES + 1, end / 2, end - 10, end + 10] {
            if at < end { file.write_all_at(&[!whole[at]], at as u64) } else { file.set_len(at as u64) }.unwrap();
            let found = scrubbed(wal.scrub()).unwrap_err();
            assert!(found.kind() == io::ErrorKind::InvalidData && found.to_string().contains(path.to_str().unwrap()), "{at}: {found}");
            file.write_all_at(&whole, 0).unwrap();
        }
    }
}

#[test]
fn files_deleted_during_a_scrub_are_not_damage_and_reclaimed_ones_are_not_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![put(Table::META, b"vote", b"v"), entry(1, 100)], true).unwrap();
    let steps = wal.scrub();
    wal.delete_range(Table::LOG, &[], &[1]).unwrap();
    wal.reclaim().unwrap();
    assert_eq!(scrubbed(steps).unwrap(), 0);
    drop(wal);
    assert_eq!(numbers(dir.path()), [2, 3]);
    assert!(fs::read(files::path(dir.path(), 3)).unwrap()[FILE_HEADER_BYTES..].iter().all(|byte| *byte == 0));
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::META).len(), 1);
}

#[test]
fn a_vote_survives_damage_to_its_file_and_a_refused_log_is_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![entry(1, 100), put(Table::META, b"vote", b"for me")], true).unwrap();
    let (path, (_, end)) = (files::path(dir.path(), 1), wal.rows().ends().next().unwrap());
    File::options().write(true).open(&path).unwrap().write_all_at(&[7; 20], end as u64 - 20).unwrap();
    wal.reclaim().unwrap();
    assert_eq!(rows(&wal, Table::META), Model::from([(b"vote".to_vec(), b"for me".to_vec())]));
    drop(wal);
    let damaged = fs::read(&path).unwrap();
    assert!(refused(dir.path()).contains("before it ends at") && fs::read(&path).unwrap() == damaged);
}
