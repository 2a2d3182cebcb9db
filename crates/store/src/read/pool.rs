//! Runs client reads on blocking threads, with separate concurrency limits so that point reads do not queue behind scans.

use crate::error::{Error, Result};
use crate::runtime::{CancelOnDrop, host};
use crate::state::State;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tricorn_mvcc::{Access, Reader, ResponseBudget};
use tricorn_proto::peer;

/// Concurrent client reads of many rows. Raft's blocking work shares the same thread pool.
pub(crate) const MAX_SCANS: usize = 64;
/// Concurrent reads of few rows. Each takes a thread, and a disk gains little from more.
pub(crate) const MAX_LOOKUPS: usize = 32;

/// Which concurrency limit a read counts against.
#[derive(Clone, Copy)]
pub(crate) enum ReadKind {
    /// A few rows.
    Lookup,
    /// Possibly many rows.
    Scan,
}

/// The permits for blocking reads of the state.
pub(crate) struct ReadPool {
    state: Arc<State>,
    scans: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
}

impl ReadPool {
    pub fn new(state: Arc<State>) -> Self {
        Self { state, scans: Arc::new(Semaphore::new(MAX_SCANS)), lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)) }
    }

    /// Waits for a permit.
    pub async fn acquire(&self, kind: ReadKind) -> Result<OwnedSemaphorePermit> {
        let permits = match kind {
            ReadKind::Lookup => &self.lookups,
            ReadKind::Scan => &self.scans,
        };
        permits.clone().acquire_owned().await.map_err(|_| Error::Stopped)
    }

    /// Runs a read with the permissions of `caller`. The read is cancelled when the future is dropped: otherwise each retry of a client
    /// with a short timeout would add another running scan.
    pub async fn run<T: Send + 'static>(
        &self,
        permit: OwnedSemaphorePermit,
        caller: Option<peer::Caller>,
        meter: Option<Arc<ResponseBudget>>,
        query: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        let state = self.state.clone();
        let waiting = CancelOnDrop::default();
        let abandoned = waiting.0.clone();
        let read = move || {
            let _permit = permit;
            let query =
                |reader: &Reader<'_>, access: &Access| query(&reader.with_budget(meter.as_deref()).with_cancel_flag(&abandoned), access);
            state.check_read(state.read_as(|engine| engine.view(), caller.as_ref(), query))
        };
        host::blocking(read).await.map_err(|_| Error::Stopped)?
    }
}
