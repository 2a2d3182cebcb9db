//! Serves the peer protocol, independently of the transport that carries it.

mod backpressure;
pub(crate) mod service;

use crate::cluster::membership::MembershipManager;
use crate::error::Error;
use crate::handler::backpressure::{APPLY_WAIT_TIMEOUT, ApplyBackpressure};
use crate::integrity::corruption::MAX_APPLY_WAIT;
use crate::integrity::repair::{is_unfit_source, serve_state};
use crate::lease::manager::LeaseManager;
use crate::maintenance::space::SpaceManager;
use crate::raft::errors::fatal_to_io;
use crate::raft::network::{append_from_wire, reply_to_wire};
use crate::raft::node::{Attempt, RaftNode};
use crate::raft::state_machine::SnapshotData;
use crate::read::linearizable::LinearizableReads;
use crate::runtime::host;
use crate::snapshot;
use crate::state::State;
use crate::types::{VoteOf, from_wire, members_to_wire, to_wire, vote_from_wire, vote_to_wire};
use crate::write::proposer::Proposer;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, VoteRequest};
use prost::Message;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;

const REBOOTSTRAPPED: &str = "this member has lost its data and bootstrapped its cluster again while the cluster still exists; remove it, \
                              empty the directory and add it again";

/// The server side of the peer protocol on one member.
pub struct Handler {
    pub(crate) node: Arc<RaftNode>,
    pub(crate) state: Arc<State>,
    pub(crate) reads: Arc<LinearizableReads>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) leases: Arc<LeaseManager>,
    pub(crate) members: Arc<MembershipManager>,
    pub(crate) space: Arc<SpaceManager>,
    /// Only one hash is computed at a time.
    pub(crate) hashing: Arc<Mutex<()>>,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Whether another leader exists although this member leads as the only voter, without whose vote no election is possible.
fn is_another_leader(node: &RaftNode, vote: &VoteOf) -> bool {
    let leads = node.leadership.borrow().is_leader;
    leads && vote.committed && vote.leader_id.term >= node.term() && node.is_only_voter()
}

/// Counts received bytes, and takes entries no faster than [`ApplyBackpressure`] allows.
fn with_backpressure(node: Arc<RaftNode>, requests: BoxStream<'static, peer::AppendRequest>) -> impl Stream<Item = peer::AppendRequest> {
    futures::stream::unfold((node, requests, ApplyBackpressure::default()), |(node, mut requests, mut backpressure)| async move {
        let request = requests.next().await?;
        let bytes = request.encoded_len();
        node.counters.peer_received_bytes.add(bytes as u64);
        if let Some(due) = request.entries.last().and_then(|entry| backpressure.note(entry.id?.index, bytes)) {
            // Wait only for what is known to be committed: a later commit index arrives with the requests that are held here.
            let _or_behind = node.await_applied(due.min(node.log.committed_index()), Instant::now() + APPLY_WAIT_TIMEOUT).await;
        }
        Some((request, (node, requests, backpressure)))
    })
}

