//! What the store counts about itself.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tricorn_mvcc::LeaseChange;
use tricorn_proto::etcdserverpb::TxnResponse;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::peer::answer::Reply;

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

/// How long something took: totals and etcd's exponential buckets.
#[derive(Debug, Default)]
pub struct Timing {
    cells: Mutex<TimingSnapshot>,
}

/// Upper bounds of the buckets, in seconds: 1 ms doubling up to about 8 s.
pub const BUCKETS: [f64; 14] = [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

/// A [`Timing`] at one moment.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct TimingSnapshot {
    /// Occurrences that took no longer than the bound of the same place in [`BUCKETS`], and no less than the one before.
    pub buckets: [u64; BUCKETS.len()],
    /// All occurrences.
    pub count: u64,
    /// Seconds altogether.
    pub sum: f64,
}

impl TimingSnapshot {
    pub(crate) fn record(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        self.count += 1;
        self.sum += seconds;
        if let Some(at) = BUCKETS.iter().position(|bound| seconds <= *bound)
            && let Some(bucket) = self.buckets.get_mut(at)
        {
            *bucket += 1;
        }
    }
}

impl Timing {
    pub(crate) fn record(&self, took: Duration) {
        self.cells.lock().record(took);
    }

    /// The totals now.
    #[must_use]
    pub fn snapshot(&self) -> TimingSnapshot {
        self.cells.lock().clone()
    }
}

/// Counts and timings that only grow, for metrics.
#[derive(Debug, Default)]
pub struct Counters {
    /// Synced writes of the log.
    pub fsync: Timing,
    /// Bytes of the keys and values that were written to it.
    pub logged_bytes: Counter,
    /// Batches written to the state.
    pub commit: Timing,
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
    /// Bytes of requests sent to other members.
    pub peer_sent_bytes: Counter,
    /// Bytes of requests received from other members.
    pub peer_received_bytes: Counter,
    /// Whole states that this member has sent as leader.
    pub snapshots_sent: Outcomes,
    /// Those that a leader has sent it.
    pub snapshots_received: Outcomes,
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
