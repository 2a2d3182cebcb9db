//! The Raft log: all entries on disk, recent ones also in memory, and one writer thread.

mod recovery;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use recovery::{IntactLog, align_with_state, append_members, open_intact, replace, seed, tail};

use crate::engine::Engine;
use crate::metrics::Counters;
use crate::raft::log::recovery::load;
use crate::raft::log::writer::Job;
use crate::runtime::failure::Failure;
use crate::runtime::host;
use crate::runtime::mutation::{Mutation, active};
use crate::runtime::worker::Worker;
use crate::types::{EntryOf, LogId, Types, VoteOf, decode_entry, entry_to_wire, to_wire, vote_to_wire};
use bytes::Bytes;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{OptionalSend, RaftTypeConfig};
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tricorn_mvcc::{Change, Table};

const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";
/// The maximum bytes of cached entries.
const CACHE_BYTES: usize = 4 << 20;
/// Apply and followers rarely lag by more entries than this. Beyond it, the cache keeps only one replication batch.
const HOT_ENTRIES: usize = 16;
/// Bytes of entries in one replication batch.
const READ_BYTES: usize = 1 << 20;
/// Jobs that may wait for the writer.
const QUEUE_JOBS: usize = 4096;
/// Bytes of queued entries, which are in memory twice. Followers can commit without the leader's disk, so this is its only backpressure.
const QUEUE_BYTES: u32 = 256 << 20;
/// How long a new commit index waits to be written along with the next entries.
const COMMIT_INDEX_DELAY: Duration = Duration::from_millis(20);
/// The minimum time between writes of the commit index alone.
const COMMIT_INDEX_INTERVAL: Duration = Duration::from_millis(200);

struct Inner {
    /// The cached entries, contiguous from index `first` to the last entry.
    recent: VecDeque<EntryOf>,
    first: u64,
    bytes: usize,
    /// Entries up to this index are on disk and may be evicted.
    persisted: u64,
    /// When the current write started.
    writing_since: Option<std::time::Instant>,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<VoteOf>,
    committed: Option<LogId>,
    /// The commit index, until it is passed to the writer.
    unwritten: Option<LogId>,
}

fn weight(entry: &EntryOf) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(proposal) => proposal.bytes.len() + 64,
        _ => 512,
    }
}

impl Inner {
    fn is_pristine(&self) -> bool {
        self.last.is_none() && self.purged.is_none() && self.vote.is_none()
    }

    fn push(&mut self, entry: EntryOf) {
        self.bytes += weight(&entry);
        self.last = Some(entry.log_id);
        self.recent.push_back(entry);
    }

    /// The row for the commit index, if it has changed.
    fn take_committed(&mut self) -> Option<Change> {
        self.unwritten.take().map(|committed| meta(COMMITTED, to_wire(committed).encode_to_vec()))
    }

    fn evict(&mut self) {
        let limit = |entries: usize| if entries > HOT_ENTRIES { READ_BYTES } else { CACHE_BYTES };
        while self.bytes > limit(self.recent.len()) && self.first <= self.persisted {
            let Some(entry) = self.recent.pop_front() else { break };
            self.bytes -= weight(&entry);
            self.first = entry.log_id.index + 1;
        }
    }
}

/// The log of one member; clones share it.
#[derive(Clone)]
pub(crate) struct Log {
    inner: Arc<Mutex<Inner>>,
    /// Only the writer writes to it.
    pub engine: Arc<dyn Engine>,
    jobs: mpsc::Sender<Job>,
    /// See [`QUEUE_BYTES`].
    queue_budget: Arc<Semaphore>,
    /// Notified when the commit index advances.
    commits: Arc<Notify>,
    /// See [`Log::purge_target`].
    purge_target: Arc<AtomicU64>,
}

fn row_key(index: u64) -> Bytes {
    Bytes::copy_from_slice(&index.to_be_bytes())
}

fn change(table: Table, key: Bytes, value: Option<Vec<u8>>) -> Change {
    Change { table, key, value: value.map(Bytes::from) }
}

fn meta(name: &'static [u8], value: Vec<u8>) -> Change {
    change(Table::META, Bytes::from_static(name), Some(value))
}

