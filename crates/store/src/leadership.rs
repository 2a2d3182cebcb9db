//! Who leads, as this member sees it.

use crate::node::Node;
use crate::types::Types;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// Election timeouts without a sign of the leader after which a follower has none, and without a sign of a quorum after which a
/// leader is none. Raft itself goes on naming it until another is elected, which a member that is cut off never sees.
const SILENCE: u32 = 2;

/// Who leads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's id, when there is one.
    pub leader: Option<u64>,
    /// Its name; empty while it has not been heard of.
    pub leader_name: String,
    /// The term of the present leader or election.
    pub term: u64,
    /// This member leads, and has applied an entry of its own term: it knows everything any leader before it committed.
    pub is_leader: bool,
    /// This member has applied nothing for seconds although others have: its disk hangs, or it is being sent a snapshot.
    pub is_stalled: bool,
}

impl Leadership {
    /// Whether this member learns of what is written: it has a leader, and is not stalled. Else its watchers hear nothing, whatever happens.
    #[must_use]
    pub fn is_in_touch(&self) -> bool {
        self.leader.is_some() && !self.is_stalled
    }
}

/// What Raft says of this member's vote and role, of the leader and of the group.
pub(crate) type Standing = openraft::metrics::RaftServerMetrics<Types>;

/// Passes on Raft's word when one of those has changed, until Raft stops. Raft itself tells of every message of the leader too.
pub(crate) async fn relay(node: Arc<Node>, standing: watch::Sender<Standing>) {
    let mut told = node.raft.server_metrics();
    loop {
        standing.send_if_modified(|known| {
            let now = told.borrow_and_update();
            let is_same = (now.vote, now.state, now.current_leader) == (known.vote, known.state, known.current_leader)
                && now.membership_config == known.membership_config;
            if !is_same {
                known.clone_from(&now);
            }
            !is_same
        });
        if told.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the channel and the lessor in step with Raft, and leads no more once Raft has stopped.
pub(crate) async fn follow(node: Arc<Node>) {
    let mut metrics = node.standing.clone();
    let mut applied = node.state.applied.subscribe();
    let mut heard = node.heard.subscribe();
    let mut elected = None;
    loop {
        let seen = metrics.borrow_and_update().clone();
        let silent_at = *heard.borrow_and_update() + node.election_timeout * SILENCE;
        let leading = seen.current_leader == Some(node.id);
        elected = leading.then(|| elected.filter(|(vote, _)| *vote == seen.vote).unwrap_or((seen.vote, Instant::now())));
        let silent = elected.map_or_else(|| Instant::now() >= silent_at, |(_, at)| is_cut_off(&node, at));
        let (now, leads) = observe(&node, &seen, silent);
        let before = node.leadership.borrow().clone();
        if now.leader.is_some() || leads {
            node.state.lessor.is_led(now.term);
        }
        if !leads {
            node.state.lessor.follow();
        } else if !node.state.lessor.lead(now.term) && now.is_leader && !before.is_leader {
            // It was cut off, and is heard again in the same term.
            node.state.lessor.resume();
        }
        if now != (Leadership { is_stalled: false, ..before }) {
            // The same one after none counts too, as in etcd: a quorum that comes and goes shows nowhere else.
            node.counters.leader_changes.add(u64::from(now.leader.is_some() && now.leader != before.leader));
            tracing::info!(member = node.id, leader = ?now.leader, name = %now.leader_name, term = now.term, leading = now.is_leader, "leadership");
            node.leadership.send_modify(|known| *known = Leadership { is_stalled: known.is_stalled, ..now.clone() });
        }
        let waiting = leading && !leads;
        let following = seen.current_leader.is_some() && !leading;
        let changed = tokio::select! {
            biased;
            () = node.stop.cancelled() => return,
            changed = metrics.changed() => changed.is_ok(),
            () = tokio::time::sleep(node.election_timeout / 2), if leading => true,
            () = tokio::time::sleep_until(silent_at), if following && !silent => true,
            changed = heard.changed(), if following && silent => changed.is_ok(),
            changed = applied.changed(), if waiting => changed.is_ok(),
        };
        if !changed {
            break;
        }
    }
    // Raft has ended though nobody stopped this member: it could not write.
    if let Err(reason) = &node.raft.metrics().borrow_watched().running_state {
        node.fail(reason);
    }
    node.leadership.send_modify(|now| (now.leader, now.is_leader) = (None, false));
    node.state.lessor.follow();
}

/// Whether a leader has not heard of a quorum for so long that another may have been elected.
fn is_cut_off(node: &Node, elected: Instant) -> bool {
    if node.is_only_voter() {
        return false;
    }
    let acked = node.raft.as_leader().ok().and_then(|leader| leader.last_quorum_acked());
    acked.map_or_else(|| elected.elapsed(), |acked| acked.elapsed()) >= node.election_timeout * SILENCE
}

/// What this member says of leadership, but for what the watchdog adds; and whether it leads as far as Raft knows, cut off or not.
fn observe(node: &Node, metrics: &Standing, silent: bool) -> (Leadership, bool) {
    let members = &metrics.membership_config;
    for (id, member) in members.nodes() {
        node.links.learn(*id, &member.peer_urls);
    }
    let term = metrics.vote.leader_id.term;
    let leader = metrics.current_leader.filter(|_| metrics.vote.committed && !silent);
    let leader_name = leader.and_then(|id| members.get_node(&id)).map(|member| member.name.clone()).unwrap_or_default();
    let elected = metrics.vote.committed && metrics.current_leader == Some(node.id) && metrics.state == openraft::ServerState::Leader;
    let leads = elected && node.state.applied.borrow().term == term;
    (Leadership { leader, leader_name, term, is_leader: leads && !silent, is_stalled: false }, leads)
}
