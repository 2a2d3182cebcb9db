//! SKELETON

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use super::Running;

/// Runs until `stop` is cancelled.
pub(super) async fn run(_server: Running<'_>, _stop: &CancellationToken) -> Result<()> {
    Ok(())
}
