//! The store's counters, gauges and histograms. `tricorn-etcd-api` exports them under etcd's metric names.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tricorn_mvcc::LeaseChange;
use tricorn_proto::etcdserverpb::TxnResponse;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// etcd's thresholds for slow operations.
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

    /// Returns a guard that adds one when it is dropped, unless it is cancelled.
    pub(crate) fn add_on_drop(&self) -> AddOnDrop<'_> {
        AddOnDrop(Some(self))
    }
}

/// See [`Counter::add_on_drop`].
pub(crate) struct AddOnDrop<'a>(Option<&'a Counter>);

impl AddOnDrop<'_> {
    pub fn cancel(mut self) {
        self.0 = None;
    }
}

impl Drop for AddOnDrop<'_> {
    fn drop(&mut self) {
        self.0.inspect(|counter| counter.add(1));
    }
}

/// A gauge that counts live [`GaugeGuard`]s.
#[derive(Debug, Default)]
pub struct Gauge(Arc<()>);

/// See [`Gauge`].
pub(crate) struct GaugeGuard {
    _counted: Arc<()>,
}

impl Gauge {
    /// How many there are now.
    #[must_use]
    pub fn get(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }

    pub(crate) fn guard(&self) -> GaugeGuard {
        GaugeGuard { _counted: self.0.clone() }
    }
}

/// Successes and failures of an operation.
#[derive(Debug, Default)]
pub struct Outcomes {
    /// Completed successfully.
    pub successes: Counter,
    /// Failed or cancelled.
    pub failures: Counter,
}

impl Outcomes {
    /// Counts the result of `work`. Cancellation is a failure: that is how the call of a partitioned peer ends.
    pub(crate) async fn count<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let failed = self.failures.add_on_drop();
        let done = work.await?;
        failed.cancel();
        self.successes.add(1);
        Ok(done)
    }
}

/// Snapshot transfers between members.
#[derive(Debug, Default)]
pub struct Transfers {
    /// Transfers in progress.
    pub in_progress: Gauge,
    /// Their results.
    pub outcomes: Outcomes,
    /// The durations of the successful ones.
    pub times: Timing<100_000, 10>,
}

impl Transfers {
    /// See [`Outcomes::count`].
    pub(crate) async fn count<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let (started, _under_way) = (Instant::now(), self.in_progress.guard());
        self.outcomes.count(work).await.inspect(|_| self.times.record(started.elapsed()))
    }
}

/// A histogram of durations with `N` buckets, whose bounds double from `MICROS`, as etcd's do.
#[derive(Debug, Default)]
pub struct Timing<const MICROS: u32 = 1000, const N: usize = 14> {
    cells: Mutex<TimingSnapshot<MICROS, N>>,
}

/// A [`Timing`] at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct TimingSnapshot<const MICROS: u32 = 1000, const N: usize = 14> {
    buckets: [u64; N],
    /// The number of observations.
    pub count: u64,
    /// Their sum in seconds.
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

    /// Each bucket's upper bound in seconds, and its count, which is not cumulative.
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

/// The time to apply each command, without the engine write that a batch shares.
#[derive(Debug, Default)]
pub struct Applies([[Timing<100, 20>; 2]; Self::KINDS.len()]);

impl Applies {
    /// etcd's operation names, except that etcd has one for each kind of `Auth`.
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

    /// Each histogram, with its operation name and whether it is for successes.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, bool, &Timing<100, 20>)> {
        Self::KINDS.into_iter().zip(&self.0).flat_map(|(kind, [failures, successes])| [(kind, false, failures), (kind, true, successes)])
    }
}

/// The deletion of compacted rows.
#[derive(Debug, Default)]
pub struct CompactionPurges {
    /// Key versions deleted. Those that a compaction's own revision superseded count again with the next.
    pub versions: Counter,
    /// The duration of each step, during which apply waits.
    pub pauses: Timing<1000, 13>,
    /// The time from a compaction until all of its rows were deleted, including compactions that arrive meanwhile.
    pub times: Timing<100_000, 14>,
    /// When the last compaction was applied, in Unix seconds; 0 for none since startup.
    pub last: AtomicU64,
}

