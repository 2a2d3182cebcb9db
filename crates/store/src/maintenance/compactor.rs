//! Automatic compaction by revision count or by age, as in etcd.

use crate::config::AutoCompaction;
use crate::raft::node::RaftNode;
use crate::runtime::ticker::Ticker;
use crate::state::State;
use crate::types::command;
use crate::write::proposer::Proposer;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_proto::etcdserverpb::CompactionRequest;
use tricorn_proto::peer::command::Op;

/// The interval in revision mode. It is shorter than etcd's, so that each compaction deletes little.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(30);
/// In periodic mode, the revision is sampled this many times in each retention period.
const SAMPLES_PER_AGE: u32 = 10;
/// The longest interval between samples.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// The retention policy, with samples of which revision was the latest when.
struct Retention {
    keep: AutoCompaction,
    seen: VecDeque<(Instant, i64)>,
}

impl Retention {
    fn new(keep: AutoCompaction) -> Self {
        Self { keep, seen: VecDeque::new() }
    }

    fn period(&self) -> Option<Duration> {
        match self.keep {
            AutoCompaction::Off => None,
            AutoCompaction::Revisions(_) => Some(REVISION_MODE_INTERVAL),
            AutoCompaction::Age(age) => Some((age / SAMPLES_PER_AGE).clamp(Duration::from_millis(10), MAX_SAMPLE_INTERVAL)),
        }
    }

    /// The revision to compact to, given that `revision` is the latest now.
    fn due(&mut self, now: Instant, revision: i64) -> Option<i64> {
        match self.keep {
            AutoCompaction::Off => None,
            AutoCompaction::Revisions(kept) => Some(revision.saturating_sub(kept)).filter(|due| *due > 0),
            AutoCompaction::Age(age) => {
                self.seen.push_back((now, revision));
                let mut due = None;
                while self.seen.front().is_some_and(|(at, _)| now.duration_since(*at) >= age) {
                    due = self.seen.pop_front().map(|(_, old)| old);
                }
                due
            }
        }
    }
}

/// Every member samples, so that a new leader has the history; only the leader compacts.
pub(crate) async fn drive(node: Arc<RaftNode>, state: Arc<State>, proposer: Arc<Proposer>, keep: AutoCompaction) {
    let mut retention = Retention::new(keep);
    let Some(period) = retention.period() else { return };
    let mut ticks = Ticker::every(period, &node.stop);
    while ticks.next().await {
        let revision = node.applied.borrow().revision;
        let Some(due) = retention.due(Instant::now(), revision) else { continue };
        if due <= state.compacted() || !node.leadership.borrow().is_leader {
            continue;
        }
        let request = CompactionRequest { revision: due, physical: false };
        match proposer.propose(&command(Op::Compact(request), None)).await {
            Ok(_) => tracing::debug!(revision = due, "compacted"),
            // A client compacted first, or there is no quorum; the next tick tries again.
            Err(error) => tracing::debug!(revision = due, %error, "auto-compaction failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn revision_mode_keeps_that_many_revisions() {
        let mut retention = Retention::new(AutoCompaction::Revisions(100));
        let now = Instant::now();
        assert_eq!(retention.due(now, 50), None);
        assert_eq!(retention.due(now, 100), None);
        assert_eq!(retention.due(now, 150), Some(50));
    }

    #[test]
    fn periodic_mode_keeps_revisions_younger_than_the_age() {
        let mut retention = Retention::new(AutoCompaction::Age(Duration::from_secs(100)));
        assert_eq!(retention.period(), Some(Duration::from_secs(10)));
        let started = Instant::now();
        let mut dues = Vec::new();
        for step in 0..=20_u32 {
            dues.extend(retention.due(started + Duration::from_secs(10) * step, i64::from(step) * 7));
        }
        // At 100 s, the revision that was the latest at 0 s, and so on.
        assert_eq!(dues, (0..=10).map(|step| step * 7).collect::<Vec<i64>>());
        assert!(retention.seen.len() <= 10);
    }

    #[test]
    fn after_a_pause_the_latest_sample_that_is_old_enough_counts() {
        let mut retention = Retention::new(AutoCompaction::Age(Duration::from_secs(100)));
        let started = Instant::now();
        for step in 0..5_u32 {
            assert_eq!(retention.due(started + Duration::from_secs(10) * step, i64::from(step)), None);
        }
        assert_eq!(retention.due(started + Duration::from_secs(500), 9), Some(4));
    }
}
