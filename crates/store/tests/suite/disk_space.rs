//! Disk space: the quota, the NOSPACE alarm, automatic compaction and defragmentation, and log retention.

use crate::cluster::disk::Fault;
use crate::cluster::{Cluster, get, put, stable_timing, until, value, within};
use bytes::Bytes;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tricorn_store::{AutoCompaction, Disk, Error, Host, MemoryDisk, PeerListen, Purpose, Store, StoreConfig, Timing, mvcc};
use tricorn_store_rocksdb::RocksDisk;

/// Far more than RocksDB's own overhead.
const QUOTA: u64 = 16 << 20;

fn is_full<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Refused(mvcc::Error::NoSpace)))
}

/// Puts until the quota is exceeded, and returns how many puts succeeded.
async fn fill(store: &Store) -> usize {
    // An incompressible value.
    let value: Bytes = (0..256 << 10).map(|_| rand::random::<u8>()).collect::<Vec<u8>>().into();
    for n in 0..1000 {
        let request = PutRequest { key: Bytes::from(format!("fill/{n}")), value: value.clone(), ..PutRequest::default() };
        let answer = within(store.put(request, None)).await;
        if is_full(&answer) {
            return n;
        }
        answer.unwrap();
    }
    panic!("the quota is never reached");
}

async fn disarm(store: &Store) {
    for alarm in store.alarms() {
        let request = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id: alarm.member_id, alarm: alarm.alarm };
        within(store.alarm(request)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn defragment_frees_space_right_after_a_compaction() {
    let cluster = Cluster::of_three(true, stable_timing()).await;
    cluster.leader().await;
    // Many rows, which take many steps to drop.
    for round in 0..40 {
        let puts = (0..500).map(|n| {
            let value = (0..200).map(|_| rand::random::<u8>()).collect();
            cluster.store(0).put(PutRequest { key: format!("many/{round}/{n}").into(), value, ..PutRequest::default() }, None)
        });
        within(futures::future::try_join_all(puts)).await.unwrap();
    }
    let everything = DeleteRangeRequest { key: "many/".into(), range_end: "many0".into(), ..DeleteRangeRequest::default() };
    within(cluster.store(0).delete_range(everything, None)).await.unwrap();
    // A compaction keeps the changes of its own revision, so make one more.
    let revision = within(cluster.store(0).put(put("k", "v"), None)).await.unwrap().header.unwrap().revision;
    within(cluster.store(0).compact(CompactionRequest { revision, physical: false })).await.unwrap();
    within(futures::future::try_join_all((0..3).map(|n| cluster.store(n).defragment()))).await.unwrap();
    let sizes = [0, 1, 2].map(|n| cluster.store(n).status().db_size);
    assert!(sizes.iter().all(|size| *size < 200_000), "of four million bytes of values: {sizes:?}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nospace_alarm_blocks_writes_on_all_members_until_cleared() {
    let mut cluster = Cluster::of_three(true, stable_timing()).await;
    cluster.leader().await;
    within(cluster.store(0).set_quota(QUOTA)).await.unwrap();
    fill(cluster.store(0)).await;
    for n in 0..3 {
        let store = cluster.store(n);
        until("the alarm is known", async || store.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)).await;
        assert!(is_full(&within(store.put(put("k", "v"), None)).await), "member {n}");
        // Requests that take no space are still served: reads, deletes and compactions.
        within(store.range(get("fill/0"))).await.unwrap();
    }
    let everything = DeleteRangeRequest { key: "fill/".into(), range_end: "fill0".into(), ..DeleteRangeRequest::default() };
    let deleted = within(cluster.store(1).delete_range(everything, None)).await.unwrap();
    assert!(deleted.deleted > 10);
    within(cluster.store(2).compact(CompactionRequest { revision: deleted.header.unwrap().revision, physical: false })).await.unwrap();
    for n in 0..3 {
        let store = cluster.store(n);
        within(store.defragment()).await.unwrap();
        assert!(store.status().db_size < QUOTA, "member {n}");
    }
    disarm(cluster.store(0)).await;
    for n in 0..3 {
        until("writes are accepted again", async || !is_full(&within(cluster.store(n).put(put("k", "v"), None)).await)).await;
    }
    // The quota survives a restart.
    cluster.stop(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.store(0).status().quota, QUOTA);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_applies_to_writes_through_other_members() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let small = (leader + 1) % 3;
    cluster.stop(small).await;
    let config = cluster.config(small, PeerListen::Addresses(vec![cluster.nodes[small].port.address()]));
    let bounded = within(Store::start(StoreConfig { quota_bytes: 4096, ..config })).await.unwrap();
    let large = "v".repeat(1024);
    until("writes are refused", async || is_full(&within(cluster.store(leader).put(put("k", &large), None)).await)).await;
    assert_eq!(Vec::from_iter(cluster.store(leader).alarms().iter().map(|alarm| alarm.member_id)), [bounded.member_id()]);
    within(bounded.shutdown()).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_applies_to_transactions_and_leases() {
    let cluster = Cluster::of(1, false, stable_timing()).await;
    let store = cluster.store(cluster.leader().await);
    let write = RequestOp { request: Some(Request::RequestPut(put("k", "v"))) };
    within(store.set_quota(1)).await.unwrap();
    assert!(is_full(&within(store.txn(TxnRequest { success: vec![write], ..TxnRequest::default() }, None)).await));
    disarm(store).await;
    assert!(is_full(&within(store.lease_grant(LeaseGrantRequest { id: 1, ttl: 60 })).await));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_alarm_is_raised_for_space_that_is_about_to_be_freed() {
    const SMALL: u64 = 100_000;
    let cluster = Cluster::of(1, false, stable_timing()).await;
    let store = cluster.store(cluster.leader().await);
    within(store.set_quota(SMALL)).await.unwrap();
    let write = async |key: &str, bytes: usize| within(store.put(put(key, &"v".repeat(bytes)), None)).await;
    let compact = async || within(store.compact(CompactionRequest { revision: store.revision(), physical: true })).await.unwrap();
    let faults = &cluster.nodes[0].faults;
    write("a", 70_000).await.unwrap();
    compact().await;
    // Like a member that was offline while the others defragmented.
    faults.state.garbage_bytes.store(SMALL, Ordering::Relaxed);
    until("a write is accepted", async || write("b", 1).await.is_ok()).await;
    assert_eq!(store.alarms(), []);

    // No alarm either if the first defragmentation fails.
    faults.reclaims.set(Some(Fault::Fails(std::io::ErrorKind::Other)));
    compact().await;
    faults.state.garbage_bytes.store(SMALL, Ordering::Relaxed);
    until("it has failed", async || faults.reclaims.has_failed.load(Ordering::Relaxed)).await;
    faults.clear();
    until("a write is accepted again", async || write("b", 1).await.is_ok()).await;
    assert_eq!(store.alarms(), []);

    // Live data does raise the alarm, even if the next compaction arrives before the defragmentation is done.
    faults.reclaims.set(Some(Fault::Blocks));
    compact().await;
    write("b", 1).await.unwrap();
    within(store.set_quota(SMALL / 2)).await.unwrap();
    until("it defragments", async || is_full(&write("b", 1).await) && faults.reclaims.has_blocked.load(Ordering::Relaxed)).await;
    compact().await;
    faults.state.garbage_bytes.store(1, Ordering::Relaxed);
    faults.clear();
    until("it has defragmented", async || faults.state.garbage_bytes.load(Ordering::Relaxed) == 0).await;
    faults.reclaims.set(Some(Fault::Blocks));
    until("the alarm is on", async || !store.alarms().is_empty()).await;
    faults.clear();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raising_the_quota_allows_writes_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new("a", RocksDisk::at(dir.path()));
    config.quota_bytes = QUOTA;
    let store = Store::start(config).await.unwrap();
    fill(&store).await;
    until("the alarm is on", async || !store.alarms().is_empty()).await;
    // A state just over the quota may fit after a flush, so halve the quota.
    within(store.set_quota(QUOTA / 2)).await.unwrap();
    assert!(is_full(&within(store.put(put("k", "v"), None)).await));
    until("the alarm is still on", async || !store.alarms().is_empty()).await;
    // Disarming without freeing space does not help: the next write raises the alarm again.
    disarm(&store).await;
    assert!(is_full(&within(store.put(put("k", "v"), None)).await));
    until("the alarm is on again", async || !store.alarms().is_empty()).await;
    within(store.set_quota(QUOTA * 100)).await.unwrap();
    assert_eq!((store.alarms().len(), store.status().quota), (0, QUOTA * 100));
    within(store.put(put("k", "v"), None)).await.unwrap();
    within(store.set_quota(0)).await.unwrap();
    assert_eq!(value(&store, "k").await.unwrap(), "v");
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_auto_compaction_drops_old_history() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new("a", RocksDisk::at(dir.path()));
    config.auto_compaction = AutoCompaction::Age(Duration::from_millis(300));
    let store = Store::start(config).await.unwrap();
    for n in 0..20 {
        within(store.put(put("k", &n.to_string()), None)).await.unwrap();
    }
    let newest = store.revision();
    until("all old revisions are compacted", async || store.status().compacted == newest).await;
    let past = RangeRequest { revision: newest - 1, ..get("k") };
    assert!(matches!(within(store.range(past)).await, Err(Error::Refused(mvcc::Error::Compacted))));
    assert_eq!(value(&store, "k").await.unwrap(), "19");
    store.shutdown().await.unwrap();
}

/// Revisions are checked every 30 seconds. On a simulated host everything runs on this thread, so the paused clock advances only when idle.
#[tokio::test(start_paused = true)]
async fn revision_auto_compaction_keeps_the_newest_revisions() {
    const KEPT: i64 = 10;
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    config.auto_compaction = AutoCompaction::Revisions(KEPT);
    let host = Host::new(1);
    let store = host.spawn(Store::start(config)).await.unwrap().unwrap();
    for n in 0..30 {
        within(store.put(put("k", &n.to_string()), None)).await.unwrap();
    }
    let due = store.revision() - KEPT;
    tokio::time::advance(Duration::from_secs(30)).await;
    until("the old revisions are compacted", async || store.status().compacted == due).await;
    let at = |revision| store.range(RangeRequest { revision, ..get("k") });
    assert!(matches!(within(at(due - 1)).await, Err(Error::Refused(mvcc::Error::Compacted))));
    assert_eq!(within(at(due)).await.unwrap().kvs[0].value, (29 - KEPT).to_string());
    store.shutdown().await.unwrap();
}

/// The test writes far fewer entries than the limit on their number.
#[tokio::test(start_paused = true)]
async fn log_retention_is_limited_in_bytes() {
    const KEPT: u64 = 1 << 20;
    let disk = MemoryDisk::default();
    let mut config = StoreConfig::new("a", disk.clone());
    config.timing.keep_bytes = KEPT;
    let host = Host::new(1);
    let store = host.spawn(Store::start(config)).await.unwrap().unwrap();
    let log = disk.open("raft", Purpose::Log).unwrap();
    for _ in 0..40 {
        within(store.put(put("k", &"v".repeat(300_000)), None)).await.unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    until("most of the log is purged", async || log.size() < 2 * KEPT).await;
    assert!(log.size() >= KEPT, "{} bytes are left", log.size());
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn log_found_at_startup_counts_towards_the_byte_limit() {
    const KEPT: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let start = async |keep_bytes| {
        let config = StoreConfig::new("a", RocksDisk::at(dir.path()));
        Store::start(StoreConfig { timing: Timing { keep_bytes, ..config.timing }, ..config }).await.unwrap()
    };
    let store = start(100 * KEPT).await;
    for _ in 0..40 {
        within(store.put(put("k", &"v".repeat(100_000)), None)).await.unwrap();
    }
    store.shutdown().await.unwrap();
    drop(store);
    let store = start(KEPT).await;
    until("most of the log is purged", async || store.status().purged_index >= 25).await;
    assert!(store.status().last_index - store.status().purged_index >= 10);
    store.shutdown().await.unwrap();
}

/// Otherwise no compaction could free space, and no write would arrive to trigger a purge.
#[tokio::test(flavor = "multi_thread")]
async fn log_is_purged_when_it_fills_the_disk() {
    let cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (store, faults) = (cluster.store(leader), &cluster.nodes[leader].faults);
    for fault_point in [&faults.state, &faults.log] {
        fault_point.is_nearly_full.store(true, Ordering::Relaxed);
    }
    until("it has noticed the full disk", async || store.status().bound().cast_unsigned() == store.status().db_size).await;
    let nothing = DeleteRangeRequest { key: vec![1; 1 << 20].into(), ..DeleteRangeRequest::default() };
    for _ in 0..17 {
        within(store.delete_range(nothing.clone(), None)).await.unwrap();
    }
    until("the log is purged", async || store.status().purged_index > 16).await;
    cluster.shutdown().await;
}

/// Otherwise the member would need a snapshot, and under heavy writes one after another.
#[tokio::test(flavor = "multi_thread")]
async fn leader_retains_its_log_for_a_responsive_lagging_member() {
    const VALUE: u64 = 10_000;
    let cluster = Cluster::of_three(false, Timing { keep_bytes: 4 * VALUE, ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (slow, quick) = ((leader + 1) % 3, (leader + 2) % 3);
    let log = |node: usize| cluster.nodes[node].memory.as_ref().unwrap().open("raft", Purpose::Log).unwrap();
    let (leaders, others, mut written) = (log(leader), log(quick), 0);
    let mut write = async || {
        within(cluster.store(leader).put(put("k", &"v".repeat(usize::try_from(VALUE).unwrap())), None)).await.unwrap();
        written += VALUE;
        written
    };

    cluster.nodes[slow].faults.log.set(Some(Fault::Blocks));
    until("a follower has purged most of its log", async || write().await > 3 * others.size()).await;
    let all = write().await;
    assert!(leaders.size() >= all - VALUE, "{} of {all} bytes are left", leaders.size());

    cluster.nodes[slow].faults.clear();
    until("the leader has purged what it retained", async || write().await > leaders.size() + all).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_eventually_purges_its_log_despite_a_member_with_a_hung_disk() {
    let cluster = Cluster::of_three(false, Timing { keep_bytes: 40_000, ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (store, slow) = (cluster.store(leader), (leader + 1) % 3);
    within(cluster.store(slow).put(put("k", "old"), None)).await.unwrap();
    cluster.nodes[slow].faults.log.set(Some(Fault::Blocks));
    let had = store.status().last_index;
    // It fills the log, and not the state.
    let nothing = DeleteRangeRequest { key: vec![1; 10_000].into(), ..DeleteRangeRequest::default() };
    until("the log is purged", async || store.delete_range(nothing.clone(), None).await.is_ok() && store.status().purged_index > had + 10)
        .await;
    within(store.put(put("k", "new"), None)).await.unwrap();
    cluster.nodes[slow].faults.clear();
    until("it has caught up", async || cluster.store(slow).range(get("k")).await.is_ok_and(|found| found.kvs[0].value == "new")).await;
    cluster.shutdown().await;
}

/// Otherwise the member would lack the first entries after the snapshot once it has installed it.
#[tokio::test(flavor = "multi_thread")]
async fn leader_retains_its_log_during_a_snapshot_transfer() {
    let mut cluster = Cluster::of_three(false, Timing { snapshot_entries: 100, keep_entries: 10, ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (slow, quick) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop(slow).await;
    cluster.write_until_purged(leader).await;
    cluster.nodes[slow].faults.state.set(Some(Fault::Blocks));
    cluster.restart(slow).await;
    let states = || cluster.nodes[slow].memory.as_ref().unwrap().engines().unwrap().iter().filter(|name| name.starts_with("state")).count();
    until("the snapshot transfer has started", async || states() == 2).await;
    let sent = cluster.store(leader).status().last_index;
    for _ in 0..3 {
        cluster.write_until_purged(quick).await;
    }
    let purged = cluster.store(leader).status().purged_index;
    cluster.nodes[slow].faults.clear();
    assert!(purged <= sent, "the log is purged up to {purged}, but the snapshot ends at {sent}");
    cluster.write_until_purged(leader).await;
    assert_eq!(value(cluster.store(slow), "filler").await.unwrap(), "v");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_entries_are_flushed_before_the_log_is_purged() {
    let mut cluster = Cluster::of_three(false, Timing { keep_entries: 10, ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let twice = (leader + 1) % 3;
    // Write slowly enough for the commit index to reach its disk.
    until("it has more entries than it retains", async || {
        within(cluster.store(twice).put(put("k", "early"), None)).await.unwrap();
        cluster.store(twice).status().applied_index > 60
    })
    .await;
    cluster.kill(twice);
    cluster.restart(twice).await;
    until("it purges the replayed entries", async || cluster.store(twice).status().purged_index > 0).await;
    // These writes make the purge durable.
    for _ in 0..3 {
        within(cluster.store(twice).put(put("late", "v"), None)).await.unwrap();
    }
    cluster.kill(twice);
    cluster.restart(twice).await;
    assert_eq!(value(cluster.store(twice), "k").await.unwrap(), "early");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_refused_while_quorum_needs_a_nearly_full_disk() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    cluster.leader().await;
    let (faults, store) = ([0, 1, 2].map(|n| cluster.nodes[n].faults.clone()), cluster.store(2).clone());
    let lacks = |n: usize, lacks: bool| faults[n].state.is_nearly_full.store(lacks, Ordering::Relaxed);
    let is_refused = async || is_full(&within(store.put(put("k", "v"), None)).await);
    lacks(0, true);
    lacks(1, true);
    until("both have raised the alarm", async || cluster.store(2).alarms().len() == 2).await;
    assert!(is_refused().await);
    let left = |n: usize| Some(cluster.store(n).status()).map(|now| now.bound().cast_unsigned() - now.db_size);
    assert_eq!([0, 2].map(left), [0, 1 << 30].map(Some), "quota-based alerts fire");
    within(cluster.store(2).delete_range(DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() }, None)).await.unwrap();
    // One member gets a larger disk. The other alone does not block writes.
    let disk = cluster.nodes[1].memory.clone().unwrap();
    until("it has persisted its alarm", async || disk.read("nospace").unwrap().is_some()).await;
    cluster.stop(1).await;
    lacks(1, false);
    cluster.restart(1).await;
    until("both alarms are cleared", async || store.put(put("k", "v"), None).await.is_ok()).await;
    lacks(2, true);
    until("it is raised again", async || cluster.store(2).alarms().len() == 2).await;
    within(cluster.store(2).set_quota(QUOTA)).await.unwrap();
    assert!(!is_refused().await, "an explicit quota overrides the disk space check");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_member_raises_no_disk_space_alarm() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    cluster.leader().await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let fault_point = &cluster.nodes[0].faults.state;
    fault_point.is_nearly_full.store(true, Ordering::Relaxed);
    let looks = fault_point.space_checks.load(Ordering::Relaxed);
    until("it has completed a disk space check", async || fault_point.space_checks.load(Ordering::Relaxed) >= looks + 3).await;
    assert_eq!(cluster.nodes[0].memory.as_ref().unwrap().read("nospace").unwrap(), None);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_space_alarm_clears_when_its_member_is_down_or_gets_a_quota() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    cluster.leader().await;
    let lacks = |cluster: &Cluster, n: usize, lacks: bool| cluster.nodes[n].faults.state.is_nearly_full.store(lacks, Ordering::Relaxed);
    let takes_writes = async |store: &Store| until("it takes writes", async || store.put(put("k", "v"), None).await.is_ok()).await;
    // One disk is full while another member restarts. Then the member with the full disk dies.
    lacks(&cluster, 0, true);
    cluster.stop(1).await;
    until("the alarm is raised", async || cluster.store(2).alarms().len() == 1).await;
    cluster.kill(0);
    cluster.restart(1).await;
    takes_writes(cluster.store(1)).await;

    lacks(&cluster, 1, true);
    until("it is raised again", async || cluster.store(2).alarms().len() == 1).await;
    cluster.stop(1).await;
    let config = cluster.config(1, PeerListen::Addresses(vec![cluster.nodes[1].port.address()]));
    let bounded = within(Store::start(StoreConfig { quota_bytes: QUOTA, ..config })).await.unwrap();
    takes_writes(&bounded).await;
    within(bounded.shutdown()).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_near_its_quota_defragments_automatically() {
    let cluster = Cluster::of(1, true, stable_timing()).await;
    let store = cluster.store(cluster.leader().await);
    let mut revision = 0;
    while store.status().db_size < 24 << 20 {
        let puts = (0..200)
            .map(|n| store.put(PutRequest { value: (0..2000).map(|_| rand::random::<u8>()).collect(), ..put(&format!("k{n}"), "") }, None));
        revision = within(futures::future::try_join_all(puts)).await.unwrap()[0].header.unwrap().revision;
    }
    within(store.set_quota(QUOTA)).await.unwrap();
    within(store.compact(CompactionRequest { revision, physical: true })).await.unwrap();
    until("the space is freed", async || store.status().db_size < 4 << 20).await;
    within(store.defragment()).await.unwrap();
    cluster.shutdown().await;
}
