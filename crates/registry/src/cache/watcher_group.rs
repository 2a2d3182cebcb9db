//! A group of watchers that receive the same events. A batch is built once for all members at the same position in the ring buffer.

use super::batch::Batch;
use super::state::Position;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;
use tricorn_meta::Status;

/// How many batches a group keeps for members that ask later.
const MAX_CACHED_BATCHES: usize = 8;

/// A watcher's next batch, and its position afterwards.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub batch: Arc<Batch>,
    /// The position after the batch.
    pub next: Position,
    /// Whether more changes were waiting than fit into the batch.
    pub more: bool,
}

/// The delivery that was built for a watcher at `position`.
#[derive(Debug)]
struct CachedDelivery {
    position: Position,
    delivery: Delivery,
    /// The group's next tick. Busy watchers send their batches at common ticks.
    expires_at: Instant,
}

impl CachedDelivery {
    fn is_fresh(&self) -> bool {
        Instant::now() < self.expires_at
    }
}

/// All watchers of one key prefix that have no selector.
#[derive(Debug, Default)]
pub(crate) struct WatcherGroup(Mutex<Vec<CachedDelivery>>);

impl WatcherGroup {
    /// Returns the delivery that another member got at `position` since the last tick, or builds one and caches it until `next_tick`.
    ///
    /// A cached delivery may lack the newest changes. A late watcher gets those at the next tick, which keeps it at the same position as the
    /// rest of the group.
    pub fn get_or_build(
        &self,
        position: Position,
        next_tick: impl FnOnce() -> Instant,
        build: impl FnOnce() -> Result<Delivery, Status>,
    ) -> Result<Delivery, Status> {
        let mut cached = self.0.lock();
        if let Some(entry) = cached.iter().find(|entry| entry.position == position && entry.is_fresh()) {
            return Ok(entry.delivery.clone());
        }
        let delivery = build()?;
        if !delivery.batch.events.is_empty() {
            if cached.len() == MAX_CACHED_BATCHES {
                cached.remove(0);
            }
            cached.push(CachedDelivery { position, delivery: delivery.clone(), expires_at: next_tick() });
        }
        Ok(delivery)
    }

    /// Frees expired batches. Members call this at the tick after a delivery, because the next change may be a long way off.
    pub fn evict_expired(&self) {
        self.0.lock().retain(CachedDelivery::is_fresh);
    }
}
