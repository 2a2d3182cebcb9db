//! What the store counts about itself.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tricorn_mvcc::LeaseChange;
use tricorn_proto::etcdserverpb::TxnResponse;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// What etcd calls slow.
pub(crate) const SLOW_APPLY: Duration = Duration::from_millis(100);
pub(crate) const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds to it.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// The sum so far.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds one when what is returned is dropped.
    pub(crate) fn one_more(&self) -> OneMore<'_> {
        OneMore(Some(self))
    }
}

/// See [`Counter::one_more`].
pub(crate) struct OneMore<'a>(Option<&'a Counter>);

impl OneMore<'_> {
    pub fn take_back(mut self) {
        self.0 = None;
    }
}

impl Drop for OneMore<'_> {
    fn drop(&mut self) {
        self.0.inspect(|counter| counter.add(1));
    }
}

/// How many are in some state: each of them keeps a [`Mark`] for as long as it is.
#[derive(Debug, Default)]
pub struct Gauge(Arc<()>);

/// See [`Gauge`].
pub(crate) struct Mark {
    _counted: Arc<()>,
}

impl Gauge {
    /// How many there are now.
    #[must_use]
    pub fn get(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark { _counted: self.0.clone() }
    }
}

/// How often something has gone well, and how often not.
#[derive(Debug, Default)]
pub struct Outcomes {
    /// Well.
    pub successes: Counter,
    /// Not.
    pub failures: Counter,
}

impl Outcomes {
    /// Counts how `work` ends. What is given up has failed: so ends the call of a peer that is cut off.
    pub(crate) async fn count<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let failed = self.failures.one_more();
        let done = work.await?;
        failed.take_back();
        self.successes.add(1);
        Ok(done)
    }
}

/// Whole states on their way between members.
#[derive(Debug, Default)]
pub struct Transfers {
    /// Those that have not ended.
    pub under_way: Gauge,
    /// How they have ended.
    pub outcomes: Outcomes,
    /// How long those took that went well.
    pub times: Timing<100_000, 10>,
}

impl Transfers {
    /// See [`Outcomes::count`].
    pub(crate) async fn count<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let (begun, _under_way) = (Instant::now(), self.under_way.mark());
        self.outcomes.count(work).await.inspect(|_| self.times.record(begun.elapsed()))
    }
}

/// How long something took: totals, and `N` buckets whose bounds double from `MICROS` on, as etcd's do.
#[derive(Debug, Default)]
pub struct Timing<const MICROS: u32 = 1000, const N: usize = 14> {
    cells: Mutex<TimingSnapshot<MICROS, N>>,
}

/// A [`Timing`] at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct TimingSnapshot<const MICROS: u32 = 1000, const N: usize = 14> {
    buckets: [u64; N],
    /// All occurrences.
    pub count: u64,
    /// Seconds altogether.
    pub sum: f64,
}

impl<const MICROS: u32, const N: usize> Default for TimingSnapshot<MICROS, N> {
    fn default() -> Self {
        Self { buckets: [0; N], count: 0, sum: 0.0 }
    }
}

impl<const MICROS: u32, const N: usize> TimingSnapshot<MICROS, N> {
    fn bounds() -> impl Iterator<Item = f64> {
        std::iter::successors(Some(f64::from(MICROS) / 1e6), |bound| Some(bound * 2.0))
    }

    /// Upper bounds in seconds, each with the occurrences that took no longer, and longer than the one before.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        Self::bounds().zip(self.buckets)
    }

    pub(crate) fn record(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        self.count += 1;
        self.sum += seconds;
        if let Some((_, bucket)) = Self::bounds().zip(&mut self.buckets).find(|(bound, _)| seconds <= *bound) {
            *bucket += 1;
        }
    }
}

impl<const MICROS: u32, const N: usize> Timing<MICROS, N> {
    pub(crate) fn record(&self, took: Duration) {
        self.cells.lock().record(took);
    }

    /// The totals now.
    #[must_use]
    pub fn snapshot(&self) -> TimingSnapshot<MICROS, N> {
        self.cells.lock().clone()
    }
}

/// How long commands took to be applied, without the write to the state that many share.
#[derive(Debug, Default)]
pub struct Applies([[Timing<100, 20>; 2]; Self::KINDS.len()]);

impl Applies {
    /// As etcd calls them, but that it has a name for each kind of `Auth`.
    const KINDS: [&str; 10] =
        ["Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "LeaseCheckpoint", "Alarm", "Auth", "unknown"];

    pub(crate) fn record(&self, op: Option<&Op>, is_success: bool, took: Duration) {
        let [put, delete, txn, compaction, grant, revoke, checkpoint, alarm, auth, other] = &self.0;
        let [failures, successes] = match op {
            Some(Op::Put(_)) => put,
            Some(Op::DeleteRange(_)) => delete,
            Some(Op::Txn(_)) => txn,
            Some(Op::Compact(_)) => compaction,
            Some(Op::LeaseGrant(_)) => grant,
            Some(Op::LeaseRevoke(_)) => revoke,
            Some(Op::LeaseCheckpoint(_)) => checkpoint,
            Some(Op::Alarm(_)) => alarm,
            Some(Op::Auth(_)) => auth,
            Some(Op::Group(_) | Op::Quota(_) | Op::Bump(_)) | None => other,
        };
        if is_success { successes } else { failures }.record(took);
    }

    /// By kind, and by whether they were done or refused.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, bool, &Timing<100, 20>)> {
        Self::KINDS.into_iter().zip(&self.0).flat_map(|(kind, [failures, successes])| [(kind, false, failures), (kind, true, successes)])
    }
}

