//! More than a member can do at once, and disks that do not keep up: what waits has a bound, and who cannot wait is told so.

use crate::damage::files;
use crate::group::disk::{Hand, Hands, Trouble};
use crate::group::{Group, calm, get, put, until, value, within};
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

/// So many heartbeats, ten a second, take longer than any member waits for one before it stands for election.
const LONG: u64 = 30;

/// A member alone, on a disk in memory.
async fn alone(hands: &Hands, timing: Timing) -> Store {
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    (config.disk, config.timing) = (hands.on(&MemoryDisk::default()), timing);
    within(Store::start(config)).await.unwrap()
}

#[tokio::test]
async fn a_group_goes_on_while_the_runtime_that_started_it_stands_still() {
    let group = Group::of_three(true, Timing { request: Duration::from_secs(60), ..calm() }).await;
    let follower = group.store((group.leader().await + 1) % 3);
    let lease = within(follower.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    let client = async || {
        within(follower.put(put("a", "b"), None)).await.unwrap();
        assert_eq!(value(follower, "a").await.unwrap(), "b");
        within(follower.lease_keep_alive(lease)).await.unwrap();
    };
    client().await;
    standing_still(client());
    group.shutdown().await;
}

#[tokio::test]
async fn a_leader_whose_process_stands_still_for_long_lets_another_lead() {
    let group = Group::of_three(true, Timing { request: Duration::from_secs(1), ..calm() }).await;
    let leader = group.store(group.leader().await);
    let mut leadership = leader.leadership();
    standing_still(async {
        within(leadership.wait_for(|now| now.leader.is_some_and(|id| id != leader.member_id()))).await.unwrap();
    });
    group.shutdown().await;
}

/// Does something elsewhere, while the only thread of the test's runtime waits for it.
fn standing_still(work: impl Future<Output = ()> + Send) {
    let elsewhere = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    std::thread::scope(|scope| scope.spawn(elsewhere).join()).unwrap();
}

/// One without a bound would take all memory when whoever empties it is slow. Tests may have some.
#[test]
fn no_queue_is_without_a_bound() {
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
async fn whoever_asks_while_all_places_are_taken_is_told_so_and_nothing_that_waits_is_lost() {
    const PLACES: usize = 10;
    let hands = Hands::default();
    let store = alone(&hands, Timing { max_proposals: PLACES, ..Timing::default() }).await;
    within(store.put(put("before", "x"), None)).await.unwrap();
    hands.state.set(Some(Trouble::Stuck));
    let mut waiting = JoinSet::new();
    for n in 0..PLACES {
        let store = store.clone();
        waiting.spawn(async move { store.put(put(&format!("k{n}"), "v"), None).await.map(drop) });
    }
    until("all places are taken", async || store.status().pending_proposals == PLACES).await;
    let refused = within(store.put(put("late", "v"), None)).await.unwrap_err();
    assert_eq!(refused.to_string(), "etcdserver: too many requests");
    // Who only wants to know what is there need not wait.
    let there = within(store.range(RangeRequest { serializable: true, ..get("before") })).await.unwrap();
    assert_eq!(there.count, 1);

    hands.state.set(None);
    while let Some(written) = within(waiting.join_next()).await {
        written.unwrap().unwrap();
    }
    within(store.put(put("late", "v"), None)).await.unwrap();
    for n in 0..PLACES {
        assert_eq!(value(&store, &format!("k{n}")).await.unwrap(), "v");
    }
    store.shutdown().await.unwrap();
}

/// The other member of the group is the test: it leads, and says that more is committed than this one can apply.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lags_behind_with_applying_takes_no_writes_until_it_has_caught_up() {
    const BEHIND: u64 = 501;
    let hands = Hands::default();
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    config.disk = hands.on(&MemoryDisk::default());
    config.timing.request = Duration::from_millis(300);
    config.timing.max_apply_gap = BEHIND - 1;
    // Nobody listens there.
    let member = |name: &str, port| InitialMember { name: name.into(), peer_urls: vec![format!("http://127.0.0.1:{port}")] };
    let members = vec![member("a", 1), member("b", 2)];
    config.peer_urls.clone_from(&members[0].peer_urls);
    config.bootstrap = Bootstrap::Group { members, token: "test".into() };
    let store = within(Store::start(config)).await.unwrap();
    hands.state.set(Some(Trouble::Stuck));

    let id = |index| peer::LogId { term: 9, index };
    let request = peer::AppendRequest {
        vote: Some(peer::Vote { term: 9, candidate: 7, committed: true }),
        // Who founds a group begins with who is in it.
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

    hands.state.set(None);
    until("it has caught up", async || store.status().applied_index == BEHIND).await;
    // It would take writes now, if there were anybody to lead.
    let refused = within(store.put(put("k", "v"), None)).await.unwrap_err();
    assert!(matches!(refused, Error::NoLeader | Error::Timeout), "{refused}");
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn little_is_kept_for_a_watcher_that_does_not_listen_and_it_misses_nothing() {
    let store = alone(&Hands::default(), Timing::default()).await;
    let watch = || store.watch(WatchOptions { key: "k".into(), range_end: "l".into(), ..WatchOptions::default() });
    let (mut slow, mut quick) = (watch(), watch());
    let large = "x".repeat(1 << 20);
    let revision = |message| match message {
        Some(WatchMessage::Events { revision, .. }) => revision,
        other => panic!("{other:?}"),
    };
    for n in 0..40 {
        let written = within(store.put(put(&format!("k{n}"), &large), None)).await.unwrap();
        assert_eq!(revision(within(quick.next()).await), written.header.unwrap().revision);
    }
    // Of forty large changes only some are kept for it, and it is left alone from then on.
    assert_eq!(store.counters().slow_watchers.get(), 1);
    assert_eq!(store.counters().unsynced_watchers.get(), 1);
    for expected in 2..42 {
        assert_eq!(revision(within(slow.next()).await), expected);
    }
    // It goes on with what happens now.
    within(store.put(put("k", "now"), None)).await.unwrap();
    assert_eq!(revision(within(slow.next()).await), 42);
    assert_eq!(store.counters().slow_watchers.get(), 1);
    slow.request_progress();
    assert_eq!(within(slow.next()).await, Some(WatchMessage::Progress { revision: 42 }));
    assert_eq!(store.counters().unsynced_watchers.get(), 0);
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn few_snapshots_wait_for_their_readers_at_once() {
    let store = alone(&Hands::default(), Timing::default()).await;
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
async fn disks_that_stand_still_cost_nobody_the_leader() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(20), ..calm() }).await;
    let leader = group.leader().await;
    let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let term = group.store(leader).status().term;
    within(group.store(slow).put(put("before", "x"), None)).await.unwrap();

    // One that does not write holds up nobody.
    group.seats[slow].hands.log.set(Some(Trouble::Stuck));
    for n in 0..100 {
        within(group.store(other).put(put(&format!("k{n}"), "v"), None)).await.unwrap();
    }
    // Neither does the leader write now, and there is something to be written: signs of life go on, and are heard.
    group.seats[leader].hands.log.set(Some(Trouble::Stuck));
    let store = group.store(leader).clone();
    let writing = tokio::spawn(async move { store.put(put("last", "v"), None).await.map(drop) });
    let other_id = group.store(other).member_id();
    let answered = || group.store(leader).peers().get(&other_id).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("much longer than an election takes", async || answered() >= before + LONG).await;
    for n in 0..3 {
        assert_eq!(group.store(n).status().term, term, "member {n} has seen an election");
    }
    assert!(group.store(leader).leadership().borrow().is_leader);
    assert_eq!(group.store(slow).leadership().borrow().leader, Some(group.store(leader).member_id()), "it hears though it cannot write");

    for seat in &group.seats {
        seat.hands.let_go();
    }
    within(writing).await.unwrap().unwrap();
    for n in 0..3 {
        for key in ["before", "k0", "k99", "last"] {
            assert!(value(group.store(n), key).await.is_some(), "{key} at {n}");
        }
    }
    group.shutdown().await;
}

/// Each was read by the thread that was asked, which in `tricorn etcd` is the one that sends heartbeats. This test has only one, too.
#[tokio::test]
async fn gets_that_wait_for_the_disk_hold_up_nobody_else() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(20), ..calm() }).await;
    let leader = group.leader().await;
    let store = group.store(leader).clone();
    // Apply reads, too: no entry is to come.
    for n in 0..3 {
        within(group.store(n).settled()).await;
    }
    within(store.put(put("k", "v"), None)).await.unwrap();
    let (term, reads) = (store.status().term, group.seats[leader].hands.reads.clone());
    reads.set(Some(Trouble::Stuck));
    // Where the only thread is stuck, no deadline of its own would end the test.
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
    let follower = group.store((leader + 1) % 3).member_id();
    let answered = || store.peers().get(&follower).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("heartbeats go on", async || answered() >= before + LONG).await;
    assert!(gets.try_join_next().is_none());
    over.send(()).unwrap();
    assert_eq!(within(gets.join_all()).await.iter().sum::<i64>(), 100);
    assert!(rescuer.join().unwrap().is_ok() && store.status().term == term);
    group.shutdown().await;
}

