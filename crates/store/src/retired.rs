//! States that are of no more use: one that a snapshot has replaced, or a snapshot that has not arrived whole. To close one and remove its
//! gigabytes takes seconds, for which neither apply nor the tasks of Raft can wait. So a thread of its own does it.

use crate::engine::{Disk, Engine, Purpose};
use crate::worker::Worker;
use std::io;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// States that wait for their turn.
const QUEUE: usize = 8;

/// An engine that is closed and removed when this is dropped. A directory that cannot go then goes at the next start.
pub(crate) struct Retired {
    pub name: String,
    /// Who takes it out keeps its files.
    pub engine: Option<Arc<dyn Engine>>,
    pub disk: Arc<dyn Disk>,
    /// What keeps others from using the name until the files are gone.
    pub _place: Option<OwnedSemaphorePermit>,
}

impl Retired {
    /// An empty engine for a state that is to come, and what removes it unless that arrives. Blocks.
    pub fn fresh(disk: Arc<dyn Disk>, name: String, place: Option<OwnedSemaphorePermit>) -> io::Result<(Arc<dyn Engine>, Self)> {
        disk.remove(&name)?;
        let engine = disk.open(&name, Purpose::State)?;
        Ok((engine.clone(), Self { name, engine: Some(engine), disk, _place: place }))
    }

    /// Whether somebody else has the engine, and would be the one to close it.
    pub fn is_read(&self) -> bool {
        self.engine.as_ref().is_some_and(|engine| Arc::strong_count(engine) > 1)
    }
}

impl Drop for Retired {
    fn drop(&mut self) {
        if self.engine.take().map(drop).is_some()
            && let Err(error) = self.disk.remove(&self.name)
        {
            tracing::warn!(engine = %self.name, %error, "could not remove a state that is not used");
        }
    }
}

/// Where they go.
#[derive(Clone)]
pub(crate) struct Remover(mpsc::Sender<Retired>);

impl Remover {
    /// With its queue, which is for [`start`].
    pub fn new() -> (Self, mpsc::Receiver<Retired>) {
        let (put, queue) = mpsc::channel(QUEUE);
        (Self(put), queue)
    }

    /// Has it removed; by the caller, where the thread has ended or is far behind.
    pub fn remove(&self, retired: Retired) {
        drop(self.0.try_send(retired));
    }
}

/// Starts the thread.
pub(crate) fn start(queue: mpsc::Receiver<Retired>) -> io::Result<Worker> {
    Worker::start("remover", queue, |mut queue| async move {
        while let Some(retired) = queue.next().await {
            drop(retired);
        }
    })
}
