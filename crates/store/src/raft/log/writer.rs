//! The log writer thread. Jobs that arrive during an fsync form the next batch, so one fsync covers many entries.

use crate::engine::Engine;
use crate::metrics::Counters;
use crate::raft::log::{Inner, PURGED, meta};
use crate::runtime::failure::Failure;
use crate::runtime::host;
use crate::runtime::mutation::{Mutation, active};
use crate::runtime::worker::{Queue, Worker};
use crate::types::{LogId, Types, to_wire};
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use prost::Message;
use std::io;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tricorn_mvcc::{Change, Table};

/// Bytes of one write.
const BATCH_BYTES: usize = 8 << 20;

pub(super) enum Job {
    Append { changes: Vec<Change>, bytes: OwnedSemaphorePermit, last: u64, flushed: IOFlushed<Types> },
    Write { changes: Vec<Change>, sync: bool, done: Option<oneshot::Sender<io::Result<()>>> },
    Purge { upto: LogId },
    Reclaim { done: oneshot::Sender<io::Result<()>> },
}

/// Starts the writer thread.
pub(super) fn start(
    engine: Arc<dyn Engine>,
    inner: Arc<Mutex<Inner>>,
    counters: Arc<Counters>,
    failure: Failure,
    jobs: mpsc::Receiver<Job>,
) -> io::Result<Worker> {
    let writer = Writer { engine, inner, counters, failed: None, failure };
    Worker::start("raft-log", jobs, |queue| writer.failure.clone().guard(writer.run(queue)))
}

struct Writer {
    engine: Arc<dyn Engine>,
    inner: Arc<Mutex<Inner>>,
    counters: Arc<Counters>,
    /// The error after which nothing more is written.
    failed: Option<io::Error>,
    /// Notified of that error. Some writes have no waiter, and Raft would notice only with the next entry, which may never come.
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

    /// Writes a batch unless an earlier write has failed. After a failure the disk's content is unknown, and entries after a gap could not
    /// be read back.
    fn write(&mut self, batch: &mut Batch) -> io::Result<()> {
        if let Some(error) = &self.failed
            && !active(Mutation::WriteAfterFailure)
        {
            return Err(clone_error(error));
        }
        self.inner.lock().writing_since = Some(std::time::Instant::now());
        let result = self.try_write(batch);
        self.inner.lock().writing_since = None;
        if let Err(error) = &result {
            self.failure.report(&format_args!("write the log: {error}"));
            self.failed = Some(clone_error(error));
        }
        result
    }

    fn try_write(&self, batch: &mut Batch) -> io::Result<()> {
        let started = std::time::Instant::now();
        let bytes: usize = batch.changes.iter().map(Change::bytes).sum();
        self.engine.write(std::mem::take(&mut batch.changes), batch.sync)?;
        self.counters.logged_bytes.add(bytes as u64);
        if batch.sync {
            self.counters.fsync.record(started.elapsed());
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

/// `io::Error` is not `Clone`.
fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Jobs that are written together, in order.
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
        let copy = || result.as_ref().map(drop).map_err(clone_error);
        for flushed in self.flushed {
            flushed.io_completed(copy());
        }
        for done in self.done {
            // The caller may have gone.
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
