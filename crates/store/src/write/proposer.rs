//! Admits a write and gets it committed: proposed here if this member is the leader, and forwarded to the leader otherwise.

use crate::config::Timing;
use crate::error::{Error, Result};
use crate::raft::node::{Attempt, RaftNode, replaced};
use crate::read::linearizable::LinearizableReads;
use crate::runtime::mutation::{Mutation, active};
use crate::runtime::queue::await_response;
use crate::transport::link::Lane;
use crate::types::Proposal;
use crate::write::batching::{Payload, PendingProposal, ProposalReceiver, ProposalSender, distribute_responses, drive, encode, queue};
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tricorn_mvcc::Limits;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// How long a deposed leader may still take to respond to a command that was forwarded to it.
const DEPOSED_LEADER_GRACE: Duration = Duration::from_millis(100);

/// The entry point of all writes on one member.
pub(crate) struct Proposer {
    pub(super) node: Arc<RaftNode>,
    reads: Arc<LinearizableReads>,
    pub limits: Limits,
    /// One permit for each pending proposal.
    pub permits: Semaphore,
    max_proposals: usize,
    max_apply_gap: u64,
    proposals: ProposalSender,
}

impl Proposer {
    /// Returns the proposer, and the queue for [`Self::serve`].
    pub fn new(node: Arc<RaftNode>, reads: Arc<LinearizableReads>, limits: Limits, timing: &Timing) -> (Arc<Self>, ProposalReceiver) {
        let ((proposals, proposed), Timing { max_proposals, max_apply_gap, .. }) = (queue(), *timing);
        (Arc::new(Self { node, reads, limits, permits: Semaphore::new(max_proposals), max_proposals, max_apply_gap, proposals }), proposed)
    }

    /// Batches queued proposals and sends them, until the member stops.
    pub async fn serve(self: Arc<Self>, queue: ProposalReceiver) {
        let send = |leader, group| -> BoxFuture<'static, u64> { Box::pin(self.clone().send_batch(leader, group)) };
        drive(queue, self.node.leadership.subscribe(), &self.node.stop, || self.node.distance(), send).await;
    }

    /// The number of pending proposals.
    pub fn pending_count(&self) -> usize {
        self.max_proposals.saturating_sub(self.permits.available_permits())
    }

    /// Rejects a write that is invalid or fenced, and applies backpressure when apply lags too far behind the commit index.
    fn admit(&self, command: &peer::Command) -> Result<()> {
        tricorn_mvcc::check_command(command, self.limits)?;
        let term = self.node.term();
        if let Some(fence) = command.fence
            && fence < term
        {
            return Err(Error::Fenced { fence, term });
        }
        let behind = self.node.log.committed_index().saturating_sub(self.node.applied.borrow().index);
        if behind > self.max_apply_gap { Err(Error::TooManyRequests) } else { Ok(()) }
    }

    /// Replicates and applies a command, and returns its response.
    pub async fn propose(&self, command: &peer::Command) -> Result<Reply> {
        self.admit(command)?;
        let _permit = self.permits.try_acquire().map_err(|_| Error::TooManyRequests)?;
        let bytes = Bytes::from(command.encode_to_vec());
        let deadline = self.node.deadline();
        // Counted on drop, because clients usually give up before this member does.
        let failed = self.node.counters.failed_proposals.add_on_drop();
        let result = self.route(&bytes, deadline).await;
        if !matches!(result, Err(Error::Timeout | Error::LeaderChanged | Error::NoLeader)) {
            failed.cancel();
        }
        // These rare commands change how this member admits the next request, so wait until they are applied here.
        let rules = matches!(command.op, Some(Op::Auth(_) | Op::Quota(_) | Op::Alarm(_) | Op::Bump(_) | Op::Compact(_)));
        if rules && result.is_ok() && !self.node.leadership.borrow().is_leader {
            self.reads.catch_up().await;
        }
        result
    }

