//! What the node, its pods and their containers use.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::context::Context;

/// Measures on demand, and caches what is slow to measure.
#[derive(Debug, Default)]
pub struct Stats {}

/// Keeps the slow measurements current, until cancelled.
pub async fn run(_context: Arc<Context>, _stop: CancellationToken) {}
