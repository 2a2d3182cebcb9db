//! What other members may ask of this one, whatever way they reach it.

use crate::corruption::LAG;
use crate::error::{Error, Result};
use crate::host;
use crate::identity;
use crate::intake::{self, Intake};
use crate::machine::SnapshotData;
use crate::mend;
use crate::network::{append_from_wire, reply_to_wire};
use crate::node::{Attempt, Node};
use crate::proposer::Load;
use crate::snapshot;
use crate::types::{VoteOf, from_wire, members_to_wire, to_wire, vote_from_wire, vote_to_wire};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::raft::TransferLeaderRequest;
use openraft::raft::VoteRequest;
use prost::Message;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;

const BEGUN_ANEW: &str =
    "this member has lost its data and begun a group anew that is still there; remove it, empty the directory and add it anew";

/// The answering half of a member.
pub struct Handler {
    node: Arc<Node>,
    /// One checksum is worked out at a time.
    hashing: Arc<Mutex<()>>,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Whether somebody leads beside a member that leads as the only voter: nobody can be elected without that one's vote.
fn is_another_leader(node: &Node, vote: &VoteOf) -> bool {
    let leads = node.leadership.borrow().is_leader;
    leads && vote.committed && vote.leader_id.term >= node.term() && node.is_only_voter()
}

/// Counts what comes, and takes entries no faster than [`Intake`] allows.
fn paced(node: Arc<Node>, requests: BoxStream<'static, peer::AppendRequest>) -> impl Stream<Item = peer::AppendRequest> {
    futures::stream::unfold((node, requests, Intake::default()), |(node, mut requests, mut intake)| async move {
        let request = requests.next().await?;
        let bytes = request.encoded_len();
        node.counters.peer_received_bytes.add(bytes as u64);
        if let Some(due) = request.entries.last().and_then(|entry| intake.note(entry.id?.index, bytes)) {
            // That more is committed is told only by the requests that wait here.
            let _or_behind = node.await_applied(due.min(node.log.committed_index()), Instant::now() + intake::PATIENCE).await;
        }
        Some((request, (node, requests, intake)))
    })
}

impl Handler {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node, hashing: Arc::default() }
    }

    /// The cluster that this member is of.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.node.cluster_id
    }

    /// The member that answers.
    #[must_use]
    pub fn member_id(&self) -> u64 {
        self.node.id
    }

    /// Takes log entries from a leader. Behind entries, a request that only tells of their commit is not answered unless it is refused: the leader
    /// would be woken to learn nothing. Heartbeats come on streams without entries.
    pub fn append(&self, requests: BoxStream<'static, peer::AppendRequest>) -> BoxStream<'static, io::Result<peer::AppendReply>> {
        let (node, has_entries) = (self.node.clone(), Arc::new(AtomicBool::new(false)));
        let seen = has_entries.clone();
        let requests = requests.inspect(move |request| {
            seen.fetch_or(!request.entries.is_empty(), Ordering::Relaxed);
        });
        let requests = paced(node.clone(), requests.boxed()).scan((), move |(), request| {
            let request = append_from_wire(request);
            match &request {
                // Its entries are not the group's, and Raft would take them for the same.
                Ok(request) if is_another_leader(&node, &request.vote) => {
                    identity::disown(&node, BEGUN_ANEW);
                    return std::future::ready(None);
                }
                // One with an older vote is no leader. The answer tells it too late: it waits for the disk.
                Ok(request) if request.vote.committed && request.vote.leader_id.term >= node.term() => {
                    node.heard.send_replace(Instant::now());
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "a peer sent entries that cannot be read"),
            }
            std::future::ready(request.ok())
        });
        let mut said = None;
        let replies = self.node.raft.stream_append(requests.boxed()).filter(move |reply| {
            let is_repeated = matches!(reply, Ok(Ok(matched)) if said.replace(*matched) == Some(*matched));
            std::future::ready(!(is_repeated && has_entries.load(Ordering::Relaxed)))
        });
        replies.map(|reply| reply.map(|reply| reply_to_wire(&reply)).map_err(io::Error::other)).boxed()
    }

    /// Answers a candidate.
    pub async fn vote(&self, request: peer::VoteRequest) -> io::Result<peer::VoteReply> {
        let vote = vote_from_wire(request.vote.ok_or_else(|| invalid("a vote request without a vote"))?);
        let mut ask = VoteRequest::new(vote, request.last.map(from_wire));
        if self.node.is_only_voter() {
            // Once it leads, nobody has later entries: unless they are of a group that it has forgotten, and that can elect nobody without it.
            let leads = self.node.leadership.borrow().is_leader;
            if leads && ask.last_log_id > self.node.log.last() {
                identity::disown(&self.node, BEGUN_ANEW);
            }
            return Err(io::Error::other("this member is the only voter of its group"));
        }
        ask.leadership_transfer_from = request.transfer_from.map(vote_from_wire).or_else(|| {
            // Only the leader of the term before can have handed over.
            let own = self.node.standing.borrow().vote;
            (request.leadership_transfer && own.committed && own.leader_id.term + 1 == vote.leader_id.term).then_some(own)
        });
        let raft = &self.node.raft;
        let reply = if request.pre_vote { raft.pre_vote(ask).await } else { raft.vote(ask).await }.map_err(io::Error::other)?;
        Ok(peer::VoteReply { vote: Some(vote_to_wire(&reply.vote)), granted: reply.vote_granted, last: reply.last_log_id.map(to_wire) })
    }

    /// Stands for election at once.
    pub async fn transfer(&self, request: peer::TransferRequest) -> io::Result<peer::TransferReply> {
        let from = vote_from_wire(request.from.ok_or_else(|| invalid("a transfer without a vote"))?);
        let ask = TransferLeaderRequest::new(from, request.to, request.last.map(from_wire));
        let reply = self.node.raft.handle_transfer_leader(ask).await.map_err(io::Error::other)?;
        Ok(peer::TransferReply { refused: reply.err().map(|error| error.to_string()).unwrap_or_default() })
    }

    /// Takes a whole state from a leader, beside the present one, and puts it in its place once it is known to be whole.
    pub async fn install(&self, chunks: BoxStream<'static, peer::SnapshotChunk>) -> io::Result<peer::SnapshotReply> {
        let taken = self.node.counters.snapshots_received.count(self.take_state(chunks)).await;
        taken.inspect_err(|error| tracing::warn!(%error, "the state that the leader sent could not be taken"))
    }

    async fn take_state(&self, mut chunks: BoxStream<'static, peer::SnapshotChunk>) -> io::Result<peer::SnapshotReply> {
        let first = chunks.next().await.and_then(|chunk| chunk.meta).ok_or_else(|| invalid("a snapshot without a head"))?;
        let vote = vote_from_wire(first.vote.ok_or_else(|| invalid("a snapshot without a vote"))?);
        tracing::info!("receiving database snapshot: the leader's log does not reach back to this member's");
        let state = self.node.state.clone();
        let staged = host::blocking_io(move || state.stage()).await?;
        let chunks =
            chunks.inspect(|chunk| self.node.counters.peer_received_bytes.add(chunk.data.len() as u64)).map(|chunk| Ok(chunk.data));
        let (head, staged) = snapshot::receive(staged.engine()?.clone(), staged, self.node.cluster_id, chunks.boxed()).await?;
        let snapshot = openraft::storage::Snapshot { meta: head.position.meta(), snapshot: SnapshotData::Staged(staged) };
        let reply = self.node.raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
        Ok(peer::SnapshotReply { vote: Some(vote_to_wire(&reply.vote)) })
    }

    /// This member's whole state, for one whose own is damaged.
    pub fn state(&self, request: peer::StateRequest) -> BoxStream<'static, io::Result<peer::SnapshotChunk>> {
        mend::give(self.node.clone(), request)
    }

    /// Proposes for a member that does not lead.
    pub async fn forward(&self, request: peer::ForwardRequest) -> peer::Answer {
        self.node.counters.peer_received_bytes.add(request.command.len() as u64);
        let reply = match self.propose(request.command).await {
            Ok(Attempt::Done(reply)) => reply,
            Ok(Attempt::Again) => Reply::Failure(Error::NotLeader.to_failure()),
            Err(error) => Reply::Failure(error.to_failure()),
        };
        peer::Answer { reply: Some(reply) }
    }

    async fn propose(&self, command: bytes::Bytes) -> Result<Attempt<Reply>> {
        let node = &self.node;
        let load = Load::forwarded(command)?;
        let count = u32::try_from(load.len()).unwrap_or(u32::MAX);
        let _permits = node.permits.try_acquire_many(count).map_err(|_| Error::TooManyRequests)?;
        node.ask(load, true, node.deadline()).await
    }

    /// How far a reader must have applied.
    pub async fn read_index(&self, request: peer::ReadIndexRequest) -> peer::ReadIndexReply {
        match self.node.read_index_for(request).await {
            Ok(Attempt::Done(index)) => peer::ReadIndexReply { index, failure: None },
            Ok(Attempt::Again) => peer::ReadIndexReply { index: 0, failure: Some(Error::NotLeader.to_failure()) },
            Err(error) => peer::ReadIndexReply { index: 0, failure: Some(error.to_failure()) },
        }
    }

    /// Renews a lease.
    pub async fn keep_alive(&self, lease: i64) -> peer::LeaseReply {
        match self.node.renew_here(lease).await {
            Ok(granted) => peer::LeaseReply { granted, remaining: granted, ..peer::LeaseReply::default() },
            Err(error) => peer::LeaseReply { failure: Some(error.to_failure()), ..peer::LeaseReply::default() },
        }
    }

    /// What is left of a lease; and for how long this member waits for a leader, since this is what it is probed by.
    pub fn time_left(&self, lease: i64) -> peer::LeaseReply {
        let election_timeout_millis = u64::try_from(self.node.election_timeout.as_millis()).unwrap_or(u64::MAX);
        let reply = peer::LeaseReply { election_timeout_millis, ..peer::LeaseReply::default() };
        let leadership = self.node.leadership.borrow().clone();
        if !self.node.keeps_time(&leadership) {
            return peer::LeaseReply { failure: Some(Error::NotLeader.to_failure()), ..reply };
        }
        let (granted, remaining) = self.node.state.lessor.time_left(lease).unwrap_or((0, 0));
        peer::LeaseReply { granted, remaining, ..reply }
    }

    /// Changes the group.
    pub async fn change(&self, request: peer::ChangeRequest) -> peer::ChangeReply {
        let result = match request.change {
            Some(change) => self.node.change_here(change).await,
            None => Err(Error::Raft("an empty change".into())),
        };
        peer::ChangeReply { failure: result.err().map(|error| error.to_failure()) }
    }

    /// What this member holds at a revision, once it has applied as much as the one that asks.
    pub async fn hash_kv(&self, request: peer::HashKvRequest) -> peer::HashKvReply {
        let hashed = async {
            self.node.await_applied(request.index, Instant::now() + LAG).await?;
            // Each goes over everything, and goes on when whoever asked has given up.
            let turn = self.hashing.clone().lock_owned().await;
            self.node.hash_kv(request.revision, turn).await
        };
        match hashed.await {
            Ok(found) => peer::HashKvReply { hash: found.hash, compacted: found.compacted, failure: None },
            Err(error) => peer::HashKvReply { failure: Some(error.to_failure()), ..peer::HashKvReply::default() },
        }
    }

    /// Who is in the group, and how far this member has come.
    pub fn group(&self) -> peer::GroupReply {
        let (membership, at) = (self.node.membership(), *self.node.state.applied.borrow());
        peer::GroupReply {
            cluster_id: self.node.cluster_id,
            membership: Some(members_to_wire(membership.membership())),
            membership_index: membership.log_id().map(|id| id.index),
            leader: self.node.leadership.borrow().leader.unwrap_or(0),
            committed: self.node.has_applied(&membership),
            applied: at.index,
            revision: at.revision,
            digests: at.digests.into_iter().flatten().collect(),
            lacks_room: self.node.lacks_room(),
            damaged: mend::is_unfit(&self.node),
        }
    }
}
