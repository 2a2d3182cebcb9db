//! Work on large objects. Checking and merging one may take seconds without a pause, and other requests are not to wait for that.

use std::future::poll_fn;
use std::pin::pin;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Mutex;

/// From this size on, a body or a stored object may take longer than others should wait.
const LARGE_OBJECT_BYTES: usize = 64 << 10;

/// Does work while the other tasks of this thread are handed to another.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let has_others = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_others { tokio::task::block_in_place(work) } else { work() }
}

/// The same for work that may make the machines of large patterns, of which one is done at a time: each takes up to a hundred megabytes, and would push
/// those of the others out. Who waits holds no thread: there may be more of them than the runtime has, which the store needs too.
pub(crate) async fn run_exclusive<T>(work: impl FnOnce() -> T) -> T {
    static LOCK: Mutex<()> = Mutex::const_new(());
    let _guard = LOCK.lock().await;
    run(work)
}

/// Does work on so many bytes: [`apart`], if they are many.
pub(crate) fn run_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes < LARGE_OBJECT_BYTES { work() } else { run(work) }
}

/// The same for work that waits now and then.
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
    async fn others_go_on_meanwhile() {
        let work = async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        };
        assert_eq!(tokio::spawn(poll_if_large(LARGE_OBJECT_BYTES, work)).await.unwrap(), Ok(()));
    }
}
