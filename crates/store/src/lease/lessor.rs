//! Lease deadlines. Every member knows the granted leases; only the leader tracks deadlines and proposes expiries.
//!
//! A checkpoint writes a lease's remaining TTL to the log, so that a new leader does not restart it from its full TTL.

use crate::runtime::mutation::{Mutation, active};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;
use tricorn_mvcc::{Lease, LeaseChange};

/// At least this many seconds of a lease pass between checkpoints. Above that, one is written after half of the TTL.
const MIN_CHECKPOINT_SECONDS: u16 = 5;
/// At most this many seconds pass between checkpoints, however long the TTL.
const MAX_CHECKPOINT_SECONDS: u16 = 300;

/// How far a lease's expiry has come under this leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    /// It has not been proposed.
    NotProposed,
    /// It has been proposed and has no result yet. With `is_in_doubt`, an earlier attempt may be in the log.
    ProposalReceiver { is_in_doubt: bool },
    /// It has been proposed with an unknown outcome. It is due again, and the lease can no longer be renewed.
    Unknown,
}

struct TrackedLease {
    lease: Lease,
    /// Known to the leader only.
    deadline: Option<Instant>,
    end: Expiry,
    /// A remaining TTL below the full one is in the log, or on its way there.
    checkpointed: bool,
    /// The most seconds that may pass before the next checkpoint.
    checkpoint_interval: u16,
}

impl From<Lease> for TrackedLease {
    fn from(lease: Lease) -> Self {
        Self {
            lease,
            deadline: None,
            end: Expiry::NotProposed,
            checkpointed: lease.remaining > 0,
            checkpoint_interval: MAX_CHECKPOINT_SECONDS,
        }
    }
}

impl TrackedLease {
    /// When to propose its expiry.
    fn expires_at(&self) -> Option<Instant> {
        self.deadline.filter(|_| !matches!(self.end, Expiry::ProposalReceiver { .. }))
    }

    /// When to write its next checkpoint, unless it expires first.
    fn checkpoint_at(&self) -> Option<Instant> {
        let left = self.lease.remaining_ttl()
            - (self.lease.granted / 2).min(self.checkpoint_interval.into()).max(MIN_CHECKPOINT_SECONDS.into())
            - 1;
        self.deadline.filter(|_| left > 0)?.checked_sub(seconds(left))
    }
}

/// Lease ids by due time.
type Schedule = BTreeSet<(Instant, i64)>;

fn reschedule(schedule: &mut Schedule, id: i64, before: Option<Instant>, now: Option<Instant>) {
    before.map(|at| schedule.remove(&(at, id)));
    schedule.extend(now.map(|at| (at, id)));
}

fn due(schedule: &Schedule, now: Instant) -> impl Iterator<Item = (Instant, i64)> {
    schedule.range(..=(now, i64::MAX)).copied()
}

#[derive(Default)]
struct Inner {
    /// Ordered, so that the simulation is deterministic.
    leases: BTreeMap<i64, TrackedLease>,
    /// Indexes by expiry and checkpoint time: there may be millions of leases, of which few are due.
    expiries: Schedule,
    checkpoints: Schedule,
    /// The term in which this member leads.
    leading: Option<u64>,
    /// The last term known to have a leader, and since when.
    led: Option<(u64, Instant)>,
    /// How long the previous leader lasted, if this member saw it.
    tenure: Option<Duration>,
    /// Checkpoints have been proposed and have no result yet.
    checkpointing: bool,
}

/// All leases of one member.
#[derive(Default)]
pub(crate) struct Lessor {
    inner: Mutex<Inner>,
}

/// The result of a renewal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// There is no such lease.
    Gone,
    /// Its expiry has been proposed. Only the log can tell whether that takes effect.
    Ending,
    /// It has its full TTL again. With `checkpointed`, a shorter TTL is in the log and must be cleared first.
    Renewed { lease: Lease, checkpointed: bool },
}

fn seconds(seconds: i64) -> Duration {
    // Centuries are enough, and a later deadline would overflow.
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(9_000_000_000))
}

