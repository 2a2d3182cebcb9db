//! Signal handling: the first signal starts a graceful shutdown, and the second exits immediately.

use anyhow::{Context, Result};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The exit code after a second signal.
const EXIT_FORCED: i32 = 130;

/// A token that the first SIGINT or SIGTERM cancels. A second signal exits the process.
pub fn shutdown() -> Result<CancellationToken> {
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let token = CancellationToken::new();
    let cancelled = token.clone();
    // Detached: this task must live until the process exits.
    tokio::spawn(async move {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
        tracing::info!("received a signal; shutting down (a second signal exits immediately)");
        cancelled.cancel();
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
        exit_immediately(EXIT_FORCED);
    });
    Ok(token)
}

/// Keeps SIGHUP, which logrotate or a closed terminal sends, from ending the process. A handler is used because children, such as
/// containerd, would inherit an ignored signal.
pub fn survive_hangup() -> Result<()> {
    let mut hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
    // Detached: this task must live until the process exits.
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            tracing::info!("ignored SIGHUP; restart to apply a changed configuration");
        }
    });
    Ok(())
}

/// Exits without running destructors. `exit` would run RocksDB's, which wait for its threads, and those may be stuck on the disk.
pub fn exit_immediately(code: i32) -> ! {
    // SAFETY: `_exit` takes only an integer and does not return.
    unsafe { libc::_exit(code) }
}
