//! The time of leases. Every member knows what was granted; only the leader keeps deadlines, and proposes what must end.

use crate::mutation::{Mutation, active};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;
use tricorn_mvcc::{Lease, LeaseChange};

/// Seconds of a lease's life that are written down even if that is less than half of it.
const MARK_SECONDS: u16 = 5;
/// And those that are written down however long it is.
const MARK_SECONDS_MOST: u16 = 300;

/// How far the end of a lease has come under this leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// Nobody has proposed it.
    Open,
    /// It has been proposed, and there is no answer yet. An earlier time it may have come into the log.
    Proposed { is_in_doubt: bool },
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
    /// No more seconds of its life than these go by before they are written down.
    patience: u16,
}

impl From<Lease> for Kept {
    fn from(lease: Lease) -> Self {
        Self { lease, deadline: None, end: End::Open, marked: lease.remaining > 0, patience: MARK_SECONDS_MOST }
    }
}

impl Kept {
    /// When its end is to be proposed.
    fn end_at(&self) -> Option<Instant> {
        self.deadline.filter(|_| !matches!(self.end, End::Proposed { .. }))
    }

    /// When it will be much further on than the log knows, unless it ends before that.
    fn mark_at(&self) -> Option<Instant> {
        let left = self.lease.left() - (self.lease.granted / 2).min(self.patience.into()).max(MARK_SECONDS.into()) - 1;
        self.deadline.filter(|_| left > 0)?.checked_sub(seconds(left))
    }
}

/// Leases by the time at which something is due.
type Agenda = BTreeSet<(Instant, i64)>;

fn reschedule(agenda: &mut Agenda, id: i64, before: Option<Instant>, now: Option<Instant>) {
    before.map(|at| agenda.remove(&(at, id)));
    agenda.extend(now.map(|at| (at, id)));
}

fn due(agenda: &Agenda, now: Instant) -> impl Iterator<Item = (Instant, i64)> {
    agenda.range(..=(now, i64::MAX)).copied()
}

