//! Elects a new leader quickly when the old leader's process is gone.
//!
//! Raft only detects silence: a follower waits for the leader lease to end and then for a random timeout, in case the leader is just slow,
//! and repeats that after a split vote. A leader whose port refuses connections is not slow. So its followers campaign as soon as the lease
//! allows votes, staggered by id. They start with a pre-vote, so a mistake disrupts nothing.

use crate::raft::node::RaftNode;
use crate::transport::link::Lane;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep_until;

/// The stagger between candidates is the lease divided by this. That is enough for an election, apart from network latency.
const SLOTS_PER_LEASE: u32 = 10;

/// Monitors each leader that this member follows, until it stops.
pub(crate) async fn drive(node: Arc<RaftNode>) {
    let (mut leadership, mut leader_contact) = (node.leadership.subscribe(), node.leader_contact.subscribe());
    let follow = async {
        loop {
            let leader = leadership.borrow_and_update().leader.filter(|leader| *leader != node.id);
            let Some(leader) = leader else {
                leadership.changed().await.ok()?;
                continue;
            };
            let (last, lease) = (*leader_contact.borrow_and_update(), node.election_timeout);
            // Granting a vote also changes the leadership.
            let is_silent = || matches!((leader_contact.has_changed(), leadership.has_changed()), (Ok(false), Ok(false)));
            let distance = || node.links.peers.farthest(node.raft.voter_ids().filter(|voter| *voter != leader));
            sleep_until(last + lease / 2).await;
            if is_silent()
                && is_gone(&node, leader).await
                && let Some(election_delay) = election_delay(node.raft.voter_ids(), leader, node.id, lease, distance())
            {
                sleep_until(last + election_delay).await;
                if is_silent() {
                    tracing::info!(leader = %node.links.describe(leader), "leader is down; starting an election");
                    node.raft.trigger().elect(true).await.ok()?;
                }
            }
            // Only once for each silence; after that Raft's own timer takes over.
            tokio::select! {
                biased;
                changed = leader_contact.changed() => changed.ok()?,
                changed = leadership.changed() => changed.ok()?,
            }
        }
    };
    let _ended: Option<Option<()>> = node.stop.run_until_cancelled(follow).await;
}

/// Whether nothing listens at the leader's address, or it has restarted and no longer leads.
async fn is_gone(node: &RaftNode, leader: u64) -> bool {
    let Ok(link) = node.links.get(leader, Lane::Control) else { return false };
    match link.group(node.election_timeout / 2).await {
        Ok(group) => group.leader != leader,
        Err(error) => error.unsent,
    }
}

/// How long after the last leader contact `me` campaigns, if it is a voter. The other voters' last contact differs slightly.
fn election_delay(voters: impl Iterator<Item = u64>, leader: u64, me: u64, lease: Duration, distance: Duration) -> Option<Duration> {
    let voters: Vec<u64> = voters.filter(|voter| *voter != leader).collect();
    let before = u32::try_from(voters.iter().filter(|voter| **voter < me).count()).ok()?;
    voters.contains(&me).then(|| lease + lease / SLOTS_PER_LEASE / 2 + (lease / SLOTS_PER_LEASE + distance * 2) * before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_campaign_in_order_of_id_after_the_lease() {
        let at = |leader, me, distance| {
            election_delay([9, 3, 5].into_iter(), leader, me, Duration::from_millis(500), Duration::from_millis(distance))
        };
        for (leader, me, millis) in [(5, 3, Some(525)), (5, 9, Some(575)), (3, 5, Some(525)), (7, 9, Some(625)), (5, 4, None)] {
            assert_eq!(at(leader, me, 0), millis.map(Duration::from_millis), "{me} behind {leader}");
        }
        assert_eq!([at(5, 3, 100), at(5, 9, 100)], [525, 775].map(|millis| Some(Duration::from_millis(millis))));
    }
}
