//! The interface through which one member reaches another. Production uses gRPC; the simulation has its own implementation.

use crate::error::Error;
use async_trait::async_trait;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error as ThisError;
use tricorn_proto::peer::{
    Answer, AppendReply, AppendRequest, ChangeReply, ChangeRequest, ForwardRequest, GroupReply, HashKvReply, HashKvRequest, LeaseReply,
    ReadIndexReply, ReadIndexRequest, SnapshotChunk, SnapshotReply, StateRequest, TransferReply, TransferRequest, VoteReply, VoteRequest,
};

/// A peer request that got no response.
#[derive(Debug, Clone, ThisError)]
#[error("peer: {reason}")]
pub struct LinkError {
    /// The other member certainly did not process the request.
    pub unsent: bool,
    /// The request timed out.
    pub timed_out: bool,
    /// The cause.
    pub reason: String,
}

impl LinkError {
    /// A timeout after `within`.
    pub(crate) fn late(within: Duration) -> Self {
        Self { unsent: false, timed_out: true, reason: format!("no response within {} ms", within.as_millis()) }
    }

    /// The client's error if this happens to a forwarded write.
    pub(crate) fn for_write(&self) -> Error {
        if self.timed_out { Error::Timeout } else { Error::LeaderChanged }
    }
}

/// The result of a peer request.
pub type LinkResult<T> = Result<T, LinkError>;

/// Traffic classes, each with its own connection, so that bulk data never delays heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Log entries.
    Log,
    /// Votes, heartbeats, read indexes, forwarded requests.
    Control,
    /// Snapshots.
    Bulk,
}

/// Opens links.
pub trait Transport: Send + Sync + 'static {
    /// Sets this member's cluster id, which peers check. It is called before any request other than [`Link::group`].
    fn set_cluster_id(&self, _cluster_id: u64) {}
    /// A link to the member at one of `urls`. It connects lazily and reconnects. If `member` is given, only that member may respond: a
    /// removed one may still be running at its successor's address.
    fn link(&self, member: Option<u64>, urls: &[String], lane: Lane) -> Arc<dyn Link>;
    /// Offers the member at `urls` a reverse connection for the next seconds, in case it cannot dial this one.
    fn offer_reverse_connection(&self, _member: u64, _urls: &[String]) {}
    /// Releases whatever is kept for a member apart from its links.
    fn forget(&self, _member: u64) {}
}

/// One connection to one member.
#[async_trait]
pub trait Link: Send + Sync + 'static {
    /// Sends pipelined AppendEntries requests. Responses arrive in order.
    async fn append(&self, requests: BoxStream<'static, AppendRequest>) -> LinkResult<BoxStream<'static, LinkResult<AppendReply>>>;
    /// Requests a vote.
    async fn vote(&self, request: VoteRequest, within: Duration) -> LinkResult<VoteReply>;
    /// Tells the member to start an election at once.
    async fn transfer(&self, request: TransferRequest, within: Duration) -> LinkResult<TransferReply>;
    /// Sends a snapshot.
    async fn install(&self, chunks: BoxStream<'static, SnapshotChunk>) -> LinkResult<SnapshotReply>;
    /// Requests a snapshot of the member's state.
    async fn state(&self, request: StateRequest) -> LinkResult<BoxStream<'static, LinkResult<SnapshotChunk>>>;
    /// Forwards a command to the leader.
    async fn forward(&self, request: ForwardRequest, within: Duration) -> LinkResult<Answer>;
    /// Requests the read index from the leader.
    async fn read_index(&self, request: ReadIndexRequest, within: Duration) -> LinkResult<ReadIndexReply>;
    /// Renews a lease on the leader.
    async fn keep_alive(&self, lease: i64, within: Duration) -> LinkResult<LeaseReply>;
    /// Requests a lease's remaining TTL from the leader.
    async fn time_left(&self, lease: i64, within: Duration) -> LinkResult<LeaseReply>;
    /// Forwards a membership change to the leader.
    async fn change(&self, request: ChangeRequest, within: Duration) -> LinkResult<ChangeReply>;
    /// Requests the hash of the member's data.
    async fn hash_kv(&self, request: HashKvRequest, within: Duration) -> LinkResult<HashKvReply>;
    /// Requests the member's status and membership.
    async fn group(&self, within: Duration) -> LinkResult<GroupReply>;
}
