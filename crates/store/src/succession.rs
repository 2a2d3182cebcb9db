//! Who stands for election when the leader's process is gone.
//!
//! Raft knows only silence: a follower waits until the leader's lease is over, and then for a time of its own dice, in case the leader is only
//! slow; and when two have thrown alike, all over again. A leader at whose address nobody listens is not slow. Its followers stand as soon as
//! the lease lets anybody vote, one after the other by their ids. They begin with a pre-vote like any candidate, so who errs disturbs nobody.

use crate::link::Lane;
use crate::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep_until;

/// Turns that are as long together as the leader's lease. One is long enough for an election, but for the way between members.
const TURNS: u32 = 10;

/// Looks after every leader that this member follows, until it stops.
pub(crate) async fn drive(node: Arc<Node>) {
    let (mut leadership, mut heard) = (node.leadership.subscribe(), node.heard.subscribe());
    let follow = async {
        loop {
            let leader = leadership.borrow_and_update().leader.filter(|leader| *leader != node.id);
            let Some(leader) = leader else {
                leadership.changed().await.ok()?;
                continue;
            };
            let (last, lease) = (*heard.borrow_and_update(), node.election_timeout);
            // A vote for somebody else changes leadership, too.
            let is_silent = || matches!((heard.has_changed(), leadership.has_changed()), (Ok(false), Ok(false)));
            let distance = || node.links.peers.farthest(node.raft.voter_ids().filter(|voter| *voter != leader));
            sleep_until(last + lease / 2).await;
            if is_silent()
                && is_gone(&node, leader).await
                && let Some(turn) = turn(node.raft.voter_ids(), leader, node.id, lease, distance())
            {
                sleep_until(last + turn).await;
                if is_silent() {
                    tracing::info!(leader, "the leader is gone: standing for election");
                    node.raft.trigger().elect(true).await.ok()?;
                }
            }
            // Once for each silence: from here on Raft's own clock serves.
            tokio::select! {
                biased;
                changed = heard.changed() => changed.ok()?,
                changed = leadership.changed() => changed.ok()?,
            }
        }
    };
    let _ended: Option<Option<()>> = node.stop.run_until_cancelled(follow).await;
}

/// Whether nobody is at the leader's address, or somebody who does not lead: it has been started again.
async fn is_gone(node: &Node, leader: u64) -> bool {
    let Ok(link) = node.links.get(leader, Lane::Control) else { return false };
    match link.group(node.election_timeout / 2).await {
        Ok(group) => group.leader != leader,
        Err(error) => error.unsent,
    }
}

/// How long after the leader's last word member `me` stands, if it may. The others have heard that word a little sooner or later.
fn turn(voters: impl Iterator<Item = u64>, leader: u64, me: u64, lease: Duration, distance: Duration) -> Option<Duration> {
    let voters: Vec<u64> = voters.filter(|voter| *voter != leader).collect();
    let before = u32::try_from(voters.iter().filter(|voter| **voter < me).count()).ok()?;
    voters.contains(&me).then(|| lease + lease / TURNS / 2 + (lease / TURNS + distance * 2) * before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_stand_one_after_the_other_once_the_lease_is_over() {
        let at =
            |leader, me, distance| turn([9, 3, 5].into_iter(), leader, me, Duration::from_millis(500), Duration::from_millis(distance));
        for (leader, me, millis) in [(5, 3, Some(525)), (5, 9, Some(575)), (3, 5, Some(525)), (7, 9, Some(625)), (5, 4, None)] {
            assert_eq!(at(leader, me, 0), millis.map(Duration::from_millis), "{me} behind {leader}");
        }
        assert_eq!([at(5, 3, 100), at(5, 9, 100)], [525, 775].map(|millis| Some(Duration::from_millis(millis))));
    }
}