fn remaining_seconds(deadline: Instant, now: Instant) -> i64 {
    let left = deadline.saturating_duration_since(now);
    i64::try_from(left.as_secs()).unwrap_or(i64::MAX) + i64::from(left.subsec_nanos() > 0)
}

impl Lessor {
    /// Replaces all leases with those of a newly opened state.
    pub fn replace(&self, leases: Vec<Lease>) {
        let mut inner = self.inner.lock();
        inner.leases = leases.into_iter().map(|lease| (lease.id, TrackedLease::from(lease))).collect();
        inner.reset_deadlines();
    }

    /// Takes the lease changes of applied entries.
    pub fn changed(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let mut inner = self.inner.lock();
        for change in changes {
            match change {
                LeaseChange::Granted(lease) => {
                    let deadline = inner.leading.map(|_| Instant::now() + seconds(lease.granted));
                    inner.leases.entry(lease.id).or_insert_with(|| TrackedLease::from(*lease));
                    inner.change(lease.id, |tracked| *tracked = TrackedLease { deadline, ..TrackedLease::from(*lease) });
                }
                LeaseChange::Revoked(id) => {
                    inner.change(*id, |tracked| tracked.deadline = None);
                    inner.leases.remove(id);
                }
                LeaseChange::Checkpointed(lease) => {
                    let checkpointing = inner.checkpointing;
                    inner.change(lease.id, |tracked| {
                        (tracked.lease, tracked.checkpointed) = (*lease, lease.remaining > 0 || (tracked.checkpointed && checkpointing));
                        tracked.checkpoint_interval = MAX_CHECKPOINT_SECONDS;
                    });
                }
            }
        }
    }

    /// Records that `term` has a leader.
    pub fn note_leader(&self, term: u64) {
        let mut inner = self.inner.lock();
        if inner.led.is_none_or(|(known, _)| known != term) {
            inner.tenure = inner.led.replace((term, Instant::now())).map(|(_, since)| since.elapsed());
        }
    }

    /// Starts tracking deadlines for `term`, from each lease's checkpointed TTL. Another member may have led and renewed leases between two
    /// terms, whether or not this one saw it. Returns whether the term is new.
    pub fn lead(&self, term: u64) -> bool {
        let mut inner = self.inner.lock();
        let is_new = inner.leading.replace(term) != Some(term);
        if is_new {
            inner.reset_deadlines();
        }
        is_new
    }

    /// Resumes after a period without a quorum, in which no client could renew: each lease gets what a new leader would give it. An expiry
    /// that has been proposed may still take effect.
    pub fn resume(&self) {
        let now = Instant::now();
        self.inner.lock().change_all(|tracked| {
            if tracked.end == Expiry::NotProposed {
                tracked.deadline = tracked.deadline.map(|deadline| deadline.max(now + seconds(tracked.lease.remaining_ttl())));
            }
        });
    }

    /// Stops tracking deadlines.
    pub fn follow(&self) {
        let mut inner = self.inner.lock();
        if inner.leading.take().is_some() {
            inner.reset_deadlines();
        }
    }

    /// Starts, resumes or stops tracking deadlines, according to this member's role.
    pub fn set_role(&self, role: crate::raft::leadership::Role) {
        if role.has_leader {
            self.note_leader(role.term);
        }
        if !role.leads {
            self.follow();
        } else if !self.lead(role.term) && role.regained_quorum {
            // The leader was partitioned, and has its quorum back in the same term.
            self.resume();
        }
    }

    /// Restores a lease's full TTL. Only the leader may call this.
    pub fn renew(&self, id: i64) -> Renewal {
        let renew = |tracked: &mut TrackedLease| {
            if tracked.end != Expiry::NotProposed {
                return Renewal::Ending;
            }
            (tracked.deadline, tracked.checkpoint_interval) =
                (Some(Instant::now() + seconds(tracked.lease.granted)), MAX_CHECKPOINT_SECONDS);
            Renewal::Renewed { lease: tracked.lease, checkpointed: tracked.checkpointed }
        };
        self.inner.lock().change(id, renew).unwrap_or(Renewal::Gone)
    }