#[derive(Default)]
struct Inner {
    /// In order, so that the same things happen in the same order everywhere.
    leases: BTreeMap<i64, Kept>,
    /// See [`Kept::end_at`] and [`Kept::mark_at`]: there may be millions, of which few are due.
    ends: Agenda,
    marks: Agenda,
    /// The term in which this member leads.
    leading: Option<u64>,
    /// The last term that is known to have had a leader, and since when.
    led: Option<(u64, Instant)>,
    /// How long the one before that has lasted, if this member has seen it.
    tenure: Option<Duration>,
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
    /// Its end has been proposed. Only the log tells whether it comes.
    Ending,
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
        inner.begin();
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
                    inner.leases.entry(lease.id).or_insert_with(|| Kept::from(*lease));
                    inner.change(lease.id, |kept| *kept = Kept { deadline, ..Kept::from(*lease) });
                }
                LeaseChange::Revoked(id) => {
                    inner.change(*id, |kept| kept.deadline = None);
                    inner.leases.remove(id);
                }
                LeaseChange::Marked(lease) => {
                    let marking = inner.marking;
                    inner.change(lease.id, |kept| {
                        (kept.lease, kept.marked) = (*lease, lease.remaining > 0 || (kept.marked && marking));
                        kept.patience = MARK_SECONDS_MOST;
                    });
                }
            }
        }
    }

    /// Hears that somebody leads in a term.
    pub fn is_led(&self, term: u64) {
        let mut inner = self.inner.lock();
        if inner.led.is_none_or(|(known, _)| known != term) {
            inner.tenure = inner.led.replace((term, Instant::now())).map(|(_, since)| since.elapsed());
        }
    }

    /// Takes over in a term: every lease gets what was left of it. Between two terms another may have led and kept the time, whether or not
    /// that was seen here. Whether the term is new.
    pub fn lead(&self, term: u64) -> bool {
        let mut inner = self.inner.lock();
        let is_new = inner.leading.replace(term) != Some(term);
        if is_new {
            inner.begin();
        }
        is_new
    }

    /// Goes on after a time without a quorum, in which nobody could renew: every lease gets what a new leader would give it. An end that
    /// has been proposed may still come.
    pub fn resume(&self) {
        let now = Instant::now();
        self.inner.lock().change_all(|kept| {
            if kept.end == End::Open {
                kept.deadline = kept.deadline.map(|deadline| deadline.max(now + seconds(kept.lease.left())));
            }
        });
    }

    /// Hands over: whoever leads now keeps the time.
    pub fn follow(&self) {
        let mut inner = self.inner.lock();
        if inner.leading.take().is_some() {
            inner.begin();
        }
    }

    /// Gives a lease its full time again. Only the leader may.
    pub fn renew(&self, id: i64) -> Renewal {
        let renew = |kept: &mut Kept| {
            if kept.end != End::Open {
                return Renewal::Ending;
            }
            (kept.deadline, kept.patience) = (Some(Instant::now() + seconds(kept.lease.granted)), MARK_SECONDS_MOST);
            Renewal::Renewed { lease: kept.lease, marked: kept.marked }
        };
        self.inner.lock().change(id, renew).unwrap_or(Renewal::Gone)
    }

    /// Granted seconds, and whole ones that remain.
    pub fn time_left(&self, id: i64) -> Option<(i64, i64)> {
        let inner = self.inner.lock();
        let kept = inner.leases.get(&id)?;
        let whole = |deadline: Instant| i64::try_from(deadline.saturating_duration_since(Instant::now()).as_secs()).unwrap_or(i64::MAX);
        Some((kept.lease.granted, kept.deadline.map_or_else(|| kept.lease.left(), whole)))
    }

    /// As with etcd, those that end sooner come first, where that is known.
    pub fn ids(&self) -> Vec<i64> {
        let inner = self.inner.lock();
        let without_time = inner.leases.iter().filter(|(_, kept)| kept.end_at().is_none()).map(|(id, _)| *id);
        without_time.chain(inner.ends.iter().map(|(_, id)| *id)).collect()
    }

    /// Leases whose time is up, at most `limit` and those first that are longest overdue; each is named until [`Lessor::retry`] or its end.
    pub fn take_expired(&self, limit: usize) -> Vec<Lease> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        if inner.leading.is_none() || active(Mutation::ExpiredLeaseKept) {
            return Vec::new();
        }
        let propose = |kept: &mut Kept| {
            kept.end = End::Proposed { is_in_doubt: kept.end == End::Unknown };
            kept.lease
        };
        let ends: Vec<_> = due(&inner.ends, now).take(limit).collect();
        ends.into_iter().filter_map(|(_, id)| inner.change(id, propose)).collect()
    }

    /// The end of a lease was refused, or `is_in_doubt`: nobody knows whether the log has taken it. If it has, another one may have its id by now.
    pub fn retry(&self, lease: Lease, is_in_doubt: bool) {
        self.inner.lock().change(lease.id, |kept| {
            // A new term has taken it back.
            if let End::Proposed { is_in_doubt: before } = kept.end
                && kept.lease.grant == lease.grant
            {
                kept.end = if is_in_doubt || before { End::Unknown } else { End::Open };
            }
        });
    }

    /// What should be written down: leases much further on than the log knows, with what is left of them. A renewal from now on clears it again, after it has
    /// been written; [`Lessor::marks_written`] says that nothing is on its way any more.
    pub fn marks(&self, limit: usize) -> Vec<Lease> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        let Inner { leases, marks: agenda, .. } = &mut *inner;
        let mut marks = Vec::new();
        for (at, id) in due(agenda, now).take(limit).collect::<Vec<_>>() {
            let Some(kept) = leases.get_mut(&id) else { continue };
            match kept.deadline.map_or(0, |deadline| rest(deadline, now)) {
                0 => reschedule(agenda, id, Some(at), None),
                remaining => {
                    kept.marked = true;
                    marks.push(Lease { remaining, ..kept.lease });
                }
            }
        }
        inner.marking = !marks.is_empty();
        marks
    }

    /// The log has taken what [`Lessor::marks`] gave out, or refused it, or nobody knows.
    pub fn marks_written(&self) {
        self.inner.lock().marking = false;
    }
}

impl Inner {
    /// Has the time of all leases begin with what the log knows of them, or be kept by somebody else.
    fn begin(&mut self) {
        let now = self.leading.map(|_| Instant::now());
        // This leader may last no longer than the one before. If none of them wrote anything down, a lease that nobody renews would never end.
        let half = self.tenure.and_then(|tenure| u16::try_from(tenure.as_secs() / 2).ok());
        let patience = half.map_or(MARK_SECONDS_MOST, |half| half.min(MARK_SECONDS_MOST));
        self.change_all(|kept| {
            (kept.end, kept.deadline, kept.patience) = (End::Open, now.map(|now| now + seconds(kept.lease.left())), patience);
        });
    }

