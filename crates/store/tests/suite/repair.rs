//! Corrupt states and logs are repaired from peers, without removing or adding a member.

use crate::cluster::{Cluster, put, stable_timing, until, value, within};
use crate::corruption::{files, flip};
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
use tricorn_store::{Disk, Error, MemoryDisk, PeerListen, Purpose, StopReason, Store, Timing};

/// Three members with the same data in SST and blob files, whose logs have been purged.
async fn cluster_with_data() -> Cluster {
    let cluster = Cluster::of_three(true, Timing { snapshot_entries: 50, keep_entries: 10, ..stable_timing() }).await;
    let leader = cluster.leader().await;
    // Incompressible values, so that most of each file is client data.
    let mut rng = StdRng::seed_from_u64(1);
    for n in 0..100 {
        within(cluster.store(leader).put(put(&format!("k{n}"), &Alphanumeric.sample_string(&mut rng, n * 60)), None)).await.unwrap();
    }
    for n in 0..3 {
        cluster.write_until_purged(n).await;
    }
    for n in 0..3 {
        within(cluster.store(n).defragment()).await.unwrap();
    }
    cluster
}

fn dir(cluster: &Cluster, n: usize) -> PathBuf {
    let path = cluster.nodes[n].storage.dir().expect("a disk in a directory");
    path.to_owned()
}

/// The largest file of a member whose name contains `part`.
fn file(cluster: &Cluster, n: usize, part: &str) -> PathBuf {
    let named = files(&dir(cluster, n)).into_iter().filter(|file| file.file_name().unwrap().to_str().unwrap().contains(part));
    named.max_by_key(|file| fs::metadata(file).unwrap().len()).unwrap()
}

/// Waits until a member stops because of corruption, and returns the reason.
async fn wait_for_corruption_stop(cluster: &mut Cluster, n: usize) -> String {
    let store = cluster.nodes[n].store.take().unwrap();
    let StopReason::Damaged(reason) = within(store.failure()).await else { panic!("it stopped for another reason") };
    let _failed = within(store.shutdown()).await;
    reason
}

