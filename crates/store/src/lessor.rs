//! The time of leases. Every member knows what was granted; only the leader keeps deadlines, and proposes what must end.

use crate::mutation::{Mutation, active};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_mvcc::{Lease, LeaseChange};

/// Seconds of a lease's life that are written down even if that is less than half of it.
const MARK_SECONDS: i64 = 5;

/// How far the end of a lease has come under this leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// Nobody has proposed it.
    Open,
    /// It has been proposed, and there is no answer yet.
    Proposed,
    /// It has been proposed, and nobody knows whether it is in the log. It is due again, and no renewal can take it back.
    Unknown,
}

struct Kept {
    lease: Lease,
    /// Known to the leader only.
    deadline: Option<Instant>,
    end: End,
    /// A rest shorter than its full time is written down, or on its way to be.
    marked: bool,
}

impl From<Lease> for Kept {
    fn from(lease: Lease) -> Self {
        Self { lease, deadline: None, end: End::Open, marked: lease.remaining > 0 }
    }
}

#[derive(Default)]
struct Inner {
    /// In order, so that the same things happen in the same order everywhere.
    leases: BTreeMap<i64, Kept>,
    /// The term in which this member leads.
    leading: Option<u64>,
    /// Rests are being written down: nobody knows yet whether they will be.
    marking: bool,
}

/// All leases of one member.
#[derive(Default)]
pub(crate) struct Lessor {
    inner: Mutex<Inner>,
}

/// What keeping a lease alive came to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// There is no such lease.
    Gone,
    /// It has all of its granted seconds again; `marked` says that a shorter rest is written down and must be cleared first.
    Renewed { lease: Lease, marked: bool },
}

fn seconds(seconds: i64) -> Duration {
    // Centuries are enough, and a later deadline would overflow.
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(9_000_000_000))
}

fn rest(deadline: Instant, now: Instant) -> i64 {
    let left = deadline.saturating_duration_since(now);
    i64::try_from(left.as_secs()).unwrap_or(i64::MAX) + i64::from(left.subsec_nanos() > 0)
}

impl Lessor {
    /// Starts over with what the state holds.
    pub fn replace(&self, leases: Vec<Lease>) {
        let mut inner = self.inner.lock();
        inner.leases = leases.into_iter().map(|lease| (lease.id, Kept::from(lease))).collect();
        if inner.leading.is_some() {
            inner.lead(Instant::now());
        }
    }

    /// What apply has done.
    pub fn changed(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let mut inner = self.inner.lock();
        for change in changes {
            match change {
                LeaseChange::Granted(lease) => {
                    let deadline = inner.leading.map(|_| Instant::now() + seconds(lease.granted));
                    inner.leases.insert(lease.id, Kept { deadline, ..Kept::from(*lease) });
                }
                LeaseChange::Revoked(id) => {
                    inner.leases.remove(id);
                }
                LeaseChange::Marked(lease) => {
                    let marking = inner.marking;
                    if let Some(kept) = inner.leases.get_mut(&lease.id) {
                        kept.lease = *lease;
                        kept.marked = lease.remaining > 0 || (kept.marked && marking);
                    }
                }
            }
        }
    }

    /// Takes over in a term: every lease gets what was left of it. Between two terms another may have led and kept the time, whether or not
    /// that was seen here.
    pub fn lead(&self, term: u64) {
        let mut inner = self.inner.lock();
        if inner.leading != Some(term) {
            inner.leading = Some(term);
            inner.lead(Instant::now());
        }
    }

    /// Hands over: whoever leads now keeps the time.
    pub fn follow(&self) {
        let mut inner = self.inner.lock();
        if inner.leading.take().is_none() {
            return;
        }
        for kept in inner.leases.values_mut() {
            kept.deadline = None;
            kept.end = End::Open;
        }
    }

    /// Gives a lease its full time again. Only the leader may.
    pub fn renew(&self, id: i64) -> Renewal {
        let mut inner = self.inner.lock();
        let Some(kept) = inner.leases.get_mut(&id) else { return Renewal::Gone };
        if kept.end != End::Open {
            return Renewal::Gone;
        }
        kept.deadline = Some(Instant::now() + seconds(kept.lease.granted));
        Renewal::Renewed { lease: kept.lease, marked: kept.marked }
    }

    /// Granted and remaining seconds.
    pub fn time_left(&self, id: i64) -> Option<(i64, i64)> {
        let inner = self.inner.lock();
        let kept = inner.leases.get(&id)?;
        let left = kept.deadline.map_or_else(|| kept.lease.left(), |deadline| rest(deadline, Instant::now()));
        Some((kept.lease.granted, left))
    }

    pub fn ids(&self) -> Vec<i64> {
        self.inner.lock().leases.keys().copied().collect()
    }

