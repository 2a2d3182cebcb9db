//! Schedules the leader's heartbeats.
//!
//! openraft's leader does not step down when it loses its quorum. Followers that still hear it would keep refusing their votes to the
//! majority. So it goes silent, as etcd's leader does, and retries only occasionally and when a peer reconnects. openraft's
//! `quorum_loss_probe_interval` is similar, but also applies when no follower hears the leader, so every network glitch would cost an
//! election.

use crate::raft::node::RaftNode;
use openraft::ServerState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Election timeouts between the heartbeats of a leader without a quorum. Its followers report no leader after two, and their clients learn
/// of it after six more.
const NO_QUORUM_TIMEOUTS: u32 = 10;
/// The minimum number of heartbeats within each member's election timeout, which may differ from the leader's.
const MIN_HEARTBEATS_PER_TIMEOUT: u32 = 5;

/// Sends a heartbeat every `interval` while this member is the leader, until it stops.
pub(crate) async fn drive(node: Arc<RaftNode>, interval: Duration) {
    let (mut role, mut leadership) = (node.server_metrics.clone(), node.leadership.subscribe());
    let keep = async {
        loop {
            if role.borrow_and_update().state != ServerState::Leader {
                role.changed().await.ok()?;
                continue;
            }
            // If no follower responds, heartbeats mislead none.
            let misleads = leadership.borrow_and_update().leader.is_none()
                && node.followers().iter().any(|one| one.since_contact < node.election_timeout);
            let interval = interval.min(node.shortest_election_timeout(|_| true) / MIN_HEARTBEATS_PER_TIMEOUT);
            node.raft.trigger().heartbeat().await.ok()?;
            let due = Instant::now() + if misleads { node.election_timeout * NO_QUORUM_TIMEOUTS } else { interval };
            tokio::select! {
                biased;
                changed = role.changed() => changed.ok()?,
                changed = leadership.changed(), if misleads => changed.ok()?,
                () = node.links.peers.reconnected.notified(), if misleads => {}
                () = node.links.peers.timeout_changed.notified() => {}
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
    use crate::store::fixtures::group;
    use crate::store::fixtures::single_member;
    use crate::{CorruptionChecks, Timing};
    use openraft::async_runtime::WatchReceiver;

    #[tokio::test]
    async fn an_idle_member_wakes_raft_only_for_heartbeats() {
        let group = group(CorruptionChecks::default()).await;
        for (store, ..) in &group {
            store.read_index().await.unwrap();
        }
        // The metrics change on each turn of Raft's loop. The leader has one heartbeat and two responses in each interval.
        let turns = async |node: &RaftNode| {
            let mut reported = node.raft.metrics();
            loop {
                let started = Instant::now();
                for _ in 0..24 {
                    reported.changed().await.unwrap();
                }
                if started.elapsed() > Timing::default().heartbeat * 6 {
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
    async fn a_late_heartbeat_is_counted() {
        let store = single_member().await;
        store.read_index().await.unwrap();
        // With the clock paused, a busy machine cannot make a heartbeat late.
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
