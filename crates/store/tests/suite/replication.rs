//! Replication and failover in a cluster of three.

use crate::cluster::{Cluster, get, put, stable_timing, until, value, within};
use futures::StreamExt;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::peer::append_reply::Result as Answer;
use tricorn_proto::peer::{AppendRequest, Entry, LogId, Matched, ReadIndexRequest, Vote};
use tricorn_store::{Bootstrap, Error, PeerListen, Store, Timing, WatchMessage, WatchOptions};
use tricorn_store_rocksdb::RocksDisk;

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_every_request() {
    let cluster = Cluster::of_three(true, Timing::default()).await;
    cluster.leader().await;
    for n in 0..3 {
        within(cluster.store(n).put(put(&format!("k{n}"), "v"), None)).await.unwrap();
        // What one member acknowledged, every other one reads at once.
        for other in 0..3 {
            assert_eq!(value(cluster.store(other), &format!("k{n}")).await.unwrap(), "v", "{n} at {other}");
        }
    }
    let lease = within(cluster.store(0).lease_grant(tricorn_proto::etcdserverpb::LeaseGrantRequest { ttl: 60, id: 0 })).await.unwrap();
    for n in 0..3 {
        assert_eq!(within(cluster.store(n).lease_keep_alive(lease.id)).await.unwrap().ttl, 60);
        let left = tricorn_proto::etcdserverpb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
        let left = within(cluster.store(n).lease_time_to_live(left)).await.unwrap();
        assert!(left.granted_ttl == 60 && left.ttl > 50, "{left:?}");
    }
    until("client URLs are known", async || {
        let members = cluster.store(2).members(true).await.unwrap();
        members.len() == 3 && members.iter().all(|member| !member.member.client_urls.is_empty() && !member.is_learner)
    })
    .await;
    cluster.shutdown().await;
}

