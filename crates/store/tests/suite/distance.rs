//! Members that are far from each other, and what each knows of the others.

use crate::group::{Group, calm, put, until, value, within};
use futures::future::try_join_all;
use std::time::Duration;
use tricorn_proto::etcdserverpb::LeaseGrantRequest;
use tricorn_store::{Peer, Timing};

/// A heartbeat was given up when the next was due, so no answer ever counted: nothing could be written, or leaders came and went.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_works_though_a_round_trip_takes_longer_than_from_one_heartbeat_to_the_next() {
    let timing = Timing { heartbeat: Duration::from_millis(20), ..calm() };
    let round_trip = timing.heartbeat * 3;
    let group = Group::apart(Some(round_trip), 3, false, timing).await;
    let term = group.store(group.leader().await).status().term;
    for n in 0..3 {
        let store = group.store(n);
        until("it knows how far the others are", async || store.peers().values().filter(|peer| peer.distance >= round_trip).count() == 2)
            .await;
        // Each begins while others are on their way.
        let writes = (0..40).map(async |number| {
            tokio::time::sleep(round_trip * number / 20).await;
            let key = format!("{n}-{number}");
            let written = store.put(put(&key, "v"), None).await?.header.unwrap().revision;
            assert!(value(group.store(number as usize % 3), &key).await.is_some(), "{key}");
            Ok::<_, tricorn_store::Error>(written)
        });
        let mut revisions = within(try_join_all(writes)).await.unwrap();
        revisions.sort_unstable();
        assert!(revisions.array_windows().all(|[one, next]| one + 1 == *next), "each is written once: {revisions:?}");
        let lease = within(store.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 })).await.unwrap();
        assert_eq!(within(store.lease_keep_alive(lease.id)).await.unwrap().ttl, 60);
        assert_eq!(store.status().term, term);
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_too_knows_who_answers_and_forgets_who_is_removed() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let (store, away) = (group.store((leader + 1) % 3).clone(), (leader + 2) % 3);
    let id = group.store(away).member_id();
    let known = || store.peers().get(&id).map(|peer| (peer.is_active, peer.disconnections));
    until("it is active", async || known() == Some((true, 0))).await;
    group.kill(away);
    until("it is missed", async || known() == Some((false, 1))).await;
    group.revive(away).await;
    until("it is back", async || known() == Some((true, 1))).await;
    within(store.member_remove(id)).await.unwrap();
    until("it is forgotten", async || known().is_none()).await;
    group.shutdown().await;
}

/// All were asked together, and again when the last had answered or been given up.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_silent_holds_up_no_probe_of_another() {
    // A probe is waited for twice as long.
    let timing = Timing { election: (Duration::from_secs(1), Duration::from_secs(2)), ..calm() };
    let mut group = Group::of_three(false, timing).await;
    let leader = group.leader().await;
    let (store, away) = (group.store(leader).clone(), (leader + 1) % 3);
    let [silent, other] = [away, (leader + 2) % 3].map(|n| group.store(n).member_id());
    until("both are known", async || store.peers().values().filter(|peer| peer.is_active).count() == 2).await;
    group.stop(away).await;
    let _accepts_nobody = std::net::TcpListener::bind(group.seats[away].port.address()).unwrap();
    let ahead = || {
        let asked = |peer: &Peer| peer.round_trips.count + peer.missed_probes;
        let peers = store.peers();
        asked(&peers[&other]).saturating_sub(asked(&peers[&silent]))
    };
    until("the other has been asked more often", async || ahead() > 2).await;
    group.shutdown().await;
}
