//! openraft's `RaftStateMachine`: a handle that passes committed entries and snapshots to the apply thread (`crate::apply`).

use crate::data_dir::identity::Identity;
use crate::error::Result;
use crate::runtime::host;
use crate::runtime::mutation::{Mutation, active};
use crate::snapshot;
use crate::state::position::Position;
use crate::state::{StagedSnapshot, State};
use crate::types::{EntryOf, LogId, SnapshotMeta, StoredMembers, Types};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{mpsc, oneshot};

/// Committed entries, each with its waiting proposer, if any.
pub(crate) type Batch = Vec<(EntryOf, Option<ApplyResponder<Types>>)>;

pub(crate) type Done = oneshot::Sender<io::Result<()>>;

pub(crate) enum Task {
    Apply(Batch, Done),
    Install(StagedSnapshot, Done),
}

/// The forms that a snapshot takes in openraft's API.
pub(crate) enum SnapshotData {
    /// A local snapshot is only a flushed state. Its bytes are produced when a follower needs them.
    OnDisk,
    /// Being sent to a follower.
    Outgoing(mpsc::Receiver<io::Result<Bytes>>),
    /// Received, and waiting to be installed.
    StagedSnapshot(StagedSnapshot),
}

/// Passes openraft's calls to the apply thread, one at a time.
pub(crate) struct StateMachine {
    state: Arc<State>,
    tasks: mpsc::Sender<Task>,
    /// The result of the last task, if it has not been awaited yet.
    pending: Option<oneshot::Receiver<io::Result<()>>>,
    cluster_id: u64,
    member_id: u64,
    /// Set once Raft has been constructed. Until then Raft asks for snapshots only to read their metadata.
    pub is_running: Arc<AtomicBool>,
}

impl StateMachine {
    /// Returns the handle, and the queue for the apply thread.
    pub fn new(state: Arc<State>, identity: &Identity) -> (Self, mpsc::Receiver<Task>) {
        let (tasks, queue) = mpsc::channel(1);
        let Identity { cluster_id, member_id, .. } = *identity;
        (Self { state, tasks, pending: None, cluster_id, member_id, is_running: Arc::default() }, queue)
    }

    /// Submits a task once the previous one has finished.
    async fn submit(&mut self, task: impl FnOnce(Done) -> Task) -> io::Result<()> {
        self.await_pending().await?;
        let (done, result) = oneshot::channel();
        self.pending = Some(result);
        self.tasks.send(task(done)).await.map_err(stopped)
    }

    /// Waits for the pending task, so that the state matches Raft's view of it.
    async fn await_pending(&mut self) -> io::Result<()> {
        match self.pending.take() {
            Some(result) => result.await.map_err(stopped)?,
            None => Ok(()),
        }
    }
}

fn position(state: &State) -> io::Result<Position> {
    state.position().inspect_err(|error| state.damage.fail_if_damage(error))
}

fn stopped<E>(_: E) -> io::Error {
    io::Error::other("the apply thread has stopped")
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembers), io::Error> {
        self.await_pending().await?;
        let position = position(&self.state)?;
        Ok((position.applied, position.members))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let batch: Batch = entries.try_collect().await?;
        let is_awaited = batch.iter().any(|(_, proposer)| proposer.is_some());
        self.submit(|done| Task::Apply(batch, done)).await?;
        // Waiting costs a follower a needless wakeup. A proposer must learn of a failure at once.
        if is_awaited { self.await_pending().await } else { Ok(()) }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        // A failure is already recorded, and has left the state unchanged.
        let _noted = self.await_pending().await;
        Builder { state: self.state.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        match snapshot {
            SnapshotData::StagedSnapshot(staged) => {
                self.submit(|done| Task::Install(staged, done)).await?;
                self.await_pending().await.inspect(|()| tracing::info!(index = meta.last_log_id.map(|id| id.index), "applied snapshot"))
            }
            SnapshotData::OnDisk | SnapshotData::Outgoing(_) => {
                Err(io::Error::new(io::ErrorKind::InvalidInput, "only a received snapshot can be installed"))
            }
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<crate::types::SnapshotOf<SnapshotData>>, io::Error> {
        self.await_pending().await?;
        let position = position(&self.state)?;
        if position.applied.is_none() {
            return Ok(None);
        }
        // Reading rows during startup would stop a member that must run on a damaged state. A state known to be corrupt is never sent.
        if !self.is_running.load(Ordering::Relaxed) || self.state.alarms().is_corrupt(self.member_id) {
            return Ok(Some(Snapshot { meta: position.meta(), snapshot: SnapshotData::OnDisk }));
        }
        // If this read finds damage, the member fails: a damaged leader would otherwise retry forever.
        let (head, chunks) = snapshot::send(&self.state, self.cluster_id, snapshot::Receiver::Follower).await?;
        Ok(Some(Snapshot { meta: head.position.meta(), snapshot: SnapshotData::Outgoing(chunks) }))
    }
}

/// Builds a snapshot, which here only means flushing the state so that the log before it can be purged.
pub(crate) struct Builder {
    state: Arc<State>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<crate::types::SnapshotOf<SnapshotData>, io::Error> {
        // Read before the flush: entries applied meanwhile may or may not become durable.
        let position = position(&self.state)?;
        let (engine, damage) = (self.state.engine(), self.state.damage.clone());
        if !active(Mutation::SnapshotWithoutFlush) {
            host::blocking_io(move || engine.flush().inspect_err(|error| damage.fail_if_damage(error))).await?;
        }
        Ok(Snapshot { meta: position.meta(), snapshot: SnapshotData::OnDisk })
    }
}
