//! Triggers Raft snapshots (flushes of the state) and purges the log behind them. A flush also lets deleted rows free their disk space.

use crate::config::Timing;
use crate::raft::node::{Follower, RaftNode};
use crate::runtime::host;
use crate::runtime::ticker::Ticker;
use crate::state::State;
use openraft::async_runtime::WatchReceiver;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Snapshots for each log's worth of applied bytes. A restart replays at most the entries between two.
const SNAPSHOTS_PER_LOG: u64 = 4;
/// The log that exists at startup is purged in this many parts.
const STARTUP_LOG_PARTS: u64 = 16;
/// The longest time that deletions of compacted rows stay unflushed, and so keep their disk space.
const FLUSH_AFTER_PURGE: Duration = Duration::from_hours(1);
/// How long a follower that is receiving a snapshot may be silent before the log is no longer kept for it, which wastes minutes of work.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// This member's apply progress at one moment.
#[derive(Clone, Copy)]
struct Progress {
    at: Instant,
    index: u64,
    applied_bytes: u64,
    /// The last compaction whose rows are deleted.
    purged_revision: i64,
}

/// The snapshots that have been triggered.
struct Snapshots {
    last: Progress,
    /// The last one that was triggered by applied bytes. Other triggers may be so frequent that little lies between two.
    marked: Progress,
    /// The earlier ones of that kind.
    earlier: VecDeque<Progress>,
}

impl Snapshots {
    /// The state at startup, with a log of the entries after `purged`, whose bytes `last` includes. Entries are assumed to be equally
    /// large. Without counting them, a member that restarts often would never apply enough to purge anything.
    fn since(last: Progress, purged: u64) -> Self {
        let part = |whole: u64, parts: u64| whole * parts / STARTUP_LOG_PARTS;
        let at = |parts| Progress {
            index: purged + part(last.index.saturating_sub(purged), parts),
            applied_bytes: part(last.applied_bytes, parts),
            ..last
        };
        Self { last, marked: last, earlier: (1..STARTUP_LOG_PARTS).map(at).collect() }
    }

    /// Whether to trigger a snapshot now, given one every `bytes` applied bytes.
    fn is_due(&mut self, now: Progress, bytes: u64, is_wanted: bool) -> bool {
        let is_due_by_bytes = now.applied_bytes - self.marked.applied_bytes >= bytes;
        if is_due_by_bytes {
            self.earlier.push_back(std::mem::replace(&mut self.marked, now));
        }
        let is_due = is_due_by_bytes
            || is_wanted
            || (now.purged_revision != self.last.purged_revision && now.at - self.last.at >= FLUSH_AFTER_PURGE);
        if is_due {
            self.last = now;
        }
        is_due
    }
}

/// The index of the last earlier snapshot since which `bytes` have been applied; 0 for none.
fn behind(earlier: &VecDeque<Progress>, now: &Progress, bytes: u64) -> u64 {
    earlier.iter().take_while(|then| now.applied_bytes - then.applied_bytes >= bytes).last().map_or(0, |then| then.index)
}

/// The followers that needed a snapshot and have not caught up since.
#[derive(Default)]
struct SnapshotReceivers(BTreeSet<u64>);

impl SnapshotReceivers {
    /// How far to purge a log that is purged up to `purged` and should be up to `wanted`. A follower that receives a large snapshot needs
    /// all entries since, or it would need snapshot after snapshot.
    fn allow(&mut self, followers: &[Follower], purged: u64, wanted: u64) -> u64 {
        let is_waited_for = |one: &&Follower| one.is_reachable || (self.0.contains(&one.id) && one.since_contact < SILENCE_TIMEOUT);
        let lagging: Vec<&Follower> = followers.iter().filter(|one| one.matched < wanted).filter(is_waited_for).collect();
        self.0 = lagging.iter().filter(|one| one.matched < purged || self.0.contains(&one.id)).map(|one| one.id).collect();
        lagging.iter().map(|one| one.matched).min().unwrap_or(wanted)
    }
}

