//! Makes the state durable now and then: that keeps the log short, and lets what has been forgotten give its room back.

use crate::config::Timing;
use crate::host;
use crate::members::Follower;
use crate::node::Node;
use crate::ticks::Ticks;
use openraft::async_runtime::WatchReceiver;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);
/// Snapshots while as many bytes are applied as the log keeps: a restart replays no more than lies between two.
const SNAPSHOTS: u64 = 4;
/// Parts in which a log that is found at a start may go.
const FOUND_PARTS: u64 = 16;
/// For how long compacted rows may take room because only memory knows that they are gone.
const SWEPT: Duration = Duration::from_hours(1);
/// For how long a member that is being sent the state may be silent before it is no longer waited for: minutes of work would be lost.
const SILENCE: Duration = Duration::from_secs(60);

/// How far a member has come.
#[derive(Clone, Copy)]
struct Done {
    at: Instant,
    index: u64,
    applied_bytes: u64,
    /// The last compaction whose rows are gone.
    swept: i64,
}

/// The snapshots that have been asked for.
struct Snapshots {
    last: Done,
    /// The last one that was for the bytes applied. Those for other reasons may come so often that never much lies between two.
    marked: Done,
    /// Such ones before it.
    earlier: VecDeque<Done>,
}

impl Snapshots {
    /// At a start, with a log of the entries behind `purged`, which `last` has counted. They are taken to be equally large. Without them a member
    /// that is started again and again would never have applied enough to let anything go.
    fn since(last: Done, purged: u64) -> Self {
        let part = |whole: u64, parts: u64| whole * parts / FOUND_PARTS;
        let at = |parts| Done {
            index: purged + part(last.index.saturating_sub(purged), parts),
            applied_bytes: part(last.applied_bytes, parts),
            ..last
        };
        Self { last, marked: last, earlier: (1..FOUND_PARTS).map(at).collect() }
    }

    /// Whether to ask for one now, where one is made every so many `bytes`.
    fn is_due(&mut self, now: Done, bytes: u64, is_wanted: bool) -> bool {
        let is_far = now.applied_bytes - self.marked.applied_bytes >= bytes;
        if is_far {
            self.earlier.push_back(std::mem::replace(&mut self.marked, now));
        }
        let is_due = is_far || is_wanted || (now.swept != self.last.swept && now.at - self.last.at >= SWEPT);
        if is_due {
            self.last = now;
        }
        is_due
    }
}

/// The last of the earlier snapshots since which `bytes` have been applied; 0 for none.
fn behind(earlier: &VecDeque<Done>, now: &Done, bytes: u64) -> u64 {
    earlier.iter().take_while(|then| now.applied_bytes - then.applied_bytes >= bytes).last().map_or(0, |then| then.index)
}

/// The members that were found to lack what the log has let go, and have not caught up since.
#[derive(Default)]
struct Rebuilt(BTreeSet<u64>);

impl Rebuilt {
    /// How far the log may go, where it has gone up to `purged` and would up to `wanted`. Whoever is sent a large state needs all that
    /// came since, or would be sent it again and again.
    fn allow(&mut self, followers: &[Follower], purged: u64, wanted: u64) -> u64 {
        let is_waited_for = |one: &&Follower| one.is_reachable || (self.0.contains(&one.id) && one.silent < SILENCE);
        let lagging: Vec<&Follower> = followers.iter().filter(|one| one.has < wanted).filter(is_waited_for).collect();
        self.0 = lagging.iter().filter(|one| one.has < purged || self.0.contains(&one.id)).map(|one| one.id).collect();
        lagging.iter().map(|one| one.has).min().unwrap_or(wanted)
    }
}

