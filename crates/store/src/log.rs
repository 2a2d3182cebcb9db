//! The Raft log: recent entries in memory, all of them on disk, and one thread that writes.
//!
//! What arrives while a write is being synced becomes the next write, so that the disk is synced once for many entries.

use crate::counters::Counters;
use crate::engine::{Disk, Engine, Purpose};
use crate::failure::Failure;
use crate::host;
use crate::mutation::{Mutation, active};
use crate::types::{EntryOf, LogId, Members, Types, VoteOf, decode_entry, entry_to_wire, from_wire, to_wire, vote_from_wire, vote_to_wire};
use crate::worker::{Queue, Worker};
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
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tricorn_mvcc::{Change, Table};
use tricorn_proto::peer;

/// The name of the log's engine.
pub(crate) const ENGINE: &str = "raft";
/// Where this file is there, what is left of the log counts for nothing.
pub(crate) const LOST: &str = "raft.lost";

const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";
/// Bytes of entries kept in memory, at most.
const CACHE_BYTES: usize = 4 << 20;
/// Apply and followers are seldom behind by more entries than this. Older ones are kept only as far as replication takes them at once.
const NEAR_ENTRIES: usize = 16;
/// Bytes of entries handed to replication at once.
const READ_BYTES: usize = 1 << 20;
/// Writes waiting for the worker.
const QUEUE: usize = 4096;
/// Bytes of their entries, which are in memory twice meanwhile. The others commit without a leader's disk, so nothing else would hold writes back.
const QUEUE_BYTES: u32 = 256 << 20;
/// Bytes of one write.
const BATCH_BYTES: usize = 8 << 20;
/// How long what is known to be committed waits for entries to be written down with; and the rest after each such wait.
const COMMITTED_LATER: Duration = Duration::from_millis(20);
const COMMITTED_REST: Duration = Duration::from_millis(200);

struct Inner {
    /// Entries from index `first` on, without a gap, up to the last one.
    recent: VecDeque<EntryOf>,
    first: u64,
    bytes: usize,
    /// Everything up to here is on disk and may leave memory.
    persisted: u64,
    /// When the write began that is under way.
    writing_since: Option<std::time::Instant>,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<VoteOf>,
    committed: Option<LogId>,
    /// The same, until it is handed to the writer.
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

    /// The row that says how much is committed, if that is news.
    fn take_committed(&mut self) -> Option<Change> {
        self.unwritten.take().map(|committed| meta(COMMITTED, to_wire(committed).encode_to_vec()))
    }

    fn evict(&mut self) {
        let most = |entries: usize| if entries > NEAR_ENTRIES { READ_BYTES } else { CACHE_BYTES };
        while self.bytes > most(self.recent.len()) && self.first <= self.persisted {
            let Some(entry) = self.recent.pop_front() else { break };
            self.bytes -= weight(&entry);
            self.first = entry.log_id.index + 1;
        }
    }
}

enum Job {
    Append { changes: Vec<Change>, bytes: OwnedSemaphorePermit, last: u64, flushed: IOFlushed<Types> },
    Write { changes: Vec<Change>, sync: bool, done: Option<oneshot::Sender<io::Result<()>>> },
    Purge { upto: LogId },
    Reclaim { done: oneshot::Sender<io::Result<()>> },
}

/// The log of one member; clones share it.
#[derive(Clone)]
pub(crate) struct Log {
    inner: Arc<Mutex<Inner>>,
    /// Only the writer writes to it.
    pub engine: Arc<dyn Engine>,
    jobs: mpsc::Sender<Job>,
    /// See [`QUEUE_BYTES`].
    room: Arc<Semaphore>,
    /// The committed index has moved.
    commits: Arc<Notify>,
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

fn decode<M: Message + Default>(row: Option<Bytes>, what: &str) -> io::Result<Option<M>> {
    row.map(|row| M::decode(row).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("{what}: {error}")))).transpose()
}

impl Log {
    /// Reads the log back and starts its writer, which ends when the last clone is gone at the latest.
    pub async fn open(engine: Arc<dyn Engine>, counters: Arc<Counters>, failure: Failure) -> io::Result<(Self, Worker)> {
        let read = engine.clone();
        let inner = host::blocking_io(move || load(read.as_ref())).await?;
        let inner = Arc::new(Mutex::new(inner));
        let (jobs, queue) = mpsc::channel(QUEUE);
        let writer = Writer { engine: engine.clone(), inner: inner.clone(), counters, failed: None, failure };
        let worker = Worker::start("raft-log", queue, |queue| writer.failure.clone().guard(writer.run(queue)))?;
        Ok((Self { inner, engine, jobs, room: Arc::new(Semaphore::new(QUEUE_BYTES as usize)), commits: Arc::default() }, worker))
    }

