//! When Raft looks at its timers.
//!
//! Left to itself openraft wakes five times in each heartbeat interval to see whether a heartbeat or an election is due, and that is most of what
//! an idle member does. Both can be foreseen: a leader is told when to send heartbeats, and a follower that hears its leader has nothing to see.
//!
//! Nor does openraft's leader step down when it has lost its quorum. Those who still hear it would take it for their leader, and refuse the majority
//! their votes, for as long as that lasts. So it falls silent, as etcd's does, and only now and then tries whether the others are back.

use crate::config::Timing;
use crate::node::Node;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use tokio::time::{Instant, sleep_until};

/// Election timeouts between two heartbeats of a leader that too few hear. They miss it after two, and their clients are told so after six more.
const HUSH: u32 = 10;

/// Stops openraft's ticks for as long as no election can be due, until the member stops.
pub(crate) async fn drive(node: Arc<Node>, Timing { heartbeat, election: (shortest, _), .. }: Timing) {
    let (mut role, mut heard, mut leadership) = (node.raft.server_metrics(), node.heard.subscribe(), node.leadership.subscribe());
    let keep = async {
        loop {
            let leads = role.borrow_and_update().state == ServerState::Leader;
            // Where nobody answers, heartbeats mislead nobody.
            let misleads = leads
                && leadership.borrow_and_update().leader.is_none()
                && node.followers().iter().any(|one| one.silent < node.election_timeout);
            let rest = if leads {
                node.raft.trigger().heartbeat().await.ok()?;
                Some(Instant::now() + if misleads { node.election_timeout * HUSH } else { heartbeat })
            } else {
                heard.has_changed().ok()?.then(|| *heard.borrow_and_update() + shortest)
            };
            node.raft.runtime_config().tick(rest.is_none());
            tokio::select! {
                biased;
                changed = role.changed() => changed.ok()?,
                changed = leadership.changed(), if misleads => changed.ok()?,
                () = sleep_until(rest.unwrap_or_else(Instant::now)), if rest.is_some() => {}
                changed = heard.changed(), if rest.is_none() => changed.map(|()| heard.mark_changed()).ok()?,
            }
        }
    };
    let _ended: Option<Option<()>> = node.stop.run_until_cancelled(keep).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::CorruptionChecks;
    use crate::fixtures::group;
    use std::time::Duration;

    #[tokio::test]
    async fn raft_of_an_idle_member_does_not_wake_with_every_tick() {
        let group = group(CorruptionChecks::default()).await;
        for (store, ..) in &group {
            store.read_index().await.unwrap();
        }
        // Each turn of Raft's loop is told here. Ticks alone would make 24 in five intervals; the leader has a heartbeat and two answers in each.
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
}
