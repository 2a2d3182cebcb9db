//! A member's dedicated threads: the log writer, apply, the engine remover, and optionally a runtime. Shutdown joins each of them, so that
//! nothing uses the disk after the member has stopped.

use crate::runtime::host;
use crate::runtime::host::Host;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long shutdown waits for a worker to finish its current write.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A running worker. One with a queue ends when the queue closes, and dropping it has no effect. A runtime ends when it is dropped.
pub(crate) struct Worker {
    name: &'static str,
    stop: CancellationToken,
    ended: oneshot::Receiver<()>,
    thread: Option<std::thread::JoinHandle<()>>,
    _stopping: Option<DropGuard>,
}

/// A worker's job queue. It ends when the worker should stop.
pub(crate) struct Queue<T> {
    jobs: mpsc::Receiver<T>,
    stop: CancellationToken,
}

/// Unparks a thread that waits for a job.
struct ThreadWaker(std::thread::Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> Queue<T> {
    /// Waits up to `time` for a job by parking the thread. In the simulation it does not wait.
    pub fn next_within(&mut self, time: Duration) -> Result<T, mpsc::error::TryRecvError> {
        if Host::current().is_none() && !time.is_zero() {
            let (waker, started) = (Waker::from(Arc::new(ThreadWaker(std::thread::current()))), std::time::Instant::now());
            // The thread may be unparked for a job that it has already taken.
            while let Some(left) = time.checked_sub(started.elapsed()) {
                if let Poll::Ready(job) = self.jobs.poll_recv(&mut Context::from_waker(&waker)) {
                    return job.ok_or(mpsc::error::TryRecvError::Disconnected);
                }
                std::thread::park_timeout(left);
            }
        }
        self.try_next()
    }

    /// Takes a job without waiting.
    pub fn try_next(&mut self) -> Result<T, mpsc::error::TryRecvError> {
        self.jobs.try_recv()
    }

    /// Waits for a job. `None` once the worker should stop and the queue is empty.
    pub async fn next(&mut self) -> Option<T> {
        tokio::select! {
            biased;
            job = self.jobs.recv() => job,
            () = self.stop.cancelled() => None,
        }
    }
}

impl Worker {
    /// Starts a worker with a queue: on its own thread, or as a task of a simulated host.
    pub fn start<T, F>(name: &'static str, jobs: mpsc::Receiver<T>, work: impl FnOnce(Queue<T>) -> F) -> io::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = CancellationToken::new();
        let (done, ended) = oneshot::channel();
        let work = work(Queue { jobs, stop: stop.clone() });
        let work = async move {
            work.await;
            // There may be no waiter.
            let _alone = done.send(());
        };
        let thread = match Host::current() {
            None => Some(std::thread::Builder::new().name(name.into()).spawn(move || futures::executor::block_on(work))?),
            Some(_) => {
                // The task dies with its host, and is stopped like a thread.
                drop(host::spawn(work));
                None
            }
        };
        Ok(Self { name, stop, ended, thread, _stopping: None })
    }

    /// Starts a thread with a single-threaded runtime. Its tasks are dropped when the worker stops.
    pub async fn runtime(name: &'static str) -> io::Result<(Self, Handle)> {
        let stop = CancellationToken::new();
        let ((done, ended), (handle_tx, handle_rx)) = (oneshot::channel(), oneshot::channel());
        let stopped = stop.clone().cancelled_owned();
        // A runtime cannot be dropped inside a task, which the caller is, so it never leaves its thread.
        let run = move || {
            let runtime = Builder::new_current_thread().thread_name(format!("{name}-blocking")).enable_all().build();
            let _gone = match runtime {
                Ok(runtime) => handle_tx.send(Ok(runtime.handle().clone())).map(|()| runtime.block_on(stopped)),
                Err(error) => handle_tx.send(Err(error)),
            };
            let _alone = done.send(());
        };
        let thread = Some(std::thread::Builder::new().name(name.into()).spawn(run)?);
        let worker = Self { name, _stopping: Some(stop.clone().drop_guard()), stop, ended, thread };
        Ok((worker, handle_rx.await.map_err(io::Error::other)??))
    }

    /// Lets the worker finish its queued jobs, and waits until it has released its resources.
    pub async fn finish(self) {
        self.stop.cancel();
        let deadline = Instant::now() + JOIN_TIMEOUT;
        if tokio::time::timeout_at(deadline, self.ended).await.is_err() {
            tracing::error!(worker = self.name, "worker thread did not stop in time; abandoning it");
            return;
        }
        if let Some(thread) = self.thread {
            // The thread is about to exit.
            let joined = tokio::time::timeout_at(deadline, host::blocking(move || thread.join().is_ok())).await;
            if !matches!(joined, Ok(Ok(true))) {
                tracing::error!(worker = self.name, "worker thread panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_stale_unpark_does_not_shorten_a_later_wait() {
        let ((put, jobs), time) = (mpsc::channel(1), Duration::from_millis(20));
        let mut queue = Queue { jobs, stop: CancellationToken::new() };
        assert!(queue.next_within(time).is_err());
        put.try_send(7).unwrap();
        assert_eq!(queue.next_within(time), Ok(7));
        let started = std::time::Instant::now();
        assert!(queue.next_within(time).is_err());
        assert!(started.elapsed() >= time);
    }
}