    async fn route(&self, bytes: &Bytes, deadline: Instant) -> Result<Reply> {
        let mut leadership = self.node.leadership.subscribe();
        loop {
            let led = leadership.borrow_and_update().leader.is_some();
            let attempt = if led { self.submit(Payload::One(bytes.clone()), false, deadline).await? } else { Attempt::Again };
            match attempt {
                // This command failed, though the batch that it was in succeeded.
                Attempt::Done(Reply::Failure(failure)) => return Err(Error::from_failure(&failure)),
                Attempt::Done(reply) => return Ok(reply),
                Attempt::Again => self.node.await_leader(&mut leadership, deadline).await?,
            }
        }
    }

    /// Proposes commands that another member has forwarded.
    pub async fn propose_forwarded(&self, command: Bytes) -> Result<Attempt<Reply>> {
        let load = Payload::forwarded(command)?;
        let count = u32::try_from(load.len()).unwrap_or(u32::MAX);
        let _permits = self.permits.try_acquire_many(count).map_err(|_| Error::TooManyRequests)?;
        self.submit(load, true, self.node.deadline()).await
    }

    /// Queues commands for the next batch, and waits for their response.
    async fn submit(&self, load: Payload, forwarded: bool, deadline: Instant) -> Result<Attempt<Reply>> {
        await_response(self.proposals.put(load, forwarded)?, deadline).await
    }

    /// Gets one batch committed and responds to each proposal in it. Returns the leader that it was sent to.
    async fn send_batch(self: Arc<Self>, leader: u64, mut group: Vec<PendingProposal>) -> u64 {
        let deadline = self.node.deadline();
        let result = if leader == self.node.id {
            self.node.propose_locally(Proposal { bytes: encode(&group) }, deadline).await
        } else {
            for query in group.extract_if(.., |query| query.forwarded) {
                query.respond(Ok(Attempt::Again));
            }
            if group.is_empty() {
                return leader;
            }
            self.forward(leader, encode(&group), deadline).await
        };
        distribute_responses(group, result);
        leader
    }

    /// Forwards an encoded command to the leader.
    async fn forward(&self, leader: u64, bytes: Bytes, deadline: Instant) -> Result<Attempt<Reply>> {
        let link = match self.node.links.get(leader, Lane::Control) {
            Ok(link) => link,
            Err(_) => return Ok(Attempt::Again),
        };
        let within = deadline.saturating_duration_since(Instant::now());
        let mut leadership = self.node.leadership.subscribe();
        self.node.counters.peer_sent_bytes.add(bytes.len() as u64);
        let call = link.forward(peer::ForwardRequest { command: bytes }, within);
        tokio::pin!(call);
        let await_response = tokio::select! {
            biased;
            response = &mut call => Some(response),
            () = replaced(&mut leadership, leader) => None,
        };
        let response = match await_response {
            Some(response) => response,
            // The target is no longer the leader. It may be partitioned and not respond before the deadline.
            None => tokio::time::timeout(DEPOSED_LEADER_GRACE, call).await.map_err(|_| Error::LeaderChanged)?,
        };
        match response {
            Ok(peer::Answer { reply: Some(Reply::Failure(failure)) }) => match Error::from_failure(&failure) {
                Error::NotLeader => Ok(Attempt::Again),
                // The leader stopped while it waited for the commit, so the outcome is unknown.
                Error::Stopped => Err(Error::LeaderChanged),
                error => Err(error),
            },
            Ok(peer::Answer { reply: Some(reply) }) => Ok(Attempt::Done(reply)),
            Ok(peer::Answer { reply: None }) => Err(Error::Raft("the leader sent an empty response".into())),
            Err(error) if error.unsent || active(Mutation::ForwardedTwice) => Ok(Attempt::Again),
            Err(error) => {
                tracing::debug!(leader = %self.node.links.describe(leader), %error, "no response to a forwarded command");
                Err(error.for_write())
            }
        }
    }
}
