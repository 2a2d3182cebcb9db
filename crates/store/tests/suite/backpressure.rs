//! Overload and stalled disks: every queue is bounded, and requests beyond a limit are rejected.

use crate::cluster::disk::{DiskFaults, Fault, FaultPoint};
use crate::cluster::{Cluster, get, put, stable_timing, until, value, within};
use crate::corruption::files;
use futures::StreamExt;
use std::future::ready;
use std::path::Path;
use std::time::Duration;
use tokio::task::JoinSet;
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, RangeRequest};
use tricorn_proto::peer;
use tricorn_proto::peer::append_reply::Result as Reply;
use tricorn_store::{
    Bootstrap, Error, InitialMember, Leadership, MemoryDisk, Store, StoreConfig, Timing, WatchMessage, WatchOptions, WatchStream,
};

/// At ten a second, this many heartbeats take longer than any election timeout.
const ELECTION_HEARTBEATS: u64 = 30;

/// A single member on an in-memory disk.
async fn single_member(faults: &DiskFaults, timing: Timing) -> Store {
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    (config.disk, config.timing) = (faults.wrap(&MemoryDisk::default()), timing);
    within(Store::start(config)).await.unwrap()
}

#[tokio::test]
async fn cluster_works_while_the_callers_runtime_is_blocked() {
    let cluster = Cluster::of_three(true, Timing { request: Duration::from_secs(60), ..stable_timing() }).await;
    let follower = cluster.store((cluster.leader().await + 1) % 3);
    let lease = within(follower.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    let client = async || {
        within(follower.put(put("a", "b"), None)).await.unwrap();
        assert_eq!(value(follower, "a").await.unwrap(), "b");
        within(follower.lease_keep_alive(lease)).await.unwrap();
    };
    client().await;
    block_runtime_during(client());
    cluster.shutdown().await;
}

#[tokio::test]
async fn leader_whose_main_runtime_is_blocked_hands_over_leadership() {
    let cluster = Cluster::of_three(true, Timing { request: Duration::from_secs(1), ..stable_timing() }).await;
    let leader = cluster.store(cluster.leader().await);
    let mut leadership = leader.leadership();
    block_runtime_during(async {
        within(leadership.wait_for(|now| now.leader.is_some_and(|id| id != leader.member_id()))).await.unwrap();
    });
    cluster.shutdown().await;
}

/// Runs `work` on another thread while blocking the only thread of the test's runtime.
fn block_runtime_during(work: impl Future<Output = ()> + Send) {
    let elsewhere = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    std::thread::scope(|scope| scope.spawn(elsewhere).join()).unwrap();
}

/// A channel without a bound would use all memory when its consumer is slow. Tests are exempt.
#[test]
fn no_channel_is_unbounded() {
    let mut queues = 0;
    for source in ["src", "../etcd-api/src"] {
        for file in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(source)) {
            let text = std::fs::read_to_string(&file).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            queues += code.matches("mpsc::channel").count();
            assert!(!code.contains("unbounded") && !code.contains("std::sync::mpsc"), "{}", file.display());
        }
    }
    assert!(queues > 5, "{queues}");
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_beyond_the_limit_are_rejected_and_queued_ones_complete() {
    const MAX_PROPOSALS: usize = 10;
    let faults = DiskFaults::default();
    let store = single_member(&faults, Timing { max_proposals: MAX_PROPOSALS, ..Timing::default() }).await;
    within(store.put(put("before", "x"), None)).await.unwrap();
    faults.state.set(Some(Fault::Blocks));
    let mut waiting = JoinSet::new();
    for n in 0..MAX_PROPOSALS {
        let store = store.clone();
        waiting.spawn(async move { store.put(put(&format!("k{n}"), "v"), None).await.map(drop) });
    }
    until("the proposal limit is reached", async || store.status().pending_proposals == MAX_PROPOSALS).await;
    let refused = within(store.put(put("late", "v"), None)).await.unwrap_err();
    assert_eq!(refused.to_string(), "etcdserver: too many requests");
    // Serializable reads do not wait.
    let there = within(store.range(RangeRequest { serializable: true, ..get("before") })).await.unwrap();
    assert_eq!(there.count, 1);

    faults.state.set(None);
    while let Some(written) = within(waiting.join_next()).await {
        written.unwrap().unwrap();
    }
    within(store.put(put("late", "v"), None)).await.unwrap();
    for n in 0..MAX_PROPOSALS {
        assert_eq!(value(&store, &format!("k{n}")).await.unwrap(), "v");
    }
    store.shutdown().await.unwrap();
}

/// The test acts as the other member: it leads, and commits more than this member can apply.
#[tokio::test(flavor = "multi_thread")]
async fn member_with_an_apply_backlog_rejects_writes_until_it_catches_up() {
    const BEHIND: u64 = 501;
    let faults = DiskFaults::default();
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    config.disk = faults.wrap(&MemoryDisk::default());
    config.timing.request = Duration::from_millis(300);
    config.timing.max_apply_gap = BEHIND - 1;
    // Nothing listens on these ports.
    let member = |name: &str, port| InitialMember { name: name.into(), peer_urls: vec![format!("http://127.0.0.1:{port}")] };
    let members = vec![member("a", 1), member("b", 2)];
    config.peer_urls.clone_from(&members[0].peer_urls);
    config.bootstrap = Bootstrap::Group { members, token: "test".into() };
    let store = within(Store::start(config)).await.unwrap();
    faults.state.set(Some(Fault::Blocks));

    let id = |index| peer::LogId { term: 9, index };
    let request = peer::AppendRequest {
        vote: Some(peer::Vote { term: 9, candidate: 7, committed: true }),
        // A bootstrapped log starts with the membership entry.
        previous: Some(peer::LogId { term: 0, index: 0 }),
        entries: (1..=BEHIND).map(|index| peer::Entry { id: Some(id(index)), payload: None }).collect(),
        committed: Some(id(BEHIND)),
    };
    let mut replies = store.handler().append(futures::stream::once(ready(request)).boxed());
    let reply = within(replies.next()).await.unwrap().unwrap();
    assert!(matches!(reply.result, Some(Reply::Matched(_))), "{reply:?}");
    until("it knows what is committed", async || store.status().committed_index == BEHIND).await;
    assert!(store.status().applied_index < BEHIND);
    let refused = within(store.put(put("k", "v"), None)).await.unwrap_err();
    assert!(matches!(refused, Error::TooManyRequests), "{refused}");

    faults.state.set(None);
    until("it has caught up", async || store.status().applied_index == BEHIND).await;
    // The backlog is gone, so writes now fail only for lack of a leader.
    let refused = within(store.put(put("k", "v"), None)).await.unwrap_err();
    assert!(matches!(refused, Error::NoLeader | Error::Timeout), "{refused}");
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_watcher_has_a_bounded_buffer_and_misses_nothing() {
    let store = single_member(&DiskFaults::default(), Timing::default()).await;
    let watch = || store.watch(WatchOptions { key: "k".into(), range_end: "l".into(), ..WatchOptions::default() });
    let (mut slow, mut fast) = (watch(), watch());
    let large = "x".repeat(1 << 20);
    let revision = |message| match message {
        Some(WatchMessage::Events { revision, .. }) => revision,
        other => panic!("{other:?}"),
    };
    for n in 0..40 {
        let written = within(store.put(put(&format!("k{n}"), &large), None)).await.unwrap();
        assert_eq!(revision(within(fast.next()).await), written.header.unwrap().revision);
    }
    // Only some of the forty large events were buffered before the watcher became unsynced.
    assert_eq!(store.counters().slow_watchers.get(), 1);
    assert_eq!(store.counters().unsynced_watchers.get(), 1);
    for expected in 2..42 {
        assert_eq!(revision(within(slow.next()).await), expected);
    }
    // It has caught up, and receives new events.
    within(store.put(put("k", "now"), None)).await.unwrap();
    assert_eq!(revision(within(slow.next()).await), 42);
    assert_eq!(store.counters().slow_watchers.get(), 1);
    slow.request_progress();
    assert_eq!(within(slow.next()).await, Some(WatchMessage::Progress { revision: 42 }));
    assert_eq!(store.counters().unsynced_watchers.get(), 0);
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_snapshot_streams_are_limited() {
    let store = single_member(&DiskFaults::default(), Timing::default()).await;
    for n in 0..20 {
        within(store.put(put(&format!("k{n}"), &"v".repeat(100_000)), None)).await.unwrap();
    }
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(within(store.snapshot()).await.unwrap());
    }
    assert!(matches!(within(store.snapshot()).await, Err(Error::TooManyRequests)));
    drop(unread);
    drop(within(store.snapshot()).await.unwrap());
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_disks_do_not_cause_an_election() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(20), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let term = cluster.store(leader).status().term;
    within(cluster.store(slow).put(put("before", "x"), None)).await.unwrap();

    // One stalled follower blocks no write.
    cluster.nodes[slow].faults.log.set(Some(Fault::Blocks));
    for n in 0..100 {
        within(cluster.store(other).put(put(&format!("k{n}"), "v"), None)).await.unwrap();
    }
    // Now the leader's log stalls too, with a write pending. Heartbeats must continue.
    cluster.nodes[leader].faults.log.set(Some(Fault::Blocks));
    let store = cluster.store(leader).clone();
    let writing = tokio::spawn(async move { store.put(put("last", "v"), None).await.map(drop) });
    let other_id = cluster.store(other).member_id();
    let answered = || cluster.store(leader).peers().get(&other_id).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("much longer than an election takes", async || answered() >= before + ELECTION_HEARTBEATS).await;
    for n in 0..3 {
        assert_eq!(cluster.store(n).status().term, term, "member {n} has seen an election");
    }
    assert!(cluster.store(leader).leadership().borrow().is_leader);
    assert_eq!(cluster.store(slow).leadership().borrow().leader, Some(cluster.store(leader).member_id()), "it still receives heartbeats");

    for node in &cluster.nodes {
        node.faults.clear();
    }
    within(writing).await.unwrap().unwrap();
    for n in 0..3 {
        for key in ["before", "k0", "k99", "last"] {
            assert!(value(cluster.store(n), key).await.is_some(), "{key} at {n}");
        }
    }
    cluster.shutdown().await;
}

/// In `tricorn etcd`, the thread that takes a request also sends heartbeats. This test likewise has only one thread.
#[tokio::test]
async fn gets_blocked_on_the_disk_do_not_block_the_runtime() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(20), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader).clone();
    // Applying reads the state too, so wait until no more entries are coming.
    for n in 0..3 {
        within(cluster.store(n).wait_until_ready()).await;
    }
    within(store.put(put("k", "v"), None)).await.unwrap();
    let (term, reads) = (store.status().term, cluster.nodes[leader].faults.reads.clone());
    reads.set(Some(Fault::Blocks));
    // If the only runtime thread blocks, no tokio timeout could end the test.
    let (over, waited) = std::sync::mpsc::channel::<()>();
    let rescuer = std::thread::spawn({
        let reads = reads.clone();
        move || (waited.recv_timeout(Duration::from_secs(30)), reads.set(None)).0
    });
    let mut gets = JoinSet::new();
    for key in ["k", "none"].repeat(100) {
        let store = store.clone();
        gets.spawn(async move { store.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await.unwrap().count });
    }
    let follower = cluster.store((leader + 1) % 3).member_id();
    let answered = || store.peers().get(&follower).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("heartbeats go on", async || answered() >= before + ELECTION_HEARTBEATS).await;
    assert!(gets.try_join_next().is_none());
    over.send(()).unwrap();
    assert_eq!(within(gets.join_all()).await.iter().sum::<i64>(), 100);
    assert!(rescuer.join().unwrap().is_ok() && store.status().term == term);
    cluster.shutdown().await;
}

