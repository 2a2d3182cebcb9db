//! SKELETON

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use super::Running;

/// The settings.
#[derive(Clone, Debug, Default)]
pub struct Config {}

/// Runs until `stop` is cancelled.
pub(super) async fn run(_server: Running<'_>, _stop: &CancellationToken) -> Result<()> {
    Ok(())
}
