//! Crashes and damage, against the files themselves.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use super::*;
use crate::engine::trash::cut_to_nothing;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(dir: &Path) -> io::Result<Wal> {
    Wal::open(dir, Arc::new(Trash::new()))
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

/// A log that has gone through several files, the first of which hold nothing any more.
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
fn files_are_left_behind_and_the_rest_is_still_there() {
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
fn a_view_outlives_the_files_it_looks_at() {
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

/// To remove them itself, the writer would hold up every write for as long as the disk takes for all of them.
#[test]
fn files_that_are_too_many_to_keep_go_to_the_trash_and_so_do_the_kept_ones_at_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    let fill = |index| wal.write(vec![entry(index, 5 << 20)], false).unwrap();
    let last = files::KEPT as u64;
    (0..=last).for_each(fill);
    let one_too_many = File::open(files::path(dir.path(), FIRST + u32::try_from(last).unwrap())).unwrap();
    fill(last + 1);
    wal.delete_range(Table::LOG, b"", &(last + 1).to_be_bytes()).unwrap();
    fill(last + 2);
    cut_to_nothing(&one_too_many);
    let kept = File::open(files::path(dir.path(), FIRST).with_extension("new")).unwrap();
    drop(wal);
    let wal = open(dir.path()).unwrap();
    cut_to_nothing(&kept);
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
fn the_next_file_is_made_in_small_steps_with_rests_unless_it_is_late() {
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
fn where_no_file_can_be_made_one_that_was_purged_is_used_again() {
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
fn after_a_sync_that_has_failed_nothing_is_vouched_for() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    // It takes writes, and no syncs.
    let null = Arc::new(File::options().write(true).open("/dev/null").unwrap());
    let real = std::mem::replace(&mut wal.writer.lock().current.file, null);
    wal.write(vec![entry(1, 10)], true).unwrap_err();
    wal.writer.lock().current.file = real;
    assert!(wal.flush().is_err() && wal.write(vec![entry(2, 10)], false).is_err());
}

/// The next file may begin as it should on the disk, or not at all.
#[test]
fn nor_after_a_turn_to_the_next_file_that_has_failed_half_way() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![entry(1, 10)], true).unwrap();
    {
        let supply = &mut wal.writer.lock().supply;
        let next = supply.take(FIRST + 1, 0).unwrap();
        let file = Arc::new(File::options().write(true).open("/dev/null").unwrap());
        *supply = Supply::new(dir.path(), Some(Ready { file, ..next }), Arc::new(Trash::new()));
    }
    wal.reclaim().unwrap_err();
    wal.write(vec![entry(2, 10)], false).unwrap_err();
    drop(wal);
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::LOG).len(), 1);
}

#[test]
fn a_start_writes_again_what_no_later_batch_knows_to_be_on_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    let ends = [(1, true), (2, false), (3, true)].map(|(index, sync)| {
        wal.write(vec![entry(index, 10)], sync).unwrap();
        wal.writer.lock().at
    });
    let (mark, path) = (wal.writer.lock().current.mark, files::path(dir.path(), FIRST));
    drop(wal);
    let walked = walk(&fs::read(&path).unwrap(), mark, |_| Ok(())).unwrap();
    assert_eq!(walked.synced..walked.end, ends[0]..ends[2]);
    File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::LOG).len(), 3);
    assert!(path.metadata().unwrap().modified().unwrap() > std::time::UNIX_EPOCH);
}

