//! What openraft calls the state machine: a handle to the thread that applies.

use crate::host;
use crate::identity::Identity;
use crate::mutation::{Mutation, active};
use crate::position::Position;
use crate::snapshot;
use crate::state::{Applier, Batch, Staged, State};
use crate::types::{LogId, SnapshotMeta, StoredMembers, Types};
use crate::worker::{Queue, Worker};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

type Done = oneshot::Sender<io::Result<()>>;

enum Task {
    Apply(Batch, Done),
    Install(Staged, Done),
}

/// A snapshot in one of its three lives.
pub(crate) enum SnapshotData {
    /// It was enough to make the state durable: it is sent, when somebody wants it, from there.
    Kept,
    /// On its way out.
    Outgoing(mpsc::Receiver<io::Result<Bytes>>),
    /// Arrived, and waiting to be installed.
    Staged(Staged),
}

pub(crate) struct StateMachine {
    state: Arc<State>,
    tasks: mpsc::Sender<Task>,
    /// How the last task ends, where that has not been waited for.
    under_way: Option<oneshot::Receiver<io::Result<()>>>,
    cluster_id: u64,
    member_id: u64,
    /// To be set once Raft has been made. Until then it asks for snapshots only to learn how far they go.
    pub is_running: Arc<AtomicBool>,
}

impl StateMachine {
    /// Starts the apply worker; it ends with this handle at the latest. `logged` is the last entry that the log has by now.
    pub fn start(state: Arc<State>, identity: &Identity, logged: Option<LogId>) -> io::Result<(Self, Worker)> {
        let mut applier = Applier::new(state.clone())?;
        applier.logged_before = logged;
        let (tasks, queue) = mpsc::channel(1);
        let worker = Worker::start("apply", queue, |queue| state.damage.failure.clone().guard(run(applier, queue)))?;
        let Identity { cluster_id, member_id, .. } = *identity;
        Ok((Self { state, tasks, under_way: None, cluster_id, member_id, is_running: Arc::default() }, worker))
    }

    /// Hands the worker a task, once it has done the last one.
    async fn begin(&mut self, task: impl FnOnce(Done) -> Task) -> io::Result<()> {
        self.settle().await?;
        let (done, result) = oneshot::channel();
        self.under_way = Some(result);
        self.tasks.send(task(done)).await.map_err(stopped)
    }

    /// Waits until the state is what Raft takes it to be.
    async fn settle(&mut self) -> io::Result<()> {
        match self.under_way.take() {
            Some(result) => result.await.map_err(stopped)?,
            None => Ok(()),
        }
    }
}

fn position(state: &State) -> io::Result<Position> {
    state.position().inspect_err(|error| state.damage.notice(error))
}

fn stopped<E>(_: E) -> io::Error {
    io::Error::other("the apply thread has stopped")
}

/// Dropping compacted rows is no hurry: after each step so many times its length go by while clients write, and else once its length.
const REST: u32 = 8;
/// For so long after an entry more are expected.
const BUSY: Duration = Duration::from_millis(100);

async fn run(mut applier: Applier, mut queue: Queue<Task>) {
    let damage = applier.state.damage.clone();
    let fail = |error: &io::Error| {
        damage.notice(error);
        damage.failure.note(error);
    };
    let (mut rested, mut applied) = (Instant::now(), Instant::now());
    loop {
        let rest = if applier.has_idle_work() { rested.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        let task = match queue.next_within(rest) {
            Ok(task) => Some(task),
            Err(mpsc::error::TryRecvError::Empty) if applier.has_idle_work() => None,
            Err(mpsc::error::TryRecvError::Empty) => match queue.next().await {
                Some(task) => Some(task),
                None => return,
            },
            Err(mpsc::error::TryRecvError::Disconnected) => return,
        };
        host::disk_pause().await;
        let (result, done) = match task {
            Some(Task::Apply(batch, done)) => (applier.apply(batch), done),
            Some(Task::Install(staged, done)) => (applier.install(staged), done),
            None => {
                let begun = Instant::now();
                if let Err(error) = applier.idle() {
                    tracing::error!(%error, "could not drop compacted rows");
                    fail(&error);
                    return;
                }
                rested = Instant::now() + begun.elapsed() * if applied.elapsed() < BUSY { REST } else { 1 };
                continue;
            }
        };
        applied = Instant::now();
        if let Err(error) = &result {
            let position = applier.position().applied.map(|id| id.to_string());
            tracing::error!(%error, applied = position, "apply failed");
            fail(error);
        }
        let has_failed = result.is_err();
        // The one who asked is gone only when the member is closing.
        let _gone = done.send(result);
        if has_failed {
            return;
        }
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembers), io::Error> {
        self.settle().await?;
        let position = position(&self.state)?;
        Ok((position.applied, position.members))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let batch: Batch = entries.try_collect().await?;
        let is_awaited = batch.iter().any(|(_, proposer)| proposer.is_some());
        self.begin(|done| Task::Apply(batch, done)).await?;
        // A follower would be woken for nothing but to hear that it is done. Who has proposed must learn of a failure at once.
        if is_awaited { self.settle().await } else { Ok(()) }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        // A failure has been noted, and has left the state as it was.
        let _noted = self.settle().await;
        Builder { state: self.state.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        match snapshot {
            SnapshotData::Staged(staged) => {
                self.begin(|done| Task::Install(staged, done)).await?;
                self.settle().await.inspect(|()| tracing::info!(index = meta.last_log_id.map(|id| id.index), "applied snapshot"))
            }
            SnapshotData::Kept | SnapshotData::Outgoing(_) => {
                Err(io::Error::new(io::ErrorKind::InvalidInput, "only a snapshot that has been received can be installed"))
            }
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<crate::types::SnapshotOf<SnapshotData>>, io::Error> {
        self.settle().await?;
        let position = position(&self.state)?;
        if position.applied.is_none() {
            return Ok(None);
        }
        // To read ahead would end a member at each start that has to go on with a damaged state. And no follower is sent one that is known to be wrong.
        if !self.is_running.load(Ordering::Relaxed) || self.state.room().is_stray(self.member_id) {
            return Ok(Some(Snapshot { meta: position.meta(), snapshot: SnapshotData::Kept }));
        }
        // A leader with damage would try again for ever, and whom it sends the state would never have it.
        let (head, chunks) = snapshot::send(&self.state, self.cluster_id, snapshot::Receiver::Follower).await?;
        Ok(Some(Snapshot { meta: head.position.meta(), snapshot: SnapshotData::Outgoing(chunks) }))
    }
}

/// Makes the state durable, which is all a snapshot is here: the log before it may go.
pub(crate) struct Builder {
    state: Arc<State>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<crate::types::SnapshotOf<SnapshotData>, io::Error> {
        // Read before the flush: what is applied meanwhile may or may not become durable.
        let position = position(&self.state)?;
        let (engine, damage) = (self.state.engine(), self.state.damage.clone());
        if !active(Mutation::SnapshotWithoutFlush) {
            host::blocking_io(move || engine.flush().inspect_err(|error| damage.notice(error))).await?;
        }
        Ok(Snapshot { meta: position.meta(), snapshot: SnapshotData::Kept })
    }
}