/// Counts and timings, for metrics.
#[derive(Debug, Default)]
pub struct Counters {
    /// Log writes with fsync.
    pub fsync: Timing,
    /// Bytes of keys and values written to the log.
    pub logged_bytes: Counter,
    /// Batches written to the state.
    pub commit: Timing,
    /// Commands that were applied.
    pub applies: Applies,
    /// The deletion of compacted rows.
    pub purges: CompactionPurges,
    /// Times that a leader was seen after another one, or after none.
    pub leader_changes: Counter,
    /// Heartbeats that this member sent more than one interval late.
    pub late_heartbeats: Counter,
    /// Times that this member, as leader, found that a follower had lost log entries that it had acknowledged.
    pub log_reversions: Counter,
    /// Bytes of the commands that were applied.
    pub applied_bytes: Counter,
    /// Proposals that got no response.
    pub failed_proposals: Counter,
    /// Times that a watcher fell behind and became unsynced.
    pub slow_watchers: Counter,
    /// Watchers that have history to read.
    pub unsynced_watchers: Gauge,
    /// Events that were sent to etcd's clients, once for each watch.
    pub sent_events: Counter,
    /// Bytes of requests sent to other members.
    pub peer_sent_bytes: Counter,
    /// Bytes of requests received from other members.
    pub peer_received_bytes: Counter,
    /// Snapshots that this member has sent as leader.
    pub snapshots_sent: Transfers,
    /// Snapshots that it has received from a leader.
    pub snapshots_received: Transfers,
    /// Learner promotions that it has attempted as leader.
    pub promotions: Outcomes,
    /// Ranges read here, including those in transactions. Each page counts.
    pub ranges: Counter,
    /// Puts that were applied, also in transactions.
    pub puts: Counter,
    /// The same for deletions, of however many keys.
    pub deletes: Counter,
    /// Transactions that were read or applied here.
    pub txns: Counter,
    /// Apply batches that took longer than 100 ms.
    pub slow_applies: Counter,
    /// Read-index rounds that took longer than 500 ms, including the wait for apply.
    pub slow_read_indexes: Counter,
    /// Read-index rounds that failed.
    pub failed_read_indexes: Counter,
    /// Scrubs that completed or found damage.
    pub scrubs: Counter,
    /// Bytes read by scrubs.
    pub scrubbed_bytes: Counter,
    /// Scrubs that have found the log damaged.
    pub damaged_logs: Counter,
    /// Leases granted.
    pub granted_leases: Counter,
    /// Lease renewals on this member as leader.
    pub renewed_leases: Counter,
    /// Leases revoked, for any reason.
    pub revoked_leases: Counter,
    /// Expired leases that this member has revoked as leader.
    pub expired_leases: Counter,
}

impl Counters {
    /// Counts what a command has done.
    pub(crate) fn applied(&self, applied: &tricorn_mvcc::Applied) {
        match &applied.result {
            Ok(Reply::Put(_)) => self.puts.add(1),
            Ok(Reply::DeleteRange(_)) => self.deletes.add(1),
            Ok(Reply::Txn(answer)) => self.txn(answer),
            _ => {}
        }
        for change in &applied.leases {
            match change {
                LeaseChange::Granted(_) => self.granted_leases.add(1),
                LeaseChange::Revoked(_) => self.revoked_leases.add(1),
                LeaseChange::Checkpointed(_) => {}
            }
        }
    }

    /// Counts a transaction, and the branch that it has taken.
    pub(crate) fn txn(&self, response: &TxnResponse) {
        self.txns.add(1);
        for part in response.responses.iter().filter_map(|part| part.response.as_ref()) {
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
    fn a_duration_counts_in_the_first_bucket_that_fits_or_in_none() {
        let mut timing = TimingSnapshot::<100, 3>::default();
        [100, 101, 400, 401].into_iter().for_each(|micros| timing.record(Duration::from_micros(micros)));
        assert_eq!((timing.buckets().collect::<Vec<_>>(), timing.count), (vec![(0.0001, 1), (0.0002, 1), (0.0004, 1)], 4));
    }

    #[test]
    fn a_transfer_is_in_progress_until_it_ends_or_is_cancelled() {
        let transfers = Transfers::default();
        let mut stuck = Box::pin(transfers.count(std::future::pending::<Result<(), ()>>()));
        assert_eq!(stuck.as_mut().now_or_never(), None);
        for end in [Ok(()), Err(())] {
            assert_eq!((transfers.count(async { end }).now_or_never(), transfers.in_progress.get()), (Some(end), 1));
        }
        drop(stuck);
        assert_eq!((transfers.in_progress.get(), transfers.outcomes.failures.get(), transfers.times.snapshot().count), (0, 2, 1));
    }
}