/// Its heartbeats went on, and every write of the group waited for it until somebody ended the process.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_makes_way_for_a_member_whose_disk_does_not() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(20), ..calm() }).await;
    let leader = group.leader().await;
    let (stuck, sound) = ((leader + 1) % 3, (leader + 2) % 3);
    within(group.store(leader).put(put("before", "v"), None)).await.unwrap();
    group.seats[leader].hands.log.set(Some(Trouble::Stuck));
    for n in [leader, stuck] {
        group.seats[n].hands.state.set(Some(Trouble::Stuck));
    }
    // Nobody knows what becomes of the write that meets it.
    until("writes go on", async || group.store(sound).put(put("k", "v"), None).await.is_ok()).await;
    assert!(group.store(sound).leadership().borrow().is_leader);
    for n in [leader, stuck] {
        within(group.store(n).leader_lost(Duration::ZERO)).await;
    }
    group.seats.iter().for_each(|seat| seat.hands.let_go());
    for n in 0..3 {
        within(group.store(n).leadership().wait_for(Leadership::is_in_touch)).await.unwrap();
        assert!(value(group.store(n), "before").await.is_some() && value(group.store(n), "k").await.is_some(), "at {n}");
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_not_removed_if_the_quorum_would_need_one_whose_disk_hangs() {
    tokio::join!(
        refuses_a_removal_beside(1, |hands| &hands.log),
        refuses_a_removal_beside(1, |hands| &hands.state),
        // The others commit without it, so that it goes on leading.
        refuses_a_removal_beside(0, |hands| &hands.log),
    );
}

/// A member whose seat is so far behind the leader's, and one of whose disks hangs.
async fn refuses_a_removal_beside(seat: usize, disk: fn(&Hands) -> &Hand) {
    let group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (stuck, sound) = ((leader + seat) % 3, (leader + 2) % 3);
    within(group.store(stuck).settled()).await;
    // With all that has been written, and nothing is after it.
    within(group.store(leader).put(put("k", "v"), None)).await.unwrap();
    within(group.store(stuck).read_index()).await.unwrap();
    disk(&group.seats[stuck].hands).set(Some(Trouble::Stuck));
    let refused = within(group.store(leader).member_remove(group.store(sound).member_id())).await.unwrap_err().to_string();
    assert!(refused.contains("only 1 of 2 voters would be reachable"), "{refused}");
    within(group.store(leader).put(put("k", "w"), None)).await.unwrap();
    group.seats[stuck].hands.let_go();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_says_that_its_log_hangs_though_it_applies_all() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(2), ..calm() }).await;
    let leader = group.leader().await;
    let (store, seat) = (group.store(leader), &group.seats[leader]);
    seat.hands.log.set(Some(Trouble::Stuck));
    until("writes go on, and it is stalled", async || store.put(put("k", "v"), None).await.is_ok() && store.is_stalled()).await;
    assert!(store.status().errors.concat().contains("log does not answer"));
    seat.hands.let_go();
    until("it is well", async || !store.is_stalled()).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_knows_that_it_is_behind_gives_no_backup() {
    let group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let late = (leader + 1) % 3;
    within(group.store(late).settled()).await;
    group.seats[late].hands.state.set(Some(Trouble::Stuck));
    within(group.store(leader).put(put("k", "v"), None)).await.unwrap();
    assert!(within(group.store(late).snapshot()).await.is_err());
    group.seats[late].hands.let_go();
    group.shutdown().await;
}

