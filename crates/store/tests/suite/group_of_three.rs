//! Three members: what must hold while one of them comes and goes.

use crate::group::{Group, calm, get, put, until, value, within};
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
async fn every_member_takes_every_request() {
    let group = Group::of_three(true, Timing::default()).await;
    group.leader().await;
    for n in 0..3 {
        within(group.store(n).put(put(&format!("k{n}"), "v"), None)).await.unwrap();
        // What one member acknowledged, every other one reads at once.
        for other in 0..3 {
            assert_eq!(value(group.store(other), &format!("k{n}")).await.unwrap(), "v", "{n} at {other}");
        }
    }
    let lease = within(group.store(0).lease_grant(tricorn_proto::etcdserverpb::LeaseGrantRequest { ttl: 60, id: 0 })).await.unwrap();
    for n in 0..3 {
        assert_eq!(within(group.store(n).lease_keep_alive(lease.id)).await.unwrap().ttl, 60);
        let left = tricorn_proto::etcdserverpb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
        let left = within(group.store(n).lease_time_to_live(left)).await.unwrap();
        assert!(left.granted_ttl == 60 && left.ttl > 50, "{left:?}");
    }
    until("client URLs are known", async || {
        let members = group.store(2).members(true).await.unwrap();
        members.len() == 3 && members.iter().all(|member| !member.member.client_urls.is_empty() && !member.is_learner)
    })
    .await;
    group.shutdown().await;
}

