//! Disks that are full or broken: their member says so and serves nothing more, and nothing that was acknowledged is lost.

use crate::group::disk::Trouble;
use crate::group::{Group, calm, get, put, until, value, within};
use std::io;
use tricorn_proto::etcdserverpb::RangeRequest;

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_fails_says_so_and_comes_back_to_everything() {
    let mut group = Group::of_three(false, calm()).await;
    let mut written = 0;
    // What can be written neither to the log nor to the state: no room, or an error of the disk.
    for (of_log, error) in [(true, io::ErrorKind::StorageFull), (true, io::ErrorKind::Other), (false, io::ErrorKind::StorageFull)] {
        let leader = group.leader().await;
        let other = (leader + 1) % 3;
        for _ in 0..20 {
            within(group.store(other).put(put(&format!("k{written}"), "v"), None)).await.unwrap();
            written += 1;
        }
        let hands = &group.seats[leader].hands;
        let hand = if of_log { &hands.log } else { &hands.state };
        hand.set(Some(Trouble::Fails(error)));
        // The first ones may have got there or not, and say so.
        let next = format!("k{written}");
        until("somebody else leads", async || within(group.store(other).put(put(&next, "v"), None)).await.is_ok()).await;
        written += 1;
        let (said, named) = (within(group.store(leader).failure()).await.to_string(), io::Error::from(error).to_string());
        assert!(said.contains(&named), "{said}");
        let errors = group.store(leader).status().errors;
        assert!(errors.iter().any(|told| told.contains(&named)), "{errors:?}");

        // There is room again, or another disk with all that had been synced.
        group.kill(leader);
        group.revive(leader).await;
        for n in 0..written {
            assert_eq!(value(group.store(leader), &format!("k{n}")).await.expect("what was acknowledged"), "v", "k{n}");
        }
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_nobody_waits_for_does_not_fail_in_silence() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let store = group.store(leader);
    group.seats[leader].hands.log.set(Some(Trouble::FailsUnsynced));
    // What is committed is noted a little later, and no entry follows. An earlier note may fail first, and the put with it.
    let _either = within(store.put(put("k", "v"), None)).await;
    let said = within(store.failure()).await.to_string();
    assert!(said.starts_with("write the log: "), "{said}");
    assert!(within(store.range(get("k"))).await.is_err());
    group.kill(leader);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_cannot_apply_says_so_and_leaves_no_entry_out() {
    let mut group = Group::of_three(false, calm()).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    assert_eq!(value(group.store(follower), "a").await, None);
    group.seats[follower].hands.state.set(Some(Trouble::Fails(io::ErrorKind::StorageFull)));
    // Raft does not wait for this one to be applied there, and none follows.
    within(group.store(leader).put(put("a", "v"), None)).await.unwrap();
    let said = within(group.store(follower).failure()).await.to_string();
    assert!(said.contains(&io::Error::from(io::ErrorKind::StorageFull).to_string()), "{said}");

    group.seats[follower].hands.let_go();
    within(group.store(leader).put(put("b", "v"), None)).await.unwrap();
    until("its Raft has stopped", async || group.store(follower).leadership().borrow().leader.is_none()).await;
    let own = group.store(follower).range(RangeRequest { serializable: true, ..get("b") }).await;
    assert!(!own.is_ok_and(|found| found.count > 0), "it went on behind a gap");
    group.kill(follower);
    group.revive(follower).await;
    assert_eq!(value(group.store(follower), "a").await.unwrap(), "v");
    group.shutdown().await;
}