impl Handler {
    /// The id of this member's cluster.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.node.cluster_id
    }

    /// This member's id.
    #[must_use]
    pub fn member_id(&self) -> u64 {
        self.node.id
    }

    /// Serves a stream of AppendEntries. Once the stream has carried entries, a successful request that only advances the commit index gets
    /// no response, which would wake the leader for nothing. Heartbeats use streams without entries.
    pub fn append(&self, requests: BoxStream<'static, peer::AppendRequest>) -> BoxStream<'static, io::Result<peer::AppendReply>> {
        let (node, damage, has_entries) = (self.node.clone(), self.state.damage.clone(), Arc::new(AtomicBool::new(false)));
        let seen = has_entries.clone();
        let requests = requests.inspect(move |request| {
            seen.fetch_or(!request.entries.is_empty(), Ordering::Relaxed);
        });
        let requests = with_backpressure(node.clone(), requests.boxed()).scan((), move |(), request| {
            let request = append_from_wire(request);
            match &request {
                // This member's entries are not the cluster's, but Raft would treat them as matching.
                Ok(request) if is_another_leader(&node, &request.vote) => {
                    damage.mark_diverged(REBOOTSTRAPPED);
                    return std::future::ready(None);
                }
                // Record the contact now, since the response waits for the disk. A sender with an older vote is not the leader.
                Ok(request) if request.vote.committed && request.vote.leader_id.term >= node.term() => {
                    node.leader_contact.send_replace(Instant::now());
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "failed to decode log entries from a peer"),
            }
            std::future::ready(request.ok())
        });
        let mut last_matched = None;
        let replies = self.node.raft.stream_append(requests.boxed()).filter(move |reply| {
            let is_repeated = matches!(reply, Ok(Ok(matched)) if last_matched.replace(*matched) == Some(*matched));
            std::future::ready(!(is_repeated && has_entries.load(Ordering::Relaxed)))
        });
        replies.map(|reply| reply.map(|reply| reply_to_wire(&reply)).map_err(fatal_to_io)).boxed()
    }

    /// Serves a vote or pre-vote request.
    pub async fn vote(&self, request: peer::VoteRequest) -> io::Result<peer::VoteReply> {
        let vote = vote_from_wire(request.vote.ok_or_else(|| invalid("a vote request without a vote"))?);
        let mut rpc = VoteRequest::new(vote, request.last.map(from_wire));
        if self.node.is_only_voter() {
            // No candidate has later entries than a sole voter that leads, unless this member has lost the data of a larger cluster.
            let leads = self.node.leadership.borrow().is_leader;
            if leads && rpc.last_log_id > self.node.log.last() {
                self.state.damage.mark_diverged(REBOOTSTRAPPED);
            }
            return Err(io::Error::other("this member is the only voter of its cluster"));
        }
        rpc.leadership_transfer_from = request.transfer_from.map(vote_from_wire);
        let raft = &self.node.raft;
        let reply = if request.pre_vote { raft.pre_vote(rpc).await } else { raft.vote(rpc).await };
        let reply = reply.map_err(|openraft::errors::RaftError::Fatal(fatal)| fatal_to_io(fatal))?;
        Ok(peer::VoteReply { vote: Some(vote_to_wire(&reply.vote)), granted: reply.vote_granted, last: reply.last_log_id.map(to_wire) })
    }

    /// Serves a leadership transfer: starts an election at once.
    pub async fn transfer(&self, request: peer::TransferRequest) -> io::Result<peer::TransferReply> {
        let from = vote_from_wire(request.from.ok_or_else(|| invalid("a transfer without a vote"))?);
        let rpc = TransferLeaderRequest::new(from, request.to, request.last.map(from_wire));
        let reply = self.node.raft.handle_transfer_leader(rpc).await.map_err(fatal_to_io)?;
        Ok(peer::TransferReply {
            refused: reply
                .err()
                .map(|error| {
                    match error {
                        TransferLeaderError::LogNotFlushed { .. } => "the transferee's log is behind the leader's",
                        _ => "the transferee's vote has changed",
                    }
                    .to_owned()
                })
                .unwrap_or_default(),
        })
    }

    /// Receives a snapshot from the leader into a new engine, and installs it once it is complete.
    pub async fn install(&self, chunks: BoxStream<'static, peer::SnapshotChunk>) -> io::Result<peer::SnapshotReply> {
        let taken = self.node.counters.snapshots_received.count(self.take_state(chunks)).await;
        taken.inspect_err(|error| tracing::warn!(%error, "failed to receive a snapshot from the leader"))
    }

    async fn take_state(&self, mut chunks: BoxStream<'static, peer::SnapshotChunk>) -> io::Result<peer::SnapshotReply> {
        let first = chunks.next().await.and_then(|chunk| chunk.meta).ok_or_else(|| invalid("a snapshot without metadata"))?;
        let vote = vote_from_wire(first.vote.ok_or_else(|| invalid("a snapshot without a vote"))?);
        tracing::info!("receiving database snapshot");
        let state = self.state.clone();
        let staged = host::blocking_io(move || state.stage()).await?;
        let chunks =
            chunks.inspect(|chunk| self.node.counters.peer_received_bytes.add(chunk.data.len() as u64)).map(|chunk| Ok(chunk.data));
        let (head, staged) = snapshot::receive(staged.engine()?.clone(), staged, self.node.cluster_id, chunks.boxed()).await?;
        let snapshot = openraft::storage::Snapshot { meta: head.position.meta(), snapshot: SnapshotData::StagedSnapshot(staged) };
        let reply = self.node.raft.install_full_snapshot(vote, snapshot).await.map_err(fatal_to_io)?;
        Ok(peer::SnapshotReply { vote: Some(vote_to_wire(&reply.vote)) })
    }

    /// Streams this member's state to a member that is repairing its own.
    pub fn state(&self, request: peer::StateRequest) -> BoxStream<'static, io::Result<peer::SnapshotChunk>> {
        serve_state(self.node.clone(), self.state.clone(), request)
    }

    /// Proposes commands that a follower has forwarded.
    pub async fn forward(&self, request: peer::ForwardRequest) -> peer::Answer {
        self.node.counters.peer_received_bytes.add(request.command.len() as u64);
        let reply = match self.proposer.propose_forwarded(request.command).await {
            Ok(Attempt::Done(reply)) => reply,
            Ok(Attempt::Again) => Reply::Failure(Error::NotLeader.to_failure()),
            Err(error) => Reply::Failure(error.to_failure()),
        };
        peer::Answer { reply: Some(reply) }
    }

    /// Returns the index that a linearizable read must wait for.
    pub async fn read_index(&self, request: peer::ReadIndexRequest) -> peer::ReadIndexReply {
        match self.reads.read_index_for(request).await {
            Ok(Attempt::Done(index)) => peer::ReadIndexReply { index, failure: None },
            Ok(Attempt::Again) => peer::ReadIndexReply { index: 0, failure: Some(Error::NotLeader.to_failure()) },
            Err(error) => peer::ReadIndexReply { index: 0, failure: Some(error.to_failure()) },
        }
    }

    /// Renews a lease.
    pub async fn keep_alive(&self, lease: i64) -> peer::LeaseReply {
        match self.leases.renew_locally(lease).await {
            Ok(granted) => peer::LeaseReply { granted, remaining: granted, ..peer::LeaseReply::default() },
            Err(error) => peer::LeaseReply { failure: Some(error.to_failure()), ..peer::LeaseReply::default() },
        }
    }

    /// Returns a lease's remaining TTL, and this member's election timeout, because peers also use this call as a probe.
    pub fn time_left(&self, lease: i64) -> peer::LeaseReply {
        let election_timeout_millis = u64::try_from(self.node.election_timeout.as_millis()).unwrap_or(u64::MAX);
        let reply = peer::LeaseReply { election_timeout_millis, ..peer::LeaseReply::default() };
        let leadership = self.node.leadership.borrow().clone();
        if !self.node.has_leader_lease(&leadership) {
            return peer::LeaseReply { failure: Some(Error::NotLeader.to_failure()), ..reply };
        }
        let (granted, remaining) = self.leases.lessor.time_left(lease).unwrap_or((0, 0));
        peer::LeaseReply { granted, remaining, ..reply }
    }

    /// Serves a membership change.
    pub async fn change(&self, request: peer::ChangeRequest) -> peer::ChangeReply {
        let result = match request.change {
            Some(change) => self.members.change_locally(change).await,
            None => Err(Error::Raft("an empty membership change".into())),
        };
        peer::ChangeReply { failure: result.err().map(|error| error.to_failure()) }
    }

    /// Hashes this member's data at a revision, once it has applied as much as the requester.
    pub async fn hash_kv(&self, request: peer::HashKvRequest) -> peer::HashKvReply {
        let hashed = async {
            self.node.await_applied(request.index, Instant::now() + MAX_APPLY_WAIT).await?;
            // A hash reads everything, and continues after the requester has given up.
            let turn = self.hashing.clone().lock_owned().await;
            crate::integrity::corruption::hash(&self.state, request.revision, turn).await
        };
        match hashed.await {
            Ok(found) => peer::HashKvReply { hash: found.hash, compacted: found.compacted, failure: None },
            Err(error) => peer::HashKvReply { failure: Some(error.to_failure()), ..peer::HashKvReply::default() },
        }
    }

    /// This member's status: its membership, leader and progress.
    pub fn group(&self) -> peer::GroupReply {
        let (membership, at) = (self.node.membership(), *self.node.applied.borrow());
        peer::GroupReply {
            cluster_id: self.node.cluster_id,
            membership: Some(members_to_wire(membership.membership())),
            membership_index: membership.log_id().map(|id| id.index),
            leader: self.node.leadership.borrow().leader.unwrap_or(0),
            committed: self.node.has_applied(&membership),
            applied: at.index,
            revision: at.revision,
            digests: at.digests.into_iter().flatten().collect(),
            is_disk_full: self.space.is_disk_full(),
            damaged: is_unfit_source(&self.node, &self.state),
        }
    }
}