    async fn send(&self, job: Job) -> io::Result<()> {
        self.jobs.send(job).await.map_err(|_| io::Error::other("the log's writer has stopped"))
    }

    async fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        self.finish(|done| Job::Write { changes, sync, done: Some(done) }).await
    }

    async fn finish(&self, job: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Job) -> io::Result<()> {
        let (done, result) = oneshot::channel();
        self.send(job(done)).await?;
        result.await.map_err(|_| io::Error::other("the log's writer has stopped"))?
    }

    /// Goes on in a new file, and removes those that hold nothing but what has been purged by now.
    pub async fn reclaim(&self) -> io::Result<()> {
        self.finish(|done| Job::Reclaim { done }).await
    }

    /// Writes down how much is committed where no entries have come to take that along. It only saves a restarted member from
    /// going back in time until it hears from its leader: that is not worth a write of its own for each entry, nor a sync.
    pub async fn keep_committed(self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.commits.notified()).await.is_some() {
            tokio::time::sleep(COMMITTED_LATER).await;
            let changes = Vec::from_iter(self.inner.lock().take_committed());
            if !changes.is_empty() && self.send(Job::Write { changes, sync: false, done: None }).await.is_err() {
                return;
            }
            tokio::time::sleep(COMMITTED_REST).await;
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

    /// The index up to which it is on the disk.
    pub fn persisted_index(&self) -> u64 {
        self.inner.lock().persisted
    }

    /// For how long a write has been waiting for the disk.
    pub fn writing_for(&self) -> Duration {
        self.inner.lock().writing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The last entry.
    pub fn last(&self) -> Option<LogId> {
        self.inner.lock().last
    }

    /// Its index; 0 when there is none.
    pub fn last_index(&self) -> u64 {
        self.last().map_or(0, |last| last.index)
    }

    /// The entries of `start..end` that are there, at most `limit` bytes but at least one.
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
            // None has been read where all of those are purged.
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

/// A stopped member's log in which no damage was found.
pub(crate) struct Whole {
    pub engine: Arc<dyn Engine>,
    /// The index of the last entry that it has let go.
    pub purged: Option<u64>,
    /// Nothing was ever written to it.
    pub is_pristine: bool,
}

/// Opens a log, unless it is damaged or [`LOST`]. Blocks.
pub(crate) fn open_whole(disk: &dyn Disk) -> io::Result<Whole> {
    // First, whatever it holds: it may be in use, or have no place.
    let engine = disk.open(ENGINE, Purpose::Log)?;
    if disk.read(LOST)?.is_some() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the log is damaged or gone, says the file {LOST}")));
    }
    let log = load(engine.as_ref())?;
    Ok(Whole { engine, purged: log.purged.map(|purged| purged.index), is_pristine: log.is_pristine() })
}

/// Puts a log that is [seeded](seed) in the place of one that is not whole, and not open. Blocks.
pub(crate) fn replace(disk: &dyn Disk, last: LogId, member: u64) -> io::Result<Arc<dyn Engine>> {
    // Some of its files might pass for all.
    disk.replace(LOST, b"the log is being replaced\n")?;
    disk.remove(ENGINE)?;
    let engine = disk.open(ENGINE, Purpose::Log)?;
    seed(engine.as_ref(), last, member)?;
    disk.replace(LOST, &[]).map(|()| engine)
}

fn load(engine: &dyn Engine) -> io::Result<Inner> {
    let view = engine.view()?;
    let get = |name| view.get(Table::META, name);
    let vote: Option<peer::Vote> = decode(get(VOTE)?, "vote")?;
    let committed: Option<peer::LogId> = decode(get(COMMITTED)?, "committed")?;
    let purged = decode(get(PURGED)?, "purged")?.map(from_wire);
    let first = purged.map_or(0, |purged| purged.index + 1);
    let end = end_of_entries(engine, first)?;
    // Only the last ones are kept at hand. The engine has checked all of them when it was opened.
    let (mut recent, mut bytes) = (VecDeque::new(), 0);
    for index in (first..end).rev() {
        if bytes >= READ_BYTES {
            break;
        }
        let entry = view.get(Table::LOG, &index.to_be_bytes())?.map(decode_entry).transpose()?;
        let entry = entry.filter(|entry| entry.log_id.index == index).ok_or_else(|| missing(index))?;
        bytes += weight(&entry);
        recent.push_front(entry);
    }
    let newest = recent.back().map(|entry| entry.log_id);
    let last = newest.or(purged);
    Ok(Inner {
        first: end - recent.len() as u64,
        recent,
        bytes,
        persisted: newest.map_or(0, |newest| newest.index),
        writing_since: None,
        last,
        purged,
        vote: vote.map(vote_from_wire),
        // What is remembered as committed may be ahead of a log that lost unsynced rows.
        committed: committed.map(from_wire).min(last),
        unwritten: None,
    })
}

/// The index behind the last entry of a log that begins with `first`. A gap is an error.
fn end_of_entries(engine: &dyn Engine, first: u64) -> io::Result<u64> {
    let mut next = first;
    engine.keys(Table::LOG, &first.to_be_bytes(), &mut |key| {
        if key != next.to_be_bytes() {
            return Err(missing(next));
        }
        next += 1;
        Ok(())
    })?;
    Ok(next)
}

fn missing(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("Corruption: the log has no entry {index}, and goes on behind it"))
}

