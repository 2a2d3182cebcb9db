//! How a member finds out that it has been removed.
//!
//! Nobody tells it: the leader only falls silent. So a member without a leader asks those it knows who is in the group. That one of them does
//! not list it proves nothing, since that one may be behind, or hold a change that will never be committed. It believes a member that has just
//! had a quorum confirm that it leads, and lists it no more in a membership that is committed.

use crate::failure::End;
use crate::link::{Lane, Link};
use crate::node::Node;
use crate::ticks::Ticks;
use std::sync::Arc;
use std::time::Duration;
use tricorn_proto::peer::{GroupReply, Member, ReadIndexRequest};

/// Between two rounds of questions while there is no leader.
const PERIOD: Duration = Duration::from_secs(1);

/// Ends this member when it is no longer in the group.
pub(crate) async fn drive(node: Arc<Node>) {
    let mut ticks = Ticks::every(PERIOD, &node.stop);
    while ticks.next().await {
        if node.leadership.borrow().leader.is_some() {
            continue;
        }
        let members = node.membership();
        let others = members.nodes().filter(|(id, _)| **id != node.id).map(|(id, _)| is_removed_says(&node, *id));
        let said = node.stop.run_until_cancelled(futures::future::join_all(others)).await;
        if said.is_some_and(|said| said.contains(&Some(true))) {
            return node.failure.end(End::Removed);
        }
    }
}

/// Asks one other member, and if that one does not know this one, its leader. None when somebody did not answer.
async fn is_removed_says(node: &Node, other: u64) -> Option<bool> {
    let hearsay = group(node, node.links.get(other, Lane::Control).ok()?.as_ref()).await?;
    if find(&hearsay, node.id).is_some() {
        return Some(false);
    }
    // It may have joined since this member last heard anything.
    let leader = find(&hearsay, hearsay.leader)?;
    let link = node.links.once(leader.id, &leader.peer_urls);
    let leads = link.read_index(ReadIndexRequest::default(), node.election_timeout * 2).await.ok()?.failure.is_none();
    let now = group(node, link.as_ref()).await?;
    Some(leads && now.committed && find(&now, node.id).is_none())
}

async fn group(node: &Node, link: &dyn Link) -> Option<GroupReply> {
    link.group(node.election_timeout * 2).await.ok().filter(|group| group.cluster_id == node.cluster_id)
}

fn find(group: &GroupReply, id: u64) -> Option<&Member> {
    group.membership.as_ref()?.members.iter().find(|member| member.id == id)
}
