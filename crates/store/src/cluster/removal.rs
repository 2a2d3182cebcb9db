//! Detects that this member has been removed from the cluster.
//!
//! A removed member is not notified; the leader just stops contacting it. So a member without a leader asks the others for their
//! membership. Not being listed proves nothing, because the other member may lag or hold a change that will never commit. The proof is a
//! leader, just confirmed by a quorum, whose committed membership lacks this member and is later than what this member has applied.

use crate::raft::node::RaftNode;
use crate::runtime::failure::StopReason;
use crate::runtime::ticker::Ticker;
use crate::types::member_of;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tricorn_proto::peer::Member;

/// The interval between checks while there is no leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Fails this member once it has been removed.
pub(crate) async fn drive(node: Arc<RaftNode>) {
    let mut ticks = Ticker::every(CHECK_INTERVAL, &node.stop);
    while ticks.next().await {
        let has_leader = node.leadership.borrow().leader.is_some();
        if !has_leader && node.stop.run_until_cancelled(is_removed(&node)).await == Some(true) {
            return node.failure.end(StopReason::Removed);
        }
    }
}

/// Asks the other members, and then the leaders of those that do not list this one.
async fn is_removed(node: &RaftNode) -> bool {
    let others = node.others().into_iter().map(|id| leader_if_unlisted(node, id));
    let leaders: BTreeMap<u64, Member> = join_all(others).await.into_iter().flatten().map(|leader| (leader.id, leader)).collect();
    join_all(leaders.values().map(|leader| has_removed(node, leader))).await.contains(&true)
}

/// Another member's leader, if that member responds and does not list this one.
async fn leader_if_unlisted(node: &RaftNode, other: u64) -> Option<Member> {
    let status = node.peer_status(other, node.election_timeout * 2).await?;
    member_of(&status, status.leader).filter(|_| member_of(&status, node.id).is_none()).cloned()
}

/// Whether `leader` really leads and has a committed membership without this member.
async fn has_removed(node: &RaftNode, leader: &Member) -> bool {
    // It may have joined since this member's last contact, so there may be no link to it.
    let link = node.links.once(leader.id, &leader.peer_urls);
    let leads = node.confirmed_read_index(link.as_ref()).await.is_some();
    let now = if leads { node.peer_status_over(link.as_ref(), node.election_timeout * 2).await } else { None };
    let Some(now) = now.filter(|now| now.committed && member_of(now, node.id).is_none()) else { return false };
    // An initial member that lost its directory bootstraps the same cluster id again, without the members that hold the data.
    let applied = node.applied.borrow().index;
    let is_earlier = now.membership_index.is_some_and(|index| index <= applied) && node.membership().get_node(&node.id).is_some();
    if is_earlier {
        tracing::warn!(
            peer = %node.links.describe(leader.id),
            "peer leads a separate cluster with this cluster's id; it may have lost its data"
        );
    }
    !is_earlier
}