    /// The granted and the remaining TTL, in whole seconds.
    pub fn time_left(&self, id: i64) -> Option<(i64, i64)> {
        let inner = self.inner.lock();
        let tracked = inner.leases.get(&id)?;
        let whole = |deadline: Instant| i64::try_from(deadline.saturating_duration_since(Instant::now()).as_secs()).unwrap_or(i64::MAX);
        Some((tracked.lease.granted, tracked.deadline.map_or_else(|| tracked.lease.remaining_ttl(), whole)))
    }

    /// All lease ids. As in etcd, those that expire sooner come first, if deadlines are known.
    pub fn ids(&self) -> Vec<i64> {
        let inner = self.inner.lock();
        let without_time = inner.leases.iter().filter(|(_, tracked)| tracked.expires_at().is_none()).map(|(id, _)| *id);
        without_time.chain(inner.expiries.iter().map(|(_, id)| *id)).collect()
    }

    /// Up to `limit` expired leases, most overdue first. A lease is not returned again until [`Lessor::retry`].
    pub fn take_expired(&self, limit: usize) -> Vec<Lease> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        if inner.leading.is_none() || active(Mutation::ExpiredLeaseKept) {
            return Vec::new();
        }
        let propose = |tracked: &mut TrackedLease| {
            tracked.end = Expiry::ProposalReceiver { is_in_doubt: tracked.end == Expiry::Unknown };
            tracked.lease
        };
        let expiries: Vec<_> = due(&inner.expiries, now).take(limit).collect();
        expiries.into_iter().filter_map(|(_, id)| inner.change(id, propose)).collect()
    }

    /// Reports that an expiry failed, or with `is_in_doubt` that its outcome is unknown. A new lease with the same id is unaffected.
    pub fn retry(&self, lease: Lease, is_in_doubt: bool) {
        self.inner.lock().change(lease.id, |tracked| {
            // A new term may have reset it.
            if let Expiry::ProposalReceiver { is_in_doubt: before } = tracked.end
                && tracked.lease.grant_index == lease.grant_index
            {
                tracked.end = if is_in_doubt || before { Expiry::Unknown } else { Expiry::NotProposed };
            }
        });
    }

    /// Up to `limit` leases that are due for a checkpoint, with their remaining TTL. From now on a renewal must clear the checkpoint after
    /// it is written. Call [`Lessor::checkpoints_written`] when the proposal has ended.
    pub fn checkpoints(&self, limit: usize) -> Vec<Lease> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        let Inner { leases, checkpoints: schedule, .. } = &mut *inner;
        let mut checkpoints = Vec::new();
        for (at, id) in due(schedule, now).take(limit).collect::<Vec<_>>() {
            let Some(tracked) = leases.get_mut(&id) else { continue };
            match tracked.deadline.map_or(0, |deadline| remaining_seconds(deadline, now)) {
                0 => reschedule(schedule, id, Some(at), None),
                remaining => {
                    tracked.checkpointed = true;
                    checkpoints.push(Lease { remaining, ..tracked.lease });
                }
            }
        }
        inner.checkpointing = !checkpoints.is_empty();
        checkpoints
    }

    /// Reports that the proposal of checkpoints has ended, with any outcome.
    pub fn checkpoints_written(&self) {
        self.inner.lock().checkpointing = false;
    }
}

impl Inner {
    /// Restarts all deadlines from the checkpointed TTLs, or clears them on a follower.
    fn reset_deadlines(&mut self) {
        let now = self.leading.map(|_| Instant::now());
        // This leader may be as short-lived as the last. If no leader ever wrote a checkpoint, an abandoned lease would never expire.
        let half = self.tenure.and_then(|tenure| u16::try_from(tenure.as_secs() / 2).ok());
        let checkpoint_interval = half.map_or(MAX_CHECKPOINT_SECONDS, |half| half.min(MAX_CHECKPOINT_SECONDS));
        self.change_all(|tracked| {
            (tracked.end, tracked.deadline, tracked.checkpoint_interval) =
                (Expiry::NotProposed, now.map(|now| now + seconds(tracked.lease.remaining_ttl())), checkpoint_interval);
        });
    }

