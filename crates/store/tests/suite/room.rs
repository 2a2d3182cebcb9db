//! The room a store may take: the quota, its alarm and its cure, and what goes by itself.

use crate::group::disk::Trouble;
use crate::group::{Group, calm, get, put, until, value, within};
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

/// Much more than RocksDB takes for its own good.
const QUOTA: u64 = 16 << 20;

fn is_full<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Refused(mvcc::Error::NoSpace)))
}

/// Puts until there is no room, and returns how many puts there was room for.
async fn fill(store: &Store) -> usize {
    // Nothing that compresses.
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
async fn to_defragment_gives_back_what_was_compacted_a_moment_before() {
    let group = Group::of_three(true, calm()).await;
    group.leader().await;
    // Many rows, which take many steps to drop.
    for round in 0..40 {
        let puts = (0..500).map(|n| {
            let value = (0..200).map(|_| rand::random::<u8>()).collect();
            group.store(0).put(PutRequest { key: format!("many/{round}/{n}").into(), value, ..PutRequest::default() }, None)
        });
        within(futures::future::try_join_all(puts)).await.unwrap();
    }
    let everything = DeleteRangeRequest { key: "many/".into(), range_end: "many0".into(), ..DeleteRangeRequest::default() };
    within(group.store(0).delete_range(everything, None)).await.unwrap();
    // What happened at the revision of a compaction stays.
    let revision = within(group.store(0).put(put("k", "v"), None)).await.unwrap().header.unwrap().revision;
    within(group.store(0).compact(CompactionRequest { revision, physical: false })).await.unwrap();
    within(futures::future::try_join_all((0..3).map(|n| group.store(n).defragment()))).await.unwrap();
    let sizes = [0, 1, 2].map(|n| group.store(n).status().db_size);
    assert!(sizes.iter().all(|size| *size < 200_000), "of four million bytes of values: {sizes:?}");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_member_has_every_other_refuse_too_until_it_is_cured() {
    let mut group = Group::of_three(true, calm()).await;
    group.leader().await;
    within(group.store(0).set_quota(QUOTA)).await.unwrap();
    fill(group.store(0)).await;
    for n in 0..3 {
        let store = group.store(n);
        until("the alarm is known", async || store.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)).await;
        assert!(is_full(&within(store.put(put("k", "v"), None)).await), "member {n}");
        // What makes no more of it is served: reads, deletes, compactions.
        within(store.range(get("fill/0"))).await.unwrap();
    }
    let everything = DeleteRangeRequest { key: "fill/".into(), range_end: "fill0".into(), ..DeleteRangeRequest::default() };
    let deleted = within(group.store(1).delete_range(everything, None)).await.unwrap();
    assert!(deleted.deleted > 10);
    within(group.store(2).compact(CompactionRequest { revision: deleted.header.unwrap().revision, physical: false })).await.unwrap();
    for n in 0..3 {
        let store = group.store(n);
        within(store.defragment()).await.unwrap();
        assert!(store.status().db_size < QUOTA, "member {n}");
    }
    disarm(group.store(0)).await;
    for n in 0..3 {
        until("there is room again", async || !is_full(&within(group.store(n).put(put("k", "v"), None)).await)).await;
    }
    // What has been said of the quota outlives a restart.
    group.stop(0).await;
    group.revive(0).await;
    assert_eq!(group.store(0).status().quota, QUOTA);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_holds_for_what_is_written_through_other_members() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let small = (leader + 1) % 3;
    group.stop(small).await;
    let config = group.config(small, PeerListen::Addresses(vec![group.seats[small].port.address()]));
    let bounded = within(Store::start(StoreConfig { quota_bytes: 4096, ..config })).await.unwrap();
    let large = "v".repeat(1024);
    until("writes are refused", async || is_full(&within(group.store(leader).put(put("k", &large), None)).await)).await;
    assert_eq!(Vec::from_iter(group.store(leader).alarms().iter().map(|alarm| alarm.member_id)), [bounded.member_id()]);
    within(bounded.shutdown()).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_and_leases_are_held_to_the_quota_as_puts_are() {
    let group = Group::of(1, false, calm()).await;
    let store = group.store(group.leader().await);
    let write = RequestOp { request: Some(Request::RequestPut(put("k", "v"))) };
    within(store.set_quota(1)).await.unwrap();
    assert!(is_full(&within(store.txn(TxnRequest { success: vec![write], ..TxnRequest::default() }, None)).await));
    disarm(store).await;
    assert!(is_full(&within(store.lease_grant(LeaseGrantRequest { id: 1, ttl: 60 })).await));
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_alarm_is_raised_for_room_that_is_about_to_come_back() {
    const SMALL: u64 = 100_000;
    let group = Group::of(1, false, calm()).await;
    let store = group.store(group.leader().await);
    within(store.set_quota(SMALL)).await.unwrap();
    let write = async |key: &str, bytes: usize| within(store.put(put(key, &"v".repeat(bytes)), None)).await;
    let compact = async || within(store.compact(CompactionRequest { revision: store.revision(), physical: true })).await.unwrap();
    let hands = &group.seats[0].hands;
    write("a", 70_000).await.unwrap();
    compact().await;
    // As a member that was away: it has not defragmented when the others have.
    hands.state.dead.store(SMALL, Ordering::Relaxed);
    until("there is room", async || write("b", 1).await.is_ok()).await;
    assert_eq!(store.alarms(), []);

    // Nor where the first try to give it back fails.
    hands.reclaims.set(Some(Trouble::Fails(std::io::ErrorKind::Other)));
    compact().await;
    hands.state.dead.store(SMALL, Ordering::Relaxed);
    until("it has failed", async || hands.reclaims.has_failed.load(Ordering::Relaxed)).await;
    hands.let_go();
    until("there is room again", async || write("b", 1).await.is_ok()).await;
    assert_eq!(store.alarms(), []);

    // What lives does raise it, though the next compaction has come before the defragmentation is done.
    hands.reclaims.set(Some(Trouble::Stuck));
    compact().await;
    write("b", 1).await.unwrap();
    within(store.set_quota(SMALL / 2)).await.unwrap();
    until("it defragments", async || is_full(&write("b", 1).await) && hands.reclaims.has_held.load(Ordering::Relaxed)).await;
    compact().await;
    hands.state.dead.store(1, Ordering::Relaxed);
    hands.let_go();
    until("it has done so", async || hands.state.dead.load(Ordering::Relaxed) == 0).await;
    hands.reclaims.set(Some(Trouble::Stuck));
    until("the alarm is on", async || !store.alarms().is_empty()).await;
    hands.let_go();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_larger_quota_makes_room_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new("a", RocksDisk::at(dir.path()));
    config.quota_bytes = QUOTA;
    let store = Store::start(config).await.unwrap();
    fill(&store).await;
    until("the alarm is on", async || !store.alarms().is_empty()).await;
    // What is just too large in memory may fit once it is written out. So the state gets far too large.
    within(store.set_quota(QUOTA / 2)).await.unwrap();
    assert!(is_full(&within(store.put(put("k", "v"), None)).await));
    until("the alarm is still on", async || !store.alarms().is_empty()).await;
    // Taking the alarm back without a cure does not help: the next write raises it again.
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
async fn the_past_goes_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new("a", RocksDisk::at(dir.path()));
    config.auto_compaction = AutoCompaction::Age(Duration::from_millis(300));
    let store = Store::start(config).await.unwrap();
    for n in 0..20 {
        within(store.put(put("k", &n.to_string()), None)).await.unwrap();
    }
    let newest = store.revision();
    until("all that is old has gone", async || store.status().compacted == newest).await;
    let past = RangeRequest { revision: newest - 1, ..get("k") };
    assert!(matches!(within(store.range(past)).await, Err(Error::Refused(mvcc::Error::Compacted))));
    assert_eq!(value(&store, "k").await.unwrap(), "19");
    store.shutdown().await.unwrap();
}

/// Revisions are counted twice a minute. On a simulated host all happens in this thread, and no time goes by that nobody waits for.
#[tokio::test(start_paused = true)]
async fn all_but_so_many_of_the_newest_revisions_go_by_themselves() {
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
    until("what is due has gone", async || store.status().compacted == due).await;
    let at = |revision| store.range(RangeRequest { revision, ..get("k") });
    assert!(matches!(within(at(due - 1)).await, Err(Error::Refused(mvcc::Error::Compacted))));
    assert_eq!(within(at(due)).await.unwrap().kvs[0].value, (29 - KEPT).to_string());
    store.shutdown().await.unwrap();
}

/// Far fewer entries than are kept by their number.
#[tokio::test(start_paused = true)]
async fn the_log_is_kept_short_in_bytes() {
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
    until("most of the log has gone", async || log.size() < 2 * KEPT).await;
    assert!(log.size() >= KEPT, "{} bytes are left", log.size());
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_is_found_at_a_start_counts() {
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
    until("most of the log has gone", async || store.status().purged_index >= 25).await;
    assert!(store.status().last_index - store.status().purged_index >= 10);
    store.shutdown().await.unwrap();
}

/// Else no compaction would make room, and no write would come to make the log shorter.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_has_filled_the_disk_of_a_small_state_goes() {
    let group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (store, hands) = (group.store(leader), &group.seats[leader].hands);
    for hand in [&hands.state, &hands.log] {
        hand.lacks_room.store(true, Ordering::Relaxed);
    }
    until("it has seen that", async || store.status().bound().cast_unsigned() == store.status().db_size).await;
    let nothing = DeleteRangeRequest { key: vec![1; 1 << 20].into(), ..DeleteRangeRequest::default() };
    for _ in 0..17 {
        within(store.delete_range(nothing.clone(), None)).await.unwrap();
    }
    until("the log has gone", async || store.status().purged_index > 16).await;
    group.shutdown().await;
}

/// Else it would be sent the state, and under enough writes again and again.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_its_log_for_a_member_that_answers_and_is_behind() {
    const VALUE: u64 = 10_000;
    let group = Group::of_three(false, Timing { keep_bytes: 4 * VALUE, ..calm() }).await;
    let leader = group.leader().await;
    let (slow, quick) = ((leader + 1) % 3, (leader + 2) % 3);
    let log = |seat: usize| group.seats[seat].memory.as_ref().unwrap().open("raft", Purpose::Log).unwrap();
    let (leaders, others, mut written) = (log(leader), log(quick), 0);
    let mut write = async || {
        within(group.store(leader).put(put("k", &"v".repeat(usize::try_from(VALUE).unwrap())), None)).await.unwrap();
        written += VALUE;
        written
    };

    group.seats[slow].hands.log.set(Some(Trouble::Stuck));
    until("a follower has let most of its log go", async || write().await > 3 * others.size()).await;
    let all = write().await;
    assert!(leaders.size() >= all - VALUE, "{} of {all} bytes are left", leaders.size());

    group.seats[slow].hands.let_go();
    until("the leader has let go what it kept", async || write().await > leaders.size() + all).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_keep_its_log_for_ever_for_a_member_whose_disk_hangs() {
    let group = Group::of_three(false, Timing { keep_bytes: 40_000, ..calm() }).await;
    let leader = group.leader().await;
    let (store, slow) = (group.store(leader), (leader + 1) % 3);
    within(group.store(slow).put(put("k", "old"), None)).await.unwrap();
    group.seats[slow].hands.log.set(Some(Trouble::Stuck));
    let had = store.status().last_index;
    // It fills the log, and not the state.
    let nothing = DeleteRangeRequest { key: vec![1; 10_000].into(), ..DeleteRangeRequest::default() };
    until("the log has gone", async || store.delete_range(nothing.clone(), None).await.is_ok() && store.status().purged_index > had + 10)
        .await;
    within(store.put(put("k", "new"), None)).await.unwrap();
    group.seats[slow].hands.let_go();
    until("it has caught up", async || group.store(slow).range(get("k")).await.is_ok_and(|found| found.kvs[0].value == "new")).await;
    group.shutdown().await;
}

/// Else it would lack the first entries behind the state once it has that.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_its_log_for_a_member_that_is_being_sent_the_state() {
    let mut group = Group::of_three(false, Timing { snapshot_entries: 100, keep_entries: 10, ..calm() }).await;
    let leader = group.leader().await;
    let (slow, quick) = ((leader + 1) % 3, (leader + 2) % 3);
    group.stop(slow).await;
    group.outrun(leader).await;
    group.seats[slow].hands.state.set(Some(Trouble::Stuck));
    group.revive(slow).await;
    let states = || group.seats[slow].memory.as_ref().unwrap().engines().unwrap().iter().filter(|name| name.starts_with("state")).count();
    until("the state has begun to come", async || states() == 2).await;
    let sent = group.store(leader).status().last_index;
    for _ in 0..3 {
        group.outrun(quick).await;
    }
    let purged = group.store(leader).status().purged_index;
    group.seats[slow].hands.let_go();
    assert!(purged <= sent, "the log has gone up to {purged}, and the state is that of {sent}");
    group.outrun(leader).await;
    assert_eq!(value(group.store(slow), "filler").await.unwrap(), "v");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_replayed_after_a_crash_is_durable_before_the_log_lets_it_go() {
    let mut group = Group::of_three(false, Timing { keep_entries: 10, ..calm() }).await;
    let leader = group.leader().await;
    let twice = (leader + 1) % 3;
    // Slowly enough for what is committed to reach its disk.
    until("it has more than is kept", async || {
        within(group.store(twice).put(put("k", "early"), None)).await.unwrap();
        group.store(twice).status().applied_index > 60
    })
    .await;
    group.kill(twice);
    group.revive(twice).await;
    until("it lets go of what it has replayed", async || group.store(twice).status().purged_index > 0).await;
    // With these, that reaches its disk too.
    for _ in 0..3 {
        within(group.store(twice).put(put("late", "v"), None)).await.unwrap();
    }
    group.kill(twice);
    group.revive(twice).await;
    assert_eq!(value(group.store(twice), "k").await.unwrap(), "early");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_grows_while_a_quorum_needs_a_disk_that_is_nearly_full() {
    let mut group = Group::of_three(false, calm()).await;
    group.leader().await;
    let (hands, store) = ([0, 1, 2].map(|n| group.seats[n].hands.clone()), group.store(2).clone());
    let lacks = |n: usize, lacks: bool| hands[n].state.lacks_room.store(lacks, Ordering::Relaxed);
    let is_refused = async || is_full(&within(store.put(put("k", "v"), None)).await);
    lacks(0, true);
    lacks(1, true);
    until("both have raised the alarm", async || group.store(2).alarms().len() == 2).await;
    assert!(is_refused().await);
    let left = |n: usize| Some(group.store(n).status()).map(|now| now.bound().cast_unsigned() - now.db_size);
    assert_eq!([0, 2].map(left), [0, 1 << 30].map(Some), "alerts that go by the quota fire");
    within(group.store(2).delete_range(DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() }, None)).await.unwrap();
    // One is given a larger disk; the other alone stops nobody.
    let disk = group.seats[1].memory.clone().unwrap();
    until("it has noted its alarm", async || disk.read("nospace").unwrap().is_some()).await;
    group.stop(1).await;
    lacks(1, false);
    group.revive(1).await;
    until("both have taken it back", async || store.put(put("k", "v"), None).await.is_ok()).await;
    lacks(2, true);
    until("it is raised again", async || group.store(2).alarms().len() == 2).await;
    within(group.store(2).set_quota(QUOTA)).await.unwrap();
    assert!(!is_refused().await, "who sets a quota says how much there may be");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_nobody_answers_raises_no_alarm_for_its_disk() {
    let mut group = Group::of_three(false, calm()).await;
    group.leader().await;
    group.stop(1).await;
    group.stop(2).await;
    let hand = &group.seats[0].hands.state;
    hand.lacks_room.store(true, Ordering::Relaxed);
    let looks = hand.looks.load(Ordering::Relaxed);
    until("it has come to an end with a look", async || hand.looks.load(Ordering::Relaxed) >= looks + 3).await;
    assert_eq!(group.seats[0].memory.as_ref().unwrap().read("nospace").unwrap(), None);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alarm_for_a_disk_goes_without_its_member_and_with_a_quota() {
    let mut group = Group::of_three(false, calm()).await;
    group.leader().await;
    let lacks = |group: &Group, n: usize, lacks: bool| group.seats[n].hands.state.lacks_room.store(lacks, Ordering::Relaxed);
    let takes_writes = async |store: &Store| until("it takes writes", async || store.put(put("k", "v"), None).await.is_ok()).await;
    // One disk is full while another member is started again; then that disk ends its member.
    lacks(&group, 0, true);
    group.stop(1).await;
    until("the alarm is raised", async || group.store(2).alarms().len() == 1).await;
    group.kill(0);
    group.revive(1).await;
    takes_writes(group.store(1)).await;

    lacks(&group, 1, true);
    until("it is raised again", async || group.store(2).alarms().len() == 1).await;
    group.stop(1).await;
    let config = group.config(1, PeerListen::Addresses(vec![group.seats[1].port.address()]));
    let bounded = within(Store::start(StoreConfig { quota_bytes: QUOTA, ..config })).await.unwrap();
    takes_writes(&bounded).await;
    within(bounded.shutdown()).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn near_its_quota_a_member_gives_back_by_itself_what_was_compacted() {
    let group = Group::of(1, true, calm()).await;
    let store = group.store(group.leader().await);
    let mut revision = 0;
    while store.status().db_size < 24 << 20 {
        let puts = (0..200)
            .map(|n| store.put(PutRequest { value: (0..2000).map(|_| rand::random::<u8>()).collect(), ..put(&format!("k{n}"), "") }, None));
        revision = within(futures::future::try_join_all(puts)).await.unwrap()[0].header.unwrap().revision;
    }
    within(store.set_quota(QUOTA)).await.unwrap();
    within(store.compact(CompactionRequest { revision, physical: true })).await.unwrap();
    until("the room is back", async || store.status().db_size < 4 << 20).await;
    within(store.defragment()).await.unwrap();
    group.shutdown().await;
}