impl Log {
    /// Loads the log and starts its writer, which ends at the latest when the last clone is dropped.
    pub async fn open(engine: Arc<dyn Engine>, counters: Arc<Counters>, failure: Failure) -> io::Result<(Self, Worker)> {
        let read = engine.clone();
        let inner = host::blocking_io(move || load(read.as_ref())).await?;
        let inner = Arc::new(Mutex::new(inner));
        let (jobs, queue) = mpsc::channel(QUEUE_JOBS);
        let worker = writer::start(engine.clone(), inner.clone(), counters, failure, queue)?;
        let queue_budget = Arc::new(Semaphore::new(QUEUE_BYTES as usize));
        Ok((Self { inner, engine, jobs, queue_budget, commits: Arc::default(), purge_target: Arc::default() }, worker))
    }

    async fn send(&self, job: Job) -> io::Result<()> {
        self.jobs.send(job).await.map_err(|_| io::Error::other("the log writer has stopped"))
    }

    async fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        self.finish(|done| Job::Write { changes, sync, done: Some(done) }).await
    }

    async fn finish(&self, job: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Job) -> io::Result<()> {
        let (done, result) = oneshot::channel();
        self.send(job(done)).await?;
        result.await.map_err(|_| io::Error::other("the log writer has stopped"))?
    }

    /// Rotates to a new file, and deletes the files that hold only purged entries.
    pub async fn reclaim(&self) -> io::Result<()> {
        self.finish(|done| Job::Reclaim { done }).await
    }

    /// Writes the commit index when no append has carried it along. It only keeps a restarted member from going back in time until it hears
    /// from the leader, which is worth neither a write for each entry nor an fsync.
    pub async fn persist_committed(self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.commits.notified()).await.is_some() {
            tokio::time::sleep(COMMIT_INDEX_DELAY).await;
            let changes = Vec::from_iter(self.inner.lock().take_committed());
            if !changes.is_empty() && self.send(Job::Write { changes, sync: false, done: None }).await.is_err() {
                return;
            }
            tokio::time::sleep(COMMIT_INDEX_INTERVAL).await;
        }
    }

    /// Whether nothing was ever written here.
    pub fn is_pristine(&self) -> bool {
        self.inner.lock().is_pristine()
    }

    /// The last index known to be committed; 0 when there is none.
    pub fn committed_index(&self) -> u64 {
        self.inner.lock().committed.map_or(0, |committed| committed.index)
    }

    /// The index up to which the log is on disk.
    pub fn persisted_index(&self) -> u64 {
        self.inner.lock().persisted
    }

    /// How long the current write has been waiting for the disk.
    pub fn writing_for(&self) -> Duration {
        self.inner.lock().writing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The last entry.
    pub fn last(&self) -> Option<LogId> {
        self.inner.lock().last
    }

    /// The index of the last entry; 0 when there is none.
    pub fn last_index(&self) -> u64 {
        self.last().map_or(0, |last| last.index)
    }

    /// The index up to which the log should be purged as soon as possible: its files are damaged, or its disk is nearly full.
    pub fn purge_target(&self) -> u64 {
        self.purge_target.load(Ordering::Relaxed)
    }

    /// Sets the [purge target](Self::purge_target).
    pub fn set_purge_target(&self, index: u64) {
        self.purge_target.store(index, Ordering::Relaxed);
    }

    /// Raises the [purge target](Self::purge_target) to at least `index`.
    pub fn raise_purge_target(&self, index: u64) {
        self.purge_target.fetch_max(index, Ordering::Relaxed);
    }

    /// The existing entries in `start..end`: at most `limit` bytes, but at least one entry.
    async fn entries(&self, start: u64, end: u64, limit: usize) -> io::Result<Vec<EntryOf>> {
        let (mut found, below) = {
            let inner = self.inner.lock();
            let end = end.min(inner.last.map_or(0, |last| last.index + 1));
            let skip = usize::try_from(start.saturating_sub(inner.first)).unwrap_or(usize::MAX);
            let take = usize::try_from(end.saturating_sub(start.max(inner.first))).unwrap_or(usize::MAX);
            let found: Vec<EntryOf> = inner.recent.iter().skip(skip).take(take).cloned().collect();
            (found, inner.first.min(end))
        };
        if start < below {
            let engine = self.engine.clone();
            let mut read = host::blocking_io(move || read_rows(engine.as_ref(), start, below, limit)).await?;
            // Nothing is read if all of them are purged.
            let whole = read.last().is_none_or(|entry| entry.log_id.index + 1 == below);
            if whole {
                read.append(&mut found);
            }
            found = read;
        }
        let mut bytes = 0;
        let fits = found.iter().take_while(|entry| {
            let first = bytes == 0;
            bytes += weight(entry);
            first || bytes <= limit
        });
        let keep = fits.count();
        found.truncate(keep);
        Ok(found)
    }
}

