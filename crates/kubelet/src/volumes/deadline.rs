//! System calls on a volume whose server may never answer. Such a call cannot be interrupted, so it gets a thread of its own that the
//! kubelet can abandon. While one hangs, further calls for the same path fail at once, so that threads do not pile up.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

const TIMEOUT: Duration = Duration::from_secs(20);

/// The paths on which an abandoned thread still waits.
static HUNG: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Runs `work`, which touches the file system at `path`.
pub(super) async fn run<T: Send + 'static>(path: &Path, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let path = path.to_owned();
    super::blocking(move || run_for(TIMEOUT, &path, work)).await
}

/// As [`run`], for a caller that cannot await. The runtime's other tasks move to another thread meanwhile.
pub(super) fn run_in_place<T: Send + 'static>(path: &Path, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let wait = || run_for(TIMEOUT, path, work);
    let has_workers = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers { tokio::task::block_in_place(wait) } else { wait() }
}

fn run_for<T: Send + 'static>(timeout: Duration, path: &Path, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "the volume's file system does not respond");
    if HUNG.lock().contains(path) {
        return Err(timed_out());
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    let key = path.to_owned();
    std::thread::Builder::new().name("volume".into()).spawn(move || {
        let result = work();
        let mut hung = HUNG.lock();
        if sender.send(result).is_err() {
            hung.remove(&key);
        }
    })?;
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        // Under the lock, the thread has either sent its result or will find the receiver gone.
        let mut hung = HUNG.lock();
        let late = receiver.try_recv();
        drop(receiver);
        if matches!(late, Err(mpsc::TryRecvError::Empty)) {
            hung.insert(path.to_owned());
        }
        late.unwrap_or_else(|_| Err(timed_out()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_call_is_abandoned_and_blocks_its_path_until_it_returns() {
        let path = Path::new("/hung");
        let (release, released) = mpsc::channel::<()>();
        let hung = run_for(Duration::from_millis(1), path, move || Ok(released.recv().is_ok()));
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        run(path, || Ok(())).await.unwrap_err();
        run(Path::new("/other"), || Ok(())).await.unwrap();

        drop(release);
        crate::volumes::testing::eventually("the path is usable", || run_in_place(path, || Ok(())).is_ok()).await;
    }
}
