//! Detects log reversion: a follower has lost entries that it had acknowledged.
//!
//! openraft is configured to allow that (`allow_log_reversion`) and sends the entries again, but it has no hook for it. Operators must
//! learn of it, because it means that a disk lost fsynced data or that a data directory was replaced.

use crate::types::Types;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::raft::{AppendError, AppendResult};

/// How much of the log one follower has acknowledged to this leader. Shared by the heartbeat and replication streams.
#[derive(Default)]
pub(super) struct AckedLog {
    term: AtomicU64,
    /// The index after the last acknowledged entry; 0 for none.
    end: AtomicU64,
}

/// A follower lacks the entry at `missing`, though it had acknowledged entries up to `acked`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reversion {
    pub missing: u64,
    pub acked: u64,
}

impl AckedLog {
    /// Notes the term of an outgoing request. Entries acknowledged in an earlier term may have been truncated legitimately.
    pub fn sending_in(&self, term: u64) {
        if self.term.load(Ordering::Relaxed) != term {
            self.term.store(term, Ordering::Relaxed);
            self.end.store(0, Ordering::Relaxed);
        }
    }

    /// Records a response. Each reversion is reported once.
    pub fn observe(&self, response: &AppendResult<Types>) -> Option<Reversion> {
        match response {
            Ok(matched) => {
                self.end.fetch_max(matched.map_or(0, |id| id.index + 1), Ordering::Relaxed);
                None
            }
            Err(AppendError::Conflict { log_id, .. }) => {
                let end = self.end.try_update(Ordering::Relaxed, Ordering::Relaxed, |end| (log_id.index < end).then_some(0)).ok()?;
                Some(Reversion { missing: log_id.index, acked: end - 1 })
            }
            Err(AppendError::HigherVote(_)) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    fn conflict(index: u64) -> AppendResult<Types> {
        Err(AppendError::Conflict { log_id: log_id(1, index), hint: None })
    }

    #[test]
    fn only_a_conflict_at_an_acknowledged_entry_is_a_reversion_and_it_counts_once() {
        let acked = AckedLog::default();
        acked.sending_in(1);
        assert_eq!(acked.observe(&conflict(5)), None, "the leader is still searching for the follower's last entry");
        assert_eq!(acked.observe(&Ok(Some(log_id(1, 9)))), None);
        assert_eq!(acked.observe(&conflict(10)), None);
        assert_eq!(acked.observe(&conflict(9)), Some(Reversion { missing: 9, acked: 9 }));
        assert_eq!(acked.observe(&conflict(4)), None);
    }

    #[test]
    fn acknowledgements_of_an_earlier_term_do_not_count() {
        let acked = AckedLog::default();
        acked.sending_in(1);
        acked.observe(&Ok(Some(log_id(1, 9))));
        acked.sending_in(3);
        assert_eq!(acked.observe(&conflict(9)), None);
    }
}
