//! Derives [`Leadership`] from Raft's metrics and from the last contact with the leader or the quorum.

use crate::raft::node::RaftNode;
use crate::types::Types;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// Election timeouts without contact after which a follower reports no leader, and a leader reports that it is none. Raft keeps naming the
/// old leader until another is elected, which a partitioned member never sees.
const SILENCE_TIMEOUTS: u32 = 2;

/// The leader, as one member sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's id, when there is one.
    pub leader: Option<u64>,
    /// The leader's name; empty while it is unknown.
    pub leader_name: String,
    /// The term of the current leader or election.
    pub term: u64,
    /// This member is the leader and has applied an entry of its own term, so it has everything that earlier leaders committed.
    pub is_leader: bool,
    /// This member has applied nothing for seconds although others have: its disk hangs, or it is receiving a snapshot.
    pub is_stalled: bool,
}

impl Leadership {
    /// Whether this member has a leader and is not stalled. Otherwise its watchers get no events, whatever is written.
    #[must_use]
    pub fn is_receiving_updates(&self) -> bool {
        self.leader.is_some() && !self.is_stalled
    }
}

/// openraft's view of this member's vote and role, the leader and the membership.
pub(crate) type ServerMetrics = openraft::metrics::RaftServerMetrics<Types>;

/// This member's role, for components that must act on a change before it is published as [`Leadership`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Role {
    pub term: u64,
    /// Some member is the leader of `term`.
    pub has_leader: bool,
    /// Raft considers this member the leader, whether or not it has heard from a quorum recently.
    pub leads: bool,
    /// [`Leadership::is_leader`] is about to become true.
    pub regained_quorum: bool,
}

/// Republishes Raft's server metrics only when they change. Raft itself notifies on every message from the leader.
pub(crate) async fn relay(node: Arc<RaftNode>, server_metrics: watch::Sender<ServerMetrics>) {
    let mut metrics = node.raft.server_metrics();
    loop {
        server_metrics.send_if_modified(|known| {
            let now = metrics.borrow_and_update();
            let is_same = (now.vote, now.state, now.current_leader) == (known.vote, known.state, known.current_leader)
                && now.membership_config == known.membership_config;
            if !is_same {
                known.clone_from(&now);
            }
            !is_same
        });
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps [`RaftNode::leadership`] in step with Raft, and calls `on_role` before each update. Reports no leader once Raft has stopped.
pub(crate) async fn follow(node: Arc<RaftNode>, on_role: impl Fn(Role)) {
    let mut metrics = node.server_metrics.clone();
    let mut applied = node.applied.subscribe();
    let mut leader_contact = node.leader_contact.subscribe();
    let mut elected = None;
    loop {
        let seen = metrics.borrow_and_update().clone();
        let silent_at = *leader_contact.borrow_and_update() + node.election_timeout * SILENCE_TIMEOUTS;
        let leading = seen.current_leader == Some(node.id);
        elected = leading.then(|| elected.filter(|(vote, _)| *vote == seen.vote).unwrap_or((seen.vote, Instant::now())));
        let silent = elected.map_or_else(|| Instant::now() >= silent_at, |(_, at)| is_partitioned(&node, at));
        let (now, leads) = observe(&node, &seen, silent);
        let before = node.leadership.borrow().clone();
        on_role(Role {
            term: now.term,
            has_leader: now.leader.is_some() || leads,
            leads,
            regained_quorum: now.is_leader && !before.is_leader,
        });
        if now != (Leadership { is_stalled: false, ..before }) {
            // As in etcd, the same leader after none counts too: a flapping quorum would show nowhere else.
            node.counters.leader_changes.add(u64::from(now.leader.is_some() && now.leader != before.leader));
            log_change(&node, before.leader, &now);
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
            changed = leader_contact.changed(), if following && silent => changed.is_ok(),
            changed = applied.changed(), if waiting => changed.is_ok(),
        };
        if !changed {
            break;
        }
    }
    // Raft has stopped without a shutdown, so it failed to write.
    if let Err(reason) = &node.raft.metrics().borrow_watched().running_state {
        node.fail(reason);
    }
    node.leadership.send_modify(|now| (now.leader, now.is_leader) = (None, false));
    on_role(Role::default());
}

/// Whether a leader has had no quorum acknowledgement for so long that another may have been elected.
fn is_partitioned(node: &RaftNode, elected: Instant) -> bool {
    if node.is_only_voter() {
        return false;
    }
    let acked = node.raft.as_leader().ok().and_then(|leader| leader.last_quorum_acked());
    acked.map_or_else(|| elected.elapsed(), |acked| acked.elapsed()) >= node.election_timeout * SILENCE_TIMEOUTS
}

/// The current [`Leadership`], without the watchdog's `is_stalled`; and whether Raft considers this member the leader, partitioned or not.
fn observe(node: &RaftNode, metrics: &ServerMetrics, silent: bool) -> (Leadership, bool) {
    let members = &metrics.membership_config;
    for (id, member) in members.nodes() {
        node.links.learn_member(*id, member);
    }
    let term = metrics.vote.leader_id.term;
    let leader = metrics.current_leader.filter(|_| metrics.vote.committed && !silent);
    let leader_name = leader.and_then(|id| members.get_node(&id)).map(|member| member.name.clone()).unwrap_or_default();
    let elected = metrics.vote.committed && metrics.current_leader == Some(node.id) && metrics.state == openraft::ServerState::Leader;
    let leads = elected && node.applied.borrow().term == term;
    (Leadership { leader, leader_name, term, is_leader: leads && !silent, is_stalled: false }, leads)
}

fn log_change(node: &RaftNode, previous: Option<u64>, now: &Leadership) {
    let (member, term) = (node.links.describe(node.id), now.term);
    match (now.leader, previous) {
        (Some(leader), _) => {
            tracing::info!(%member, leader = %node.links.describe(leader), term, leading = now.is_leader, "leadership changed")
        }
        (None, Some(previous)) => tracing::info!(%member, previous = %node.links.describe(previous), term, "lost leader"),
        (None, None) => tracing::info!(%member, term, "no leader elected yet"),
    }
}
