//! When a leader sends heartbeats.
//!
//! openraft's leader does not step down when it has lost its quorum. Those who still hear it would take it for their leader, and refuse the majority
//! their votes, for as long as that lasts. So it falls silent, as etcd's does, and tries only now and then, and when a member is back. openraft
//! can do the like (`quorum_loss_probe_interval`), but does it also where nobody hears the leader: each hiccup of a network would cost an election.

use crate::node::Node;
use openraft::ServerState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Election timeouts between two heartbeats of a leader that too few hear. They miss it after two, and their clients are told so after six more.
const HUSH: u32 = 10;
/// Heartbeats that each member gets within its election timeout, at least: it may have other flags than its leader.
const BEATS: u32 = 5;

/// Has this member send a heartbeat in each `interval` while it leads, until it stops.
pub(crate) async fn drive(node: Arc<Node>, interval: Duration) {
    let (mut role, mut leadership) = (node.standing.clone(), node.leadership.subscribe());
    let keep = async {
        loop {
            if role.borrow_and_update().state != ServerState::Leader {
                role.changed().await.ok()?;
                continue;
            }
            // Where nobody answers, heartbeats mislead nobody.
            let misleads =
                leadership.borrow_and_update().leader.is_none() && node.followers().iter().any(|one| one.silent < node.election_timeout);
            let interval = interval.min(node.shortest_election_timeout(|_| true) / BEATS);
            node.raft.trigger().heartbeat().await.ok()?;
            let due = Instant::now() + if misleads { node.election_timeout * HUSH } else { interval };
            tokio::select! {
                biased;
                changed = role.changed() => changed.ok()?,
                changed = leadership.changed(), if misleads => changed.ok()?,
                () = node.links.peers.returned.notified(), if misleads => {}
                () = node.links.peers.retimed.notified() => {}
                () = sleep_until(due) => node.counters.late_heartbeats.add((due.elapsed() > interval).into()),
            }
        }
    };
    let _ended: Option<Option<()>> = node.stop.run_until_cancelled(keep).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::{alone, group};
    use crate::{CorruptionChecks, Timing};
    use openraft::async_runtime::WatchReceiver;

    #[tokio::test]
    async fn raft_of_an_idle_member_wakes_for_heartbeats_only() {
        let group = group(CorruptionChecks::default()).await;
        for (store, ..) in &group {
            store.read_index().await.unwrap();
        }
        // Each turn of Raft's loop is told here. The leader has a heartbeat and two answers in each interval.
        let turns = async |node: &Node| {
            let mut told = node.raft.metrics();
            loop {
                let begun = Instant::now();
                for _ in 0..24 {
                    told.changed().await.unwrap();
                }
                if begun.elapsed() > Timing::default().heartbeat * 6 {
                    return;
                }
            }
        };
        let all = futures::future::join_all(group.iter().map(|(store, ..)| turns(store.node())));
        tokio::time::timeout(Duration::from_secs(30), all).await.unwrap();
        for (store, ..) in group {
            store.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_leader_that_has_overslept_counts_it() {
        let store = alone().await;
        store.read_index().await.unwrap();
        // From here on only this test lets time pass: a busy machine makes nothing late.
        tokio::time::pause();
        let interval = Timing::default().heartbeat;
        tokio::time::sleep(interval * 2).await;
        let before = store.counters().late_heartbeats.get();
        tokio::time::sleep(interval * 5).await;
        assert_eq!(store.counters().late_heartbeats.get(), before);
        tokio::time::advance(interval * 3).await;
        tokio::time::sleep(interval * 2).await;
        assert_eq!(store.counters().late_heartbeats.get(), before + 1);
        tokio::time::resume();
        store.shutdown().await.unwrap();
    }
}
