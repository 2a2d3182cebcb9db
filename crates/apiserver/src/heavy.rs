//! Work on large objects. Checking and merging one may take seconds without a pause, and the threads that serve requests also keep Raft's time.

use std::future::poll_fn;
use std::pin::pin;
use tokio::runtime::{Handle, RuntimeFlavor};

/// From this size on, a body or a stored object may take longer than a heartbeat can wait.
const HEAVY_BYTES: usize = 64 << 10;

/// Does work on so many bytes. If they are many, the other tasks of this thread are handed to another meanwhile.
pub(crate) async fn on<T>(bytes: usize, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let is_heavy = bytes >= HEAVY_BYTES && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
    poll_fn(|waker| if is_heavy { tokio::task::block_in_place(|| work.as_mut().poll(waker)) } else { work.as_mut().poll(waker) }).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn others_go_on_meanwhile() {
        let work = async {
            let (tell, told) = std::sync::mpsc::channel();
            tokio::spawn(async move { tell.send(()) });
            told.recv_timeout(Duration::from_secs(60))
        };
        assert_eq!(tokio::spawn(on(HEAVY_BYTES, work)).await.unwrap(), Ok(()));
    }
}