/// It would stand just where the next batch is looked for, and be taken for that.
#[test]
fn what_came_to_the_disk_behind_a_lost_batch_does_not_come_back() {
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
fn files_that_are_missing_cut_or_foreign_are_told() {
    type Harm = fn(PathBuf);
    let harms: [(&str, usize, Harm); 5] = [
        ("a missing file in the middle", 1, |path| fs::remove_file(path).unwrap()),
        ("a cut file", 1, |path| File::options().write(true).open(path).unwrap().set_len(5000).unwrap()),
        ("an emptied file", 0, |path| fs::write(path, "").unwrap()),
        ("a file of something else", 0, |path| fs::write(path, "this is no log").unwrap()),
        ("a file of zeros", 1, |path| wipe_whole(&path)),
    ];
    for (what, place, harm) in harms {
        let dir = tempfile::tempdir().unwrap();
        long(dir.path());
        let number = numbers(dir.path())[place];
        harm(files::path(dir.path(), number));
        assert!(refused(dir.path()).contains("Corruption"), "{what}");
    }
}

fn wipe_whole(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    files::wipe(&file, BEGIN..usize::try_from(file.metadata().unwrap().len()).unwrap()).unwrap();
}

/// What may happen to a log.
#[derive(Debug, Clone)]
enum Step {
    Write { sync: bool, rows: Vec<(u8, Option<u16>)> },
    Purge(u8),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let row = (any::<u8>(), proptest::option::weighted(0.8, any::<u16>()));
    prop_oneof![
        8 => (any::<bool>(), proptest::collection::vec(row, 1..5)).prop_map(|(sync, rows)| Step::Write { sync, rows }),
        1 => any::<u8>().prop_map(Step::Purge),
        1 => Just(Step::Reopen),
    ]
}

/// Plays the steps, and tells after each how far the file goes, how far it is synced, and what the rows are.
fn play(dir: &Path, steps: &[Step]) -> Vec<(usize, usize, Model)> {
    let mut wal = open(dir).unwrap();
    let mut model = Model::new();
    let mut past = vec![(BEGIN, BEGIN, model.clone())];
    for step in steps {
        match step {
            Step::Write { sync, rows } => {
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
            Step::Purge(upto) => {
                wal.delete_range(Table::LOG, &[], &[*upto]).unwrap();
                model = model.split_off(&vec![*upto]);
            }
            Step::Reopen => {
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

    /// A crash keeps what was synced, and of the rest no batch without those before it, whatever the disk made of it.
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
            // What was not synced has come to the disk in part, page by page or not at all.
            let lost = synced + cut.index(end - synced);
            bytes[lost..end].fill(0);
            for (place, byte) in torn {
                bytes[synced + place.index(end - synced)] = byte;
            }
        }
        fs::write(&path, &bytes).unwrap();
        let wal = open(dir.path()).unwrap();
        let found = rows(&wal, Table::LOG);
        prop_assert!(past.iter().any(|(at, _, model)| *at >= synced && *model == found), "{found:?}");
        // It goes on from there.
        wal.write(vec![put(Table::LOG, b"new", b"row")], true).unwrap();
        drop(wal);
        let again = rows(&open(dir.path()).unwrap(), Table::LOG);
        prop_assert_eq!(again.get(&b"new"[..]).map(Vec::as_slice), Some(&b"row"[..]));
        prop_assert_eq!(again.len(), found.len() + 1);
    }

    /// A flipped bit in anything that was synced before the last batch is told; in the last batch it is as if a crash had cut it off.
    #[test]
    fn damage_is_told(steps in proptest::collection::vec(step(), 2..25), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let dir = tempfile::tempdir().unwrap();
        let steps: Vec<Step> = steps.into_iter().map(|step| match step {
            Step::Write { rows, .. } => Step::Write { sync: true, rows },
            other => other,
        }).collect();
        let past = play(dir.path(), &steps);
        let last = past.last().unwrap().0;
        let first_at_end = past.iter().position(|(end, ..)| *end == last).unwrap();
        prop_assume!(first_at_end > 0);
        // What the last batch says was safe when it was written.
        let safe = past[first_at_end - 1].1;
        let place = BEGIN + at.index(last - BEGIN);
        let path = files::path(dir.path(), FIRST);
        let mut bytes = fs::read(&path).unwrap();
        bytes[place] ^= 1 << bit;
        fs::write(&path, &bytes).unwrap();
        let found = open(dir.path()).map(|wal| rows(&wal, Table::LOG));
        match found {
            Err(error) => prop_assert!(error.to_string().contains("Corruption")),
            Ok(found) => prop_assert!(past.iter().any(|(end, _, model)| *end >= safe && *model == found)),
        }
    }
}

fn scrubbed(steps: Steps) -> io::Result<u64> {
    steps.sum()
}

#[test]
fn a_scrub_finds_whatever_a_start_would_refuse_and_damage_to_the_last_batch() {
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
        for at in [3, BEGIN + 1, end / 2, end - 10, end + 10] {
            if at < end { file.write_all_at(&[!whole[at]], at as u64) } else { file.set_len(at as u64) }.unwrap();
            let found = scrubbed(wal.scrub()).unwrap_err();
            assert!(found.kind() == io::ErrorKind::InvalidData && found.to_string().contains(path.to_str().unwrap()), "{at}: {found}");
            file.write_all_at(&whole, 0).unwrap();
        }
    }
}

#[test]
fn files_that_go_beside_a_scrub_are_no_damage_and_reclaimed_ones_are_not_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    wal.write(vec![put(Table::META, b"vote", b"v"), entry(1, 100)], true).unwrap();
    let steps = wal.scrub();
    wal.delete_range(Table::LOG, &[], &[1]).unwrap();
    wal.reclaim().unwrap();
    assert_eq!(scrubbed(steps).unwrap(), 0);
    drop(wal);
    assert_eq!(numbers(dir.path()), [2, 3]);
    assert!(fs::read(files::path(dir.path(), 3)).unwrap()[BEGIN..].iter().all(|byte| *byte == 0));
    assert_eq!(rows(&open(dir.path()).unwrap(), Table::META).len(), 1);
}

#[test]
fn a_vote_outlasts_damage_to_its_file_and_a_log_that_is_refused_is_left_as_it_is() {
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
