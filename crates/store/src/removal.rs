//! How a member finds out that it has been removed.
//!
//! Nobody tells it: the leader only falls silent. So a member without a leader asks those it knows who is in the group. That one of them does
//! not list it proves nothing, since that one may be behind, or hold a change that will never be committed. It believes a member that has just
//! had a quorum confirm that it leads, and lists it no more in a membership that is committed, and later than what this one has applied.

use crate::failure::End;
use crate::node::Node;
use crate::ticks::Ticks;
use crate::types::member_of;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tricorn_proto::peer::Member;

/// Between two rounds of questions while there is no leader.
const PERIOD: Duration = Duration::from_secs(1);

/// Ends this member when it is no longer in the group.
pub(crate) async fn drive(node: Arc<Node>) {
    let mut ticks = Ticks::every(PERIOD, &node.stop);
    while ticks.next().await {
        let has_leader = node.leadership.borrow().leader.is_some();
        if !has_leader && node.stop.run_until_cancelled(is_removed(&node)).await == Some(true) {
            return node.failure.end(End::Removed);
        }
    }
}

/// Asks the other members, and then the leaders of those that do not know this one.
async fn is_removed(node: &Node) -> bool {
    let others = node.others().into_iter().map(|id| leader_of_stranger(node, id));
    let leaders: BTreeMap<u64, Member> = join_all(others).await.into_iter().flatten().map(|leader| (leader.id, leader)).collect();
    join_all(leaders.values().map(|leader| has_removed(node, leader))).await.contains(&true)
}

/// The leader of another member, if that member answers and does not know this one.
async fn leader_of_stranger(node: &Node, other: u64) -> Option<Member> {
    let hearsay = node.group_of(other, node.election_timeout * 2).await?;
    member_of(&hearsay, hearsay.leader).filter(|_| member_of(&hearsay, node.id).is_none()).cloned()
}

/// Whether one who is said to lead does, and has a committed membership without this member.
async fn has_removed(node: &Node, leader: &Member) -> bool {
    // It may have joined since this member last heard anything.
    let link = node.links.once(leader.id, &leader.peer_urls);
    let leads = node.confirmed_over(link.as_ref()).await.is_some();
    let now = if leads { node.group_over(link.as_ref(), node.election_timeout * 2).await } else { None };
    let Some(now) = now.filter(|now| now.committed && member_of(now, node.id).is_none()) else { return false };
    // A founder that has lost its directory begins a group of the same id again, and has never heard of the members who hold the data.
    let applied = node.state.applied.borrow().index;
    let is_earlier = now.membership_index.is_some_and(|index| index <= applied) && node.membership().get_node(&node.id).is_some();
    if is_earlier {
        tracing::warn!(peer = format!("{:x}", leader.id), "a member leads a group of its own under this one's id: has it lost its data?");
    }
    !is_earlier
}
