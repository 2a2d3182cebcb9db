//! Watchers who see the same. What they are told is put together once for all who stand at the same place.

use super::batch::Batch;
use super::state::Position;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;
use tricorn_meta::Status;

/// At most so many batches are kept for those who come later.
const KEPT_BATCHES: usize = 8;

/// What a watcher is told, and where it stands then.
#[derive(Clone, Debug)]
pub(crate) struct Told {
    pub batch: Arc<Batch>,
    /// The place behind the batch.
    pub next: Position,
    /// There was more to tell than fits into one batch.
    pub more: bool,
}

/// What somebody was told at a place.
#[derive(Debug)]
struct Kept {
    place: Position,
    told: Told,
    /// The next tick of those who were told.
    until: Instant,
}

impl Kept {
    /// Whether the next tick is still to come.
    fn is_fresh(&self) -> bool {
        Instant::now() < self.until
    }
}

/// All who watch the same part of a resource without a selector.
#[derive(Debug, Default)]
pub(crate) struct Audience(Mutex<Vec<Kept>>);

impl Audience {
    /// What a watcher at `place` is told: what another one has been told there since the last tick, or else what `gather` finds, which is kept `until` the next.
    /// More may have happened meanwhile: whoever comes late for a tick hears of that at the next one, and stands where all others stand until then.
    pub fn tell(
        &self,
        place: Position,
        until: impl FnOnce() -> Instant,
        gather: impl FnOnce() -> Result<Told, Status>,
    ) -> Result<Told, Status> {
        let mut batches = self.0.lock();
        if let Some(kept) = batches.iter().find(|kept| kept.place == place && kept.is_fresh()) {
            return Ok(kept.told.clone());
        }
        let told = gather()?;
        if !told.batch.events.is_empty() {
            if batches.len() == KEPT_BATCHES {
                batches.remove(0);
            }
            batches.push(Kept { place, told: told.clone(), until: until() });
        }
        Ok(told)
    }

    /// Drops what nobody is told any more. Whoever has been told does so at the next tick, since nothing else may happen for a long time.
    pub fn forget(&self) {
        self.0.lock().retain(Kept::is_fresh);
    }
}