/// Triggers snapshots by applied bytes, and purges the log beyond its retention. openraft's own policy counts entries, of which one may
/// hold many commands, and does not wait for a follower that is receiving a snapshot.
pub(crate) async fn drive(node: Arc<RaftNode>, state: Arc<State>, Timing { keep_entries, keep_bytes, .. }: Timing) {
    let kept = || {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        [metrics.snapshot, metrics.purged].map(|id| id.map_or(0, |id| id.index))
    };
    // Entries replayed at startup are part of the log, and are already counted.
    let found = node.log.engine.size().saturating_sub(node.counters.applied_bytes.get());
    let progress = || Progress {
        at: Instant::now(),
        index: node.applied.borrow().index,
        applied_bytes: found + node.counters.applied_bytes.get(),
        purged_revision: *state.purged_revision.borrow(),
    };
    // The existing log counts toward the next snapshot.
    let mut snapshots = Snapshots::since(Progress { applied_bytes: found, ..progress() }, kept()[1]);
    let (mut receivers, mut ticks) = (SnapshotReceivers::default(), Ticker::every(CHECK_INTERVAL, &node.stop));
    let (mut has_flushed, mut ordered) = (false, 0);
    while ticks.next().await {
        let now = progress();
        let [snapshot, purged] = kept();
        // A purge that openraft deferred as leader is not done as follower, nor when the same index is requested again: request a higher
        // one.
        if ordered > purged && node.leadership.borrow().leader != Some(node.id) {
            node.log.raise_purge_target(ordered + 1);
        }
        let purge_target = node.log.purge_target();
        let mut triggered = Ok(());
        if snapshots.is_due(now, keep_bytes / SNAPSHOTS_PER_LOG, snapshot < purge_target && purge_target <= now.index) {
            triggered = node.raft.trigger().snapshot().await;
        }
        let earlier = &mut snapshots.earlier;
        earlier.retain(|then| then.index > purged);
        let wanted = snapshot.saturating_sub(keep_entries).max(behind(earlier, &now, keep_bytes)).max(purge_target).min(snapshot);
        let followers = node.followers();
        let mut allowed = receivers.allow(&followers, purged, wanted);
        if followers.iter().any(|one| one.matched < wanted) {
            // A follower that needs more log than the size of the state will never catch up, and the disk would fill.
            let least = behind(earlier, &now, state.engine().size().saturating_add(keep_bytes.saturating_mul(SNAPSHOTS_PER_LOG)));
            allowed = allowed.max(least);
            // openraft purges nothing that an open stream still has to send, and the stream to a follower with a hung disk stays open.
            node.links.aborted_streams.send_replace(followers.iter().filter(|one| one.matched < least).map(|one| one.id).collect());
        }
        // openraft counts the entries replayed at startup as snapshotted, though they have not been flushed.
        if allowed > purged && !has_flushed {
            let engine = state.engine();
            has_flushed = matches!(host::blocking(move || engine.flush()).await, Ok(Ok(())));
        }
        if allowed > purged && has_flushed {
            ordered = allowed.max(ordered);
            triggered = triggered.and(node.raft.trigger().purge_log(allowed).await);
        }
        if let Err(error) = triggered {
            tracing::debug!(%error, "log purge skipped: the member is stopping");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_at_once_by_bytes_and_later_after_a_compaction() {
        const SNAPSHOT_BYTES: u64 = 1000;
        let last = Progress { at: Instant::now(), index: 0, applied_bytes: 7, purged_revision: 40 };
        for (seconds, bytes, purged_revision, is_due) in [
            (1, SNAPSHOT_BYTES - 1, 40, false),
            (1, SNAPSHOT_BYTES, 40, true),
            (3599, 0, 50, false),
            (3600, 0, 50, true),
            // No compacted rows were deleted.
            (100_000, 0, 40, false),
        ] {
            let now =
                Progress { at: last.at + Duration::from_secs(seconds), applied_bytes: last.applied_bytes + bytes, purged_revision, ..last };
            assert_eq!(
                Snapshots::since(last, 0).is_due(now, SNAPSHOT_BYTES, false),
                is_due,
                "{seconds} s, {bytes} bytes, {purged_revision}"
            );
        }
    }

    #[test]
    fn a_log_that_grows_slowly_is_measured_too() {
        let started = Instant::now();
        let at = |hour: u32| Progress {
            at: started + FLUSH_AFTER_PURGE * hour,
            index: hour.into(),
            applied_bytes: u64::from(hour) * 10,
            purged_revision: hour.into(),
        };
        let mut snapshots = Snapshots::since(at(0), 0);
        assert!((1..=100).all(|hour| snapshots.is_due(at(hour), 100, false)));
        assert_eq!(behind(&snapshots.earlier, &at(100), 400), 60);
    }

    #[test]
    fn the_log_is_purged_to_the_last_snapshot_that_is_far_enough_behind() {
        let at = |index: u64| Progress { at: Instant::now(), index, applied_bytes: index * 10, purged_revision: 0 };
        let earlier = VecDeque::from([10, 20, 30].map(at));
        assert_eq!([39, 59, 60].map(|now| behind(&earlier, &at(now), 300)), [0, 20, 30]);
    }

    #[test]
    fn the_log_is_kept_for_reachable_followers_and_for_silent_snapshot_receivers() {
        let mut receivers = SnapshotReceivers::default();
        // Its matched index, its seconds of silence, and the allowed purge index of a log purged to 100 with a target of 500.
        for (matched, seconds, allowed) in [
            (200, 0, 200),
            (200, 5, 500),
            (0, 5, 500),
            (0, 0, 0),
            (0, 5, 0),
            (200, 5, 200),
            (200, 60, 500),
            (0, 0, 0),
            (600, 0, 500),
            (200, 5, 500),
        ] {
            let follower = Follower { id: 1, matched, since_contact: Duration::from_secs(seconds), is_reachable: seconds == 0 };
            assert_eq!(receivers.allow(&[follower], 100, 500), allowed, "{matched}, {seconds} s");
        }
    }
}
