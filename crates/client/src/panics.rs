//! Work that nobody waits for must not end unnoticed: a panic is a bug, but one object's bug is no reason to leave all others alone for good.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

/// Before work that has panicked begins again: it may well do so again.
const PAUSE: Duration = Duration::from_secs(1);

/// What `work` comes to; none if it panics, which is logged as an error of `what`.
pub async fn survive<T>(what: &str, work: impl Future<Output = T>) -> Option<T> {
    let ended = AssertUnwindSafe(work).catch_unwind().await;
    ended.inspect_err(|_| tracing::error!(what, "a task has panicked: this is a bug in Tricorn, please report it")).ok()
}

/// Runs what `begin` makes until it ends without a panic, or with one after `stop`. What the tries share must be good whenever one of them breaks off.
pub async fn persist<F: Future<Output = ()>>(what: impl AsRef<str>, stop: CancellationToken, mut begin: impl FnMut() -> F) {
    while survive(what.as_ref(), async { begin().await }).await.is_none() {
        if stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn work_begins_again_until_it_ends_well_or_is_to_stop() {
        let tries = async |failing: u32, stopping: u32| {
            let (stop, tries) = (CancellationToken::new(), Cell::new(0));
            let work = || async {
                tries.set(tries.get() + 1);
                if tries.get() == stopping {
                    stop.cancel();
                }
                assert!(tries.get() > failing, "on purpose");
            };
            persist("test", stop.clone(), work).await;
            tries.get()
        };
        assert_eq!([tries(0, 9).await, tries(2, 9).await, tries(9, 2).await], [1, 3, 2]);
    }
}
