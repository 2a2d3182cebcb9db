//! The loop of the apply thread.

use super::Applier;
use crate::raft::state_machine::Task;
use crate::runtime::host;
use crate::runtime::worker::{Queue, Worker};
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Purging compacted rows is not urgent. After each step it pauses this many times the step's duration while clients write, and for one
/// duration otherwise.
const BUSY_PAUSE_FACTOR: u32 = 8;
/// Clients count as writing for this long after an entry.
const BUSY_WINDOW: Duration = Duration::from_millis(100);

/// Starts the apply thread, which serves the queue of a `StateMachine`.
pub(crate) fn start(applier: Applier, tasks: mpsc::Receiver<Task>) -> io::Result<Worker> {
    Worker::start("apply", tasks, |queue| applier.state.damage.failure.clone().guard(run(applier, queue)))
}

async fn run(mut applier: Applier, mut queue: Queue<Task>) {
    let damage = applier.state.damage.clone();
    let fail = |error: &io::Error| {
        damage.fail_if_damage(error);
        damage.failure.report(error);
    };
    let (mut resume_at, mut applied) = (Instant::now(), Instant::now());
    loop {
        let pause = if applier.has_purge_work() { resume_at.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        let task = match queue.next_within(pause) {
            Ok(task) => Some(task),
            Err(mpsc::error::TryRecvError::Empty) if applier.has_purge_work() => None,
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
                let started = Instant::now();
                if let Err(error) = applier.purge_step() {
                    tracing::error!(%error, "failed to delete compacted rows");
                    fail(&error);
                    return;
                }
                resume_at = Instant::now() + started.elapsed() * if applied.elapsed() < BUSY_WINDOW { BUSY_PAUSE_FACTOR } else { 1 };
                continue;
            }
        };
        applied = Instant::now();
        if let Err(error) = &result {
            let applied_index = applier.position().applied.map(|id| id.index);
            tracing::error!(%error, applied_index, "apply failed");
            fail(error);
        }
        let has_failed = result.is_err();
        // The receiver is gone only during shutdown.
        let _gone = done.send(result);
        if has_failed {
            return;
        }
    }
}