    /// Changes a lease, if it is there, and when it is due.
    fn change<T>(&mut self, id: i64, change: impl FnOnce(&mut Kept) -> T) -> Option<T> {
        let kept = self.leases.get_mut(&id)?;
        let (end_at, mark_at) = (kept.end_at(), kept.mark_at());
        let changed = change(kept);
        reschedule(&mut self.ends, id, end_at, kept.end_at());
        reschedule(&mut self.marks, id, mark_at, kept.mark_at());
        Some(changed)
    }

    fn change_all(&mut self, change: impl FnMut(&mut Kept)) {
        self.leases.values_mut().for_each(change);
        let agenda = |at: fn(&Kept) -> Option<Instant>| self.leases.iter().filter_map(|(id, kept)| Some((at(kept)?, *id))).collect();
        (self.ends, self.marks) = (agenda(Kept::end_at), agenda(Kept::mark_at));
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
    async fn who_is_longest_overdue_is_listed_and_ends_first() {
        let lessor = Lessor::default();
        lessor.changed(
            &[(1, 30), (2, 20), (3, 10), (4, 90)].map(|(id, granted)| LeaseChange::Granted(Lease { id, granted, remaining: 0, grant: 1 })),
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
    async fn a_lease_ends_under_leaders_that_last_less_than_half_of_it_and_one_that_is_renewed_costs_no_write() {
        let lessor = Lessor::default();
        lessor.changed(&[7, 8].map(|id| LeaseChange::Granted(Lease { id, granted: 600, remaining: 0, grant: 1 })));
        let (mut written, mut ended) = (Vec::new(), Vec::new());
        // A leader a minute.
        for second in 0..1200 {
            lessor.is_led(second / 60);
            lessor.lead(second / 60);
            if second % 20 == 0 {
                lessor.renew(8);
            }
            tokio::time::advance(Duration::from_secs(1)).await;
            for lease in lessor.marks(10) {
                lessor.changed(&[LeaseChange::Marked(lease)]);
                written.push(lease.id);
            }
            ended.extend(lessor.take_expired(10).iter().map(|lease| lease.id));
        }
        assert_eq!((ended, written), (vec![7], vec![7; 19]), "once for each leader but the first");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_whose_end_may_be_in_the_log_is_not_renewed() {
        let lessor = Lessor::default();
        let lease = Lease { id: 7, granted: 3, remaining: 0, grant: 1 };
        lessor.changed(&[LeaseChange::Granted(lease)]);
        lessor.lead(1);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [lease]);
        assert_eq!((lessor.take_expired(10), lessor.renew(7)), (vec![], Renewal::Ending));
        // A refusal says nothing of the time before.
        for is_in_doubt in [true, false] {
            lessor.retry(lease, is_in_doubt);
            assert_eq!((lessor.renew(7), lessor.take_expired(10)), (Renewal::Ending, vec![lease]));
        }
        // The next leader has seen all that was in the log.
        lessor.follow();
        lessor.lead(2);
        lessor.retry(lease, true);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.take_expired(10), [lease]);
        lessor.retry(lease, false);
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
        lessor.retry(first, true);
        assert_eq!(lessor.renew(7), Renewal::Renewed { lease: next, marked: false });
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_a_quorum_does_not_count_and_takes_no_end_back() {
        let lessor = Lessor::default();
        let [short, long] = [(1, 3), (2, 10)].map(|(id, granted)| Lease { id, granted, remaining: 0, grant: 1 });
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
    async fn what_is_over_holds_up_no_mark_and_leaves_nothing_behind() {
        let lessor = Lessor::default();
        lessor.lead(1);
        let [over, halfway] = [(1, 20), (2, 60)].map(|(id, granted)| Lease { id, granted, remaining: 0, grant: 1 });
        lessor.changed(&[over, halfway].map(LeaseChange::Granted));
        tokio::time::advance(Duration::from_secs(31)).await;
        assert_eq!([lessor.marks(1), lessor.marks(1)], [vec![], vec![Lease { remaining: 29, ..halfway }]]);
        lessor.changed(&[1, 2].map(LeaseChange::Revoked));
        let inner = lessor.inner.lock();
        assert!(inner.leases.is_empty() && inner.ends.is_empty() && inner.marks.is_empty());
    }
}
