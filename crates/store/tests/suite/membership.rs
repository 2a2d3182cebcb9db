//! Membership changes in clusters of one to seven members: adding, moving, replacing and removing members without losing quorum.

use crate::cluster::{Cluster, get, put, stable_timing, until, value, within};
use futures::FutureExt;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tricorn_bench::ReservedPort;
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest};
use tricorn_proto::peer;
use tricorn_store::{Bootstrap, Error, MemoryDisk, PeerListen, StopReason, Store, StoreConfig, Timing};

/// At ten a second, this many heartbeats take longer than detecting an unresponsive peer.
const DETECTION_HEARTBEATS: u64 = 40;

/// Removes a member, with retries: a response can be lost in a leader change, and a new leader may not have heard from all members yet.
async fn remove(through: &Store, id: u64) {
    until("it is removed", async || matches!(within(through.member_remove(id)).await, Ok(()) | Err(Error::MemberNotFound))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_to_seven_members_and_shrinks_to_one() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    cluster.leader().await;
    for members in 2..=7 {
        let newest = cluster.join(members - 2).await;
        let key = format!("k{members}");
        within(cluster.store(newest).put(put(&key, "v"), None)).await.unwrap();
        for n in 0..members {
            assert_eq!(value(cluster.store(n), &key).await.unwrap(), "v", "{key} at {n}");
        }
    }
    until("a promotion is counted", async || (0..7).map(|n| cluster.store(n).counters().promotions.successes.get()).sum::<u64>() > 0).await;
    // A cluster of seven tolerates three failures.
    for n in 4..7 {
        cluster.kill(n);
    }
    until("four accept writes", async || within(cluster.store(0).put(put("four", "v"), None)).await.is_ok()).await;
    for n in 4..7 {
        cluster.restart(n).await;
    }
    for left in (1..7).rev() {
        let gone = cluster.store(left).member_id();
        remove(cluster.store(0), gone).await;
        cluster.kill(left);
        until("the others accept writes", async || within(cluster.store(0).put(put("left", &left.to_string()), None)).await.is_ok()).await;
    }
    let last = cluster.store(0);
    assert_eq!(within(last.members(true)).await.unwrap().len(), 1);
    assert_eq!((value(last, "k7").await.unwrap(), value(last, "left").await.unwrap()), ("v".into(), "1".into()));
    let refused = within(last.member_remove(last.member_id())).await.unwrap_err().to_string();
    assert!(refused.contains("the last voter cannot be removed"), "{refused}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_that_would_lose_quorum_is_refused_and_a_dead_member_is_replaced() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let [dead_id, other_id] = [dead, other].map(|n| cluster.store(n).member_id());
    within(cluster.store(leader).put(put("k", "v"), None)).await.unwrap();
    cluster.kill(dead);
    let answered = || cluster.store(leader).peers().get(&other_id).map_or(0, |peer| peer.heartbeats);
    let before = answered();
    until("the leader has detected the dead member", async || answered() >= before + DETECTION_HEARTBEATS).await;
    until("missed heartbeats are counted", async || cluster.store(leader).peers()[&dead_id].missed_heartbeats > 0).await;

    // The remaining member could never reach quorum with the dead one. The removal is refused through any member.
    for asked in [leader, other] {
        let refused = within(cluster.store(asked).member_remove(other_id)).await.unwrap_err().to_string();
        let reason = format!("unhealthy cluster: without member {other_id:x} only 1 of 2 voters would be reachable");
        assert!(refused.contains(&reason), "{refused}");
    }
    assert_eq!(within(cluster.store(other).members(true)).await.unwrap().len(), 3);

    remove(cluster.store(other), dead_id).await;
    let fresh = cluster.join(other).await;
    assert_eq!(value(cluster.store(fresh), "k").await.unwrap(), "v");
    // This write commits the membership change, which needs both older members.
    within(cluster.store(fresh).put(put("joined", "v"), None)).await.unwrap();
    // Its vote counts: without it there would be no quorum now.
    cluster.kill(other);
    until("two of three accept writes", async || within(cluster.store(fresh).put(put("k", "w"), None)).await.is_ok()).await;
    assert_eq!(value(cluster.store(leader), "k").await.unwrap(), "w");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_is_reached_at_its_updated_peer_url() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (moves, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.store(moves).member_id();
    let taken = within(cluster.store(leader).member_update(id, vec![cluster.url(other)])).await;
    assert!(matches!(taken, Err(Error::PeerUrlExists)), "{taken:?}");

    cluster.kill(moves);
    let _before = std::mem::replace(&mut cluster.nodes[moves].port, ReservedPort::reserve().unwrap());
    within(cluster.store(other).member_update(id, vec![cluster.url(moves)])).await.unwrap();
    within(cluster.store(leader).put(put("k", "v"), None)).await.unwrap();
    cluster.restart(moves).await;
    assert_eq!(value(cluster.store(moves), "k").await.unwrap(), "v");
    let listed = within(cluster.store(moves).members(true)).await.unwrap();
    assert!(listed.iter().any(|member| member.id == id && member.member.peer_urls == [cluster.url(moves)]), "{listed:?}");
    // It votes from the new address: without it there would be no quorum now.
    cluster.kill(other);
    until("two of three accept writes", async || within(cluster.store(moves).put(put("k", "w"), None)).await.is_ok()).await;
    cluster.shutdown().await;
}

/// If the leader switched to the new address as soon as the change is in its log, neither the change nor any later entry could commit.
#[tokio::test(flavor = "multi_thread")]
async fn peer_url_of_a_quorum_member_can_be_updated_before_it_moves() {
    let mut cluster = Cluster::of(2, false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (store, moves) = (cluster.store(leader).clone(), 1 - leader);
    within(futures::future::join(store.wait_until_ready(), cluster.store(moves).wait_until_ready())).await;
    let (id, there) = (cluster.store(moves).member_id(), ReservedPort::reserve().unwrap());
    // Nothing listens at the first URL, and the second has the wrong scheme.
    for url in ["https://127.0.0.1:9".to_owned(), cluster.url(moves).replace("https", "http"), format!("https://{}", there.address())] {
        within(store.member_update(id, vec![url])).await.unwrap();
        within(store.put(put("k", "v"), None)).await.unwrap();
    }
    cluster.stop(moves).await;
    let _before = std::mem::replace(&mut cluster.nodes[moves].port, there);
    cluster.restart(moves).await;
    until("both accept writes", async || within(cluster.store(moves).put(put("k", "w"), None)).await.is_ok()).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_member_participates_through_its_outgoing_connections() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (hidden, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop(hidden).await;
    let _listed = std::mem::replace(&mut cluster.nodes[hidden].port, ReservedPort::reserve().unwrap());
    cluster.restart(hidden).await;
    let (store, id) = (cluster.store(leader), cluster.store(hidden).member_id());
    within(store.put(put("k", "v"), None)).await.unwrap();
    until("it follows", async || cluster.store(hidden).range(get("k")).await.is_ok()).await;
    until("it leads", async || store.move_leader(id).await.is_ok()).await;
    for n in [leader, other] {
        until("the others serve", async || cluster.store(n).put(put("k", "w"), None).await.is_ok()).await;
    }
    cluster.shutdown().await;
}

/// Connecting only after winning an election would take seconds if a member is unreachable.
#[tokio::test(flavor = "multi_thread")]
async fn followers_open_all_connections_that_a_leader_needs() {
    let cluster = Cluster::of_three(false, stable_timing()).await;
    let sockets = || std::fs::read_to_string("/proc/net/tcp").unwrap();
    for node in &cluster.nodes {
        // See proc_net(5): the local address, the remote one, and the state.
        let port = format!(":{:04X}", node.port.address().port());
        let is_open = |line: &&str| matches!(line.split_whitespace().collect::<Vec<_>>()[..], [_, at, _, "01", ..] if at.ends_with(&port));
        until("both peers have vote, append and spare connections", async || sockets().lines().filter(is_open).count() >= 6).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_removed_before_it_reached_any_peer_stops() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    let store = cluster.store(cluster.leader().await).clone();
    cluster.add_node();
    let id = within(store.member_add("s2".into(), vec![cluster.url(1)], Vec::new(), true)).await.unwrap();
    // It has no peer listener, and does not offer a reverse connection either.
    let joiner = within(Store::start(cluster.config(1, PeerListen::Nowhere))).await.unwrap();
    remove(&store, id).await;
    assert_eq!(within(joiner.failure()).await, StopReason::Removed);
    within(joiner.shutdown()).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn step_down_transfers_leadership_to_a_live_member() {
    let mut cluster = Cluster::of(5, false, stable_timing()).await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader).clone();
    within(futures::future::join_all((0..5).map(|n| cluster.store(n).wait_until_ready()))).await;
    // Picking the lowest or the highest id would pick a dead member.
    let mut others: Vec<usize> = (0..5).filter(|n| *n != leader).collect();
    others.sort_by_key(|n| cluster.store(*n).member_id());
    [others[0], others[3]].into_iter().for_each(|n| cluster.kill(n));
    within(store.step_down()).await;
    let leads = store.leadership().borrow().leader;
    assert!(others[1..3].iter().any(|n| leads == Some(cluster.store(*n).member_id())), "{leads:?}");
    cluster.shutdown().await;
}

/// A Raft leader stays leader without a quorum, but cannot renew leases. That time must not count towards their expiry.
#[tokio::test(flavor = "multi_thread")]
async fn lease_survives_a_period_without_quorum() {
    let mut cluster = Cluster::of(2, false, stable_timing()).await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader).clone();
    let id = within(store.lease_grant(LeaseGrantRequest { ttl: 5, id: 0 })).await.unwrap().id;
    let (granted, term) = (Instant::now(), store.status().term);
    cluster.kill(1 - leader);
    until("its time is up", async || granted.elapsed().as_secs() >= 5).await;
    cluster.restart(1 - leader).await;
    let left = within(store.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })).await.unwrap();
    assert!(left.ttl > 0, "{left:?} in term {} after {term}", store.status().term);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_removed_while_offline_stops_on_return() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (away, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let [away_id, leader_id] = [away, leader].map(|n| cluster.store(n).member_id());
    cluster.stop(away).await;
    remove(cluster.store(other), away_id).await;
    let fresh = cluster.join(other).await;

    // Remove the leader, and elect a member that the offline one has never heard of.
    remove(cluster.store(leader), leader_id).await;
    assert_eq!(within(cluster.store(leader).failure()).await, StopReason::Removed);
    cluster.stop(leader).await;
    let fresh_id = cluster.store(fresh).member_id();
    until("the new one leads", async || {
        within(cluster.store(other).move_leader(fresh_id)).await.is_ok() || cluster.leader().await == fresh
    })
    .await;
    cluster.restart(away).await;
    assert_eq!(within(cluster.store(away).failure()).await, StopReason::Removed);
    for stays in [other, fresh] {
        within(cluster.store(stays).put(put("k", "v"), None)).await.unwrap();
        assert_eq!(cluster.store(stays).failure().now_or_never(), None);
    }
    cluster.shutdown().await;
}

/// The leader gives up waiting before the entry is committed.
#[tokio::test(flavor = "multi_thread")]
async fn removal_completes_after_its_request_times_out() {
    let mut cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(2), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (gone, slow) = ((leader + 1) % 3, (leader + 2) % 3);
    let store = cluster.store(leader).clone();
    // Publishing client URLs is a membership change too, and would complete the removal by accident.
    until("all have published their client URLs", async || {
        within(store.members(true)).await.is_ok_and(|members| members.iter().all(|one| !one.member.client_urls.is_empty()))
    })
    .await;

    let id = cluster.store(gone).member_id();
    cluster.kill(gone);
    // This write shows that the other member is up to date, so the removal is not refused.
    within(store.put(put("k", "v"), None)).await.unwrap();

    // One of the two remaining members blocks on the membership entry, so it cannot commit.
    cluster.nodes[slow].faults.log.block_at("://");
    let removed = within(store.member_remove(id)).await;
    assert!(matches!(removed, Err(Error::Timeout)), "{removed:?}");
    cluster.nodes[slow].faults.clear();
    until("two are left", async || within(store.members(true)).await.is_ok_and(|members| members.len() == 2)).await;
    until("they accept writes", async || within(store.put(put("k", "v"), None)).await.is_ok()).await;
    cluster.shutdown().await;
}

/// Heartbeats do not wait for the disk, so reads succeed meanwhile. The next leader might never learn of the uncommitted member.
#[tokio::test(flavor = "multi_thread")]
async fn linearizable_member_list_omits_uncommitted_members() {
    let cluster = Cluster::of(2, false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (store, faults) = (cluster.store(leader), &cluster.nodes[1 - leader].faults);
    within(futures::future::join(store.wait_until_ready(), cluster.store(1 - leader).wait_until_ready())).await;
    let listed = async |linearizable| within(store.members(linearizable)).await.unwrap().len();
    faults.log.block_at("newcomer");
    let add = store.member_add("newcomer".into(), vec!["https://127.0.0.1:9".into()], Vec::new(), true);
    let meanwhile = async {
        until("it is in the leader's log", async || listed(false).await == 3).await;
        let committed = listed(true).await;
        faults.clear();
        committed
    };
    let (added, committed) = within(futures::future::join(add, meanwhile)).await;
    added.unwrap();
    assert_eq!((committed, listed(true).await), (2, 3));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explicit_learner_is_not_promoted_automatically() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    let store = cluster.store(cluster.leader().await).clone();
    cluster.add_node();
    let id = within(store.learner_add(vec![cluster.url(1)], 1)).await.unwrap();
    cluster.restart(1).await;
    within(cluster.store(1).wait_until_ready()).await;
    // A later join shows that the leader has checked for learners to promote.
    let later = cluster.join(0).await;
    let learners = within(store.members(true)).await.unwrap().into_iter().filter(|one| one.is_learner);
    assert_eq!(Vec::from_iter(learners.map(|one| one.id)), [id]);
    assert_eq!([1, later].map(|n| cluster.store(n).stays_learner()), [Some(true), Some(false)]);

    let taken = within(store.member_add(String::new(), vec![cluster.url(1)], Vec::new(), false)).await;
    assert!(matches!(taken, Err(Error::PeerUrlExists)), "{taken:?}");
    cluster.shutdown().await;
}

/// Otherwise a partitioned member would return with a term that deposes the leader.
#[tokio::test(flavor = "multi_thread")]
async fn pre_vote_does_not_change_the_term() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (left, asker) = ((leader + 1) % 3, (leader + 2) % 3);
    let (candidate, store) = (cluster.store(asker).member_id(), cluster.store(left).clone());
    cluster.kill(asker);
    cluster.kill(leader);
    let term = store.status().term + 100;
    let (vote, last) = (peer::Vote { term, candidate, committed: false }, peer::LogId { term: term - 1, index: 1000 });
    let ask = peer::VoteRequest { vote: Some(vote), last: Some(last), pre_vote: true, ..Default::default() };
    let pre_vote_reply = async || within(store.handler().vote(ask)).await.unwrap();
    until("it grants the pre-vote", async || pre_vote_reply().await.granted).await;
    assert!(pre_vote_reply().await.vote.unwrap().term < term);
    cluster.shutdown().await;
}

/// Servers are learners while they catch up, and several may join at once. The limit is only for permanent learners.
#[tokio::test(flavor = "multi_thread")]
async fn joining_voters_do_not_count_towards_the_learner_limit() {
    let cluster = Cluster::of(1, false, stable_timing()).await;
    let store = cluster.store(cluster.leader().await);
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
    cluster.shutdown().await;
}

/// This happens during a rolling change of flags. With its own timing, this leader would be silent for longer than its followers wait, and
/// would renew leases that the next leader expires.
#[tokio::test(flavor = "multi_thread")]
async fn leader_respects_the_election_timeouts_of_its_followers() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let first = cluster.leader().await;
    let (slow, other) = ((first + 1) % 3, (first + 2) % 3);
    let lease = within(cluster.store(slow).lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    cluster.stop(slow).await;
    cluster.timing =
        Timing { heartbeat: Duration::from_secs(60), election: (Duration::from_secs(300), Duration::from_secs(500)), ..stable_timing() };
    cluster.restart(slow).await;
    let store = cluster.store(slow).clone();
    until("it knows its peers' timeouts", async || store.peers().values().filter(|peer| peer.election_timeout.is_some()).count() == 2)
        .await;
    until("it leads", async || cluster.store(first).move_leader(store.member_id()).await.is_ok() || store.leadership().borrow().is_leader)
        .await;
    until("it sends heartbeats", async || store.peers().values().all(|peer| peer.heartbeats > 3)).await;
    let renews = || store.lease_keep_alive(lease).now_or_never().is_some_and(|renewal| renewal.is_ok());
    until("it renews", async || renews()).await;
    cluster.kill(first);
    cluster.kill(other);
    until("it renews no more", async || !renews()).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_renew_despite_a_follower_with_a_timeout_below_its_latency() {
    let mut cluster = Cluster::with_latency(Some(Duration::from_millis(80)), 3, false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (store, impatient) = (cluster.store(leader).clone(), (leader + 1) % 3);
    let lease = within(store.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    cluster.stop(impatient).await;
    let short = Duration::from_millis(70);
    cluster.timing = Timing { heartbeat: short / 5, election: (short / 2, short), ..stable_timing() };
    cluster.restart(impatient).await;
    until("it knows the short timeout", async || store.peers().values().any(|peer| peer.election_timeout == Some(short))).await;
    until("it renews", async || store.lease_keep_alive(lease).await.is_ok()).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_fixed_address_starts_only_at_its_registered_peer_url() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    within(cluster.store(2).wait_until_ready()).await;
    let id = cluster.store(2).member_id();
    cluster.stop(2).await;
    let elsewhere = ReservedPort::reserve().unwrap();
    let urls = vec![format!("https://{}", elsewhere.address())];
    let start = || {
        let config = cluster.config(2, PeerListen::Addresses(vec![elsewhere.address()]));
        Store::start(StoreConfig { peer_urls: urls.clone(), verify_peer_urls: true, ..config })
    };
    let refusal = within(start()).await.err().unwrap().to_string();
    assert!(refusal.contains(&format!("know this member at {}", cluster.url(2))), "{refusal}");
    until("the peer URL is updated", async || cluster.store(0).member_update(id, urls.clone()).await.is_ok()).await;
    let moved = within(start()).await.unwrap();
    within(moved.shutdown()).await.unwrap();
    cluster.shutdown().await;
}

/// Makes a first start fail after the member has stored its identity but before it has a log.
async fn interrupt_first_start(cluster: &Cluster, n: usize) {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = cluster.config(n, PeerListen::Addresses(vec![taken.local_addr().unwrap()]));
    assert!(matches!(within(Store::start(config)).await, Err(Error::Disk { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_join_also_pins_the_peer_url() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    cluster.leader().await;
    cluster.add_node();
    within(cluster.store(0).member_add("s2".into(), vec![cluster.url(1)], Vec::new(), false)).await.unwrap();
    interrupt_first_start(&cluster, 1).await;
    let moved =
        StoreConfig { peer_urls: vec!["https://127.0.0.1:1".into()], verify_peer_urls: true, ..cluster.config(1, PeerListen::Nowhere) };
    let refusal = within(Store::start(moved)).await.err().unwrap().to_string();
    assert!(refusal.contains(&format!("know this member at {}", cluster.url(1))), "{refusal}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_member_does_not_bootstrap_after_removal_or_with_other_members() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    within(cluster.store(2).wait_until_ready()).await;
    let id = cluster.store(2).member_id();
    cluster.stop(2).await;
    remove(cluster.store(0), id).await;
    for n in 0..2 {
        within(cluster.store(n).read_index()).await.unwrap();
    }
    cluster.set_disk(2, &MemoryDisk::default());
    let refusal = within(Store::start(cluster.config(2, PeerListen::Nowhere))).await.err().unwrap().to_string();
    assert!(refusal.contains("has been removed"), "{refusal}");
    for n in 0..2 {
        cluster.stop(n).await;
    }
    interrupt_first_start(&cluster, 2).await;
    let mut alone = cluster.config(2, PeerListen::Nowhere);
    let Bootstrap::Group { members, .. } = &mut alone.bootstrap else { panic!("it is an initial member") };
    members.drain(..2);
    assert!(matches!(within(Store::start(alone)).await, Err(Error::DataDir { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_to_join_can_be_canceled() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    cluster.add_node();
    let config = cluster.config(1, PeerListen::Nowhere);
    config.cancel_start.cancel();
    assert!(matches!(within(Store::start(config)).await, Err(Error::Stopped)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_renews_no_lease_during_a_leadership_transfer() {
    let cluster = Cluster::of(2, false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (store, successor) = (cluster.store(leader), 1 - leader);
    within(futures::future::join(store.wait_until_ready(), cluster.store(successor).wait_until_ready())).await;
    let lease = within(store.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })).await.unwrap().id;
    let renews = || store.lease_keep_alive(lease).now_or_never().is_some_and(|renewal| renewal.is_ok());
    until("it is renewed at once", async || renews()).await;
    // The successor blocks on persisting its own vote. The old leader cannot tell that from a new leader that it does not hear.
    let log = &cluster.nodes[successor].faults.log;
    log.block_at("vote");
    let has_renewed = tokio::select! {
        moved = store.move_leader(cluster.store(successor).member_id()) => panic!("{moved:?}"),
        () = until("the successor is a candidate", async || log.has_blocked.load(Ordering::Relaxed)) => renews(),
    };
    log.set(None);
    assert!(!has_renewed);
    until("it is renewed again", async || store.lease_keep_alive(lease).await.is_ok()).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_member_is_neither_promoted_nor_made_leader() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader).clone();
    cluster.add_node();
    let learner = within(store.member_add("s4".into(), vec![cluster.url(3)], Vec::new(), true)).await.unwrap();
    cluster.restart(3).await;
    within(cluster.store(3).wait_until_ready()).await;
    let (successor, term) = (cluster.store((leader + 1) % 3).member_id(), store.leadership().borrow().term);
    cluster.kill(3);
    assert!(matches!(within(store.member_promote(learner)).await, Err(Error::LearnerNotReady)));
    cluster.kill((leader + 1) % 3);
    assert!(matches!(within(store.move_leader(successor)).await, Err(Error::Unhealthy(_))));
    within(store.put(put("k", "v"), None)).await.unwrap();
    assert_eq!(store.leadership().borrow().term, term);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebootstrapped_member_stops_even_if_its_old_cluster_has_no_leader() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    cluster.leader().await;
    let other = cluster.join(0).await;
    within(cluster.store(other).put(put("k", "v"), None)).await.unwrap();
    within(cluster.store(other).read_index()).await.unwrap();
    cluster.kill(0);
    cluster.set_disk(0, &MemoryDisk::default());
    cluster.restart(0).await;
    assert!(matches!(within(cluster.store(0).failure()).await, StopReason::Diverged(why) if why.contains("has lost its data")));
    cluster.kill(0);
    let kept = within(cluster.store(other).range(RangeRequest { serializable: true, ..get("k") })).await.unwrap();
    assert_eq!(kept.kvs.len(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebootstrapped_member_stops_when_its_old_cluster_contacts_it() {
    let mut cluster = Cluster::of(1, false, stable_timing()).await;
    cluster.leader().await;
    let others = [cluster.join(0).await, cluster.join(0).await];
    // Membership changes are serialized, so the last promotion is complete when this one returns.
    within(cluster.store(0).member_update(cluster.store(0).member_id(), vec![cluster.url(0)])).await.unwrap();
    within(cluster.store(1).put(put("k", "v"), None)).await.unwrap();
    let group_had = cluster.store(1).status().last_index + 10;
    (0..3).for_each(|n| cluster.kill(n));
    cluster.set_disk(0, &MemoryDisk::default());
    cluster.restart(0).await;
    // Write more than the others have, so that only a leader of theirs can reveal the divergence.
    for _ in 0..=group_had {
        within(cluster.store(0).put(put("k", "diverged"), None)).await.unwrap();
    }
    cluster.restart(others[0]).await;
    // While the read waits, this member has no leader and asks several times whether it has been removed.
    assert!(matches!(within(cluster.store(others[0]).read_index()).await, Err(Error::NoLeader | Error::Timeout)));
    assert!(cluster.store(others[0]).failure().now_or_never().is_none());
    cluster.restart(others[1]).await;
    assert!(matches!(within(cluster.store(0).failure()).await, StopReason::Diverged(why) if why.contains("has lost its data")));
    cluster.kill(0);
    assert!(matches!(Store::start(cluster.config(0, PeerListen::Nowhere)).await, Err(Error::DataDir { .. })));
    until("the others accept writes", async || cluster.store(1).range(get("k")).await.is_ok_and(|found| found.kvs[0].value == "v")).await;
    cluster.shutdown().await;
}

/// Every membership entry lists all members, and would otherwise grow until it cannot be replicated.
#[tokio::test(flavor = "multi_thread")]
async fn number_of_members_is_limited() {
    let cluster = Cluster::of(1, false, stable_timing()).await;
    cluster.leader().await;
    let add =
        async |n: usize| within(cluster.store(0).member_add(String::new(), vec![format!("https://127.0.0.{n}:1")], Vec::new(), true)).await;
    for n in 1..64 {
        add(n).await.unwrap();
    }
    assert!(matches!(add(64).await, Err(Error::Unhealthy(why)) if why.contains("64 members at most")));
    cluster.shutdown().await;
}
