//! A member whose disk is full or broken reports the error and stops serving, and no acknowledged write is lost.

use crate::cluster::disk::Fault;
use crate::cluster::{Cluster, get, put, stable_timing, until, value, within};
use std::io;
use tricorn_proto::etcdserverpb::RangeRequest;

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_failing_disk_reports_it_and_recovers_all_writes() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let mut written = 0;
    // The log or the state fails, with a full disk or an I/O error.
    for (of_log, error) in [(true, io::ErrorKind::StorageFull), (true, io::ErrorKind::Other), (false, io::ErrorKind::StorageFull)] {
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        for _ in 0..20 {
            within(cluster.store(other).put(put(&format!("k{written}"), "v"), None)).await.unwrap();
            written += 1;
        }
        let faults = &cluster.nodes[leader].faults;
        let fault_point = if of_log { &faults.log } else { &faults.state };
        fault_point.set(Some(Fault::Fails(error)));
        // The first attempts may fail with an unknown outcome.
        let next = format!("k{written}");
        until("another member leads", async || within(cluster.store(other).put(put(&next, "v"), None)).await.is_ok()).await;
        written += 1;
        let (message, named) = (within(cluster.store(leader).failure()).await.to_string(), io::Error::from(error).to_string());
        assert!(message.contains(&named), "{message}");
        let errors = cluster.store(leader).status().errors;
        assert!(errors.iter().any(|error| error.contains(&named)), "{errors:?}");

        // Restart on a working disk with everything that was synced.
        cluster.kill(leader);
        cluster.restart(leader).await;
        for n in 0..written {
            assert_eq!(value(cluster.store(leader), &format!("k{n}")).await.expect("what was acknowledged"), "v", "k{n}");
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_unsynced_log_write_is_reported() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader);
    cluster.nodes[leader].faults.log.set(Some(Fault::FailsUnsynced));
    // The commit index is written a little later, with no entry after it. An earlier such write may fail first, and the put with it.
    let _either = within(store.put(put("k", "v"), None)).await;
    let message = within(store.failure()).await.to_string();
    assert!(message.starts_with("write the log: "), "{message}");
    assert!(within(store.range(get("k"))).await.is_err());
    cluster.kill(leader);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_cannot_apply_reports_it_and_skips_no_entry() {
    let mut cluster = Cluster::of_three(false, stable_timing()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    assert_eq!(value(cluster.store(follower), "a").await, None);
    cluster.nodes[follower].faults.state.set(Some(Fault::Fails(io::ErrorKind::StorageFull)));
    // Raft does not wait for the follower to apply this entry, and no other entry follows.
    within(cluster.store(leader).put(put("a", "v"), None)).await.unwrap();
    let message = within(cluster.store(follower).failure()).await.to_string();
    assert!(message.contains(&io::Error::from(io::ErrorKind::StorageFull).to_string()), "{message}");

    cluster.nodes[follower].faults.clear();
    within(cluster.store(leader).put(put("b", "v"), None)).await.unwrap();
    until("its Raft has stopped", async || cluster.store(follower).leadership().borrow().leader.is_none()).await;
    let own = cluster.store(follower).range(RangeRequest { serializable: true, ..get("b") }).await;
    assert!(!own.is_ok_and(|found| found.count > 0), "it applied entries after a gap");
    cluster.kill(follower);
    cluster.restart(follower).await;
    assert_eq!(value(cluster.store(follower), "a").await.unwrap(), "v");
    cluster.shutdown().await;
}
