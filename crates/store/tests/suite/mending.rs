//! States and logs are damaged in a group of three: they are mended, and nobody has to be removed or added.

use crate::damage::{files, flip};
use crate::group::{Group, calm, put, until, value, within};
use prost::Message;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmRequest, AlarmType};
use tricorn_proto::peer::Entry;
use tricorn_store::mvcc::{Change, Table};
use tricorn_store::{Disk, End, Error, MemoryDisk, PeerListen, Purpose, Store, Timing};

/// Three members that hold the same, in tables and in files of large values, and whose logs no longer reach back to the beginning.
async fn written() -> Group {
    let group = Group::of_three(true, Timing { snapshot_entries: 50, keep_entries: 10, ..calm() }).await;
    let leader = group.leader().await;
    // Nothing that compresses, so that most of a file is what clients have written.
    let mut dice = StdRng::seed_from_u64(1);
    for n in 0..100 {
        within(group.store(leader).put(put(&format!("k{n}"), &Alphanumeric.sample_string(&mut dice, n * 60)), None)).await.unwrap();
    }
    for n in 0..3 {
        group.outrun(n).await;
    }
    for n in 0..3 {
        within(group.store(n).defragment()).await.unwrap();
    }
    group
}

fn dir(group: &Group, n: usize) -> PathBuf {
    let path = group.seats[n].storage.dir().expect("a disk in a directory");
    path.to_owned()
}

/// The largest file of a member that has this in its name.
fn file(group: &Group, n: usize, part: &str) -> PathBuf {
    let named = files(&dir(group, n)).into_iter().filter(|file| file.file_name().unwrap().to_str().unwrap().contains(part));
    named.max_by_key(|file| fs::metadata(file).unwrap().len()).unwrap()
}

/// Waits until a member ends for damage, and says how that was named.
async fn ended(group: &mut Group, n: usize) -> String {
    let store = group.seats[n].store.take().unwrap();
    let End::Damaged(reason) = within(store.failure()).await else { panic!("it has ended for another reason") };
    let _failed = within(store.shutdown()).await;
    reason
}

