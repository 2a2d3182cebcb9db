//! Detects a stalled disk or process. Heartbeats wait for neither, so a stalled member could stay the leader while every write waits for
//! it, and its watchers would take the silence for an idle cluster. The member must notice this itself and transfer leadership.

use crate::cluster::membership::MembershipManager;
use crate::raft::node::RaftNode;
use crate::runtime::ticker::Ticker;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Election timeouts between two checks.
const CHECK_TIMEOUTS: u32 = 2;

/// Transfers leadership if the caller's runtime starts no task within the request timeout: the work that runs only on the leader would be
/// stalled with it.
pub(crate) async fn watch_runtime(node: Arc<RaftNode>, members: Arc<MembershipManager>, runtime: Handle) {
    let leads = || node.leadership.borrow().is_leader;
    let mut ticks = Ticker::every(node.request_timeout, &node.stop);
    while ticks.next().await {
        if leads() && tokio::time::timeout(node.request_timeout, runtime.spawn(async {})).await.is_err() && leads() {
            tracing::warn!("the main runtime is stalled; transferring leadership");
            members.try_transfer(&node.other_voters()).await;
        }
    }
}

/// Logs when the log's disk stalls and recovers.
pub(crate) async fn watch_log(node: Arc<RaftNode>) {
    let (mut ticks, mut hung) = (Ticker::every(node.election_timeout * CHECK_TIMEOUTS, &node.stop), false);
    while ticks.next().await {
        match (std::mem::replace(&mut hung, node.is_log_stalled()), hung) {
            (false, true) => tracing::warn!("log write is stalled on the disk; this member does not count toward the write quorum"),
            (true, false) => tracing::info!("log writes have resumed"),
            _ => {}
        }
    }
}

/// Marks this member as stalled if it applies nothing for two checks although another member was ahead at the first. An entry that is slow
/// on all members does not count, nor does a shared disk.
pub(crate) async fn watch_apply(node: Arc<RaftNode>, members: Arc<MembershipManager>) {
    let watch = async {
        let mut applied = node.applied.subscribe();
        loop {
            let (index, mut further) = (applied.borrow().index, BTreeSet::new());
            loop {
                // Only a stalled member needs to wake for each entry.
                let is_stalled = node.leadership.borrow().is_stalled;
                tokio::select! {
                    biased;
                    _ = applied.wait_for(|now| now.index != index), if is_stalled => {}
                    () = tokio::time::sleep(node.election_timeout * CHECK_TIMEOUTS) => {}
                }
                if applied.borrow().index != index {
                    break;
                }
                if !further.is_empty() {
                    set_stalled(&node, true);
                    members.try_transfer(&further).await;
                }
                further = further_than(&node, index).await;
            }
            set_stalled(&node, false);
        }
    };
    node.stop.run_until_cancelled(watch).await;
}

fn set_stalled(node: &RaftNode, is_stalled: bool) {
    if node.leadership.send_if_modified(|now| std::mem::replace(&mut now.is_stalled, is_stalled) != is_stalled) {
        let applied = node.applied.borrow().index;
        if is_stalled {
            tracing::warn!(
                applied,
                "apply is stalled while other members make progress; check this member's disk and network, unless it is receiving a \
                 snapshot"
            );
        } else {
            tracing::info!(applied, "apply has resumed");
        }
    }
}

/// The members that have applied more than `index`. A follower asks its leader, because its own commit index stops while Raft waits for the
/// disk.
async fn further_than(node: &RaftNode, index: u64) -> BTreeSet<u64> {
    let leader = node.leadership.borrow().leader;
    let peers = match leader {
        Some(leader) if leader != node.id => BTreeSet::from([leader]),
        Some(_) if node.log.committed_index() > index => node.other_voters(),
        _ => BTreeSet::new(),
    };
    let query = async |member| (node.peer_status(member, node.election_timeout).await?.applied > index).then_some(member);
    join_all(peers.into_iter().map(query)).await.into_iter().flatten().collect()
}
