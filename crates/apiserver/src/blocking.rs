//! Runs CPU-heavy work without stalling other requests. Validating or merging a large object can take seconds without yielding.

use std::future::poll_fn;
use std::pin::pin;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Mutex, Semaphore};

/// Work on a body or object of at least this size counts as blocking.
const LARGE_OBJECT_BYTES: usize = 64 << 10;
/// How many calls of [`run_limited`] hold a thread at once.
const MAX_LIMITED_THREADS: usize = 16;

/// Runs `work` after moving this thread's other tasks to another worker.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let has_others = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_others { tokio::task::block_in_place(work) } else { work() }
}

/// Like [`run`], but one caller at a time, for work that may compile large regular expressions.
///
/// Each of those takes up to 100 MB and would evict the others from their cache. Waiters hold no thread, since there may be more of them
/// than the runtime has threads, and the store needs those too.
pub(crate) async fn run_exclusive<T>(work: impl FnOnce() -> T) -> T {
    static LOCK: Mutex<()> = Mutex::const_new(());
    let _guard = LOCK.lock().await;
    run(work)
}

/// Like [`run`], for work that any number of requests can cause at once, such as a long CEL evaluation. Waiters hold no thread.
pub(crate) async fn run_limited<T>(work: impl FnOnce() -> T) -> T {
    static PERMITS: Semaphore = Semaphore::const_new(MAX_LIMITED_THREADS);
    let _permit = PERMITS.acquire().await;
    run(work)
}

/// Runs `work` on `bytes` of data: inline if that is small, otherwise through [`run`].
pub(crate) fn run_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes < LARGE_OBJECT_BYTES { work() } else { run(work) }
}

/// Like [`run_if_large`], for each poll of a future.
pub(crate) async fn poll_if_large<T>(bytes: usize, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|waker| run_if_large(bytes, || work.as_mut().poll(waker))).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_blocking_work() {
        let work = async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        };
        assert_eq!(tokio::spawn(poll_if_large(LARGE_OBJECT_BYTES, work)).await.unwrap(), Ok(()));
    }
}