fn read_rows(engine: &dyn Engine, start: u64, end: u64, limit: usize) -> io::Result<Vec<EntryOf>> {
    let view = engine.view()?;
    let mut cursor = view.scan(Table::LOG, &start.to_be_bytes(), Some(&end.to_be_bytes()))?;
    let (mut entries, mut bytes) = (Vec::new(), 0);
    while let Some((_, row)) = cursor.row()
        && bytes <= limit
    {
        let entry = decode_entry(Bytes::copy_from_slice(row))?;
        bytes += weight(&entry);
        entries.push(entry);
        cursor.advance()?;
    }
    Ok(entries)
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<EntryOf>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<EntryOf>, io::Error> {
        // If the first entries were just purged, openraft would send the rest as if there were no gap.
        let found = self.entries(start, end, READ_BYTES).await?;
        Ok(if found.first().is_some_and(|first| first.log_id.index == start) { found } else { Vec::new() })
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf>, io::Error> {
        Ok(self.inner.lock().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let inner = self.inner.lock();
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: inner.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf) -> Result<(), io::Error> {
        self.write(vec![meta(VOTE, vote_to_wire(vote).encode_to_vec())], !active(Mutation::VoteForgotten)).await?;
        self.inner.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let Some(committed) = committed else { return Ok(()) };
        let mut inner = self.inner.lock();
        (inner.committed, inner.unwritten) = (Some(committed), Some(committed));
        self.commits.notify_one();
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.inner.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = <Types as RaftTypeConfig>::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        let last = {
            let mut inner = self.inner.lock();
            for entry in entries {
                let row = entry_to_wire(&entry).encode_to_vec();
                bytes += row.len();
                changes.push(change(Table::LOG, row_key(entry.log_id.index), Some(row)));
                if inner.recent.is_empty() {
                    inner.first = entry.log_id.index;
                }
                inner.push(entry);
            }
            changes.extend(inner.take_committed());
            inner.last.map_or(0, |last| last.index)
        };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(QUEUE_BYTES);
        let bytes = self.queue_budget.clone().acquire_many_owned(bytes).await.map_err(io::Error::other)?;
        self.send(Job::Append { changes, bytes, last, flushed: callback }).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let keep = last_log_id.map_or(0, |last| last.index + 1);
        let gone = {
            let mut inner = self.inner.lock();
            let end = inner.last.map_or(0, |last| last.index + 1);
            while inner.recent.back().is_some_and(|entry| entry.log_id.index >= keep) {
                let gone = inner.recent.pop_back();
                inner.bytes -= gone.as_ref().map_or(0, weight);
            }
            inner.last = last_log_id;
            inner.persisted = inner.persisted.min(keep.saturating_sub(1));
            if inner.recent.is_empty() {
                inner.first = keep;
            }
            keep..end
        };
        let changes = gone.map(|index| change(Table::LOG, row_key(index), None)).collect();
        if active(Mutation::LostTruncation) {
            return Ok(());
        }
        self.write(changes, true).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        {
            let mut inner = self.inner.lock();
            while inner.recent.front().is_some_and(|entry| entry.log_id.index <= log_id.index) {
                let gone = inner.recent.pop_front();
                inner.bytes -= gone.as_ref().map_or(0, weight);
            }
            inner.purged = inner.purged.max(Some(log_id));
            inner.last = inner.last.max(Some(log_id));
            inner.first = inner.first.max(log_id.index + 1);
        }
        self.send(Job::Purge { upto: log_id }).await
    }
}
