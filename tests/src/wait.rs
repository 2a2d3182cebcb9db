//! Polling and timeouts, so that tests need not sleep.

use std::fmt::Display;
use std::future::Future;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls `check` until it returns `Ok`.
///
/// # Panics
/// After `deadline`, with `what` and the last error.
pub async fn until<T, E: Display>(what: &str, deadline: Duration, mut check: impl AsyncFnMut() -> Result<T, E>) -> T {
    let started = Instant::now();
    loop {
        match check().await {
            Ok(found) => return found,
            Err(reason) => assert!(started.elapsed() < deadline, "{what}: not within {deadline:?}: {reason}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Awaits `future` with a timeout.
///
/// # Panics
/// After `deadline`, with `what`.
pub async fn within<T>(what: &str, deadline: Duration, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(deadline, future).await.unwrap_or_else(|_| panic!("{what}: not within {deadline:?}"))
}