    /// Changes a lease, if it exists, and updates the schedules.
    fn change<T>(&mut self, id: i64, change: impl FnOnce(&mut TrackedLease) -> T) -> Option<T> {
        let tracked = self.leases.get_mut(&id)?;
        let (expires_at, checkpoint_at) = (tracked.expires_at(), tracked.checkpoint_at());
        let changed = change(tracked);
        reschedule(&mut self.expiries, id, expires_at, tracked.expires_at());
        reschedule(&mut self.checkpoints, id, checkpoint_at, tracked.checkpoint_at());
        Some(changed)
    }

    fn change_all(&mut self, change: impl FnMut(&mut TrackedLease)) {
        self.leases.values_mut().for_each(change);
        let schedule =
            |at: fn(&TrackedLease) -> Option<Instant>| self.leases.iter().filter_map(|(id, tracked)| Some((at(tracked)?, *id))).collect();
        (self.expiries, self.checkpoints) = (schedule(TrackedLease::expires_at), schedule(TrackedLease::checkpoint_at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_renewal_clears_a_checkpoint_that_is_in_flight() {
        let lessor = Lessor::default();
        let lease = Lease { id: 7, granted: 60, remaining: 0, grant_index: 1 };
        lessor.changed(&[LeaseChange::Granted(lease)]);
        lessor.lead(1);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, checkpointed: false });
        tokio::time::advance(Duration::from_secs(40)).await;
        assert_eq!(lessor.checkpoints(10), [Lease { remaining: 20, ..lease }]);
        // The checkpoint is not in the log yet, and an earlier clearing does not cover it.
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, checkpointed: true });
        lessor.changed(&[LeaseChange::Checkpointed(lease)]);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, checkpointed: true });
        lessor.changed(&[LeaseChange::Checkpointed(Lease { remaining: 20, ..lease })]);
        lessor.checkpoints_written();
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease: Lease { remaining: 20, ..lease }, checkpointed: true });
        lessor.changed(&[LeaseChange::Checkpointed(lease)]);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, checkpointed: false });
    }

    #[tokio::test(start_paused = true)]
    async fn the_most_overdue_lease_is_listed_and_expires_first() {
        let lessor = Lessor::default();
        lessor.changed(
            &[(1, 30), (2, 20), (3, 10), (4, 90)]
                .map(|(id, granted)| LeaseChange::Granted(Lease { id, granted, remaining: 0, grant_index: 1 })),
        );
        assert_eq!(lessor.ids(), [1, 2, 3, 4]);
        lessor.lead(1);
        assert_eq!(lessor.ids(), [3, 2, 1, 4]);
        tokio::time::advance(Duration::from_secs(40)).await;
        let next = || lessor.take_expired(2).iter().map(|lease| lease.id).collect::<Vec<_>>();
        assert_eq!([next(), next()], [vec![3, 2], vec![1]]);
        assert_eq!(lessor.ids(), [1, 2, 3, 4], "those that are ending are still there");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_term_restarts_the_deadlines() {
        let lessor = Lessor::default();
        lessor.changed(&[LeaseChange::Granted(Lease { id: 7, granted: 60, remaining: 0, grant_index: 1 })]);
        lessor.lead(5);
        tokio::time::advance(Duration::from_secs(40)).await;
        lessor.lead(5);
        assert_eq!(lessor.time_left(7), Some((60, 20)));
        // In term 6 another may have renewed it.
        lessor.lead(7);
        assert_eq!(lessor.time_left(7), Some((60, 60)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_leader_continues_from_the_checkpoint() {
        let [first, follower, restarted] = [(); 3].map(|()| Lessor::default());
        let granted = [LeaseChange::Granted(Lease { id: 7, granted: 60, remaining: 0, grant_index: 1 })];
        first.changed(&granted);
        follower.changed(&granted);
        first.lead(1);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(first.checkpoints(10), [], "one that is renewed in time costs no write");
        tokio::time::advance(Duration::from_secs(10)).await;
        let checkpoints = first.checkpoints(10);
        follower.changed(&[LeaseChange::Checkpointed(checkpoints[0])]);
        restarted.replace(checkpoints);
        for next in [follower, restarted] {
            next.lead(2);
            assert_eq!(next.time_left(7), Some((60, 20)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_lease_expires_under_short_lived_leaders_and_a_renewed_one_costs_no_write() {
        let lessor = Lessor::default();
        lessor.changed(&[7, 8].map(|id| LeaseChange::Granted(Lease { id, granted: 600, remaining: 0, grant_index: 1 })));
        let (mut written, mut ended) = (Vec::new(), Vec::new());
        // A leader a minute.
        for second in 0..1200 {
            lessor.note_leader(second / 60);
            lessor.lead(second / 60);
            if second % 20 == 0 {
                lessor.renew(8);
            }
            tokio::time::advance(Duration::from_secs(1)).await;
            for lease in lessor.checkpoints(10) {
                lessor.changed(&[LeaseChange::Checkpointed(lease)]);
                written.push(lease.id);
            }
            ended.extend(lessor.take_expired(10).iter().map(|lease| lease.id));
        }
        assert_eq!((ended, written), (vec![7], vec![7; 19]), "once for each leader but the first");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_whose_expiry_may_be_in_the_log_is_not_renewed() {
        let lessor = Lessor::default();
        let lease = Lease { id: 7, granted: 3, remaining: 0, grant_index: 1 };
        lessor.changed(&[LeaseChange::Granted(lease)]);
        lessor.lead(1);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [lease]);
        assert_eq!((lessor.take_expired(10), lessor.renew(7)), (vec![], Renewal::Ending));
        // A refusal does not resolve the doubt about an earlier attempt.
        for is_in_doubt in [true, false] {
            lessor.retry(lease, is_in_doubt);
            assert_eq!((lessor.renew(7), lessor.take_expired(10)), (Renewal::Ending, vec![lease]));
        }
        // The next leader has applied everything that was in the log.
        lessor.follow();
        lessor.lead(2);
        lessor.retry(lease, true);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [lease]);
        lessor.retry(lease, false);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, checkpointed: false });
    }

    #[tokio::test(start_paused = true)]
    async fn an_uncertain_expiry_does_not_affect_a_new_lease_with_the_same_id() {
        let lessor = Lessor::default();
        let [first, next] = [1, 2].map(|grant| Lease { id: 7, granted: 3, remaining: 0, grant_index: grant });
        lessor.changed(&[LeaseChange::Granted(first)]);
        lessor.lead(1);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [first]);
        lessor.changed(&[LeaseChange::Revoked(7), LeaseChange::Granted(next)]);
        lessor.retry(first, true);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease: next, checkpointed: false });
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_a_quorum_does_not_count_and_cancels_no_expiry() {
        let lessor = Lessor::default();
        let [short, long] = [(1, 3), (2, 10)].map(|(id, granted)| Lease { id, granted, remaining: 0, grant_index: 1 });
        lessor.changed(&[short, long].map(LeaseChange::Granted));
        lessor.lead(1);
        tokio::time::advance(Duration::from_millis(4500)).await;
        assert_eq!((lessor.take_expired(10), lessor.time_left(2)), (vec![short], Some((10, 5))));
        lessor.retry(short, true);
        tokio::time::advance(Duration::from_secs(60)).await;
        lessor.resume();
        assert_eq!((lessor.take_expired(10), lessor.time_left(2)), (vec![short], Some((10, 10))));
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_lease_blocks_no_checkpoint_and_leaks_nothing() {
        let lessor = Lessor::default();
        lessor.lead(1);
        let [over, halfway] = [(1, 20), (2, 60)].map(|(id, granted)| Lease { id, granted, remaining: 0, grant_index: 1 });
        lessor.changed(&[over, halfway].map(LeaseChange::Granted));
        tokio::time::advance(Duration::from_secs(31)).await;
        assert_eq!([lessor.checkpoints(1), lessor.checkpoints(1)], [vec![], vec![Lease { remaining: 29, ..halfway }]]);
        lessor.changed(&[1, 2].map(LeaseChange::Revoked));
        let inner = lessor.inner.lock();
        assert!(inner.leases.is_empty() && inner.expiries.is_empty() && inner.checkpoints.is_empty());
    }
}
