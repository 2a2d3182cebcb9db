//! Permanent loss of quorum: one member is forced to form a new cluster, which fresh members join. Also the detection of diverged members.

use crate::cluster::{Cluster, get, put, stable_timing, until, value, within};
use std::net::TcpListener;
use std::time::Duration;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_store::{Error, MemoryDisk, PeerListen, Store, Timing};

/// Restarts a member with `force_new_cluster`.
async fn force_new_cluster_on(cluster: &mut Cluster, n: usize) {
    let mut started = None;
    until("it starts", async || {
        // The killed instance may not have released everything yet.
        let Ok(listener) = TcpListener::bind(cluster.nodes[n].port.address()) else { return false };
        let mut config = cluster.config(n, PeerListen::Listener(listener));
        config.force_new_cluster = true;
        started = Store::start(config).await.ok();
        started.is_some()
    })
    .await;
    cluster.nodes[n].store = started;
    until("it leads", async || cluster.store(n).leadership().borrow().is_leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_member_continues_alone_with_all_its_data() {
    let mut cluster = Cluster::of_three(true, Timing::default()).await;
    cluster.leader().await;
    for n in 0..50 {
        within(cluster.store(n % 3).put(put(&format!("k{n}"), "v"), None)).await.unwrap();
    }
    let revision = within(cluster.store(0).read_index()).await.unwrap();
    let old = cluster.store(0).cluster_id();
    for n in 0..3 {
        cluster.stop(n).await;
    }
    force_new_cluster_on(&mut cluster, 0).await;
    let store = cluster.store(0).clone();
    assert_eq!(within(store.read_index()).await.unwrap(), revision);
    assert_ne!(store.cluster_id(), old);
    let members = within(store.members(true)).await.unwrap();
    assert_eq!(members.iter().map(|one| (one.member.name.as_str(), one.is_learner)).collect::<Vec<_>>(), [("s1", false)]);
    assert_eq!(value(&store, "k49").await.unwrap(), "v");
    within(store.put(put("alone", "1"), None)).await.unwrap();

    // The others return after all. They form the old cluster, which the forced member ignores.
    cluster.restart(1).await;
    cluster.restart(2).await;
    until("the old cluster has a leader", async || {
        let leader = cluster.store(1).leadership().borrow().leader;
        leader.is_some() && leader == cluster.store(2).leadership().borrow().leader
    })
    .await;
    until("the old cluster accepts writes", async || within(cluster.store(1).put(put("other", "1"), None)).await.is_ok()).await;
    assert_eq!(value(&store, "other").await, None);
    assert_eq!(value(&store, "alone").await.unwrap(), "1");
    assert!(store.leadership().borrow().is_leader);
    assert!(within(cluster.store(2).range(get("alone"))).await.unwrap().kvs.is_empty());

    // Forcing it again changes nothing and loses nothing.
    let forced_id = store.cluster_id();
    drop(store);
    cluster.stop(0).await;
    force_new_cluster_on(&mut cluster, 0).await;
    assert_eq!(cluster.store(0).cluster_id(), forced_id);
    assert_eq!(value(cluster.store(0), "alone").await.unwrap(), "1");

    // A revision bump makes clients that have seen newer revisions list again.
    let before = within(cluster.store(0).read_index()).await.unwrap();
    within(cluster.store(0).bump_revision(1000)).await.unwrap();
    let past = within(cluster.store(0).range(RangeRequest { revision: before + 999, ..get("alone") })).await;
    assert!(matches!(past, Err(Error::Refused(tricorn_store::mvcc::Error::Compacted))), "{past:?}");
    assert_eq!(within(cluster.store(0).put(put("later", "1"), None)).await.unwrap().header.unwrap().revision, before + 1001);

    // A fresh member joins it, and has everything.
    cluster.stop(2).await;
    let fresh = cluster.join(0).await;
    let fresh = cluster.store(fresh);
    within(fresh.read_index()).await.unwrap();
    let all = RangeRequest { range_end: "l".into(), count_only: true, ..get("k") };
    assert_eq!(within(fresh.range(all)).await.unwrap().count, 50);
    assert_eq!(within(fresh.hash_kv(0)).await.unwrap(), within(cluster.store(0).hash_kv(0)).await.unwrap());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_is_never_forced_automatically() {
    let mut cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(1), ..Timing::default() }).await;
    cluster.leader().await;
    within(cluster.store(0).put(put("a", "1"), None)).await.unwrap();
    // The other two may have been the quorum of that write.
    assert_eq!(value(cluster.store(0), "a").await.unwrap(), "1");
    cluster.kill(1);
    cluster.kill(2);
    until("there is no leader", async || cluster.store(0).leadership().borrow().leader.is_none()).await;
    assert!(matches!(
        within(cluster.store(0).put(put("a", "2"), None)).await,
        Err(Error::NoLeader | Error::Timeout | Error::LeaderChanged)
    ));
    cluster.kill(0);
    force_new_cluster_on(&mut cluster, 0).await;
    assert_eq!(value(cluster.store(0), "a").await.unwrap(), "1");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_of_a_minority_leader_reports_no_leader() {
    let mut cluster = Cluster::of(5, false, stable_timing()).await;
    let leader = cluster.leader().await;
    within(cluster.store(leader).put(put("k", "v"), None)).await.unwrap();
    let (follower, next) = (cluster.store((leader + 1) % 5).clone(), (leader + 2) % 5);
    let mut leadership = follower.leadership();
    within(leadership.wait_for(|now| now.leader.is_some())).await.unwrap();
    (2..5).for_each(|n| cluster.kill((leader + n) % 5));
    // The follower's read requests must not make it count the leader as alive.
    let reading = async {
        loop {
            assert!(follower.range(get("k")).await.is_err());
        }
    };
    tokio::select! {
        () = async { within(cluster.store(leader).leadership().wait_for(|now| now.leader.is_none())).await.map(drop).unwrap(); reading.await } => {}
        lost = within(leadership.wait_for(|now| now.leader.is_none())) => lost.map(drop).unwrap(),
    }
    cluster.restart(next).await;
    until("three accept writes", async || follower.put(put("k", "w"), None).await.is_ok()).await;
    cluster.shutdown().await;
}

/// Two empty members would be a quorum of the old cluster, and serve an empty store at their addresses.
#[tokio::test(flavor = "multi_thread")]
async fn empty_initial_member_does_not_bootstrap_next_to_a_forced_cluster() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    cluster.leader().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
    force_new_cluster_on(&mut cluster, 0).await;
    cluster.set_disk(1, &MemoryDisk::default());
    let refusal = within(Store::start(cluster.config(1, PeerListen::Nowhere))).await.err().unwrap().to_string();
    assert!(refusal.contains(&format!("already belongs to cluster {:x}", cluster.store(0).cluster_id())), "{refusal}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forcing_two_copies_creates_different_clusters() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    cluster.leader().await;
    within(cluster.store(0).put(put("k", "v"), None)).await.unwrap();
    cluster.stop(0).await;
    let disk = cluster.nodes[0].memory.clone().unwrap();
    let mut ids = Vec::new();
    for copy in [disk.crash(), disk.crash()] {
        cluster.set_disk(0, &copy);
        force_new_cluster_on(&mut cluster, 0).await;
        ids.push(cluster.store(0).cluster_id());
        cluster.stop(0).await;
    }
    assert_ne!(ids[0], ids[1]);
    cluster.shutdown().await;
}

/// Two members acknowledge writes. One of them is restored from an old copy and continues with the third.
#[tokio::test(flavor = "multi_thread")]
async fn diverged_member_stops_permanently() {
    // The same number of writes on both sides, so that the revisions do not reveal it.
    assert_divergence_is_detected(260, 260).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_member_with_a_longer_history_stops_and_serves_no_read() {
    assert_divergence_is_detected(40, 1).await;
}

/// Member 1 acknowledges `forgotten` writes with member 0, loses them, and then commits `kept` other writes with member 2.
async fn assert_divergence_is_detected(forgotten: usize, kept: usize) {
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    let writes = async |store: &Store, value: &str, count| {
        for _ in 0..count {
            until("it is written", async || store.put(put("k", value), None).await.is_ok()).await;
        }
    };
    writes(cluster.store(2), "shared", 1).await;
    cluster.stop(2).await;
    cluster.stop(1).await;
    let copy = cluster.nodes[1].memory.clone().unwrap();
    cluster.set_disk(1, &copy.crash());
    cluster.restart(1).await;
    writes(cluster.store(0), "forgotten", forgotten).await;
    within(cluster.store(0).read_index()).await.unwrap();
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.set_disk(1, &copy.crash());
    cluster.restart(1).await;
    cluster.restart(2).await;
    writes(cluster.store(1), "kept", kept).await;
    cluster.restart(0).await;
    if kept < forgotten {
        assert!(within(cluster.store(0).read_index()).await.is_err());
    }
    let end = within(cluster.store(0).failure()).await.to_string();
    assert!(end.contains("other data than the majority"), "{end}");
    cluster.kill(0);
    let refused = Store::start(cluster.config(0, PeerListen::Nowhere)).await.err().unwrap().to_string();
    assert!(refused.contains("other data than the majority"), "{refused}");
    writes(cluster.store(2), "kept", 1).await;
    cluster.shutdown().await;
}
