//! Image garbage collection.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::error::Result;

/// The settings of image garbage collection.
#[derive(Debug, Clone, Copy)]
pub struct ImageGcConfig {
    /// The disk usage at which unused images are removed. At 100 they never are.
    pub high_threshold_percent: u8,
    /// The disk usage at which that stops.
    pub low_threshold_percent: u8,
    /// Younger images are kept.
    pub minimum_age: Duration,
    /// An image that is unused for this long is removed whatever the disk usage.
    pub maximum_age: Option<Duration>,
}

impl Default for ImageGcConfig {
    fn default() -> Self {
        Self { high_threshold_percent: 85, low_threshold_percent: 80, minimum_age: Duration::from_mins(2), maximum_age: None }
    }
}

/// Remembers when each image was last used.
#[derive(Debug, Default)]
pub struct ImageGc {}

/// Removes all dead containers that no pod needs, and all unused images that can be pulled again. Returns the bytes freed.
pub async fn reclaim(_context: &Context) -> Result<u64> {
    Ok(0) // SKELETON
}

/// Collects images by the thresholds, until cancelled.
pub async fn run(_context: Arc<Context>, _stop: CancellationToken) {}
