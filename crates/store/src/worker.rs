//! Threads of a member's own: one writes its log, one applies, one removes states, one may run its tasks. Each has an owner, and is waited for when the member stops, so
//! that nothing uses the disk any more once the member says that it has stopped.

use crate::host::{self, Host};
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long workers are waited for: the longest write under way.
const PATIENCE: Duration = Duration::from_secs(10);

/// A running worker. One with a queue ends with that, and to drop it leaves it alone; one that runs tasks ends when it is dropped.
pub(crate) struct Worker {
    name: &'static str,
    stop: CancellationToken,
    ended: oneshot::Receiver<()>,
    thread: Option<std::thread::JoinHandle<()>>,
    _stopping: Option<DropGuard>,
}

/// What a worker takes its work from; none once it should stop.
pub(crate) struct Queue<T> {
    jobs: mpsc::Receiver<T>,
    stop: CancellationToken,
}

/// A thread that waits for work, or for its time to be over.
struct Sleeper(std::thread::Thread);

impl Wake for Sleeper {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> Queue<T> {
    /// What comes within so long. The thread sleeps meanwhile; the task of a simulated host has none, and does not wait.
    pub fn next_within(&mut self, time: Duration) -> Result<T, mpsc::error::TryRecvError> {
        if Host::current().is_none() && !time.is_zero() {
            let (waker, begun) = (Waker::from(Arc::new(Sleeper(std::thread::current()))), std::time::Instant::now());
            // It may be woken for a job that it has taken already.
            while let Some(left) = time.checked_sub(begun.elapsed()) {
                if let Poll::Ready(job) = self.jobs.poll_recv(&mut Context::from_waker(&waker)) {
                    return job.ok_or(mpsc::error::TryRecvError::Disconnected);
                }
                std::thread::park_timeout(left);
            }
        }
        self.try_next()
    }

    /// What is there already.
    pub fn try_next(&mut self) -> Result<T, mpsc::error::TryRecvError> {
        self.jobs.try_recv()
    }

    /// Waits for work, unless the worker should stop and there is none left.
    pub async fn next(&mut self) -> Option<T> {
        tokio::select! {
            biased;
            job = self.jobs.recv() => job,
            () = self.stop.cancelled() => None,
        }
    }
}

impl Worker {
    /// Starts a worker with a queue: on a thread of its own, or as a task of a simulated host.
    pub fn start<T, F>(name: &'static str, jobs: mpsc::Receiver<T>, work: impl FnOnce(Queue<T>) -> F) -> io::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = CancellationToken::new();
        let (done, ended) = oneshot::channel();
        let work = work(Queue { jobs, stop: stop.clone() });
        let work = async move {
            work.await;
            // Nobody may be waiting.
            let _alone = done.send(());
        };
        let thread = match Host::current() {
            None => Some(std::thread::Builder::new().name(name.into()).spawn(move || futures::executor::block_on(work))?),
            Some(_) => {
                // It dies with its host, and is asked to stop like a thread.
                drop(host::spawn(work));
                None
            }
        };
        Ok(Self { name, stop, ended, thread, _stopping: None })
    }

    /// Starts a thread that runs what is spawned on the handle. Those tasks end with it, wherever they are.
    pub async fn runtime(name: &'static str) -> io::Result<(Self, Handle)> {
        let stop = CancellationToken::new();
        let ((done, ended), (tell, made)) = (oneshot::channel(), oneshot::channel());
        let stopped = stop.clone().cancelled_owned();
        // A runtime cannot be dropped by a task, which is what the caller is: so it never leaves its thread.
        let run = move || {
            let runtime = Builder::new_current_thread().thread_name(format!("{name}-blocking")).enable_all().build();
            let _gone = match runtime {
                Ok(runtime) => tell.send(Ok(runtime.handle().clone())).map(|()| runtime.block_on(stopped)),
                Err(error) => tell.send(Err(error)),
            };
            let _alone = done.send(());
        };
        let thread = Some(std::thread::Builder::new().name(name.into()).spawn(run)?);
        let worker = Self { name, _stopping: Some(stop.clone().drop_guard()), stop, ended, thread };
        Ok((worker, made.await.map_err(io::Error::other)??))
    }

    /// Has the worker finish what it has been given, and waits until it has let go of everything.
    pub async fn finish(self) {
        self.stop.cancel();
        let deadline = Instant::now() + PATIENCE;
        if tokio::time::timeout_at(deadline, self.ended).await.is_err() {
            tracing::error!(worker = self.name, "is stuck, and is left behind");
            return;
        }
        if let Some(thread) = self.thread {
            // It is on its last steps.
            let joined = tokio::time::timeout_at(deadline, host::blocking(move || thread.join().is_ok())).await;
            if !matches!(joined, Ok(Ok(true))) {
                tracing::error!(worker = self.name, "ended with a panic");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_job_that_has_come_between_two_waits_does_not_cut_a_third_short() {
        let ((put, jobs), time) = (mpsc::channel(1), Duration::from_millis(20));
        let mut queue = Queue { jobs, stop: CancellationToken::new() };
        assert!(queue.next_within(time).is_err());
        put.try_send(7).unwrap();
        assert_eq!(queue.next_within(time), Ok(7));
        let begun = std::time::Instant::now();
        assert!(queue.next_within(time).is_err());
        assert!(begun.elapsed() >= time);
    }
}
