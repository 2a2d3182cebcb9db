//! Graceful node shutdown: delays the host's shutdown until the pods have stopped.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::pod::observed::Waiting;

/// Whether the host is shutting down.
#[derive(Debug, Default)]
pub struct ShutdownManager {}

impl ShutdownManager {
    /// Whether a shutdown has begun. The node is then not ready.
    pub fn is_shutting_down(&self) -> bool {
        false // SKELETON
    }

    /// Rejects a new pod during a shutdown.
    pub fn admit(&self) -> Result<(), Waiting> {
        Ok(()) // SKELETON
    }
}

/// Waits for a shutdown of the host, until cancelled.
pub async fn run(_context: Arc<Context>, _stop: CancellationToken) {}
