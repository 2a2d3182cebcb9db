//! A member's status, as the maintenance API and the metrics report it.

use crate::error::Error;
use crate::store::Store;
use openraft::async_runtime::WatchReceiver;

/// A member's status at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct Status {
    /// This member's id.
    pub member_id: u64,
    /// The cluster's id.
    pub cluster_id: u64,
    /// The leader, if there is one.
    pub leader: Option<u64>,
    /// The term of the current leader or election.
    pub term: u64,
    /// The last purged log index; 0 for none.
    pub purged_index: u64,
    /// The last entry of this member's log.
    pub last_index: u64,
    /// The last entry known to be committed.
    pub committed_index: u64,
    /// The last entry applied here.
    pub applied_index: u64,
    /// The latest revision here.
    pub revision: i64,
    /// The last compaction; -1 when there was none.
    pub compacted: i64,
    /// Bytes the state takes.
    pub db_size: u64,
    /// The quota; 0 for none.
    pub quota: u64,
    /// Bytes by which this member's disk lets the state grow; `u64::MAX` if unknown.
    pub headroom: u64,
    /// This member is a learner.
    pub is_learner: bool,
    /// Its state is marked as damaged and has not been repaired yet.
    pub is_damaged: bool,
    /// It is being defragmented.
    pub is_defragmenting: bool,
    /// A snapshot is being received or waits to be installed.
    pub is_installing: bool,
    /// Watches that are open here.
    pub watchers: usize,
    /// Pending proposals.
    pub pending_proposals: usize,
    /// What is wrong with this member; empty when nothing is.
    pub errors: Vec<String>,
}

impl Status {
    /// The size limit of the state: the quota, or else what the disk allows. Never 0, because alerts divide [`Self::db_size`] by it.
    #[must_use]
    pub fn bound(&self) -> i64 {
        let bytes = if self.quota == 0 { self.db_size.saturating_add(self.headroom).max(1) } else { self.quota };
        i64::try_from(bytes).unwrap_or(i64::MAX)
    }
}

impl Store {
    /// Whether apply or the log's disk is stalled on this member. The [status](Self::status) says which.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.node().is_log_stalled() || self.node().leadership.borrow().is_stalled
    }

    /// This member's current status.
    #[must_use]
    pub fn status(&self) -> Status {
        let (node, state, space) = (self.node(), &self.inner.state, &self.inner.space);
        let metrics = node.raft.metrics().borrow_watched().clone();
        let applied = *node.applied.borrow();
        let leadership = node.leadership.borrow().clone();
        let mut errors = Vec::new();
        if let Some(reason) = node.failure.reason() {
            errors.push(format!("etcdserver: {reason}"));
        }
        if leadership.leader.is_none() {
            errors.push(Error::NoLeader.to_string());
        }
        if leadership.is_stalled {
            errors.push("etcdserver: stalled: this member applies nothing while others make progress".into());
        }
        if node.is_log_stalled() {
            errors.push("etcdserver: stalled: the disk of this member's log does not respond".into());
        }
        let is_damaged = state.damage.is_marked();
        if is_damaged {
            errors.push("etcdserver: damaged: this member's state will be fetched from a peer at its next start".into());
        }
        Status {
            is_damaged,
            is_defragmenting: space.is_defragmenting(),
            is_installing: state.is_staging(),
            member_id: node.id,
            cluster_id: node.cluster_id,
            leader: leadership.leader,
            term: leadership.term,
            purged_index: metrics.purged.map_or(0, |id| id.index),
            last_index: node.log.last_index(),
            committed_index: node.log.committed_index().max(applied.index),
            applied_index: applied.index,
            revision: applied.revision,
            compacted: state.compacted(),
            db_size: state.engine().size(),
            quota: space.quota(),
            headroom: space.headroom(),
            is_learner: !metrics.membership_config.voter_ids().any(|voter| voter == node.id),
            watchers: self.inner.watches.hub.watchers(),
            pending_proposals: self.inner.proposer.pending_count(),
            errors,
        }
    }
}
