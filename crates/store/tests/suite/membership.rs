//! Who is in a group: members come, move, are replaced and go, from one to seven of them, and never so that the quorum is lost.

use crate::group::{Group, calm, get, put, until, value, within};
use futures::FutureExt;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tricorn_bench::Port;
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest};
use tricorn_proto::peer;
use tricorn_store::{Bootstrap, End, Error, MemoryDisk, PeerListen, Store, StoreConfig, Timing};

/// So many heartbeats, ten a second, take longer than it does to notice that somebody does not answer.
const NOTICED: u64 = 40;

/// Has a member removed, through whoever is asked. An answer may get lost with a leader, and a new one may not have heard of everybody yet.
async fn remove(through: &Store, id: u64) {
    until("it is removed", async || matches!(within(through.member_remove(id)).await, Ok(()) | Err(Error::MemberNotFound))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_becomes_seven_and_one_again() {
    let mut group = Group::of(1, false, calm()).await;
    group.leader().await;
    for members in 2..=7 {
        let newest = group.join(members - 2).await;
        let key = format!("k{members}");
        within(group.store(newest).put(put(&key, "v"), None)).await.unwrap();
        for n in 0..members {
            assert_eq!(value(group.store(n), &key).await.unwrap(), "v", "{key} at {n}");
        }
    }
    until("that is counted", async || (0..7).map(|n| group.store(n).counters().promotions.successes.get()).sum::<u64>() > 0).await;
    // With seven of them three may be gone.
    for n in 4..7 {
        group.kill(n);
    }
    until("four go on", async || within(group.store(0).put(put("four", "v"), None)).await.is_ok()).await;
    for n in 4..7 {
        group.revive(n).await;
    }
    for left in (1..7).rev() {
        let gone = group.store(left).member_id();
        remove(group.store(0), gone).await;
        group.kill(left);
        until("the others go on", async || within(group.store(0).put(put("left", &left.to_string()), None)).await.is_ok()).await;
    }
    let last = group.store(0);
    assert_eq!(within(last.members(true)).await.unwrap().len(), 1);
    assert_eq!((value(last, "k7").await.unwrap(), value(last, "left").await.unwrap()), ("v".into(), "1".into()));
    let refused = within(last.member_remove(last.member_id())).await.unwrap_err().to_string();
    assert!(refused.contains("the last voter cannot be removed"), "{refused}");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_would_lose_the_quorum_is_refused_and_who_is_dead_can_be_replaced() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let [dead_id, other_id] = [dead, other].map(|n| group.store(n).member_id());
    within(group.store(leader).put(put("k", "v"), None)).await.unwrap();
    group.kill(dead);
    let answered = || group.store(leader).peers().get(&other_id).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("the leader misses the dead one", async || answered() >= before + NOTICED).await;
    until("it counts that", async || group.store(leader).peers()[&dead_id].missed_heartbeats > 0).await;

    // One of two that are left would wait for the dead one for ever. Whoever is asked says so.
    for asked in [leader, other] {
        let refused = within(group.store(asked).member_remove(other_id)).await.unwrap_err().to_string();
        let reason = format!("unhealthy cluster: without member {other_id:x} only 1 of 2 voters would be reachable");
        assert!(refused.contains(&reason), "{refused}");
    }
    assert_eq!(within(group.store(other).members(true)).await.unwrap().len(), 3);

    remove(group.store(other), dead_id).await;
    let fresh = group.join(other).await;
    assert_eq!(value(group.store(fresh), "k").await.unwrap(), "v");
    // With this the change is committed, for which the two older ones are both needed.
    within(group.store(fresh).put(put("joined", "v"), None)).await.unwrap();
    // Its vote counts: without it there would be no quorum now.
    group.kill(other);
    until("two of three go on", async || within(group.store(fresh).put(put("k", "w"), None)).await.is_ok()).await;
    assert_eq!(value(group.store(leader), "k").await.unwrap(), "w");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_found_where_it_has_moved_to() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (moves, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = group.store(moves).member_id();
    let taken = within(group.store(leader).member_update(id, vec![group.url(other)])).await;
    assert!(matches!(taken, Err(Error::PeerUrlExists)), "{taken:?}");

    group.kill(moves);
    let _before = std::mem::replace(&mut group.seats[moves].port, Port::reserve().unwrap());
    within(group.store(other).member_update(id, vec![group.url(moves)])).await.unwrap();
    within(group.store(leader).put(put("k", "v"), None)).await.unwrap();
    group.revive(moves).await;
    assert_eq!(value(group.store(moves), "k").await.unwrap(), "v");
    let listed = within(group.store(moves).members(true)).await.unwrap();
    assert!(listed.iter().any(|member| member.id == id && member.member.peer_urls == [group.url(moves)]), "{listed:?}");
    // It is heard there, too: without it there would be no quorum now.
    group.kill(other);
    until("two of three go on", async || within(group.store(moves).put(put("k", "w"), None)).await.is_ok()).await;
    group.shutdown().await;
}

/// The leader turned to the new address as soon as the change was in its log: that was never committed, nor anything after it.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_needed_for_the_quorum_can_be_told_to_move_before_it_does() {
    let mut group = Group::of(2, false, calm()).await;
    let leader = group.leader().await;
    let (store, moves) = (group.store(leader).clone(), 1 - leader);
    within(futures::future::join(store.settled(), group.store(moves).settled())).await;
    let (id, there) = (group.store(moves).member_id(), Port::reserve().unwrap());
    // Nobody is at the first, and at the second somebody who speaks otherwise.
    for url in ["https://127.0.0.1:9".to_owned(), group.url(moves).replace("https", "http"), format!("https://{}", there.address())] {
        within(store.member_update(id, vec![url])).await.unwrap();
        within(store.put(put("k", "v"), None)).await.unwrap();
    }
    group.stop(moves).await;
    let _before = std::mem::replace(&mut group.seats[moves].port, there);
    group.revive(moves).await;
    until("both go on", async || within(group.store(moves).put(put("k", "w"), None)).await.is_ok()).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_cannot_be_called_takes_part_through_its_own_calls() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (hidden, other) = ((leader + 1) % 3, (leader + 2) % 3);
    group.stop(hidden).await;
    let _listed = std::mem::replace(&mut group.seats[hidden].port, Port::reserve().unwrap());
    group.revive(hidden).await;
    let (store, id) = (group.store(leader), group.store(hidden).member_id());
    within(store.put(put("k", "v"), None)).await.unwrap();
    until("it follows", async || group.store(hidden).range(get("k")).await.is_ok()).await;
    until("it leads", async || store.move_leader(id).await.is_ok()).await;
    for n in [leader, other] {
        until("the others serve", async || group.store(n).put(put("k", "w"), None).await.is_ok()).await;
    }
    group.shutdown().await;
}

/// A follower once made that for entries when it had won, which took seconds where a member could not be called.
#[tokio::test(flavor = "multi_thread")]
async fn followers_have_all_connections_that_a_leader_needs() {
    let group = Group::of_three(false, calm()).await;
    let sockets = || std::fs::read_to_string("/proc/net/tcp").unwrap();
    for seat in &group.seats {
        // See proc_net(5): the local address, the remote one, and the state.
        let port = format!(":{:04X}", seat.port.address().port());
        let is_open = |line: &&str| matches!(line.split_whitespace().collect::<Vec<_>>()[..], [_, at, _, "01", ..] if at.ends_with(&port));
        until("both others have one for votes, one for entries and a spare", async || sockets().lines().filter(is_open).count() >= 6).await;
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_removed_before_it_has_heard_of_anybody_ends() {
    let mut group = Group::of(1, false, calm()).await;
    let store = group.store(group.leader().await).clone();
    group.seat();
    let id = within(store.member_add("s2".into(), vec![group.url(1)], Vec::new(), true)).await.unwrap();
    // It listens nowhere, so it offers no way to it either.
    let joiner = within(Store::start(group.config(1, PeerListen::Nowhere))).await.unwrap();
    remove(&store, id).await;
    assert_eq!(within(joiner.failure()).await, End::Removed);
    within(joiner.shutdown()).await.unwrap();
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_steps_down_leaves_the_lead_to_one_who_lives() {
    let mut group = Group::of(5, false, calm()).await;
    let leader = group.leader().await;
    let store = group.store(leader).clone();
    within(futures::future::join_all((0..5).map(|n| group.store(n).settled()))).await;
    // Whoever would go by the order of ids, from either end, would ask one of these.
    let mut others: Vec<usize> = (0..5).filter(|n| *n != leader).collect();
    others.sort_by_key(|n| group.store(*n).member_id());
    [others[0], others[3]].into_iter().for_each(|n| group.kill(n));
    within(store.step_down()).await;
    let leads = store.leadership().borrow().leader;
    assert!(others[1..3].iter().any(|n| leads == Some(group.store(*n).member_id())), "{leads:?}");
    group.shutdown().await;
}

/// Raft's leader stays one without a quorum. It refused renewals, and counted that time all the same.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_outlives_a_time_without_a_quorum() {
    let mut group = Group::of(2, false, calm()).await;
    let leader = group.leader().await;
    let store = group.store(leader).clone();
    let id = within(store.lease_grant(LeaseGrantRequest { ttl: 5, id: 0 })).await.unwrap().id;
    let (granted, term) = (Instant::now(), store.status().term);
    group.kill(1 - leader);
    until("its time is up", async || granted.elapsed().as_secs() >= 5).await;
    group.revive(1 - leader).await;
    let left = within(store.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })).await.unwrap();
    assert!(left.ttl > 0, "{left:?} in term {} after {term}", store.status().term);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_removed_ends_also_when_it_was_away_and_knows_no_leader() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (away, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let [away_id, leader_id] = [away, leader].map(|n| group.store(n).member_id());
    group.stop(away).await;
    remove(group.store(other), away_id).await;
    let fresh = group.join(other).await;

    // The leader has itself removed, and one leads of whom the member that is away has never heard.
    remove(group.store(leader), leader_id).await;
    assert_eq!(within(group.store(leader).failure()).await, End::Removed);
    group.stop(leader).await;
    let fresh_id = group.store(fresh).member_id();
    until("the new one leads", async || within(group.store(other).move_leader(fresh_id)).await.is_ok() || group.leader().await == fresh)
        .await;
    group.revive(away).await;
    assert_eq!(within(group.store(away).failure()).await, End::Removed);
    for stays in [other, fresh] {
        within(group.store(stays).put(put("k", "v"), None)).await.unwrap();
        assert_eq!(group.store(stays).failure().now_or_never(), None);
    }
    group.shutdown().await;
}

/// The leader gives up waiting before the entry is committed.
#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_nobody_waits_for_any_more_is_finished() {
    let mut group = Group::of_three(false, Timing { request: Duration::from_secs(2), ..calm() }).await;
    let leader = group.leader().await;
    let (gone, slow) = ((leader + 1) % 3, (leader + 2) % 3);
    let store = group.store(leader).clone();
    // That changes the group as well, and would finish what was left.
    until("all have told their addresses", async || {
        within(store.members(true)).await.is_ok_and(|members| members.iter().all(|one| !one.member.client_urls.is_empty()))
    })
    .await;

    let id = group.store(gone).member_id();
    group.kill(gone);
    // With this the other is known to have all, and the removal is not refused.
    within(store.put(put("k", "v"), None)).await.unwrap();

    // Of the two that are to be left one does not write the entry that lists the members, so that they cannot agree.
    group.seats[slow].hands.log.stick_at("://");
    let removed = within(store.member_remove(id)).await;
    assert!(matches!(removed, Err(Error::Timeout)), "{removed:?}");
    group.seats[slow].hands.let_go();
    until("two are left", async || within(store.members(true)).await.is_ok_and(|members| members.len() == 2)).await;
    until("they go on", async || within(store.put(put("k", "v"), None)).await.is_ok()).await;
    group.shutdown().await;
}

/// Heartbeats do not wait for disks, so reads pass. The next leader might never hear of that member.
#[tokio::test(flavor = "multi_thread")]
async fn a_linearizable_list_has_no_member_that_is_not_committed() {
    let group = Group::of(2, false, calm()).await;
    let leader = group.leader().await;
    let (store, hands) = (group.store(leader), &group.seats[1 - leader].hands);
    within(futures::future::join(store.settled(), group.store(1 - leader).settled())).await;
    let listed = async |linearizable| within(store.members(linearizable)).await.unwrap().len();
    hands.log.stick_at("newcomer");
    let add = store.member_add("newcomer".into(), vec!["https://127.0.0.1:9".into()], Vec::new(), true);
    let meanwhile = async {
        until("it is in the leader's log", async || listed(false).await == 3).await;
        let committed = listed(true).await;
        hands.let_go();
        committed
    };
    let (added, committed) = within(futures::future::join(add, meanwhile)).await;
    added.unwrap();
    assert_eq!((committed, listed(true).await), (2, 3));
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_stays_one_though_it_has_caught_up() {
    let mut group = Group::of(1, false, calm()).await;
    let store = group.store(group.leader().await).clone();
    group.seat();
    let id = within(store.learner_add(vec![group.url(1)], 1)).await.unwrap();
    group.revive(1).await;
    within(group.store(1).settled()).await;
    // So the leader has looked who is ready.
    let later = group.join(0).await;
    let learners = within(store.members(true)).await.unwrap().into_iter().filter(|one| one.is_learner);
    assert_eq!(Vec::from_iter(learners.map(|one| one.id)), [id]);
    assert_eq!([1, later].map(|n| group.store(n).stays_learner()), [Some(true), Some(false)]);

    let taken = within(store.member_add(String::new(), vec![group.url(1)], Vec::new(), false)).await;
    assert!(matches!(taken, Err(Error::PeerUrlExists)), "{taken:?}");
    group.shutdown().await;
}

/// Or one that was cut off would come back with a term that deposes the leader.
#[tokio::test(flavor = "multi_thread")]
async fn to_be_asked_whether_it_would_vote_changes_nothing_in_a_member() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (left, asker) = ((leader + 1) % 3, (leader + 2) % 3);
    let (candidate, store) = (group.store(asker).member_id(), group.store(left).clone());
    group.kill(asker);
    group.kill(leader);
    let term = store.status().term + 100;
    let (vote, last) = (peer::Vote { term, candidate, committed: false }, peer::LogId { term: term - 1, index: 1000 });
    let ask = peer::VoteRequest { vote: Some(vote), last: Some(last), pre_vote: true, ..Default::default() };
    let told = async || within(store.handler().vote(ask)).await.unwrap();
    until("it would", async || told().await.granted).await;
    assert!(told().await.vote.unwrap().term < term);
    group.shutdown().await;
}

/// Servers follow while they catch up, and several may join at once. That has nothing to do with how many learners there may be.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_to_vote_takes_no_learners_place() {
    let group = Group::of(1, false, calm()).await;
    let store = group.store(group.leader().await);
    let url = |port: u16| vec![format!("https://127.0.0.1:{port}")];
    let joins = async |port: u16| within(store.member_add(String::new(), url(port), Vec::new(), false)).await;
    let (one, other, stays) = tokio::join!(joins(1), joins(2), within(store.learner_add(url(3), 1)));
    assert!(one.is_ok() && other.is_ok(), "{one:?} {other:?}");
    let refused = within(store.learner_add(url(4), 1)).await;
    assert!(matches!(refused, Err(Error::TooManyLearners)), "{refused:?}");
    joins(4).await.unwrap();
    remove(store, stays.unwrap()).await;
    within(store.learner_add(url(5), 1)).await.unwrap();
    assert_eq!((store.stays_learner(), within(store.members(true)).await.unwrap().len()), (Some(false), 5));
    group.shutdown().await;
}

/// As while flags are changed member by member. By its own, this leader would be silent for longer than the others wait, and renew leases that
/// the next one ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_goes_by_the_election_timeouts_of_its_followers() {
    let mut group = Group::of_three(false, calm()).await;
    let first = group.leader().await;
    let (slow, other) = ((first + 1) % 3, (first + 2) % 3);
    let lease = within(group.store(slow).lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    group.stop(slow).await;
    group.timing = Timing { heartbeat: Duration::from_secs(60), election: (Duration::from_secs(300), Duration::from_secs(500)), ..calm() };
    group.revive(slow).await;
    let store = group.store(slow).clone();
    until("it has been told", async || store.peers().values().filter(|peer| peer.election_timeout.is_some()).count() == 2).await;
    until("it leads", async || group.store(first).move_leader(store.member_id()).await.is_ok() || store.leadership().borrow().is_leader)
        .await;
    until("it is heard of", async || store.peers().values().all(|peer| peer.heartbeats > 3)).await;
    let renews = || store.lease_keep_alive(lease).now_or_never().is_some_and(|renewal| renewal.is_ok());
    until("it renews", async || renews()).await;
    group.kill(first);
    group.kill(other);
    until("it renews no more", async || !renews()).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_whose_timeout_is_shorter_than_its_distance_costs_no_lease() {
    let mut group = Group::apart(Some(Duration::from_millis(80)), 3, false, calm()).await;
    let leader = group.leader().await;
    let (store, hasty) = (group.store(leader).clone(), (leader + 1) % 3);
    let lease = within(store.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    group.stop(hasty).await;
    let short = Duration::from_millis(70);
    group.timing = Timing { heartbeat: short / 5, election: (short / 2, short), ..calm() };
    group.revive(hasty).await;
    until("it has been told", async || store.peers().values().any(|peer| peer.election_timeout == Some(short))).await;
    until("it renews", async || store.lease_keep_alive(lease).await.is_ok()).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_stays_put_starts_only_where_the_others_look_for_it() {
    let mut group = Group::of_three(false, calm()).await;
    within(group.store(2).settled()).await;
    let id = group.store(2).member_id();
    group.stop(2).await;
    let elsewhere = Port::reserve().unwrap();
    let urls = vec![format!("https://{}", elsewhere.address())];
    let start = || {
        let config = group.config(2, PeerListen::Addresses(vec![elsewhere.address()]));
        Store::start(StoreConfig { peer_urls: urls.clone(), stays_put: true, ..config })
    };
    let refusal = within(start()).await.err().unwrap().to_string();
    assert!(refusal.contains(&format!("know this member at {}", group.url(2))), "{refusal}");
    until("the others are told", async || group.store(0).member_update(id, urls.clone()).await.is_ok()).await;
    let moved = within(start()).await.unwrap();
    within(moved.shutdown()).await.unwrap();
    group.shutdown().await;
}

/// Has a first start end when the member knows who it is, and has no log yet.
async fn interrupt_first_start(group: &Group, n: usize) {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = group.config(n, PeerListen::Addresses(vec![taken.local_addr().unwrap()]));
    assert!(matches!(within(Store::start(config)).await, Err(Error::Disk { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_was_stopped_while_it_joined_stays_put_too() {
    let mut group = Group::of(1, false, calm()).await;
    group.leader().await;
    group.seat();
    within(group.store(0).member_add("s2".into(), vec![group.url(1)], Vec::new(), false)).await.unwrap();
    interrupt_first_start(&group, 1).await;
    let moved = StoreConfig { peer_urls: vec!["https://127.0.0.1:1".into()], stays_put: true, ..group.config(1, PeerListen::Nowhere) };
    let refusal = within(Store::start(moved)).await.err().unwrap().to_string();
    assert!(refusal.contains(&format!("know this member at {}", group.url(1))), "{refusal}");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_begins_neither_behind_its_removal_nor_with_others_than_at_first() {
    let mut group = Group::of_three(false, calm()).await;
    within(group.store(2).settled()).await;
    let id = group.store(2).member_id();
    group.stop(2).await;
    remove(group.store(0), id).await;
    for n in 0..2 {
        within(group.store(n).read_index()).await.unwrap();
    }
    group.set_disk(2, &MemoryDisk::default());
    let refusal = within(Store::start(group.config(2, PeerListen::Nowhere))).await.err().unwrap().to_string();
    assert!(refusal.contains("has been removed"), "{refusal}");
    for n in 0..2 {
        group.stop(n).await;
    }
    interrupt_first_start(&group, 2).await;
    let mut alone = group.config(2, PeerListen::Nowhere);
    let Bootstrap::Group { members, .. } = &mut alone.bootstrap else { panic!("it is a founder") };
    members.drain(..2);
    assert!(matches!(within(Store::start(alone)).await, Err(Error::DataDir { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_waits_to_be_added_can_be_stopped() {
    let mut group = Group::of(1, false, calm()).await;
    group.seat();
    let config = group.config(1, PeerListen::Nowhere);
    config.give_up.cancel();
    assert!(matches!(within(Store::start(config)).await, Err(Error::Stopped)));
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_handing_over_renews_no_lease() {
    let group = Group::of(2, false, calm()).await;
    let leader = group.leader().await;
    let (store, heir) = (group.store(leader), 1 - leader);
    within(futures::future::join(store.settled(), group.store(heir).settled())).await;
    let lease = within(store.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    let renews = || store.lease_keep_alive(lease).now_or_never().is_some_and(|renewal| renewal.is_ok());
    until("it is renewed at once", async || renews()).await;
    // The heir does not get its own vote written. For all that the leader can tell, it leads and is not heard.
    let log = &group.seats[heir].hands.log;
    log.stick_at("vote");
    let has_renewed = tokio::select! {
        moved = store.move_leader(group.store(heir).member_id()) => panic!("{moved:?}"),
        () = until("the heir stands", async || log.has_held.load(Ordering::Relaxed)) => renews(),
    };
    log.set(None);
    assert!(!has_renewed);
    until("it is renewed again", async || store.lease_keep_alive(lease).await.is_ok()).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_just_died_is_given_neither_the_lead_nor_a_vote() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let store = group.store(leader).clone();
    group.seat();
    let learner = within(store.member_add("s4".into(), vec![group.url(3)], Vec::new(), true)).await.unwrap();
    group.revive(3).await;
    within(group.store(3).settled()).await;
    let (heir, term) = (group.store((leader + 1) % 3).member_id(), store.leadership().borrow().term);
    group.kill(3);
    assert!(matches!(within(store.member_promote(learner)).await, Err(Error::LearnerNotReady)));
    group.kill((leader + 1) % 3);
    assert!(matches!(within(store.move_leader(heir)).await, Err(Error::Unhealthy(_))));
    within(store.put(put("k", "v"), None)).await.unwrap();
    assert_eq!(store.leadership().borrow().term, term);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_begins_alone_again_ends_also_when_those_who_are_left_can_elect_nobody() {
    let mut group = Group::of(1, false, calm()).await;
    group.leader().await;
    let other = group.join(0).await;
    within(group.store(other).put(put("k", "v"), None)).await.unwrap();
    within(group.store(other).read_index()).await.unwrap();
    group.kill(0);
    group.set_disk(0, &MemoryDisk::default());
    group.revive(0).await;
    assert!(matches!(within(group.store(0).failure()).await, End::Disowned(why) if why.contains("has lost its data")));
    group.kill(0);
    let kept = within(group.store(other).range(RangeRequest { serializable: true, ..get("k") })).await.unwrap();
    assert_eq!(kept.kvs.len(), 1);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_began_alone_and_does_so_again_ends_when_its_group_finds_it() {
    let mut group = Group::of(1, false, calm()).await;
    group.leader().await;
    let others = [group.join(0).await, group.join(0).await];
    // One change waits for the other: the last promotion is whole when this one is done.
    within(group.store(0).member_update(group.store(0).member_id(), vec![group.url(0)])).await.unwrap();
    within(group.store(1).put(put("k", "v"), None)).await.unwrap();
    let group_had = group.store(1).status().last_index + 10;
    (0..3).for_each(|n| group.kill(n));
    group.set_disk(0, &MemoryDisk::default());
    group.revive(0).await;
    // More than the others have, so that only a leader of theirs can tell it.
    for _ in 0..=group_had {
        within(group.store(0).put(put("k", "of nobody else"), None)).await.unwrap();
    }
    group.revive(others[0]).await;
    // It is without a leader for as long as a read waits, and asks several times whether it has been removed.
    assert!(matches!(within(group.store(others[0]).read_index()).await, Err(Error::NoLeader | Error::Timeout)));
    assert!(group.store(others[0]).failure().now_or_never().is_none());
    group.revive(others[1]).await;
    assert!(matches!(within(group.store(0).failure()).await, End::Disowned(why) if why.contains("has lost its data")));
    group.kill(0);
    assert!(matches!(Store::start(group.config(0, PeerListen::Nowhere)).await, Err(Error::DataDir { .. })));
    until("the others go on", async || group.store(1).range(get("k")).await.is_ok_and(|found| found.kvs[0].value == "v")).await;
    group.shutdown().await;
}

/// Each change has all members in its entry, which would grow until no member could be sent it.
#[tokio::test(flavor = "multi_thread")]
async fn members_that_never_start_are_not_added_without_an_end() {
    let group = Group::of(1, false, calm()).await;
    group.leader().await;
    let add =
        async |n: usize| within(group.store(0).member_add(String::new(), vec![format!("https://127.0.0.{n}:1")], Vec::new(), true)).await;
    for n in 1..64 {
        add(n).await.unwrap();
    }
    assert!(matches!(add(64).await, Err(Error::Unhealthy(why)) if why.contains("64 members at most")));
    group.shutdown().await;
}