/// How the rows go that compactions have made unreadable.
#[derive(Debug, Default)]
pub struct Sweeps {
    /// Versions of keys that were dropped. Those that a compaction's own revision has superseded count again with the next.
    pub versions: Counter,
    /// Steps, for each of which entries may have to wait.
    pub pauses: Timing<1000, 13>,
    /// From a compaction until all was dropped. Those that come meanwhile are part of it.
    pub times: Timing<100_000, 14>,
    /// When the last compaction was applied, in seconds since 1970; 0 for none since the start.
    pub last: AtomicU64,
}

/// Counts and timings, for metrics.
#[derive(Debug, Default)]
pub struct Counters {
    /// Synced writes of the log.
    pub fsync: Timing,
    /// Bytes of the keys and values that were written to it.
    pub logged_bytes: Counter,
    /// Batches written to the state.
    pub commit: Timing,
    /// Commands that were applied.
    pub applies: Applies,
    /// What has come of compactions.
    pub sweeps: Sweeps,
    /// Times a leader was seen after another, or after none.
    pub leader_changes: Counter,
    /// Times that this member, as leader, has woken for a heartbeat when the next one was due already.
    pub late_heartbeats: Counter,
    /// Bytes of the commands that were applied.
    pub applied_bytes: Counter,
    /// Proposals that got no answer.
    pub failed_proposals: Counter,
    /// Times a watcher fell behind and was sent to read history.
    pub slow_watchers: Counter,
    /// Watchers that have history to read, for whatever reason.
    pub unsynced_watchers: Gauge,
    /// Events that were sent to etcd's clients, once for each watch.
    pub sent_events: Counter,
    /// Bytes of requests sent to other members.
    pub peer_sent_bytes: Counter,
    /// Bytes of requests received from other members.
    pub peer_received_bytes: Counter,
    /// Whole states that this member has sent as leader.
    pub snapshots_sent: Transfers,
    /// Those that a leader has sent it.
    pub snapshots_received: Transfers,
    /// Learners that it was to make voters as leader.
    pub promotions: Outcomes,
    /// Ranges that were read here, also in transactions, and each page by itself.
    pub ranges: Counter,
    /// Puts that were applied, also in transactions.
    pub puts: Counter,
    /// The same for deletions, of however many keys.
    pub deletes: Counter,
    /// Transactions that were read or applied here.
    pub txns: Counter,
    /// Times that entries, applied together, took longer than a tenth of a second.
    pub slow_applies: Counter,
    /// Rounds of readers that waited longer than half a second for the leader, and for this member to have come as far.
    pub slow_read_indexes: Counter,
    /// Those that waited in vain.
    pub failed_read_indexes: Counter,
    /// Scrubs that have read all files of the state and the log, or found damage.
    pub scrubs: Counter,
    /// Bytes that were read for that.
    pub scrubbed_bytes: Counter,
    /// Scrubs that have found the log damaged.
    pub damaged_logs: Counter,
    /// Leases that came.
    pub granted_leases: Counter,
    /// Times that this member has renewed one, as leader.
    pub renewed_leases: Counter,
    /// Leases that went, for any reason.
    pub revoked_leases: Counter,
    /// Leases that this member has ended as leader, because their time was up.
    pub expired_leases: Counter,
}

impl Counters {
    /// Counts what a command has done.
    pub(crate) fn applied(&self, applied: &tricorn_mvcc::Applied) {
        match &applied.answer {
            Ok(Reply::Put(_)) => self.puts.add(1),
            Ok(Reply::DeleteRange(_)) => self.deletes.add(1),
            Ok(Reply::Txn(answer)) => self.txn(answer),
            _ => {}
        }
        for change in &applied.leases {
            match change {
                LeaseChange::Granted(_) => self.granted_leases.add(1),
                LeaseChange::Revoked(_) => self.revoked_leases.add(1),
                LeaseChange::Marked(_) => {}
            }
        }
    }

    /// Counts a transaction, and the branch that it has taken.
    pub(crate) fn txn(&self, answer: &TxnResponse) {
        self.txns.add(1);
        for part in answer.responses.iter().filter_map(|part| part.response.as_ref()) {
            match part {
                Response::ResponseRange(_) => self.ranges.add(1),
                Response::ResponsePut(_) => self.puts.add(1),
                Response::ResponseDeleteRange(_) => self.deletes.add(1),
                Response::ResponseTxn(inner) => self.txn(inner),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_time_lies_in_the_first_bucket_that_is_long_enough_or_in_none() {
        let mut timing = TimingSnapshot::<100, 3>::default();
        [100, 101, 400, 401].into_iter().for_each(|micros| timing.record(Duration::from_micros(micros)));
        assert_eq!((timing.buckets().collect::<Vec<_>>(), timing.count), (vec![(0.0001, 1), (0.0002, 1), (0.0004, 1)], 4));
    }

    #[test]
    fn a_transfer_is_under_way_until_it_ends_or_is_given_up() {
        let transfers = Transfers::default();
        let mut stuck = Box::pin(transfers.count(std::future::pending::<Result<(), ()>>()));
        assert_eq!(stuck.as_mut().now_or_never(), None);
        for end in [Ok(()), Err(())] {
            assert_eq!((transfers.count(async { end }).now_or_never(), transfers.under_way.get()), (Some(end), 1));
        }
        drop(stuck);
        assert_eq!((transfers.under_way.get(), transfers.outcomes.failures.get(), transfers.times.snapshot().count), (0, 2, 1));
    }
}
