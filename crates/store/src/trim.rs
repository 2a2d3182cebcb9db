//! Makes the state durable now and then: that keeps the log short in bytes, and lets what has been forgotten give its room back.

use crate::node::Node;
use crate::ticks::Ticks;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);
/// Snapshots while as many bytes are applied as the log keeps: a restart replays no more than lies between two.
const SNAPSHOTS: u64 = 4;
/// For how long compacted rows may take room because only memory knows that they are gone.
const SWEPT: Duration = Duration::from_secs(3600);

/// How far a member has come.
#[derive(Clone, Copy)]
struct Done {
    at: Instant,
    index: u64,
    applied_bytes: u64,
    /// The last compaction whose rows are gone.
    swept: i64,
}

impl Done {
    /// Whether enough has been done since `last`, where a snapshot is made every so many `bytes`.
    fn is_due(&self, last: &Self, bytes: u64) -> bool {
        self.applied_bytes - last.applied_bytes >= bytes || (self.swept != last.swept && self.at - last.at >= SWEPT)
    }
}

/// Takes those of the earlier snapshots away since which `bytes` have been applied, and says where the last of them was.
fn behind(earlier: &mut VecDeque<Done>, now: &Done, bytes: u64) -> Option<u64> {
    let old = earlier.partition_point(|then| now.applied_bytes - then.applied_bytes >= bytes);
    earlier.drain(..old).next_back().map(|then| then.index)
}

/// Asks for a snapshot whenever enough has been done since the last one that was asked for here, and lets all of the log go but `keep_bytes`.
/// openraft does both by counting entries, and an entry may hold many commands.
pub(crate) async fn drive(node: Arc<Node>, keep_bytes: u64) {
    let look = || Done {
        at: Instant::now(),
        index: node.state.applied.borrow().index,
        applied_bytes: node.counters.applied_bytes.load(Ordering::Relaxed),
        swept: *node.state.swept.borrow(),
    };
    // What was replayed at the start counts, too.
    let mut last = Done { applied_bytes: 0, ..look() };
    let (mut earlier, mut ticks) = (VecDeque::new(), Ticks::every(PERIOD, &node.stop));
    while ticks.next().await {
        let now = look();
        if !now.is_due(&last, keep_bytes / SNAPSHOTS) {
            continue;
        }
        // One for which nothing was applied takes no place.
        earlier.extend((now.applied_bytes - last.applied_bytes >= keep_bytes / SNAPSHOTS).then_some(last));
        last = now;
        let mut asked = node.raft.trigger().snapshot().await;
        if let Some(index) = behind(&mut earlier, &now, keep_bytes) {
            // Whoever is sent a large state needs all that came since, or would be sent it again and again.
            asked = asked.and(node.raft.trigger().purge_log(node.slowest_follower().map_or(index, |has| has.min(index))).await);
        }
        if let Err(error) = asked {
            tracing::debug!(%error, "the log was not made shorter: the member is stopping");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn much_that_was_applied_is_due_at_once_and_a_sweep_after_a_while() {
        const SNAPSHOT_BYTES: u64 = 1000;
        let last = Done { at: Instant::now(), index: 0, applied_bytes: 7, swept: 40 };
        for (seconds, bytes, swept, is_due) in [
            (1, SNAPSHOT_BYTES - 1, 40, false),
            (1, SNAPSHOT_BYTES, 40, true),
            (3599, 0, 50, false),
            (3600, 0, 50, true),
            // Nothing was swept.
            (100_000, 0, 40, false),
        ] {
            let now = Done { at: last.at + Duration::from_secs(seconds), applied_bytes: last.applied_bytes + bytes, swept, ..last };
            assert_eq!(now.is_due(&last, SNAPSHOT_BYTES), is_due, "{seconds} s, {bytes} bytes, {swept}");
        }
    }

    #[test]
    fn the_log_may_go_up_to_the_last_snapshot_that_is_far_enough_behind() {
        let at = |index: u64| Done { at: Instant::now(), index, applied_bytes: index * 10, swept: 0 };
        let mut earlier = VecDeque::from([10, 20, 30].map(at));
        assert_eq!([39, 59, 59, 60].map(|now| behind(&mut earlier, &at(now), 300)), [None, Some(20), None, Some(30)]);
    }
}
