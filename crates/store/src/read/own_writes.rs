//! Read-your-writes on one member. A follower relays the leader's response to a write before it has applied that write itself.

use crate::raft::node::RaftNode;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Tracks the highest revision that this member has reported to a client.
pub(crate) struct OwnWrites {
    node: Arc<RaftNode>,
    reported: AtomicI64,
}

impl OwnWrites {
    pub fn new(node: Arc<RaftNode>) -> Self {
        Self { node, reported: AtomicI64::new(0) }
    }

    /// Records the revision of a response.
    pub fn record(&self, revision: i64) {
        // Most responses are reads, which then share the cache line without writing to it.
        if revision > self.reported.load(Ordering::Relaxed) {
            self.reported.fetch_max(revision, Ordering::Relaxed);
        }
    }

    /// Whether a reported revision has not been applied here yet.
    pub fn are_pending(&self) -> bool {
        self.reported.load(Ordering::Relaxed) > self.node.applied.borrow().revision
    }

    /// Waits until every reported revision is applied here. Returns false after one election timeout.
    pub async fn wait(&self) -> bool {
        let (reported, mut applied) = (self.reported.load(Ordering::Relaxed), self.node.applied.subscribe());
        let is_applied = tokio::time::timeout(self.node.election_timeout, applied.wait_for(|at| at.revision >= reported)).await.is_ok();
        if !is_applied {
            // The member may be partitioned for a long time; later reads should not each wait again.
            let _newer = self.reported.compare_exchange(reported, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        is_applied
    }
}