/// An entry may take long on all of them, and another leader would be no quicker.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_stalled_only_while_another_is_further() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(30), ..calm() }).await;
    let leader = group.leader().await;
    let (store, late) = (group.store(leader).clone(), (leader + 1) % 3);
    // Each tells the group its addresses by an entry.
    for n in 0..3 {
        within(group.store(n).settled()).await;
    }
    for n in 0..3 {
        group.store(n).read_index().await.unwrap();
    }
    group.seats.iter().for_each(|seat| seat.hands.state.set(Some(Trouble::Stuck)));
    let seen = [0, 1, 2].map(|n| group.store(n).leadership());
    let writing = tokio::spawn(async move { store.put(put("k", "v"), None).await });
    let answered = || group.store(leader).peers().get(&group.store(late).member_id()).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("the watchdog has looked four times", async || answered() >= before + LONG * 3).await;
    assert!(seen.iter().all(|seen| !seen.has_changed().unwrap()));

    (0..3).filter(|n| *n != late).for_each(|n| group.seats[n].hands.let_go());
    within(writing).await.unwrap().unwrap();
    let mut leadership = group.store(late).leadership();
    assert!(within(leadership.wait_for(|now| now.is_stalled)).await.unwrap().leader.is_some());
    assert!(group.store(late).status().errors.concat().contains("stalled"));
    group.seats[late].hands.let_go();
    within(leadership.wait_for(Leadership::is_in_touch)).await.unwrap();
    assert!(group.store(leader).leadership().borrow().is_leader);
    group.shutdown().await;
}