/// Asserts that all members accept writes, have the same hash, and have no corrupt file.
async fn assert_all_healthy(cluster: &Cluster) {
    for n in 0..3 {
        until("it writes", async || cluster.store(n).put(put("after", "v"), None).await.is_ok()).await;
    }
    let revision = within(cluster.store(0).read_index()).await.unwrap();
    let mut sums = Vec::new();
    for store in (0..3).map(|n| cluster.store(n)) {
        within(store.defragment()).await.unwrap();
        assert_eq!(store.status().errors, [""; 0]);
        sums.push(within(store.hash_kv(revision)).await.unwrap().hash);
    }
    assert_eq!(sums, [sums[0]; 3]);
    assert!((0..3).all(|n| !dir(cluster, n).join("damaged").exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_block_is_reported_and_repaired_from_peers() {
    let mut cluster = cluster_with_data().await;
    let (id, values) = (cluster.store(0).member_id(), file(&cluster, 0, ".blob"));
    flip(&values, 8);
    assert!(within(cluster.store(0).hash_kv(0)).await.is_err());
    assert!(wait_for_corruption_stop(&mut cluster, 0).await.contains("Corruption"));
    // Its log will end far before the snapshot that it receives.
    cluster.write_until_purged(cluster.leader().await).await;
    cluster.restart(0).await;
    assert_eq!((cluster.store(0).member_id(), values.exists()), (id, false));
    assert_all_healthy(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unopenable_or_missing_state_is_replaced_by_a_snapshot() {
    let mut cluster = cluster_with_data().await;
    for corruption in ["MANIFEST", "CURRENT", "state.current", "missing SST file", "missing directory"] {
        cluster.stop(1).await;
        let table = file(&cluster, 1, ".sst");
        match corruption {
            "missing SST file" => fs::remove_file(&table).unwrap(),
            "missing directory" => fs::remove_dir_all(table.parent().unwrap()).unwrap(),
            name => flip(&file(&cluster, 1, name), 12),
        }
        cluster.restart(1).await;
        assert!(!table.parent().unwrap().exists(), "{corruption}");
        assert_all_healthy(&cluster).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_needs_one_intact_state_and_no_quorum() {
    let mut cluster = cluster_with_data().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
    for n in 0..2 {
        fs::remove_dir_all(dir(&cluster, n).join("state-1")).unwrap();
    }
    let refused = within(Store::start(cluster.config(0, PeerListen::Nowhere))).await.err().unwrap().to_string();
    assert!(refused.contains("the state is damaged") && refused.contains("no other member has sent its state"), "{refused}");
    for n in [2, 0, 1] {
        cluster.restart(n).await;
    }
    assert_all_healthy(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_finds_unread_corruption_and_repair_waits_until_quorum_is_safe() {
    let mut cluster = cluster_with_data().await;
    cluster.stop(0).await;
    cluster.scrub_interval = Duration::from_secs(1);
    cluster.restart(0).await;
    cluster.scrub_interval = Duration::ZERO;
    let counters = cluster.store(0).counters();
    until("it has scrubbed", async || counters.scrubs.get() > 0).await;
    let values = file(&cluster, 0, ".blob");
    assert!(counters.scrubbed_bytes.get() > fs::metadata(&values).unwrap().len());

    cluster.stop(1).await;
    flip(&values, 8);
    until("it has found the corruption", async || cluster.store(0).status().is_damaged).await;
    for _ in 0..3 {
        let scrubs = counters.scrubs.get();
        until("it has scrubbed again", async || counters.scrubs.get() > scrubs).await;
        until("the two are a quorum", async || cluster.store(0).put(put("meanwhile", "v"), None).await.is_ok()).await;
    }

    cluster.restart(1).await;
    let (reason, name) = (wait_for_corruption_stop(&mut cluster, 0).await, values.file_name().unwrap().to_str().unwrap());
    assert!(reason.contains("Corruption") && reason.contains(name), "{name}: {reason}");
    cluster.restart(0).await;
    assert_all_healthy(&cluster).await;
    cluster.shutdown().await;
}

fn corrupt_alarm(action: AlarmAction, member_id: u64) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_corrupt_alarm_steps_down_and_refuses_backups() {
    let cluster = Cluster::of_three(false, stable_timing()).await;
    let alarmed = cluster.store(cluster.leader().await);
    within(alarmed.alarm(corrupt_alarm(AlarmAction::Activate, alarmed.member_id()))).await.unwrap();
    until("another leads", async || alarmed.status().leader.is_some_and(|leader| leader != alarmed.member_id())).await;
    assert!(matches!(within(alarmed.snapshot()).await, Err(Error::Refused(tricorn_store::mvcc::Error::Corrupt))));
    within(cluster.store(cluster.leader().await).snapshot()).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_voter_with_a_corrupt_alarm_serves_backups_but_no_raft_snapshots() {
    let mut cluster = Cluster::of(1, false, Timing { snapshot_entries: 50, keep_entries: 10, ..stable_timing() }).await;
    let alarmed = cluster.store(cluster.leader().await).clone();
    cluster.write_until_purged(0).await;
    within(alarmed.alarm(corrupt_alarm(AlarmAction::Activate, alarmed.member_id()))).await.unwrap();
    within(alarmed.snapshot()).await.unwrap();
    cluster.add_node();
    within(alarmed.member_add(cluster.nodes[1].name.clone(), vec![cluster.url(1)], Vec::new(), false)).await.unwrap();
    cluster.restart(1).await;
    until("it is stalled without a snapshot", async || cluster.store(1).is_stalled()).await;
    within(alarmed.alarm(corrupt_alarm(AlarmAction::Deactivate, alarmed.member_id()))).await.unwrap();
    until("it has caught up", async || cluster.store(1).read_index().await.is_ok()).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_cluster_wide_corrupt_alarm_any_member_serves_a_repair() {
    let mut cluster = Cluster::of(2, true, stable_timing()).await;
    let store = cluster.store(cluster.leader().await).clone();
    within(store.put(put("k", "v"), None)).await.unwrap();
    within(store.alarm(corrupt_alarm(AlarmAction::Activate, 0))).await.unwrap();
    drop(store);
    within(cluster.store(0).read_index()).await.unwrap();
    cluster.stop(1).await;
    let table = file(&cluster, 1, ".sst");
    flip(&file(&cluster, 1, "CURRENT"), 12);
    cluster.restart(1).await;
    assert!(!table.exists());
    cluster.shutdown().await;
}

/// The other two are the remaining quorum, so they must not stop for the corruption that they find while serving the repair.
#[tokio::test(flavor = "multi_thread")]
async fn members_keep_serving_if_all_are_corrupt() {
    let mut cluster = cluster_with_data().await;
    for n in 0..3 {
        flip(&file(&cluster, n, ".blob"), 8);
    }
    assert!(within(cluster.store(0).hash_kv(0)).await.is_err());
    wait_for_corruption_stop(&mut cluster, 0).await;
    cluster.restart(0).await;
    for store in (0..3).map(|n| cluster.store(n)) {
        until("it writes", async || store.put(put("after", "v"), None).await.is_ok()).await;
        assert!(store.status().is_damaged && store.status().errors.iter().all(|error| !error.contains("Corruption")));
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_scrub_does_not_clear_a_missing_row() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    let revision =
        within(cluster.store(cluster.leader().await).put(put("k", &"v".repeat(10_000)), None)).await.unwrap().header.unwrap().revision;
    let key = [&revision.to_be_bytes()[..], &[0; 4]].concat().into();
    let state = cluster.nodes[0].memory.as_ref().unwrap().open("state-1", Purpose::State).unwrap();
    state.write(vec![Change { table: Table::VALUE, key, value: None }], true).unwrap();
    assert!(within(cluster.store(0).hash_kv(0)).await.is_err());
    assert!(wait_for_corruption_stop(&mut cluster, 0).await.contains("the value of revision"));
    cluster.scrub_interval = Duration::from_secs(1);
    cluster.restart(0).await;
    until("it has scrubbed", async || cluster.store(0).counters().scrubs.get() > 0).await;
    assert!(cluster.store(0).status().is_damaged);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_scrub_clears_the_corruption_marker_of_a_sole_member() {
    let mut cluster = Cluster::of(1, true, stable_timing()).await;
    within(cluster.store(cluster.leader().await).put(put("k", "v"), None)).await.unwrap();
    cluster.stop(0).await;
    fs::write(dir(&cluster, 0).join("damaged"), "a read has failed once").unwrap();
    cluster.restart(0).await;
    assert!(cluster.store(0).status().is_damaged);
    cluster.stop(0).await;
    cluster.scrub_interval = Duration::from_secs(1);
    cluster.restart(0).await;
    until("it is cleared", async || !cluster.store(0).status().is_damaged).await;
    assert!(!dir(&cluster, 0).join("damaged").exists());
    cluster.shutdown().await;
}

/// Corrupts the first batch of a member's first log file in place, and returns the file.
fn corrupt_log(cluster: &Cluster, n: usize) -> PathBuf {
    let path = dir(cluster, n).join("raft/00000001.wal");
    fs::File::options().write(true).open(&path).unwrap().write_all_at(b"rotten", 50).unwrap();
    path
}

async fn start_error(cluster: &Cluster, n: usize) -> String {
    let mut config = cluster.config(n, PeerListen::Nowhere);
    config.timing.request = Duration::from_secs(2);
    within(Store::start(config)).await.err().expect("it does not start").to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_corrupt_or_lost_log_keeps_its_id() {
    let mut cluster = cluster_with_data().await;
    for is_gone in [false, true] {
        let n = cluster.leader().await;
        let (id, lost) = (cluster.store(n).member_id(), dir(&cluster, n).join("raft.lost"));
        cluster.stop(n).await;
        if is_gone {
            fs::remove_dir_all(dir(&cluster, n).join("raft")).unwrap();
            assert!(start_error(&cluster, n).await.contains("create a file raft.lost"));
            fs::write(&lost, "").unwrap();
        } else {
            corrupt_log(&cluster, n);
        }
        cluster.restart(n).await;
        assert_eq!((cluster.store(n).member_id(), lost.exists()), (id, false));
        assert_all_healthy(&cluster).await;
    }
    cluster.shutdown().await;
}

fn row(index: u64, entry: Vec<u8>) -> Change {
    Change { table: Table::LOG, key: index.to_be_bytes().to_vec().into(), value: Some(entry.into()) }
}

/// Appends copies of entry `last` up to index `end`, like the uncommitted entries of a partitioned leader.
fn extend_log(disk: &MemoryDisk, last: u64, end: u64) {
    let log = disk.open("raft", Purpose::Log).unwrap();
    let mut entry = Entry::decode(log.view().unwrap().get(Table::LOG, &last.to_be_bytes()).unwrap().unwrap()).unwrap();
    let copies = (last + 1..=end).map(|index| {
        entry.id.as_mut().unwrap().index = index;
        row(index, entry.encode_to_vec())
    });
    log.write(copies.collect(), true).unwrap();
}

/// The log is longer than the received snapshot, with entries that no other member has. None of them may survive the repair.
#[tokio::test(flavor = "multi_thread")]
async fn repair_resumes_after_a_power_loss_at_any_step() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let former = cluster.leader().await;
    within(cluster.store(former).put(put("promised", "v"), None)).await.unwrap();
    let last = cluster.store(former).status().last_index;
    cluster.stop(former).await;
    let (before, end) = (cluster.nodes[former].memory.take().unwrap(), last + 1000);
    extend_log(&before, last, end);
    let other = (former + 1) % 3;
    until("the others accept writes", async || cluster.store(other).put(put("meanwhile", "v"), None).await.is_ok()).await;
    let revision = within(cluster.store((former + 2) % 3).read_index()).await.unwrap();
    let sum = within(cluster.store(other).hash_kv(revision)).await.unwrap().hash;
    for damaged in ["state.current", "raft.lost", "an entry"] {
        for changes in 0.. {
            let disk = before.crash();
            match damaged {
                "an entry" => disk.open("raft", Purpose::Log).unwrap().write(vec![row(end, b"damaged".into())], true).unwrap(),
                file => disk.replace(file, b"damaged").unwrap(),
            }
            cluster.set_disk(former, &disk);
            cluster.nodes[former].faults.power_loss.set(Some(changes));
            let has_started = within(Store::start(cluster.config(former, PeerListen::Nowhere))).await.is_ok();
            cluster.kill(former);
            let store = within(Store::start(cluster.config(former, PeerListen::Nowhere))).await.unwrap();
            let status = store.status();
            assert!(!status.is_damaged && status.last_index < end, "{damaged} after {changes}: {status:?}");
            assert_eq!(within(store.hash_kv(revision)).await.unwrap().hash, sum, "{damaged} after {changes}");
            within(store.shutdown()).await.unwrap();
            if has_started {
                assert!(changes > 5, "no repair took place");
                break;
            }
        }
    }
    cluster.restart(former).await;
    until("it writes", async || cluster.store(former).put(put("after", "v"), None).await.is_ok()).await;
    assert_eq!(value(cluster.store(former), "promised").await.unwrap(), "v");
    cluster.shutdown().await;
}

/// Repaired from the one running member, which missed a write, the two would form a quorum without that write.
#[tokio::test(flavor = "multi_thread")]
async fn log_repair_waits_for_a_quorum_of_the_other_members() {
    let mut cluster = cluster_with_data().await;
    cluster.stop(0).await;
    until("two write", async || cluster.store(1).put(put("promised", "v"), None).await.is_ok()).await;
    for n in [1, 2] {
        cluster.stop(n).await;
    }
    let log = corrupt_log(&cluster, 1);
    let corrupted = fs::read(&log).unwrap();
    cluster.restart(0).await;
    let refused = start_error(&cluster, 1).await;
    assert!(refused.contains("00000001.wal") && refused.contains("needs a quorum of the other members"), "{refused}");
    assert!(fs::read(&log).unwrap() == corrupted && dir(&cluster, 1).join("state-1").exists(), "its data is untouched");

    for n in [2, 1] {
        cluster.restart(n).await;
    }
    cluster.stop(2).await;
    until("the two are a quorum", async || cluster.store(1).put(put("after", "v"), None).await.is_ok()).await;
    assert_eq!(value(cluster.store(1), "promised").await.unwrap(), "v");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_finds_log_corruption_and_the_member_purges_the_file() {
    let mut cluster = Cluster::of(1, true, stable_timing()).await;
    cluster.stop(0).await;
    cluster.scrub_interval = Duration::from_secs(1);
    cluster.restart(0).await;
    within(cluster.store(cluster.leader().await).put(put("k", "v"), None)).await.unwrap();
    let (log, counters) = (corrupt_log(&cluster, 0), cluster.store(0).counters());
    until("the file is deleted", async || cluster.store(0).put(put("meanwhile", "v"), None).await.is_ok() && !log.exists()).await;
    let scrubs = counters.scrubs.get();
    until("it has scrubbed again", async || counters.scrubs.get() > scrubs + 1).await;
    assert_eq!((counters.damaged_logs.get(), cluster.store(0).status().is_damaged), (1, false));
    cluster.stop(0).await;
    cluster.restart(0).await;
    assert_eq!(value(cluster.store(0), "k").await.unwrap(), "v");
    cluster.shutdown().await;
}

/// Otherwise it would stop at every check.
#[tokio::test(flavor = "multi_thread")]
async fn member_waits_a_scrub_interval_after_a_failed_repair() {
    let mut cluster = cluster_with_data().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
    flip(&file(&cluster, 0, ".blob"), 8);
    fs::write(dir(&cluster, 0).join("damaged"), "a read has failed").unwrap();
    cluster.scrub_interval = Duration::from_secs(12);
    cluster.restart(0).await;
    cluster.scrub_interval = Duration::ZERO;
    for n in [1, 2] {
        cluster.restart(n).await;
    }
    let counters = cluster.store(0).counters();
    wait_for_corruption_stop(&mut cluster, 0).await;
    assert!(counters.scrubs.get() > 24, "it stopped after {} scrubs", counters.scrubs.get());
    cluster.shutdown().await;
}
