//! Heartbeats wait neither for the disk nor for the rest of the process. So a member of which one of those stands still could go on leading, with
//! every write waiting for it, and its watchers would take its silence for nothing happening. It has to notice by itself, and make way
//! (`docs/decisions/0028-a-member-that-stands-still.md`).

use crate::node::Node;
use crate::ticks::Ticks;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;
use tricorn_proto::peer::GroupReply;

/// Election timeouts between two looks at what has been applied.
const LOOK: u32 = 2;

/// Watches over the runtime of whoever has started the member, until that stops. It stands still when it runs nothing new for as long as a request
/// may take, and with it the work that is done only where the store leads.
pub(crate) async fn over_runtime(node: Arc<Node>, runtime: Handle) {
    let leads = || node.leadership.borrow().is_leader;
    let mut ticks = Ticks::every(node.request_timeout, &node.stop);
    while ticks.next().await {
        if leads() && tokio::time::timeout(node.request_timeout, runtime.spawn(async {})).await.is_err() && leads() {
            tracing::warn!("all of this server but its store stands still: another is to lead");
            make_way(&node, &node.other_voters()).await;
        }
    }
}

impl Node {
    /// Whether a write to the log has waited for the disk longer than a request may take. Reads go on then, and so do writes while others are a
    /// quorum: nothing else would show that this member cannot be counted on.
    pub fn log_hangs(&self) -> bool {
        self.log.writing_for() > self.request_timeout
    }
}

/// Tells when that begins and ends, until the member stops.
pub(crate) async fn over_log(node: Arc<Node>) {
    let (mut ticks, mut hung) = (Ticks::every(node.election_timeout * LOOK, &node.stop), false);
    while ticks.next().await {
        match (std::mem::replace(&mut hung, node.log_hangs()), hung) {
            (false, true) => tracing::warn!("the disk of this member's log does not answer: the member counts for no quorum of writes"),
            (true, false) => tracing::info!("the disk of this member's log answers again"),
            _ => {}
        }
    }
}

/// Watches over apply, until the member stops. It is stalled when it has applied nothing from one look to the next but one, although another member
/// was further at the look between. An entry that takes long on all of them is no reason, nor is a disk that they share.
pub(crate) async fn over_apply(node: Arc<Node>) {
    let watch = async {
        let mut applied = node.state.applied.subscribe();
        loop {
            let (index, mut further) = (applied.borrow().index, BTreeSet::new());
            loop {
                // Only one that is stalled is woken by an entry.
                let is_stalled = node.leadership.borrow().is_stalled;
                tokio::select! {
                    biased;
                    _ = applied.wait_for(|now| now.index != index), if is_stalled => {}
                    () = tokio::time::sleep(node.election_timeout * LOOK) => {}
                }
                if applied.borrow().index != index {
                    break;
                }
                if !further.is_empty() {
                    set_stalled(&node, true);
                    make_way(&node, &further).await;
                }
                further = further_than(&node, index).await;
            }
            set_stalled(&node, false);
        }
    };
    node.stop.run_until_cancelled(watch).await;
}

fn set_stalled(node: &Node, is_stalled: bool) {
    if node.leadership.send_if_modified(|now| std::mem::replace(&mut now.is_stalled, is_stalled) != is_stalled) {
        let applied = node.state.applied.borrow().index;
        if is_stalled {
            tracing::warn!(
                applied,
                "this member applies nothing though others do: look at its disk and its network, unless it is being sent a snapshot"
            );
        } else {
            tracing::info!(applied, "this member applies entries again");
        }
    }
}

/// Who has applied more. A follower asks its leader: of what is committed it hears no more once its Raft waits for the disk.
async fn further_than(node: &Node, index: u64) -> BTreeSet<u64> {
    let leader = node.leadership.borrow().leader;
    let asked = match leader {
        Some(leader) if leader != node.id => BTreeSet::from([leader]),
        Some(_) if node.log.committed_index() > index => node.other_voters(),
        _ => BTreeSet::new(),
    };
    let ask = async |member| (node.group_of(member, node.election_timeout).await?.applied > index).then_some(member);
    join_all(asked.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Lets one of `heirs` lead, if this member does.
pub(crate) async fn make_way(node: &Node, heirs: &BTreeSet<u64>) {
    // Also one that has not yet applied an entry of its own term.
    let leads = node.leadership.borrow().leader == Some(node.id);
    if leads && let Err(error) = node.hand_over_to_one_of(heirs).await {
        tracing::warn!(%error, "leadership stays here");
    }
}

/// Those that have not said that their state is damaged.
pub(crate) fn sound(answers: &[(u64, GroupReply)]) -> BTreeSet<u64> {
    answers.iter().filter(|(_, group)| !group.damaged).map(|(id, _)| *id).collect()
}