/// A follower gets the leader's response before it has applied the write.
#[tokio::test(flavor = "multi_thread")]
async fn serializable_read_sees_writes_acknowledged_by_the_same_member() {
    let cluster = Cluster::of_three(false, stable_timing()).await;
    let node = (cluster.leader().await + 1) % 3;
    let (follower, faults) = (cluster.store(node), &cluster.nodes[node].faults);
    for _ in 0..3 {
        faults.state.block_at("own");
        let written = within(follower.put(put("own", "v"), None)).await.unwrap().header.unwrap().revision;
        until("its disk blocks", async || faults.state.has_blocked.swap(false, Ordering::Relaxed)).await;
        let mut read = Box::pin(follower.range(RangeRequest { serializable: true, ..get("own") }));
        assert!(futures::poll!(&mut read).is_pending());
        faults.clear();
        assert_eq!(within(read).await.unwrap().kvs.first().map(|kv| kv.mod_revision), Some(written));
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_answers_every_heartbeat_but_omits_redundant_replies_to_entries() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (follower, candidate) = (cluster.store((leader + 1) % 3).clone(), cluster.store(leader).member_id());
    within(follower.put(put("k", "v"), None)).await.unwrap();
    value(&follower, "k").await.unwrap();
    [leader, (leader + 2) % 3].into_iter().for_each(|other| cluster.kill(other));
    // The test acts as the leader of the next term, continuing from an entry that the follower has.
    let status = follower.status();
    let vote = Some(Vote { term: status.term + 1, candidate, committed: true });
    let old = LogId { term: status.term, index: status.applied_index };
    let [first, second, missing] = [1, 2, 9].map(|after| LogId { term: status.term + 1, index: old.index + after });
    let commit = |id| AppendRequest { vote, previous: Some(id), entries: Vec::new(), committed: Some(id) };
    let entry = |previous, id| AppendRequest { entries: vec![Entry { id: Some(id), payload: None }], ..commit(previous) };
    let answers = async |requests: Vec<AppendRequest>| {
        let replies = follower.handler().append(futures::stream::iter(requests).boxed());
        within(replies.map(|reply| reply.unwrap().result.unwrap()).collect::<Vec<_>>()).await
    };
    let has = |id| Answer::Matched(Matched { last: Some(id) });
    assert_eq!(answers(vec![commit(old), commit(old)]).await, [has(old), has(old)]);
    let entries = vec![entry(old, first), commit(first), entry(first, second), commit(second), commit(missing)];
    assert_eq!(answers(entries).await, [has(first), has(second), Answer::Conflict(missing)]);
    until("the unanswered commits are applied", async || follower.status().applied_index == second.index).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_is_replaced_and_rejoins() {
    let mut cluster = Cluster::of_three(true, Timing::default()).await;
    let first = cluster.leader().await;
    let term = cluster.store(first).leadership().borrow().term;
    let other = (first + 1) % 3;
    for n in 0..100 {
        within(cluster.store(n % 3).put(put(&format!("k{n}"), "old"), None)).await.unwrap();
    }
    let mut watch =
        cluster.store(first).watch(WatchOptions { key: "k".into(), range_end: "l".into(), start_revision: 2, ..WatchOptions::default() });
    let mut last = 0;
    while last < 50 {
        if let Some(WatchMessage::Events { revision, .. }) = within(watch.next()).await {
            last = revision;
        }
    }
    // A watch holds on to the member's files.
    drop(watch);
    cluster.kill(first);
    let began = Instant::now();
    // A write in flight to the old leader fails with an unknown outcome. The next one waits for the new leader.
    until("a write succeeds", async || match within(cluster.store(other).put(put("after", "x"), None)).await {
        Ok(_) => true,
        Err(Error::LeaderChanged | Error::Timeout) => false,
        Err(error) => panic!("{error}"),
    })
    .await;
    let took = began.elapsed();
    assert!(took < Duration::from_secs(5), "{took:?}");
    let stale = within(cluster.store(other).put(put("stale", "x"), Some(term))).await;
    assert!(matches!(stale, Err(Error::Fenced { .. })), "{stale:?}");
    // The watch resumes on another member.
    let mut watch = cluster.store(other).watch(WatchOptions {
        key: "k".into(),
        range_end: "l".into(),
        start_revision: last + 1,
        ..WatchOptions::default()
    });
    while last < 101 {
        match within(watch.next()).await {
            Some(WatchMessage::Events { revision, events }) => {
                assert_eq!((revision, events.len()), (last + 1, 1));
                last = revision;
            }
            message => panic!("{message:?}"),
        }
    }
    cluster.restart(first).await;
    assert_eq!(value(cluster.store(first), "after").await.unwrap(), "x");
    let hash = cluster.store(other).hash_kv(0).await.unwrap();
    until("all hold the same", async || cluster.store(first).hash_kv(0).await.unwrap() == hash).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_leader_is_replaced_before_the_normal_election_timeout() {
    let timing = Timing { election: (Duration::from_millis(2900), Duration::from_secs(3)), ..Timing::default() };
    let mut cluster = Cluster::of_three(false, timing).await;
    let first = cluster.leader().await;
    let other = (first + 1) % 3;
    let heard = Instant::now();
    within(cluster.store(other).put(put("before", "x"), None)).await.unwrap();
    cluster.kill(first);
    until("a write succeeds", async || within(cluster.store(other).put(put("after", "x"), None)).await.is_ok()).await;
    // No vote is granted before the leader lease expires. Raft's own timer would add at least the minimum election timeout to that.
    let took = heard.elapsed();
    assert!((timing.election.1..timing.election.1 + timing.election.0).contains(&took), "{took:?}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_disk_cannot_rejoin_under_its_old_id() {
    let mut cluster = Cluster::of_three(true, Timing::default()).await;
    until("all have published their client URLs", async || {
        cluster.store(0).members(true).await.is_ok_and(|all| all.iter().all(|member| !member.member.client_urls.is_empty()))
    })
    .await;
    cluster.stop(2).await;
    let empty = tempfile::tempdir().unwrap();
    let initial = cluster.config(2, PeerListen::Nowhere).bootstrap;
    // It can neither bootstrap nor join, because it has forgotten its votes and acknowledgements.
    for bootstrap in [initial, Bootstrap::Join { peers: vec![cluster.url(0)] }] {
        let mut config = cluster.config(2, PeerListen::Nowhere);
        config.disk = std::sync::Arc::new(RocksDisk::at(empty.path()));
        config.bootstrap = bootstrap;
        let refused = within(Store::start(config)).await.err().unwrap().to_string();
        assert!(refused.contains("has already been bootstrapped"), "{refused}");
    }
    // With its disk it rejoins, even under another name and regardless of its bootstrap configuration.
    cluster.nodes[2].name = "renamed".into();
    cluster.restart(2).await;
    within(cluster.store(2).put(put("back", "x"), None)).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_far_behind_receives_a_snapshot() {
    let timing = Timing { snapshot_entries: 100, keep_entries: 10, ..Timing::default() };
    let mut cluster = Cluster::of_three(true, timing).await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    within(cluster.store(away).put(put("before", "x"), None)).await.unwrap();
    cluster.stop(away).await;
    let mut writes = tokio::task::JoinSet::new();
    for n in 0..3000 {
        let store = cluster.store(leader).clone();
        writes.spawn(async move { store.put(put(&format!("k{n:04}"), "v"), None).await.map(drop) });
    }
    while let Some(written) = within(writes.join_next()).await {
        written.unwrap().unwrap();
    }
    cluster.write_until_purged(leader).await;
    cluster.restart(away).await;
    let store = cluster.store(away);
    assert_eq!(value(store, "k2999").await.unwrap(), "v");
    let count = RangeRequest { range_end: "l".into(), count_only: true, ..get("k") };
    assert_eq!(within(store.range(count)).await.unwrap().count, 3000);
    let hash = cluster.store(leader).hash_kv(0).await.unwrap();
    assert_eq!(store.hash_kv(0).await.unwrap(), hash);
    let sent = || (0..3).map(|n| cluster.store(n).counters().snapshots_sent.outcomes.successes.get()).sum::<u64>();
    until("both have counted it", async || sent() > 0 && store.counters().snapshots_received.outcomes.successes.get() > 0).await;
    // And it still watches and writes.
    let mut watch = store.watch(WatchOptions { key: "new".into(), ..WatchOptions::default() });
    within(store.put(put("new", "x"), None)).await.unwrap();
    assert!(matches!(within(watch.next()).await, Some(WatchMessage::Events { .. })));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn power_loss_of_all_members_loses_no_acknowledged_write() {
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    cluster.leader().await;
    for round in 0..3 {
        let mut acknowledged = Vec::new();
        for n in 0..60 {
            let key = format!("r{round}k{n}");
            within(cluster.store(n % 3).put(put(&key, "v"), None)).await.unwrap();
            acknowledged.push(key);
        }
        for n in 0..3 {
            cluster.kill(n);
        }
        for n in 0..3 {
            cluster.restart(n).await;
        }
        for key in acknowledged {
            assert_eq!(value(cluster.store(round), &key).await.expect(&key), "v");
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_and_membership_changes() {
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    within(cluster.store((leader + 2) % 3).move_leader(cluster.store(target).member_id())).await.unwrap();
    until("it leads", async || cluster.store(target).leadership().borrow().is_leader).await;

    let fourth = cluster.join(leader).await;
    within(cluster.store(fourth).put(put("k", "v"), None)).await.unwrap();

    // Remove the leader: another member takes over and commits the removal.
    let gone = cluster.store(target).member_id();
    within(cluster.store(fourth).member_remove(gone)).await.unwrap();
    until("three are left", async || cluster.store(fourth).members(true).await.is_ok_and(|members| members.len() == 3)).await;
    cluster.kill(target);
    within(cluster.store(fourth).put(put("k", "w"), None)).await.unwrap();
    assert_eq!(value(cluster.store(leader), "k").await.unwrap(), "w");
    assert!(matches!(within(cluster.store(fourth).member_remove(12345)).await, Err(Error::MemberNotFound)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_reports_no_leader_until_it_returns() {
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    let leader = cluster.leader().await;
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut seen = cluster.store(leader).leadership();
    cluster.kill(one);
    cluster.kill(other);
    within(seen.wait_for(|now| now.leader.is_none() && !now.is_leader)).await.unwrap();
    assert!(matches!(within(cluster.store(leader).put(put("k", "v"), None)).await, Err(Error::NoLeader)));
    let changes = cluster.store(leader).counters().leader_changes.get();
    cluster.restart(one).await;
    within(seen.wait_for(|now| now.leader.is_some())).await.unwrap();
    assert!(cluster.store(leader).counters().leader_changes.get() > changes, "even if the same member leads again");
    within(cluster.store(leader).put(put("k", "v"), None)).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_follower_reports_no_leader_until_one_is_elected() {
    // In memory, because a killed member here would keep RocksDB open until the process exits, which RocksDB does not tolerate.
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    let leader = cluster.leader().await;
    let (alone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut seen = cluster.store(alone).leadership();
    within(seen.wait_for(|now| now.leader.is_some())).await.unwrap();
    cluster.kill(other);
    cluster.kill(leader);
    within(seen.wait_for(|now| now.leader.is_none())).await.unwrap();
    let refused = within(cluster.store(alone).range(get("k"))).await.unwrap_err();
    assert!(matches!(refused, Error::NoLeader | Error::Timeout), "{refused}");
    let counted = cluster.store(alone).counters();
    until("the read is counted", async || counted.failed_read_indexes.get() > 0 && counted.slow_read_indexes.get() > 0).await;
    cluster.restart(other).await;
    within(seen.wait_for(|now| now.leader.is_some())).await.unwrap();
    within(cluster.store(alone).put(put("k", "v"), None)).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_whose_log_reverted_catches_up() {
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    within(cluster.store(leader).put(put("before", "x"), None)).await.unwrap();
    cluster.kill(follower);
    // A copy of its disk stands for a restored backup, or for a log that has lost its tail.
    let kept = cluster.nodes[follower].memory.as_ref().unwrap();
    let (old, same) = (kept.crash(), kept.crash());
    cluster.set_disk(follower, &same);
    cluster.restart(follower).await;
    for n in 0..50 {
        within(cluster.store(leader).put(put(&format!("k{n}"), "x"), None)).await.unwrap();
    }
    assert_eq!(value(cluster.store(follower), "k49").await.unwrap(), "x");
    cluster.kill(follower);
    cluster.set_disk(follower, &old);
    cluster.restart(follower).await;
    let caught_up = cluster.store(follower);
    until("it has everything again", async || caught_up.status().applied_index >= cluster.store(leader).status().applied_index).await;
    assert_eq!(value(caught_up, "k49").await.unwrap(), "x");
    within(cluster.store(leader).put(put("after", "x"), None)).await.unwrap();
    assert_eq!(value(caught_up, "after").await.unwrap(), "x");
    cluster.shutdown().await;
}

/// All followers are dead, so any request that needs a quorum check fails.
#[tokio::test(flavor = "multi_thread")]
async fn read_index_needs_no_quorum_check_if_leader_and_follower_form_a_quorum() {
    for members in [3, 5] {
        let mut cluster = Cluster::of(members, false, stable_timing()).await;
        let node = cluster.leader().await;
        let (leader, term) = (cluster.store(node).handler(), cluster.store(node).leadership().borrow().term);
        let (me, follower) = (leader.member_id(), cluster.store((node + 1) % members).handler().member_id());
        (0..members).filter(|other| *other != node).for_each(|other| cluster.kill(other));
        let answers = async |from, vote| within(leader.read_index(ReadIndexRequest { from, vote })).await.failure.is_none();
        until("quorum checks fail", async || !answers(follower, None).await).await;
        let vote = Vote { term, candidate: me, committed: true };
        let (newer, unknown, itself) = tokio::join!(
            answers(follower, Some(Vote { term: term + 1, ..vote })),
            answers(follower ^ 1, Some(vote)),
            answers(me, Some(vote))
        );
        assert_eq!([newer, unknown, itself], [false; 3]);
        assert_eq!(answers(follower, Some(vote)).await, members == 3);
        cluster.shutdown().await;
    }
}