/// Makes an empty log that begins behind `last`, as if everything up to there had been written and purged.
pub(crate) fn seed(engine: &dyn Engine, last: LogId, member: u64) -> io::Result<()> {
    engine.write(vec![meta(PURGED, to_wire(last).encode_to_vec()), own_vote(last, member)], true)
}

/// Has a stopped member's log go on from a state that has `applied` an entry. If the log has that entry, all stays. If not, what it has in that
/// place and behind it was never committed, and the state has all that was: so the log begins anew (Raft, figure 13, steps 6 and 7).
pub(crate) fn fit(engine: &dyn Engine, applied: LogId, member: u64) -> io::Result<()> {
    let log = load(engine)?;
    let there = read_rows(engine, applied.index, applied.index + 1, 0)?.pop().map(|entry| entry.log_id);
    if log.is_pristine() || log.purged >= Some(applied) || there == Some(applied) {
        return Ok(());
    }
    // Those before it go too, and with the same write: some of them may not be the group's.
    let all = log.purged.map_or(0, |purged| purged.index + 1)..=log.last.map_or(0, |last| last.index);
    let mut rows: Vec<Change> = all.map(|index| change(Table::LOG, row_key(index), None)).collect();
    rows.push(meta(PURGED, to_wire(applied).encode_to_vec()));
    // No log is of a later term than its member. In that one it has not voted, and now will not.
    if log.vote.is_none_or(|vote| vote.leader_id.term < applied.leader_id.term) {
        rows.push(own_vote(applied, member));
    }
    engine.write(rows, true)
}

/// A member's vote for itself in the term of an entry.
fn own_vote(at: LogId, member: u64) -> Change {
    meta(VOTE, peer::Vote { term: at.leader_id.term, candidate: member, committed: false }.encode_to_vec())
}

/// The end of a stopped member's log.
pub(crate) struct Tail {
    /// The last entry.
    pub last: Option<LogId>,
    /// The index behind which it begins.
    pub purged: Option<u64>,
    /// The term that was voted in.
    pub term: u64,
    /// Who was in the group according to the last entry that says so, if one does.
    pub members: Option<Members>,
}

/// Looks at a stopped member's log.
pub(crate) fn tail(engine: &dyn Engine) -> io::Result<Tail> {
    let Inner { purged, last, vote, .. } = load(engine)?;
    let mut tail =
        Tail { last, purged: purged.map(|purged| purged.index), term: vote.map_or(0, |vote| vote.leader_id.term), members: None };
    let mut next = purged.map_or(0, |purged| purged.index + 1);
    loop {
        let entries = read_rows(engine, next, u64::MAX, READ_BYTES)?;
        let Some(end) = entries.last() else { return Ok(tail) };
        next = end.log_id.index + 1;
        for entry in entries {
            if let openraft::EntryPayload::Membership(members) = entry.payload {
                tail.members = Some(members);
            }
        }
    }
}