/// All take writes, hold the same, and have no damaged file.
async fn all_are_well(group: &Group) {
    for n in 0..3 {
        until("it writes", async || group.store(n).put(put("after", "v"), None).await.is_ok()).await;
    }
    let revision = within(group.store(0).read_index()).await.unwrap();
    let mut sums = Vec::new();
    for store in (0..3).map(|n| group.store(n)) {
        within(store.defragment()).await.unwrap();
        assert_eq!(store.status().errors, [""; 0]);
        sums.push(within(store.hash_kv(revision)).await.unwrap().hash);
    }
    assert_eq!(sums, [sums[0]; 3]);
    assert!((0..3).all(|n| !dir(group, n).join("damaged").exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_block_is_named_and_its_member_is_made_anew_from_its_peers() {
    let mut group = written().await;
    let (id, values) = (group.store(0).member_id(), file(&group, 0, ".blob"));
    flip(&values, 8);
    assert!(within(group.store(0).hash_kv(0)).await.is_err());
    assert!(ended(&mut group, 0).await.contains("Corruption"));
    // Its log ends far before the state that it gets.
    group.outrun(group.leader().await).await;
    group.revive(0).await;
    assert_eq!((group.store(0).member_id(), values.exists()), (id, false));
    all_are_well(&group).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_does_not_open_or_is_gone_is_sent_anew() {
    let mut group = written().await;
    for blow in ["MANIFEST", "CURRENT", "state.current", "a table is gone", "all is gone"] {
        group.stop(1).await;
        let table = file(&group, 1, ".sst");
        match blow {
            "a table is gone" => fs::remove_file(&table).unwrap(),
            "all is gone" => fs::remove_dir_all(table.parent().unwrap()).unwrap(),
            name => flip(&file(&group, 1, name), 12),
        }
        group.revive(1).await;
        assert!(!table.parent().unwrap().exists(), "{blow}");
        all_are_well(&group).await;
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_sound_state_is_enough_and_no_quorum_is_needed() {
    let mut group = written().await;
    for n in 0..3 {
        group.stop(n).await;
    }
    for n in 0..2 {
        fs::remove_dir_all(dir(&group, n).join("state-1")).unwrap();
    }
    let refused = within(Store::start(group.config(0, PeerListen::Nowhere))).await.err().unwrap().to_string();
    assert!(refused.contains("the state is damaged") && refused.contains("no other member has sent its state"), "{refused}");
    for n in [2, 0, 1] {
        group.revive(n).await;
    }
    all_are_well(&group).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_finds_what_nobody_reads_and_its_member_leaves_only_when_it_is_not_missed() {
    let mut group = written().await;
    group.stop(0).await;
    group.scrub_interval = Duration::from_secs(1);
    group.revive(0).await;
    group.scrub_interval = Duration::ZERO;
    let counters = group.store(0).counters();
    until("it has scrubbed", async || counters.scrubs.get() > 0).await;
    let values = file(&group, 0, ".blob");
    assert!(counters.scrubbed_bytes.get() > fs::metadata(&values).unwrap().len());

    group.stop(1).await;
    flip(&values, 8);
    until("it has found the damage", async || group.store(0).status().is_damaged).await;
    for _ in 0..3 {
        let scrubs = counters.scrubs.get();
        until("it has looked again", async || counters.scrubs.get() > scrubs).await;
        until("the two are a quorum", async || group.store(0).put(put("meanwhile", "v"), None).await.is_ok()).await;
    }

    group.revive(1).await;
    let (reason, name) = (ended(&mut group, 0).await, values.file_name().unwrap().to_str().unwrap());
    assert!(reason.contains("Corruption") && reason.contains(name), "{name}: {reason}");
    group.revive(0).await;
    all_are_well(&group).await;
    group.shutdown().await;
}

fn corrupt(action: AlarmAction, member_id: u64) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_differs_makes_way_and_gives_no_backup() {
    let group = Group::of_three(false, calm()).await;
    let odd = group.store(group.leader().await);
    within(odd.alarm(corrupt(AlarmAction::Activate, odd.member_id()))).await.unwrap();
    until("another leads", async || odd.status().leader.is_some_and(|leader| leader != odd.member_id())).await;
    assert!(matches!(within(odd.snapshot()).await, Err(Error::Refused(tricorn_store::mvcc::Error::Corrupt))));
    within(group.store(group.leader().await).snapshot()).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_that_differs_and_cannot_make_way_sends_nobody_its_state_but_gives_a_backup() {
    let mut group = Group::of(1, false, Timing { snapshot_entries: 50, keep_entries: 10, ..calm() }).await;
    let odd = group.store(group.leader().await).clone();
    group.outrun(0).await;
    within(odd.alarm(corrupt(AlarmAction::Activate, odd.member_id()))).await.unwrap();
    within(odd.snapshot()).await.unwrap();
    group.seat();
    within(odd.member_add(group.seats[1].name.clone(), vec![group.url(1)], Vec::new(), false)).await.unwrap();
    group.revive(1).await;
    until("it has waited in vain", async || group.store(1).is_stalled()).await;
    within(odd.alarm(corrupt(AlarmAction::Deactivate, odd.member_id()))).await.unwrap();
    until("it has caught up", async || group.store(1).read_index().await.is_ok()).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_that_differ_either_gives_its_state() {
    let mut group = Group::of(2, true, calm()).await;
    let store = group.store(group.leader().await).clone();
    within(store.put(put("k", "v"), None)).await.unwrap();
    within(store.alarm(corrupt(AlarmAction::Activate, 0))).await.unwrap();
    drop(store);
    within(group.store(0).read_index()).await.unwrap();
    group.stop(1).await;
    let table = file(&group, 1, ".sst");
    flip(&file(&group, 1, "CURRENT"), 12);
    group.revive(1).await;
    assert!(!table.exists());
    group.shutdown().await;
}

/// The others are all that is left of the quorum: they must not end for what they find when they are asked.
#[tokio::test(flavor = "multi_thread")]
async fn where_all_are_damaged_they_go_on_with_what_they_have() {
    let mut group = written().await;
    for n in 0..3 {
        flip(&file(&group, n, ".blob"), 8);
    }
    assert!(within(group.store(0).hash_kv(0)).await.is_err());
    ended(&mut group, 0).await;
    group.revive(0).await;
    for store in (0..3).map(|n| group.store(n)) {
        until("it writes", async || store.put(put("after", "v"), None).await.is_ok()).await;
        assert!(store.status().is_damaged && store.status().errors.iter().all(|error| !error.contains("Corruption")));
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_lost_in_sound_files_is_not_forgotten_by_a_scrub() {
    let mut group = Group::of(1, false, calm()).await;
    let revision =
        within(group.store(group.leader().await).put(put("k", &"v".repeat(10_000)), None)).await.unwrap().header.unwrap().revision;
    let key = [&revision.to_be_bytes()[..], &[0; 4]].concat().into();
    let state = group.seats[0].memory.as_ref().unwrap().open("state-1", Purpose::State).unwrap();
    state.write(vec![Change { table: Table::VALUE, key, value: None }], true).unwrap();
    assert!(within(group.store(0).hash_kv(0)).await.is_err());
    assert!(ended(&mut group, 0).await.contains("has lost its value"));
    group.scrub_interval = Duration::from_secs(1);
    group.revive(0).await;
    until("it has scrubbed", async || group.store(0).counters().scrubs.get() > 0).await;
    assert!(group.store(0).status().is_damaged);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_nobody_can_mend_is_cleared_by_a_scrub_that_finds_nothing() {
    let mut group = Group::of(1, true, calm()).await;
    within(group.store(group.leader().await).put(put("k", "v"), None)).await.unwrap();
    group.stop(0).await;
    fs::write(dir(&group, 0).join("damaged"), "a read has failed once").unwrap();
    group.revive(0).await;
    assert!(group.store(0).status().is_damaged);
    group.stop(0).await;
    group.scrub_interval = Duration::from_secs(1);
    group.revive(0).await;
    until("it is cleared", async || !group.store(0).status().is_damaged).await;
    assert!(!dir(&group, 0).join("damaged").exists());
    group.shutdown().await;
}

/// Damages the first batch of a member's first log file in its place, and returns the file.
fn rot_log(group: &Group, n: usize) -> PathBuf {
    let path = dir(group, n).join("raft/00000001.wal");
    fs::File::options().write(true).open(&path).unwrap().write_all_at(b"rotten", 50).unwrap();
    path
}

async fn refusal(group: &Group, n: usize) -> String {
    let mut config = group.config(n, PeerListen::Nowhere);
    config.timing.request = Duration::from_secs(2);
    within(Store::start(config)).await.err().expect("it does not start").to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_log_is_damaged_or_given_up_stays_who_it_is() {
    let mut group = written().await;
    for is_gone in [false, true] {
        let n = group.leader().await;
        let (id, lost) = (group.store(n).member_id(), dir(&group, n).join("raft.lost"));
        group.stop(n).await;
        if is_gone {
            fs::remove_dir_all(dir(&group, n).join("raft")).unwrap();
            assert!(refusal(&group, n).await.contains("make a file raft.lost"));
            fs::write(&lost, "").unwrap();
        } else {
            rot_log(&group, n);
        }
        group.revive(n).await;
        assert_eq!((group.store(n).member_id(), lost.exists()), (id, false));
        all_are_well(&group).await;
    }
    group.shutdown().await;
}

fn row(index: u64, entry: Vec<u8>) -> Change {
    Change { table: Table::LOG, key: index.to_be_bytes().to_vec().into(), value: Some(entry.into()) }
}

/// Has a log go on with copies of its entry `last`, up to `end`: as a leader's does that nobody hears.
fn prolong(disk: &MemoryDisk, last: u64, end: u64) {
    let log = disk.open("raft", Purpose::Log).unwrap();
    let mut entry = Entry::decode(log.view().unwrap().get(Table::LOG, &last.to_be_bytes()).unwrap().unwrap()).unwrap();
    let copies = (last + 1..=end).map(|index| {
        entry.id.as_mut().unwrap().index = index;
        row(index, entry.encode_to_vec())
    });
    log.write(copies.collect(), true).unwrap();
}

/// The log is longer than the state that comes, with entries that nobody else has: none of them may stay behind that state.
#[tokio::test(flavor = "multi_thread")]
async fn a_mending_goes_on_wherever_a_power_cut_has_ended_it() {
    let mut group = Group::of_three(false, calm()).await;
    let former = group.leader().await;
    within(group.store(former).put(put("promised", "v"), None)).await.unwrap();
    let last = group.store(former).status().last_index;
    group.stop(former).await;
    let (before, end) = (group.seats[former].memory.take().unwrap(), last + 1000);
    prolong(&before, last, end);
    let other = (former + 1) % 3;
    until("the others go on", async || group.store(other).put(put("meanwhile", "v"), None).await.is_ok()).await;
    let revision = within(group.store((former + 2) % 3).read_index()).await.unwrap();
    let sum = within(group.store(other).hash_kv(revision)).await.unwrap().hash;
    for damaged in ["state.current", "raft.lost", "an entry"] {
        for changes in 0.. {
            let disk = before.crash();
            match damaged {
                "an entry" => disk.open("raft", Purpose::Log).unwrap().write(vec![row(end, b"damaged".into())], true).unwrap(),
                file => disk.replace(file, b"damaged").unwrap(),
            }
            group.set_disk(former, &disk);
            group.seats[former].hands.fuse.set(Some(changes));
            let has_started = within(Store::start(group.config(former, PeerListen::Nowhere))).await.is_ok();
            group.kill(former);
            let store = within(Store::start(group.config(former, PeerListen::Nowhere))).await.unwrap();
            let status = store.status();
            assert!(!status.is_damaged && status.last_index < end, "{damaged} after {changes}: {status:?}");
            assert_eq!(within(store.hash_kv(revision)).await.unwrap().hash, sum, "{damaged} after {changes}");
            within(store.shutdown()).await.unwrap();
            if has_started {
                assert!(changes > 5, "it has not been mended");
                break;
            }
        }
    }
    group.revive(former).await;
    until("it writes", async || group.store(former).put(put("after", "v"), None).await.is_ok()).await;
    assert_eq!(value(group.store(former), "promised").await.unwrap(), "v");
    group.shutdown().await;
}

/// With the state of the one that is left, the two would be a quorum that has never heard of the write.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_only_a_lost_log_and_a_member_that_is_off_have_is_waited_for() {
    let mut group = written().await;
    group.stop(0).await;
    until("two write", async || group.store(1).put(put("promised", "v"), None).await.is_ok()).await;
    for n in [1, 2] {
        group.stop(n).await;
    }
    let log = rot_log(&group, 1);
    let rotten = fs::read(&log).unwrap();
    group.revive(0).await;
    let refused = refusal(&group, 1).await;
    assert!(refused.contains("00000001.wal") && refused.contains("takes a quorum of the other members"), "{refused}");
    assert!(fs::read(&log).unwrap() == rotten && dir(&group, 1).join("state-1").exists(), "what it has is left alone");

    for n in [2, 1] {
        group.revive(n).await;
    }
    group.stop(2).await;
    until("the two are a quorum", async || group.store(1).put(put("after", "v"), None).await.is_ok()).await;
    assert_eq!(value(group.store(1), "promised").await.unwrap(), "v");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_finds_damage_to_the_log_and_its_member_moves_on_without_help() {
    let mut group = Group::of(1, true, calm()).await;
    group.stop(0).await;
    group.scrub_interval = Duration::from_secs(1);
    group.revive(0).await;
    within(group.store(group.leader().await).put(put("k", "v"), None)).await.unwrap();
    let (log, counters) = (rot_log(&group, 0), group.store(0).counters());
    until("the file has gone", async || group.store(0).put(put("meanwhile", "v"), None).await.is_ok() && !log.exists()).await;
    let scrubs = counters.scrubs.get();
    until("it has looked again", async || counters.scrubs.get() > scrubs + 1).await;
    assert_eq!((counters.damaged_logs.get(), group.store(0).status().is_damaged), (1, false));
    group.stop(0).await;
    group.revive(0).await;
    assert_eq!(value(group.store(0), "k").await.unwrap(), "v");
    group.shutdown().await;
}

/// Else it would end at every look.
#[tokio::test(flavor = "multi_thread")]
async fn who_could_not_be_mended_stays_for_a_period() {
    let mut group = written().await;
    for n in 0..3 {
        group.stop(n).await;
    }
    flip(&file(&group, 0, ".blob"), 8);
    fs::write(dir(&group, 0).join("damaged"), "a read has failed").unwrap();
    group.scrub_interval = Duration::from_secs(12);
    group.revive(0).await;
    group.scrub_interval = Duration::ZERO;
    for n in [1, 2] {
        group.revive(n).await;
    }
    let counters = group.store(0).counters();
    ended(&mut group, 0).await;
    assert!(counters.scrubs.get() > 24, "it has ended at look {}", counters.scrubs.get());
    group.shutdown().await;
}
