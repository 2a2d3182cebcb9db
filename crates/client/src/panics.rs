//! Panic recovery for background tasks. A bug that one object triggers must not silently stop the work on all others.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

/// Keeps a task that panics repeatedly from spinning.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Returns the output of `work`. If it panics, logs an error that names `task` and returns `None`.
pub async fn catch_panic<T>(task: &str, work: impl Future<Output = T>) -> Option<T> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    result.inspect_err(|_| tracing::error!(task, "a task has panicked: this is a bug in Tricorn, please report it")).ok()
}

/// Runs the future from `start`, and a new one after each panic unless `stop` is cancelled. State that the attempts share must stay
/// consistent when one of them panics.
pub async fn restart_on_panic<F: Future<Output = ()>>(task: impl AsRef<str>, stop: CancellationToken, mut start: impl FnMut() -> F) {
    while catch_panic(task.as_ref(), async { start().await }).await.is_none() {
        if stop.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn work_restarts_until_it_succeeds_or_is_stopped() {
        let tries = async |failing: u32, stopping: u32| {
            let (stop, tries) = (CancellationToken::new(), Cell::new(0));
            let work = || async {
                tries.set(tries.get() + 1);
                if tries.get() == stopping {
                    stop.cancel();
                }
                assert!(tries.get() > failing, "on purpose");
            };
            restart_on_panic("test", stop.clone(), work).await;
            tries.get()
        };
        assert_eq!([tries(0, 9).await, tries(2, 9).await, tries(9, 2).await], [1, 3, 2]);
    }
}