/// A follower has the leader's answer before it has applied the write.
#[tokio::test(flavor = "multi_thread")]
async fn a_serializable_read_shows_what_its_member_has_acknowledged() {
    let group = Group::of_three(false, calm()).await;
    let seat = (group.leader().await + 1) % 3;
    let (follower, hands) = (group.store(seat), &group.seats[seat].hands);
    for _ in 0..3 {
        hands.state.stick_at("own");
        let written = within(follower.put(put("own", "v"), None)).await.unwrap().header.unwrap().revision;
        until("it is stuck", async || hands.state.has_held.swap(false, Ordering::Relaxed)).await;
        let mut read = Box::pin(follower.range(RangeRequest { serializable: true, ..get("own") }));
        assert!(futures::poll!(&mut read).is_pending());
        hands.let_go();
        assert_eq!(within(read).await.unwrap().kvs.first().map(|kv| kv.mod_revision), Some(written));
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_answers_each_heartbeat_but_does_not_repeat_itself_behind_entries() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (follower, candidate) = (group.store((leader + 1) % 3).clone(), group.store(leader).member_id());
    within(follower.put(put("k", "v"), None)).await.unwrap();
    value(&follower, "k").await.unwrap();
    [leader, (leader + 2) % 3].into_iter().for_each(|other| group.kill(other));
    // The test leads in the next term, from an entry that the follower has.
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
    until("what was not answered has been heard", async || follower.status().applied_index == second.index).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_and_comes_back() {
    let mut group = Group::of_three(true, Timing::default()).await;
    let first = group.leader().await;
    let term = group.store(first).leadership().borrow().term;
    let other = (first + 1) % 3;
    for n in 0..100 {
        within(group.store(n % 3).put(put(&format!("k{n}"), "old"), None)).await.unwrap();
    }
    let mut watch =
        group.store(first).watch(WatchOptions { key: "k".into(), range_end: "l".into(), start_revision: 2, ..WatchOptions::default() });
    let mut last = 0;
    while last < 50 {
        if let Some(WatchMessage::Events { revision, .. }) = within(watch.next()).await {
            last = revision;
        }
    }
    // A watch holds on to the member's files.
    drop(watch);
    group.kill(first);
    let began = Instant::now();
    // A write on its way to the old leader may have got there or not, and says so; the next one waits for the new leader.
    until("a write succeeds", async || match within(group.store(other).put(put("after", "x"), None)).await {
        Ok(_) => true,
        Err(Error::LeaderChanged | Error::Timeout) => false,
        Err(error) => panic!("{error}"),
    })
    .await;
    let took = began.elapsed();
    assert!(took < Duration::from_secs(5), "{took:?}");
    let stale = within(group.store(other).put(put("stale", "x"), Some(term))).await;
    assert!(matches!(stale, Err(Error::Fenced { .. })), "{stale:?}");
    // The watch goes on, on another member, from where it was.
    let mut watch = group.store(other).watch(WatchOptions {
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
    group.revive(first).await;
    assert_eq!(value(group.store(first), "after").await.unwrap(), "x");
    let hash = group.store(other).hash_kv(0).await.unwrap();
    until("all hold the same", async || group.store(first).hash_kv(0).await.unwrap() == hash).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_gone_is_replaced_before_its_silence_would_tell() {
    let timing = Timing { election: (Duration::from_millis(2900), Duration::from_secs(3)), ..Timing::default() };
    let mut group = Group::of_three(false, timing).await;
    let first = group.leader().await;
    let other = (first + 1) % 3;
    let heard = Instant::now();
    within(group.store(other).put(put("before", "x"), None)).await.unwrap();
    group.kill(first);
    until("a write succeeds", async || within(group.store(other).put(put("after", "x"), None)).await.is_ok()).await;
    // No vote is given before the lease is over; by Raft's own clock nobody asks for one before the shortest timeout has passed, too.
    let took = heard.elapsed();
    assert!((timing.election.1..timing.election.1 + timing.election.0).contains(&took), "{took:?}");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_lost_its_disk_is_not_let_back_as_who_it_was() {
    let mut group = Group::of_three(true, Timing::default()).await;
    until("all have told where their clients find them", async || {
        group.store(0).members(true).await.is_ok_and(|all| all.iter().all(|member| !member.member.client_urls.is_empty()))
    })
    .await;
    group.stop(2).await;
    let empty = tempfile::tempdir().unwrap();
    let founds = group.config(2, PeerListen::Nowhere).bootstrap;
    // Neither as a founder nor as one who joins: its votes and what it acknowledged would be forgotten.
    for bootstrap in [founds, Bootstrap::Join { peers: vec![group.url(0)] }] {
        let mut config = group.config(2, PeerListen::Nowhere);
        config.disk = std::sync::Arc::new(RocksDisk::at(empty.path()));
        config.bootstrap = bootstrap;
        let refused = within(Store::start(config)).await.err().unwrap().to_string();
        assert!(refused.contains("has already been bootstrapped"), "{refused}");
    }
    // With its disk it comes back under another name, and whatever its configuration says of the beginning.
    group.seats[2].name = "renamed".into();
    group.revive(2).await;
    within(group.store(2).put(put("back", "x"), None)).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_left_far_behind_is_sent_a_snapshot() {
    let timing = Timing { snapshot_entries: 100, keep_entries: 10, ..Timing::default() };
    let mut group = Group::of_three(true, timing).await;
    let leader = group.leader().await;
    let away = (leader + 1) % 3;
    within(group.store(away).put(put("before", "x"), None)).await.unwrap();
    group.stop(away).await;
    let mut writes = tokio::task::JoinSet::new();
    for n in 0..3000 {
        let store = group.store(leader).clone();
        writes.spawn(async move { store.put(put(&format!("k{n:04}"), "v"), None).await.map(drop) });
    }
    while let Some(written) = within(writes.join_next()).await {
        written.unwrap().unwrap();
    }
    group.outrun(leader).await;
    group.revive(away).await;
    let store = group.store(away);
    assert_eq!(value(store, "k2999").await.unwrap(), "v");
    let count = RangeRequest { range_end: "l".into(), count_only: true, ..get("k") };
    assert_eq!(within(store.range(count)).await.unwrap().count, 3000);
    let hash = group.store(leader).hash_kv(0).await.unwrap();
    assert_eq!(store.hash_kv(0).await.unwrap(), hash);
    let sent = || (0..3).map(|n| group.store(n).counters().snapshots_sent.outcomes.successes.get()).sum::<u64>();
    until("both have counted it", async || sent() > 0 && store.counters().snapshots_received.outcomes.successes.get() > 0).await;
    // And it still watches and writes.
    let mut watch = store.watch(WatchOptions { key: "new".into(), ..WatchOptions::default() });
    within(store.put(put("new", "x"), None)).await.unwrap();
    assert!(matches!(within(watch.next()).await, Some(WatchMessage::Events { .. })));
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_of_all_loses_nothing_acknowledged() {
    let mut group = Group::of_three(false, Timing::default()).await;
    group.leader().await;
    for round in 0..3 {
        let mut acknowledged = Vec::new();
        for n in 0..60 {
            let key = format!("r{round}k{n}");
            within(group.store(n % 3).put(put(&key, "v"), None)).await.unwrap();
            acknowledged.push(key);
        }
        for n in 0..3 {
            group.kill(n);
        }
        for n in 0..3 {
            group.revive(n).await;
        }
        for key in acknowledged {
            assert_eq!(value(group.store(round), &key).await.expect(&key), "v");
        }
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_and_membership_changes() {
    let mut group = Group::of_three(false, Timing::default()).await;
    let leader = group.leader().await;
    let target = (leader + 1) % 3;
    within(group.store((leader + 2) % 3).move_leader(group.store(target).member_id())).await.unwrap();
    until("it leads", async || group.store(target).leadership().borrow().is_leader).await;

    let fourth = group.join(leader).await;
    within(group.store(fourth).put(put("k", "v"), None)).await.unwrap();

    // The leader itself goes: somebody else takes over and removes it.
    let gone = group.store(target).member_id();
    within(group.store(fourth).member_remove(gone)).await.unwrap();
    until("three are left", async || group.store(fourth).members(true).await.is_ok_and(|members| members.len() == 3)).await;
    group.kill(target);
    within(group.store(fourth).put(put("k", "w"), None)).await.unwrap();
    assert_eq!(value(group.store(leader), "k").await.unwrap(), "w");
    assert!(matches!(within(group.store(fourth).member_remove(12345)).await, Err(Error::MemberNotFound)));
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_hears_no_quorum_is_none_until_it_hears_one_again() {
    let mut group = Group::of_three(false, Timing::default()).await;
    let leader = group.leader().await;
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut seen = group.store(leader).leadership();
    group.kill(one);
    group.kill(other);
    within(seen.wait_for(|now| now.leader.is_none() && !now.is_leader)).await.unwrap();
    assert!(matches!(within(group.store(leader).put(put("k", "v"), None)).await, Err(Error::NoLeader)));
    let changes = group.store(leader).counters().leader_changes.get();
    group.revive(one).await;
    within(seen.wait_for(|now| now.leader.is_some())).await.unwrap();
    assert!(group.store(leader).counters().leader_changes.get() > changes, "whoever it is");
    within(group.store(leader).put(put("k", "v"), None)).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_hears_no_leader_has_none_until_it_hears_one_again() {
    // In memory: what is killed here would keep RocksDB in use until the process ends, which RocksDB does not forgive.
    let mut group = Group::of_three(false, Timing::default()).await;
    let leader = group.leader().await;
    let (alone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut seen = group.store(alone).leadership();
    within(seen.wait_for(|now| now.leader.is_some())).await.unwrap();
    group.kill(other);
    group.kill(leader);
    within(seen.wait_for(|now| now.leader.is_none())).await.unwrap();
    let refused = within(group.store(alone).range(get("k"))).await.unwrap_err();
    assert!(matches!(refused, Error::NoLeader | Error::Timeout), "{refused}");
    let counted = group.store(alone).counters();
    until("the read is counted", async || counted.failed_read_indexes.get() > 0 && counted.slow_read_indexes.get() > 0).await;
    group.revive(other).await;
    within(seen.wait_for(|now| now.leader.is_some())).await.unwrap();
    within(group.store(alone).put(put("k", "v"), None)).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_forgotten_what_it_acknowledged_catches_up() {
    let mut group = Group::of_three(false, Timing::default()).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    within(group.store(leader).put(put("before", "x"), None)).await.unwrap();
    group.kill(follower);
    // Its disk as it is now: a backup that somebody restores, or a log whose end is lost.
    let kept = group.seats[follower].memory.as_ref().unwrap();
    let (old, same) = (kept.crash(), kept.crash());
    group.set_disk(follower, &same);
    group.revive(follower).await;
    for n in 0..50 {
        within(group.store(leader).put(put(&format!("k{n}"), "x"), None)).await.unwrap();
    }
    assert_eq!(value(group.store(follower), "k49").await.unwrap(), "x");
    group.kill(follower);
    group.set_disk(follower, &old);
    group.revive(follower).await;
    let caught_up = group.store(follower);
    until("it has everything again", async || caught_up.status().applied_index >= group.store(leader).status().applied_index).await;
    assert_eq!(value(caught_up, "k49").await.unwrap(), "x");
    within(group.store(leader).put(put("after", "x"), None)).await.unwrap();
    assert_eq!(value(caught_up, "after").await.unwrap(), "x");
    group.shutdown().await;
}

/// All followers are dead, so whatever needs a round fails.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_makes_a_quorum_with_its_leader_reads_without_a_round() {
    for members in [3, 5] {
        let mut group = Group::of(members, false, calm()).await;
        let seat = group.leader().await;
        let (leader, term) = (group.store(seat).handler(), group.store(seat).leadership().borrow().term);
        let (me, follower) = (leader.member_id(), group.store((seat + 1) % members).handler().member_id());
        (0..members).filter(|other| *other != seat).for_each(|other| group.kill(other));
        let answers = async |from, vote| within(leader.read_index(ReadIndexRequest { from, vote })).await.failure.is_none();
        until("no round succeeds any more", async || !answers(follower, None).await).await;
        let vote = Vote { term, candidate: me, committed: true };
        let (newer, stranger, itself) = tokio::join!(
            answers(follower, Some(Vote { term: term + 1, ..vote })),
            answers(follower ^ 1, Some(vote)),
            answers(me, Some(vote))
        );
        assert_eq!([newer, stranger, itself], [false; 3]);
        assert_eq!(answers(follower, Some(vote)).await, members == 3);
        group.shutdown().await;
    }
}