    /// Leases whose time is up, at most `limit` and those first that are longest overdue; each is named until [`Lessor::retry`] or its end.
    pub fn take_expired(&self, limit: usize) -> Vec<Lease> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        if inner.leading.is_none() || active(Mutation::ExpiredLeaseKept) {
            return Vec::new();
        }
        let due =
            inner.leases.values_mut().filter(|kept| kept.end != End::Proposed && kept.deadline.is_some_and(|deadline| deadline <= now));
        let mut due: Vec<&mut Kept> = due.collect();
        due.sort_by_key(|kept| kept.deadline);
        due.into_iter()
            .take(limit)
            .map(|kept| {
                kept.end = End::Proposed;
                kept.lease
            })
            .collect()
    }

    /// Nobody knows whether the log has taken the end of a lease. If it has, another one may have its id by now.
    pub fn retry(&self, lease: Lease) {
        if let Some(kept) = self.inner.lock().leases.get_mut(&lease.id).filter(|kept| kept.lease.grant == lease.grant) {
            kept.end = End::Unknown;
        }
    }

    /// What should be written down: leases much further on than the log knows, with what is left of them. A renewal from now on clears it again, after it has
    /// been written; [`Lessor::marks_written`] says that nothing is on its way any more.
    pub fn marks(&self, limit: usize) -> Vec<Lease> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        let marks = inner.leases.values_mut().filter_map(|kept| {
            let left = rest(kept.deadline?, now);
            let behind = kept.lease.left() - left > MARK_SECONDS.max(kept.lease.granted / 2).min(300);
            (behind && left > 0).then(|| {
                kept.marked = true;
                Lease { remaining: left, ..kept.lease }
            })
        });
        let marks: Vec<Lease> = marks.take(limit).collect();
        inner.marking = !marks.is_empty();
        marks
    }

    /// The log has taken what [`Lessor::marks`] gave out, or refused it, or nobody knows.
    pub fn marks_written(&self) {
        self.inner.lock().marking = false;
    }
}

impl Inner {
    fn lead(&mut self, now: Instant) {
        for kept in self.leases.values_mut() {
            kept.end = End::Open;
            kept.deadline = Some(now + seconds(kept.lease.left()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_renewal_clears_a_rest_that_is_on_its_way_to_the_log() {
        let lessor = Lessor::default();
        let lease = Lease { id: 7, granted: 60, remaining: 0, grant: 1 };
        lessor.changed(&[LeaseChange::Granted(lease)]);
        lessor.lead(1);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, marked: false });
        tokio::time::advance(Duration::from_secs(40)).await;
        assert_eq!(lessor.marks(10), [Lease { remaining: 20, ..lease }]);
        // The log has not taken it yet; what was cleared before says nothing about it.
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, marked: true });
        lessor.changed(&[LeaseChange::Marked(lease)]);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, marked: true });
        lessor.changed(&[LeaseChange::Marked(Lease { remaining: 20, ..lease })]);
        lessor.marks_written();
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease: Lease { remaining: 20, ..lease }, marked: true });
        lessor.changed(&[LeaseChange::Marked(lease)]);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, marked: false });
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_longest_overdue_ends_first() {
        let lessor = Lessor::default();
        lessor.changed(
            &[(1, 30), (2, 20), (3, 10), (4, 90)].map(|(id, granted)| LeaseChange::Granted(Lease { id, granted, remaining: 0, grant: 1 })),
        );
        lessor.lead(1);
        tokio::time::advance(Duration::from_secs(40)).await;
        let next = || lessor.take_expired(2).iter().map(|lease| lease.id).collect::<Vec<_>>();
        assert_eq!([next(), next()], [vec![3, 2], vec![1]]);
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_leads_in_another_term_keeps_the_time_anew() {
        let lessor = Lessor::default();
        lessor.changed(&[LeaseChange::Granted(Lease { id: 7, granted: 60, remaining: 0, grant: 1 })]);
        lessor.lead(5);
        tokio::time::advance(Duration::from_secs(40)).await;
        lessor.lead(5);
        assert_eq!(lessor.time_left(7), Some((60, 20)));
        // In term 6 another may have renewed it.
        lessor.lead(7);
        assert_eq!(lessor.time_left(7), Some((60, 60)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_leader_goes_on_with_the_rest_that_was_written_down() {
        let [first, follower, restarted] = [(); 3].map(|()| Lessor::default());
        let granted = [LeaseChange::Granted(Lease { id: 7, granted: 60, remaining: 0, grant: 1 })];
        first.changed(&granted);
        follower.changed(&granted);
        first.lead(1);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(first.marks(10), [], "one that is renewed in time costs no write");
        tokio::time::advance(Duration::from_secs(10)).await;
        let marks = first.marks(10);
        follower.changed(&[LeaseChange::Marked(marks[0])]);
        restarted.replace(marks);
        for next in [follower, restarted] {
            next.lead(2);
            assert_eq!(next.time_left(7), Some((60, 20)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_whose_end_may_be_in_the_log_is_not_renewed() {
        let lessor = Lessor::default();
        let lease = Lease { id: 7, granted: 3, remaining: 0, grant: 1 };
        lessor.changed(&[LeaseChange::Granted(lease)]);
        lessor.lead(1);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [lease]);
        assert_eq!((lessor.take_expired(10), lessor.renew(7)), (vec![], Renewal::Gone));
        lessor.retry(lease);
        assert_eq!((lessor.renew(7), lessor.take_expired(10)), (Renewal::Gone, vec![lease]));
        // The next leader has seen all that was in the log.
        lessor.follow();
        lessor.lead(2);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease, marked: false });
    }

    #[tokio::test(start_paused = true)]
    async fn doubt_about_the_end_of_a_lease_leaves_the_next_with_its_id_alone() {
        let lessor = Lessor::default();
        let [first, next] = [1, 2].map(|grant| Lease { id: 7, granted: 3, remaining: 0, grant });
        lessor.changed(&[LeaseChange::Granted(first)]);
        lessor.lead(1);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [first]);
        lessor.changed(&[LeaseChange::Revoked(7), LeaseChange::Granted(next)]);
        lessor.retry(first);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease: next, marked: false });
    }
}
