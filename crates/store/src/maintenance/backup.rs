//! Streams backups to clients, unless another member would give a better one.

use crate::error::{Error, Result};
use crate::integrity::scrub::caught_up_voters;
use crate::raft::node::RaftNode;
use crate::read::linearizable::LinearizableReads;
use crate::snapshot;
use crate::state::State;
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};

/// Concurrent backups. Each holds a thread and up to a few hundred megabytes for as long as its client reads.
pub(crate) const MAX_BACKUPS: usize = 4;

/// A snapshot that is being streamed.
pub struct SnapshotStream {
    /// The revision it was taken at.
    pub revision: i64,
    /// Its bytes, including the checksum. An error ends the stream.
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Limits and vets the backups of one member.
pub(crate) struct Backups {
    node: Arc<RaftNode>,
    state: Arc<State>,
    reads: Arc<LinearizableReads>,
    permits: Arc<Semaphore>,
}

impl Backups {
    pub fn new(node: Arc<RaftNode>, state: Arc<State>, reads: Arc<LinearizableReads>) -> Self {
        Self { node, state, reads, permits: Arc::new(Semaphore::new(MAX_BACKUPS)) }
    }

    /// Starts streaming the state in the format that `form` encodes.
    pub async fn stream(&self, encode: snapshot::Encoder) -> Result<SnapshotStream> {
        let permit = tokio::time::timeout_at(self.node.deadline(), self.permits.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| Error::TooManyRequests)?.map_err(|_| Error::Stopped)?;
        self.check_fit_for_backup().await?;
        let sent = snapshot::send(&self.state, self.node.cluster_id, snapshot::Receiver::Client { encode, _permit: permit }).await;
        let (head, chunks) = sent.map_err(|error| Error::disk("read the state for a snapshot", &error))?;
        Ok(SnapshotStream { revision: head.revision, chunks })
    }

    /// Fails if this member is lagging or damaged and another voter would give a better backup.
    async fn check_fit_for_backup(&self) -> Result<()> {
        if let Err(error) = self.reads.read_barrier().await {
            let (has_leader, applied) = (self.node.leadership.borrow().leader.is_some(), self.node.applied.borrow().index);
            if has_leader && self.node.voter_statuses().await.iter().any(|(_, group)| !group.damaged && group.applied > applied) {
                return Err(error);
            }
            tracing::warn!(%error, "sending a snapshot although this member may be behind its cluster");
        }
        if self.state.damage.is_marked() || self.state.alarms().is_corrupt(self.node.id) {
            if caught_up_voters(&self.node).await.iter().any(|(_, group)| !group.damaged) {
                return Err(tricorn_mvcc::Error::Corrupt.into());
            }
            tracing::warn!("sending a snapshot although this member is damaged or differs from the others");
        }
        Ok(())
    }
}