/// Appends to a stopped member's log who is in the group, and votes for `member`. Entries up to `purged` count no more, and may be missing.
pub(crate) fn append_members(engine: &dyn Engine, id: LogId, members: Members, member: u64, purged: Option<LogId>) -> io::Result<()> {
    let entry = EntryOf { log_id: id, payload: openraft::EntryPayload::Membership(members) };
    let mut rows = vec![change(Table::LOG, row_key(id.index), Some(entry_to_wire(&entry).encode_to_vec())), own_vote(id, member)];
    rows.extend(purged.map(|upto| meta(PURGED, to_wire(upto).encode_to_vec())));
    engine.write(rows, true)
}

struct Writer {
    engine: Arc<dyn Engine>,
    inner: Arc<Mutex<Inner>>,
    counters: Arc<Counters>,
    /// Why nothing is written any more.
    failed: Option<io::Error>,
    /// Is told of that. Nobody waits for some writes, and Raft would learn of their failure only with the next entry, which may never come.
    failure: Failure,
}

impl Writer {
    async fn run(mut self, mut queue: Queue<Job>) {
        while let Some(job) = queue.next().await {
            let mut batch = Batch::default();
            batch.add(job);
            while batch.bytes < BATCH_BYTES {
                let Ok(job) = queue.try_next() else { break };
                batch.add(job);
            }
            host::disk_pause().await;
            let result = self.write(&mut batch);
            host::disk_pause().await;
            batch.answer(&result);
        }
    }

    /// Writes a batch, and only if everything before it has been written: after a failure nobody knows what is on the disk, and
    /// what came behind a gap could not be read back.
    fn write(&mut self, batch: &mut Batch) -> io::Result<()> {
        if let Some(error) = &self.failed
            && !active(Mutation::WriteAfterFailure)
        {
            return Err(again(error));
        }
        self.inner.lock().writing_since = Some(std::time::Instant::now());
        let result = self.try_write(batch);
        self.inner.lock().writing_since = None;
        if let Err(error) = &result {
            self.failure.note(&format_args!("write the log: {error}"));
            self.failed = Some(again(error));
        }
        result
    }

    fn try_write(&self, batch: &mut Batch) -> io::Result<()> {
        let began = std::time::Instant::now();
        let bytes: usize = batch.changes.iter().map(Change::bytes).sum();
        self.engine.write(std::mem::take(&mut batch.changes), batch.sync)?;
        self.counters.logged_bytes.add(bytes as u64);
        if batch.sync {
            self.counters.fsync.record(began.elapsed());
        }
        if let Some(upto) = batch.purge {
            self.engine.delete_range(Table::LOG, &0_u64.to_be_bytes(), &(upto.index + 1).to_be_bytes())?;
        }
        if batch.reclaims {
            self.engine.reclaim()?;
        }
        if let Some(last) = batch.last {
            let mut inner = self.inner.lock();
            inner.persisted = last;
            inner.evict();
        }
        Ok(())
    }
}

/// The same error for somebody else.
fn again(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Jobs that are written together, in their order.
#[derive(Default)]
struct Batch {
    changes: Vec<Change>,
    bytes: usize,
    sync: bool,
    last: Option<u64>,
    purge: Option<LogId>,
    reclaims: bool,
    flushed: Vec<IOFlushed<Types>>,
    done: Vec<oneshot::Sender<io::Result<()>>>,
}

impl Batch {
    fn answer(self, result: &io::Result<()>) {
        let copy = || result.as_ref().map(drop).map_err(again);
        for flushed in self.flushed {
            flushed.io_completed(copy());
        }
        for done in self.done {
            // Whoever asked may have gone; nobody else wants to know.
            let _gone = done.send(copy());
        }
    }

    fn add(&mut self, job: Job) {
        match job {
            Job::Append { changes, bytes, last, flushed } => {
                self.changes.extend(changes);
                self.bytes += bytes.num_permits();
                self.sync |= !active(Mutation::AckBeforeFsync);
                self.last = Some(last);
                self.flushed.push(flushed);
            }
            Job::Write { changes, sync, done } => {
                self.changes.extend(changes);
                self.sync |= sync;
                self.done.extend(done);
            }
            Job::Purge { upto } => {
                self.changes.push(meta(PURGED, to_wire(upto).encode_to_vec()));
                self.purge = Some(upto);
            }
            Job::Reclaim { done } => {
                self.reclaims = true;
                self.done.push(done);
            }
        }
    }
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
        // Where the first ones have just gone, openraft would send the others as if nothing lay between.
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
        let bytes = self.room.clone().acquire_many_owned(bytes).await.map_err(io::Error::other)?;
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

#[cfg(test)]
mod tests;
