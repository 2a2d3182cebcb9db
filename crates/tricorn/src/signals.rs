//! The first signal ends the process in good order, the second at once.

use anyhow::{Context, Result};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The exit code of a process that a second signal ended.
const FORCED: i32 = 130;

/// A token that the first SIGINT or SIGTERM cancels. A second one ends the process.
pub fn shutdown() -> Result<CancellationToken> {
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let token = CancellationToken::new();
    let cancelled = token.clone();
    // This task ends with the process: it is what ends it.
    tokio::spawn(async move {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
        tracing::info!("ending in good order; a second signal ends at once");
        cancelled.cancel();
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
        end_at_once(FORCED);
    });
    Ok(token)
}

/// Ends the process as a crash would. `exit` runs RocksDB's destructors, which wait for its threads, and those may wait for the disk.
pub fn end_at_once(code: i32) -> ! {
    // SAFETY: it takes a number, touches no memory and does not return.
    unsafe { libc::_exit(code) }
}
