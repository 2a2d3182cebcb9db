//! Clusters with network latency, and what each member knows about its peers.

use crate::cluster::{Cluster, put, stable_timing, until, value, within};
use futures::future::try_join_all;
use std::time::Duration;
use tricorn_proto::etcdserverpb::LeaseGrantRequest;
use tricorn_store::{Peer, Timing};

/// If a heartbeat timed out when the next was due, no response would ever count, and the cluster could not keep a leader.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_works_with_a_round_trip_longer_than_the_heartbeat_interval() {
    let timing = Timing { heartbeat: Duration::from_millis(20), ..stable_timing() };
    let round_trip = timing.heartbeat * 3;
    let cluster = Cluster::with_latency(Some(round_trip), 3, false, timing).await;
    let term = cluster.store(cluster.leader().await).status().term;
    for n in 0..3 {
        let store = cluster.store(n);
        until("it has measured the round trips", async || store.peers().values().filter(|peer| peer.distance >= round_trip).count() == 2)
            .await;
        // Each write starts while others are in flight.
        let writes = (0..40).map(async |number| {
            tokio::time::sleep(round_trip * number / 20).await;
            let key = format!("{n}-{number}");
            let written = store.put(put(&key, "v"), None).await?.header.unwrap().revision;
            assert!(value(cluster.store(number as usize % 3), &key).await.is_some(), "{key}");
            Ok::<_, tricorn_store::Error>(written)
        });
        let mut revisions = within(try_join_all(writes)).await.unwrap();
        revisions.sort_unstable();
        assert!(revisions.array_windows().all(|[one, next]| one + 1 == *next), "each is written once: {revisions:?}");
        let lease = within(store.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 })).await.unwrap();
        assert_eq!(within(store.lease_keep_alive(lease.id)).await.unwrap().ttl, 60);
        assert_eq!(store.status().term, term);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_tracks_peer_liveness_and_forgets_removed_members() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let (store, away) = (cluster.store((leader + 1) % 3).clone(), (leader + 2) % 3);
    let id = cluster.store(away).member_id();
    let known = || store.peers().get(&id).map(|peer| (peer.is_active, peer.disconnections));
    until("it is active", async || known() == Some((true, 0))).await;
    cluster.kill(away);
    until("it is inactive", async || known() == Some((false, 1))).await;
    cluster.restart(away).await;
    until("it is back", async || known() == Some((true, 1))).await;
    within(store.member_remove(id)).await.unwrap();
    until("it is forgotten", async || known().is_none()).await;
    cluster.shutdown().await;
}

/// Peers are probed independently, not in rounds that wait for the slowest.
#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_peer_does_not_delay_probes_of_others() {
    // The probe timeout is twice the election timeout.
    let timing = Timing { election: (Duration::from_secs(1), Duration::from_secs(2)), ..stable_timing() };
    let mut cluster = Cluster::of_three(false, timing).await;
    let leader = cluster.leader().await;
    let (store, away) = (cluster.store(leader).clone(), (leader + 1) % 3);
    let [silent, other] = [away, (leader + 2) % 3].map(|n| cluster.store(n).member_id());
    until("both are known", async || store.peers().values().filter(|peer| peer.is_active).count() == 2).await;
    cluster.stop(away).await;
    let _never_accepts = std::net::TcpListener::bind(cluster.nodes[away].port.address()).unwrap();
    let ahead = || {
        let asked = |peer: &Peer| peer.round_trips.count + peer.missed_probes;
        let peers = store.peers();
        asked(&peers[&other]).saturating_sub(asked(&peers[&silent]))
    };
    until("the other has been probed more often", async || ahead() > 2).await;
    cluster.shutdown().await;
}
