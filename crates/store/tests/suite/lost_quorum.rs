//! Two of three members are lost for good: the third goes on alone, and fresh ones join it.

use crate::group::{Group, calm, get, put, until, value, within};
use std::net::TcpListener;
use std::time::Duration;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_store::{Error, MemoryDisk, PeerListen, Store, Timing};

/// The same member, started with the order to go on alone.
async fn forced(group: &mut Group, n: usize) {
    let mut started = None;
    until("it starts", async || {
        // What was killed may not have let go of everything yet.
        let Ok(listener) = TcpListener::bind(group.seats[n].port.address()) else { return false };
        let mut config = group.config(n, PeerListen::Listener(listener));
        config.force_new_cluster = true;
        started = Store::start(config).await.ok();
        started.is_some()
    })
    .await;
    group.seats[n].store = started;
    until("it leads", async || group.store(n).leadership().borrow().is_leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_goes_on_alone_with_all_it_has() {
    let mut group = Group::of_three(true, Timing::default()).await;
    group.leader().await;
    for n in 0..50 {
        within(group.store(n % 3).put(put(&format!("k{n}"), "v"), None)).await.unwrap();
    }
    let revision = within(group.store(0).read_index()).await.unwrap();
    let old = group.store(0).cluster_id();
    for n in 0..3 {
        group.stop(n).await;
    }
    forced(&mut group, 0).await;
    let store = group.store(0).clone();
    assert_eq!(within(store.read_index()).await.unwrap(), revision);
    assert_ne!(store.cluster_id(), old);
    let members = within(store.members(true)).await.unwrap();
    assert_eq!(members.iter().map(|one| (one.member.name.as_str(), one.is_learner)).collect::<Vec<_>>(), [("s1", false)]);
    assert_eq!(value(&store, "k49").await.unwrap(), "v");
    within(store.put(put("alone", "1"), None)).await.unwrap();

    // The others come back after all: they agree with each other, and nobody of them is heard by the one that has left them.
    group.revive(1).await;
    group.revive(2).await;
    until("the old group leads itself", async || {
        let leader = group.store(1).leadership().borrow().leader;
        leader.is_some() && leader == group.store(2).leadership().borrow().leader
    })
    .await;
    until("the old group takes writes", async || within(group.store(1).put(put("other", "1"), None)).await.is_ok()).await;
    assert_eq!(value(&store, "other").await, None);
    assert_eq!(value(&store, "alone").await.unwrap(), "1");
    assert!(store.leadership().borrow().is_leader);
    assert!(within(group.store(2).range(get("alone"))).await.unwrap().kvs.is_empty());

    // Asked again, nothing is forced, and nothing is lost.
    let forced_id = store.cluster_id();
    drop(store);
    group.stop(0).await;
    forced(&mut group, 0).await;
    assert_eq!(group.store(0).cluster_id(), forced_id);
    assert_eq!(value(group.store(0), "alone").await.unwrap(), "1");

    // Whoever has seen more than it had is told to begin anew.
    let before = within(group.store(0).read_index()).await.unwrap();
    within(group.store(0).bump_revision(1000)).await.unwrap();
    let past = within(group.store(0).range(RangeRequest { revision: before + 999, ..get("alone") })).await;
    assert!(matches!(past, Err(Error::Refused(tricorn_store::mvcc::Error::Compacted))), "{past:?}");
    assert_eq!(within(group.store(0).put(put("later", "1"), None)).await.unwrap().header.unwrap().revision, before + 1001);

    // A fresh member joins it, and has everything.
    group.stop(2).await;
    let fresh = group.join(0).await;
    let fresh = group.store(fresh);
    within(fresh.read_index()).await.unwrap();
    let all = RangeRequest { range_end: "l".into(), count_only: true, ..get("k") };
    assert_eq!(within(fresh.range(all)).await.unwrap().count, 50);
    assert_eq!(within(fresh.hash_kv(0)).await.unwrap(), within(group.store(0).hash_kv(0)).await.unwrap());
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_nothing_is_forced_by_itself() {
    let mut group = Group::of_three(false, Timing { request: Duration::from_secs(1), ..Timing::default() }).await;
    group.leader().await;
    within(group.store(0).put(put("a", "1"), None)).await.unwrap();
    // The other two may have been the quorum of that write.
    assert_eq!(value(group.store(0), "a").await.unwrap(), "1");
    group.kill(1);
    group.kill(2);
    until("there is no leader", async || group.store(0).leadership().borrow().leader.is_none()).await;
    assert!(matches!(within(group.store(0).put(put("a", "2"), None)).await, Err(Error::NoLeader | Error::Timeout | Error::LeaderChanged)));
    group.kill(0);
    forced(&mut group, 0).await;
    assert_eq!(value(group.store(0), "a").await.unwrap(), "1");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_left_with_the_leader_among_too_few_has_no_leader() {
    let mut group = Group::of(5, false, calm()).await;
    let leader = group.leader().await;
    within(group.store(leader).put(put("k", "v"), None)).await.unwrap();
    let (mate, next) = (group.store((leader + 1) % 5).clone(), (leader + 2) % 5);
    let mut leadership = mate.leadership();
    within(leadership.wait_for(|now| now.leader.is_some())).await.unwrap();
    (2..5).for_each(|n| group.kill((leader + n) % 5));
    // Its questions are no reason for the leader to be heard.
    let reading = async {
        loop {
            assert!(mate.range(get("k")).await.is_err());
        }
    };
    tokio::select! {
        () = async { within(group.store(leader).leadership().wait_for(|now| now.leader.is_none())).await.map(drop).unwrap(); reading.await } => {}
        lost = within(leadership.wait_for(|now| now.leader.is_none())) => lost.map(drop).unwrap(),
    }
    group.revive(next).await;
    until("three go on", async || mate.put(put("k", "w"), None).await.is_ok()).await;
    group.shutdown().await;
}

/// Two such would be a quorum of the old cluster, and serve an empty store at their addresses.
#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_comes_back_empty_does_not_begin_beside_one_that_was_forced() {
    let mut group = Group::of_three(false, calm()).await;
    group.leader().await;
    for n in 0..3 {
        group.stop(n).await;
    }
    forced(&mut group, 0).await;
    group.set_disk(1, &MemoryDisk::default());
    let refusal = within(Store::start(group.config(1, PeerListen::Nowhere))).await.err().unwrap().to_string();
    assert!(refusal.contains(&format!("has begun cluster {:x}", group.store(0).cluster_id())), "{refusal}");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_is_forced_again_begins_another_cluster() {
    let mut group = Group::of_three(false, calm()).await;
    group.leader().await;
    within(group.store(0).put(put("k", "v"), None)).await.unwrap();
    group.stop(0).await;
    let disk = group.seats[0].memory.clone().unwrap();
    let mut ids = Vec::new();
    for copy in [disk.crash(), disk.crash()] {
        group.set_disk(0, &copy);
        forced(&mut group, 0).await;
        ids.push(group.store(0).cluster_id());
        group.stop(0).await;
    }
    assert_ne!(ids[0], ids[1]);
    group.shutdown().await;
}

/// Two members acknowledge writes; one of them is put back from a copy, and goes on with the third.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_holds_other_data_than_the_majority_ends_for_good() {
    // As many, so that the revisions do not tell.
    stray(260, 260).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn so_does_one_whose_history_is_longer_and_it_answers_no_read() {
    stray(40, 1).await;
}

/// Member 0 has so many writes that member 1 has `forgotten`, which then has `kept` so many others with member 2.
async fn stray(forgotten: usize, kept: usize) {
    let mut group = Group::of_three(false, Timing::default()).await;
    let writes = async |store: &Store, value: &str, count| {
        for _ in 0..count {
            until("it is written", async || store.put(put("k", value), None).await.is_ok()).await;
        }
    };
    writes(group.store(2), "shared", 1).await;
    group.stop(2).await;
    group.stop(1).await;
    let copy = group.seats[1].memory.clone().unwrap();
    group.set_disk(1, &copy.crash());
    group.revive(1).await;
    writes(group.store(0), "forgotten", forgotten).await;
    within(group.store(0).read_index()).await.unwrap();
    group.stop(0).await;
    group.stop(1).await;
    group.set_disk(1, &copy.crash());
    group.revive(1).await;
    group.revive(2).await;
    writes(group.store(1), "kept", kept).await;
    group.revive(0).await;
    if kept < forgotten {
        assert!(within(group.store(0).read_index()).await.is_err());
    }
    let end = within(group.store(0).failure()).await.to_string();
    assert!(end.contains("other data than the majority"), "{end}");
    group.kill(0);
    let refused = Store::start(group.config(0, PeerListen::Nowhere)).await.err().unwrap().to_string();
    assert!(refused.contains("other data than the majority"), "{refused}");
    writes(group.store(2), "kept", 1).await;
    group.shutdown().await;
}
