//! Opens and closes the store, for `tricorn server` and `tricorn etcd`.

pub mod flags;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use tricorn_store::{StopReason, Store, StoreConfig};

/// The time that the store gets to close. When it has failed by itself, no second signal is coming to end the wait.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a store. Returns `None` if `stop` is cancelled while it waits for other members.
pub async fn open_store(config: StoreConfig, stop: &CancellationToken) -> Result<Option<Store>> {
    match Store::start(StoreConfig { cancel_start: stop.clone(), ..config }).await {
        Err(tricorn_store::Error::Stopped) if stop.is_cancelled() => Ok(None),
        started => Ok(Some(started?)),
    }
}

/// Shuts the store down. Unless `stop` was cancelled, the store has stopped by itself, and the result says why.
///
/// A failure is an error, so that a supervisor restarts the process. Removal from the cluster is not, so that it does not.
pub async fn close_store(store: &Store, data_dir: &Path, stop: &CancellationToken) -> Result<()> {
    let failed = if stop.is_cancelled() { None } else { Some(store.failure().await) };
    let Ok(closed) = tokio::time::timeout(CLOSE_TIMEOUT, store.shutdown()).await else {
        tracing::error!(
            data_dir = %data_dir.display(),
            timeout_seconds = CLOSE_TIMEOUT.as_secs(),
            reason = failed.map(|end| end.to_string()),
            "the store has not closed in time; check the disk. Acknowledged writes are safe in the write-ahead log"
        );
        crate::process::signals::exit_immediately(1);
    };
    match failed {
        Some(StopReason::Removed) => {
            tracing::warn!(data_dir = %data_dir.display(), "data-dir used by this member must be removed before it joins again");
            closed.context("close the store")
        }
        Some(StopReason::Broken(reason)) => bail!(
            "I/O error in {}: {reason}: check whether the disk is full or failing, then start again; the other members repair a damaged \
             log",
            data_dir.display()
        ),
        Some(StopReason::Damaged(reason)) => bail!(
            "the state in {} is damaged: {reason}: start again to fetch a copy from another member; if there is none, restore a snapshot",
            data_dir.display()
        ),
        Some(StopReason::Diverged(why)) => bail!("{}: {why}", data_dir.display()),
        Some(end @ StopReason::Panicked) => bail!("{end}: this is a bug in Tricorn, please report it with the log; then start again"),
        None => closed.context("close the store"),
    }
}