/// Such a write would stand in the leader's log for ever, and all others behind it.
#[tokio::test(flavor = "multi_thread")]
async fn no_request_may_be_larger_than_members_can_pass_on() {
    let mut config = StoreConfig::new("a", MemoryDisk::default());
    (config.disk, config.limits.request_bytes) = (Hands::default().on(&MemoryDisk::default()), 64 << 20);
    assert!(matches!(Store::start(config).await, Err(Error::Config(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn few_of_many_watchers_hold_much_history_and_none_waits_for_the_others() {
    let store = alone(&Hands::default(), Timing::default()).await;
    let last = 301;
    for _ in 2..=last {
        within(store.put(put("k", &"v".repeat(2000)), None)).await.unwrap();
    }
    // The first reads the log; for the second so much else has happened that it asks for the versions of its key.
    for (first, others) in [(200, 0), (2, 1500)] {
        for _ in 0..others {
            within(store.put(put("other", ""), None)).await.unwrap();
        }
        let (mut watchers, mut held) = (Vec::new(), 0);
        for _ in 0..200 {
            let mut watcher = store.watch(WatchOptions { key: "k".into(), start_revision: first, ..WatchOptions::default() });
            within(watcher.next()).await.unwrap();
            let more = std::iter::from_fn(|| watcher.at_hand()).count();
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
async fn few_watches_of_a_stream_read_history_at_a_time_and_each_gets_its_turn() {
    let store = alone(&Hands::default(), Timing::default()).await;
    within(store.put(put("k", "v"), None)).await.unwrap();
    let watch = |stream| store.watch(WatchOptions { key: "k".into(), start_revision: 2, stream: Some(stream), ..WatchOptions::default() });
    let stream = WatchStream::default();
    let mut holders: Vec<_> = (0..4).map(|_| watch(stream.clone())).collect();
    for holder in &mut holders {
        within(holder.next()).await.unwrap();
    }
    let mut fifth = watch(stream);
    // Reads of another stream begin later, and take as long.
    for _ in 0..20 {
        assert!(futures::poll!(std::pin::pin!(fifth.next())).is_pending());
        within(watch(WatchStream::default()).next()).await.unwrap();
    }
    assert!(futures::poll!(std::pin::pin!(holders[0].next())).is_pending());
    assert!(matches!(within(fifth.next()).await, Some(WatchMessage::Events { revision: 2, .. })));
    within(store.shutdown()).await.unwrap();
}
