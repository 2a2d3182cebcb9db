//! Slow work that a sync begins, and a later sync picks up.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::handle::Shared;

/// How long the sync that begins a task waits for it. Most end sooner, which saves a sync and starts a pod's containers together.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// A task that wakes the worker when it ends. Dropping it cancels the work.
pub(super) struct Task<T> {
    result: oneshot::Receiver<T>,
    is_new: bool,
    task: AbortOnDropHandle<()>,
}

impl<T: Send + 'static> Task<T> {
    pub(super) fn spawn(shared: &Arc<Shared>, work: impl Future<Output = T> + Send + 'static) -> Self {
        let (shared, work, (sender, result)) = (shared.clone(), Box::pin(work), oneshot::channel());
        let task = tokio::spawn(async move {
            drop(sender.send(work.await));
            shared.wake.notify_one();
        });
        Self { result, is_new: true, task: AbortOnDropHandle::new(task) }
    }

    /// The result, if the work has ended. The first call waits a moment for it.
    pub(super) async fn result(&mut self) -> Option<T> {
        if std::mem::take(&mut self.is_new)
            && let Ok(Ok(result)) = tokio::time::timeout(FIRST_WAIT, &mut self.result).await
        {
            return Some(result);
        }
        self.try_result().await
    }

    /// Like [`Self::result`], without waiting. A panic of the work continues in the worker, which is then restarted.
    pub(super) async fn try_result(&mut self) -> Option<T> {
        match self.result.try_recv() {
            Ok(result) => Some(result),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => std::panic::resume_unwind((&mut self.task).await.err()?.try_into_panic().ok()?),
        }
    }

    /// Cancels the work, and waits until it no longer runs.
    pub(super) async fn cancel(self) {
        self.task.abort();
        let _ = self.task.await;
    }
}
