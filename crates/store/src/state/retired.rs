//! Deletes unused engines: one that a snapshot has replaced, or an incomplete snapshot. Closing an engine and deleting its files takes
//! seconds, which neither apply nor Raft's tasks can wait for, so a dedicated thread does it.

use crate::engine::{Disk, Engine, Purpose};
use crate::runtime::worker::Worker;
use std::io;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// Engines that may wait for deletion.
const MAX_QUEUED: usize = 8;

/// An engine that is closed and deleted on drop. If that fails, the next start deletes it.
pub(crate) struct RetiredEngine {
    pub name: String,
    /// Taking it out keeps the files.
    pub engine: Option<Arc<dyn Engine>>,
    pub disk: Arc<dyn Disk>,
    /// Reserves the name until the files are gone.
    pub _permit: Option<OwnedSemaphorePermit>,
}

impl RetiredEngine {
    /// Creates an empty engine for an incoming state, and a guard that deletes it unless the state arrives. Blocks.
    pub fn fresh(disk: Arc<dyn Disk>, name: String, permit: Option<OwnedSemaphorePermit>) -> io::Result<(Arc<dyn Engine>, Self)> {
        disk.remove(&name)?;
        let engine = disk.open(&name, Purpose::State)?;
        Ok((engine.clone(), Self { name, engine: Some(engine), disk, _permit: permit }))
    }

    /// Whether the engine has another owner, who would be the one to close it.
    pub fn has_readers(&self) -> bool {
        self.engine.as_ref().is_some_and(|engine| Arc::strong_count(engine) > 1)
    }
}

impl Drop for RetiredEngine {
    fn drop(&mut self) {
        if self.engine.take().map(drop).is_some()
            && let Err(error) = self.disk.remove(&self.name)
        {
            tracing::warn!(engine = %self.name, %error, "failed to delete an unused state");
        }
    }
}

/// The queue of engines to delete.
#[derive(Clone)]
pub(crate) struct EngineRemover(mpsc::Sender<RetiredEngine>);

impl EngineRemover {
    /// Also returns the receiver for [`start`].
    pub fn new() -> (Self, mpsc::Receiver<RetiredEngine>) {
        let (put, queue) = mpsc::channel(MAX_QUEUED);
        (Self(put), queue)
    }

    /// Queues an engine for deletion. If the thread has ended or its queue is full, the caller deletes it.
    pub fn remove(&self, retired: RetiredEngine) {
        drop(self.0.try_send(retired));
    }
}

/// Starts the thread.
pub(crate) fn start(queue: mpsc::Receiver<RetiredEngine>) -> io::Result<Worker> {
    Worker::start("remover", queue, |mut queue| async move {
        while let Some(retired) = queue.next().await {
            drop(retired);
        }
    })
}