/// Otherwise its heartbeats would continue, and every write in the cluster would wait for its disk.
#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_hung_disk_hands_over_to_a_healthy_member() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(20), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (stuck, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    within(cluster.store(leader).put(put("before", "v"), None)).await.unwrap();
    cluster.nodes[leader].faults.log.set(Some(Fault::Blocks));
    for n in [leader, stuck] {
        cluster.nodes[n].faults.state.set(Some(Fault::Blocks));
    }
    // The write that hits the hung disk has an unknown outcome.
    until("writes succeed", async || cluster.store(healthy).put(put("k", "v"), None).await.is_ok()).await;
    assert!(cluster.store(healthy).leadership().borrow().is_leader);
    for n in [leader, stuck] {
        within(cluster.store(n).leader_lost(Duration::ZERO)).await;
    }
    cluster.nodes.iter().for_each(|node| node.faults.clear());
    for n in 0..3 {
        within(cluster.store(n).leadership().wait_for(Leadership::is_receiving_updates)).await.unwrap();
        assert!(value(cluster.store(n), "before").await.is_some() && value(cluster.store(n), "k").await.is_some(), "at {n}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_is_refused_if_quorum_would_need_a_member_with_a_hung_disk() {
    tokio::join!(
        assert_removal_refused(1, |faults| &faults.log),
        assert_removal_refused(1, |faults| &faults.state),
        // The leader's own log hangs. The others commit without it, so it stays leader.
        assert_removal_refused(0, |faults| &faults.log),
    );
}

/// Hangs the log or state of the member `offset` positions after the leader, and tries to remove a healthy member.
async fn assert_removal_refused(offset: usize, disk: fn(&DiskFaults) -> &FaultPoint) {
    let cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (stuck, healthy) = ((leader + offset) % 3, (leader + 2) % 3);
    within(cluster.store(stuck).wait_until_ready()).await;
    // The member is fully up to date when its disk hangs, and no later entry reveals the hang.
    within(cluster.store(leader).put(put("k", "v"), None)).await.unwrap();
    within(cluster.store(stuck).read_index()).await.unwrap();
    disk(&cluster.nodes[stuck].faults).set(Some(Fault::Blocks));
    let refused = within(cluster.store(leader).member_remove(cluster.store(healthy).member_id())).await.unwrap_err().to_string();
    assert!(refused.contains("only 1 of 2 voters would be reachable"), "{refused}");
    within(cluster.store(leader).put(put("k", "w"), None)).await.unwrap();
    cluster.nodes[stuck].faults.clear();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_reports_a_hung_log_even_while_it_applies() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(2), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (store, node) = (cluster.store(leader), &cluster.nodes[leader]);
    node.faults.log.set(Some(Fault::Blocks));
    until("writes succeed, and it is stalled", async || store.put(put("k", "v"), None).await.is_ok() && store.is_stalled()).await;
    assert!(store.status().errors.concat().contains("log does not respond"));
    node.faults.clear();
    until("it has recovered", async || !store.is_stalled()).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_refuses_backups() {
    let cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    within(cluster.store(late).wait_until_ready()).await;
    cluster.nodes[late].faults.state.set(Some(Fault::Blocks));
    within(cluster.store(leader).put(put("k", "v"), None)).await.unwrap();
    assert!(within(cluster.store(late).snapshot()).await.is_err());
    cluster.nodes[late].faults.clear();
    cluster.shutdown().await;
}

/// An entry can be slow to apply on all members, and another leader would be no faster.
#[tokio::test(flavor = "multi_thread")]
async fn member_is_stalled_only_while_another_is_ahead() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(30), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (store, late) = (cluster.store(leader).clone(), (leader + 1) % 3);
    // Each member publishes its client URLs with a log entry.
    for n in 0..3 {
        within(cluster.store(n).wait_until_ready()).await;
    }
    for n in 0..3 {
        cluster.store(n).read_index().await.unwrap();
    }
    cluster.nodes.iter().for_each(|node| node.faults.state.set(Some(Fault::Blocks)));
    let seen = [0, 1, 2].map(|n| cluster.store(n).leadership());
    let writing = tokio::spawn(async move { store.put(put("k", "v"), None).await });
    let answered = || cluster.store(leader).peers().get(&cluster.store(late).member_id()).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("the watchdog has run four times", async || answered() >= before + ELECTION_HEARTBEATS * 3).await;
    assert!(seen.iter().all(|seen| !seen.has_changed().unwrap()));

    (0..3).filter(|n| *n != late).for_each(|n| cluster.nodes[n].faults.clear());
    within(writing).await.unwrap().unwrap();
    let mut leadership = cluster.store(late).leadership();
    assert!(within(leadership.wait_for(|now| now.is_stalled)).await.unwrap().leader.is_some());
    assert!(cluster.store(late).status().errors.concat().contains("stalled"));
    cluster.nodes[late].faults.clear();
    within(leadership.wait_for(Leadership::is_receiving_updates)).await.unwrap();
    assert!(cluster.store(leader).leadership().borrow().is_leader);
    cluster.shutdown().await;
}

/// Such a write could never be replicated, and would block all later entries.
#[tokio::test(flavor = "multi_thread")]
async fn request_limit_above_the_peer_message_limit_is_rejected() {
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    (config.disk, config.limits.request_bytes) = (DiskFaults::default().wrap(&MemoryDisk::default()), 64 << 20);
    assert!(matches!(Store::start(config).await, Err(Error::Config(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn few_watchers_get_large_history_batches_and_none_is_blocked() {
    let store = single_member(&DiskFaults::default(), Timing::default()).await;
    let last = 301;
    for _ in 2..=last {
        within(store.put(put("k", &"v".repeat(2000)), None)).await.unwrap();
    }
    // The first round reads the log. In the second, so many other keys have changed that history is read by key.
    for (first, others) in [(200, 0), (2, 1500)] {
        for _ in 0..others {
            within(store.put(put("other", ""), None)).await.unwrap();
        }
        let (mut watchers, mut held) = (Vec::new(), 0);
        for _ in 0..200 {
            let mut watcher = store.watch(WatchOptions { key: "k".into(), start_revision: first, ..WatchOptions::default() });
            within(watcher.next()).await.unwrap();
            let more = std::iter::from_fn(|| watcher.try_next()).count();
            held += usize::from(more > 20);
            watchers.push((watcher, first + 1 + i64::try_from(more).unwrap()));
        }
        assert_eq!(held, 32);
        let (watcher, next) = watchers.last_mut().unwrap();
        for wanted in *next..=last {
            assert!(matches!(within(watcher.next()).await, Some(WatchMessage::Events { revision, .. }) if revision == wanted), "{wanted}");
        }
    }
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_of_one_stream_take_turns_reading_history() {
    let store = single_member(&DiskFaults::default(), Timing::default()).await;
    within(store.put(put("k", "v"), None)).await.unwrap();
    let watch = |stream| store.watch(WatchOptions { key: "k".into(), start_revision: 2, stream: Some(stream), ..WatchOptions::default() });
    let stream = WatchStream::default();
    let mut holders: Vec<_> = (0..4).map(|_| watch(stream.clone())).collect();
    for holder in &mut holders {
        within(holder.next()).await.unwrap();
    }
    let mut fifth = watch(stream);
    // Reads on other streams start later and take as long, so they show that the fifth watch is waiting.
    for _ in 0..20 {
        assert!(futures::poll!(std::pin::pin!(fifth.next())).is_pending());
        within(watch(WatchStream::default()).next()).await.unwrap();
    }
    assert!(futures::poll!(std::pin::pin!(holders[0].next())).is_pending());
    assert!(matches!(within(fifth.next()).await, Some(WatchMessage::Events { revision: 2, .. })));
    within(store.shutdown()).await.unwrap();
}