/// Asks for a snapshot whenever enough has been done since the last one that was asked for here, and lets all of the log go that is not to be
/// kept. openraft would count entries, of which one may hold many commands, and would not wait for a member that is being sent the state.
pub(crate) async fn drive(node: Arc<Node>, Timing { keep_entries, keep_bytes, .. }: Timing) {
    let kept = || {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        [metrics.snapshot, metrics.purged].map(|id| id.map_or(0, |id| id.index))
    };
    // What was replayed at the start is part of the log, and has been counted.
    let found = node.log.engine.size().saturating_sub(node.counters.applied_bytes.get());
    let look = || Done {
        at: Instant::now(),
        index: node.state.applied.borrow().index,
        applied_bytes: found + node.counters.applied_bytes.get(),
        swept: *node.state.swept.borrow(),
    };
    // And it counts towards the next snapshot.
    let mut snapshots = Snapshots::since(Done { applied_bytes: found, ..look() }, kept()[1]);
    let (mut rebuilt, mut ticks) = (Rebuilt::default(), Ticks::every(PERIOD, &node.stop));
    let (mut has_flushed, mut ordered) = (false, 0);
    while ticks.next().await {
        let now = look();
        let [snapshot, purged] = kept();
        // What openraft has put off while it led it does not do as a follower, nor when it is asked for the same again: only for more.
        if ordered > purged && node.leadership.borrow().leader != Some(node.id) {
            node.doomed.fetch_max(ordered + 1, Ordering::Relaxed);
        }
        let doomed = node.doomed.load(Ordering::Relaxed);
        let mut asked = Ok(());
        if snapshots.is_due(now, keep_bytes / SNAPSHOTS, snapshot < doomed && doomed <= now.index) {
            asked = node.raft.trigger().snapshot().await;
        }
        let earlier = &mut snapshots.earlier;
        earlier.retain(|then| then.index > purged);
        let wanted = snapshot.saturating_sub(keep_entries).max(behind(earlier, &now, keep_bytes)).max(doomed).min(snapshot);
        let followers = node.followers();
        let mut allowed = rebuilt.allow(&followers, purged, wanted);
        if followers.iter().any(|one| one.has < wanted) {
            // Who needs more of the log than the state is large will never catch up, and the disk would fill.
            let least = behind(earlier, &now, node.state.engine().size().saturating_add(keep_bytes.saturating_mul(SNAPSHOTS)));
            allowed = allowed.max(least);
            // openraft lets nothing go that an open stream is still to carry, and that to a member whose disk hangs stays open.
            node.links.given_up.send_replace(followers.iter().filter(|one| one.has < least).map(|one| one.id).collect());
        }
        // What was replayed at the start is a snapshot to openraft, though nobody has made it durable.
        if allowed > purged && !has_flushed {
            let engine = node.state.engine();
            has_flushed = matches!(host::blocking(move || engine.flush()).await, Ok(Ok(())));
        }
        if allowed > purged && has_flushed {
            ordered = allowed.max(ordered);
            asked = asked.and(node.raft.trigger().purge_log(allowed).await);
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
            assert_eq!(Snapshots::since(last, 0).is_due(now, SNAPSHOT_BYTES, false), is_due, "{seconds} s, {bytes} bytes, {swept}");
        }
    }

    #[test]
    fn a_log_that_grows_slowly_is_measured_too() {
        let begun = Instant::now();
        let at = |hour: u32| Done { at: begun + SWEPT * hour, index: hour.into(), applied_bytes: u64::from(hour) * 10, swept: hour.into() };
        let mut snapshots = Snapshots::since(at(0), 0);
        assert!((1..=100).all(|hour| snapshots.is_due(at(hour), 100, false)));
        assert_eq!(behind(&snapshots.earlier, &at(100), 400), 60);
    }

    #[test]
    fn the_log_may_go_up_to_the_last_snapshot_that_is_far_enough_behind() {
        let at = |index: u64| Done { at: Instant::now(), index, applied_bytes: index * 10, swept: 0 };
        let earlier = VecDeque::from([10, 20, 30].map(at));
        assert_eq!([39, 59, 60].map(|now| behind(&earlier, &at(now), 300)), [0, 20, 30]);
    }

    #[test]
    fn who_answers_is_waited_for_and_who_is_being_sent_the_state_also_through_a_silence() {
        let mut rebuilt = Rebuilt::default();
        // What it has, for how many seconds it has been silent, and how far a log may go that has gone up to 100 and would up to 500.
        for (has, seconds, allowed) in [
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
            let follower = Follower { id: 1, has, silent: Duration::from_secs(seconds), is_reachable: seconds == 0 };
            assert_eq!(rebuilt.allow(&[follower], 100, 500), allowed, "{has}, {seconds} s");
        }
    }
}
