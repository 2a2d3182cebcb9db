//! This member as a Raft participant: its identity, the leader and membership it knows of, and its followers' progress.

use crate::error::{Error, Result};
use crate::metrics::Counters;
use crate::raft::errors::describe_fatal;
use crate::raft::leadership::{Leadership, ServerMetrics};
use crate::raft::log::Log;
use crate::raft::state_machine::StateMachine;
use crate::runtime::failure::Failure;
use crate::state::position::AppliedAt;
use crate::transport::link::{Lane, Link};
use crate::transport::links::Links;
use crate::types::members::is_quorum;
use crate::types::{LogId, Outcome, Proposal, StoredMembers, Types};
use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// How often to retry while no leadership change is signalled.
const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A handle to this member's Raft instance. It knows nothing of reads, proposal batching, leases, auth or disk space.
pub(crate) struct RaftNode {
    pub id: u64,
    pub cluster_id: u64,
    pub request_timeout: Duration,
    pub election_timeout: Duration,
    pub raft: Raft,
    pub log: Log,
    pub links: Arc<Links>,
    pub counters: Arc<Counters>,
    /// The position of the apply thread, shared with the state.
    pub applied: watch::Sender<AppliedAt>,
    pub server_metrics: watch::Receiver<ServerMetrics>,
    pub leadership: watch::Sender<Leadership>,
    pub failure: Failure,
    /// When this member last heard from the leader.
    pub leader_contact: watch::Sender<Instant>,
    /// The last term in which this member transferred leadership away; 0 for none.
    pub transferred_term: AtomicU64,
    pub stop: CancellationToken,
}

/// The result of one attempt to reach the leader.
#[derive(Clone, Copy)]
pub(crate) enum Attempt<T> {
    Done(T),
    /// The request certainly had no effect, so retrying is safe.
    Again,
}

/// Returns once a member other than `leader` is known to be the leader.
pub(crate) async fn replaced(leadership: &mut watch::Receiver<Leadership>, leader: u64) {
    if leadership.wait_for(|now| now.leader.is_some_and(|id| id != leader)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// A follower's progress, as the leader sees it.
pub(crate) struct Follower {
    pub id: u64,
    /// The index of its last replicated entry.
    pub matched: u64,
    /// The time since its last response.
    pub since_contact: Duration,
    /// Whether that was within three election timeouts.
    pub is_reachable: bool,
}

impl RaftNode {
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout
    }

    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    /// Another member's status and membership, if it responds in time and belongs to this cluster.
    pub async fn peer_status(&self, member: u64, within: Duration) -> Option<peer::GroupReply> {
        self.peer_status_over(self.links.get(member, Lane::Control).ok()?.as_ref(), within).await
    }

    /// The status of each other voter that responds within two election timeouts, with its id.
    pub async fn voter_statuses(&self) -> Vec<(u64, peer::GroupReply)> {
        let query = async |voter| Some((voter, self.peer_status(voter, self.election_timeout * 2).await?));
        join_all(self.other_voters().into_iter().map(query)).await.into_iter().flatten().collect()
    }

    /// [`Self::peer_status`] over a given link.
    pub async fn peer_status_over(&self, link: &dyn Link, within: Duration) -> Option<peer::GroupReply> {
        link.group(within).await.ok().filter(|group| group.cluster_id == self.cluster_id)
    }

    /// The read index of the member behind `link`, if a quorum confirms its leadership within two election timeouts.
    pub async fn confirmed_read_index(&self, link: &dyn Link) -> Option<u64> {
        let read = link.read_index(peer::ReadIndexRequest::default(), self.election_timeout * 2).await.ok()?;
        read.failure.is_none().then_some(read.index)
    }

    /// Waits briefly for a leadership change before a retry. Fails once the deadline has passed.
    pub async fn await_leader(&self, leadership: &mut watch::Receiver<Leadership>, deadline: Instant) -> Result<()> {
        let pause = (Instant::now() + LEADER_RETRY_INTERVAL).min(deadline);
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(Error::Stopped),
            // A change only ends the wait early; the retry finds out whether the leader is new.
            _ = tokio::time::timeout_at(pause, leadership.changed()) => {}
        }
        if Instant::now() < deadline {
            return Ok(());
        }
        if leadership.borrow().leader.is_none() { Err(Error::NoLeader) } else { Err(Error::Timeout) }
    }

    /// Appends to this member's log, if it is the leader, and waits for the result of apply.
    pub async fn propose_locally(&self, proposal: Proposal, deadline: Instant) -> Result<Attempt<Reply>> {
        let written = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(Error::Stopped),
            written = tokio::time::timeout_at(deadline, self.raft.client_write(proposal)) => written,
        };
        match written {
            Err(_) => Err(Error::Timeout),
            Ok(Ok(response)) => match response.data {
                Outcome(Some(Ok(reply))) => Ok(Attempt::Done(reply)),
                Outcome(Some(Err(tricorn_mvcc::Error::Fenced { fence, term }))) => Err(Error::Fenced { fence, term }),
                Outcome(Some(Err(error))) => Err(Error::Refused(error)),
                Outcome(None) => Err(Error::Raft("a command was applied but produced no response".into())),
            },
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Ok(Attempt::Again),
            Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => Err(Error::LeaderChanged),
            Ok(Err(RaftError::APIError(_))) => Err(Error::Raft("the proposal was rejected".into())),
            Ok(Err(RaftError::Fatal(error))) => Err(self.fatal(&error)),
        }
    }

    /// Records that Raft has stopped, and returns the error for the client.
    pub fn fatal(&self, error: &openraft::errors::Fatal<Types>) -> Error {
        self.fail(error);
        Error::Stopped
    }

    /// Fails the member, unless it is shutting down anyway.
    pub fn fail(&self, reason: &openraft::errors::Fatal<Types>) {
        if !self.stop.is_cancelled() {
            self.failure.report(&describe_fatal(reason));
        }
    }

    /// The latest membership that this member knows, committed or not.
    pub fn membership(&self) -> Arc<StoredMembers> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// The other members. A joining member may get the membership only with a snapshot; until then these are the ones from its peers file.
    pub fn others(&self) -> BTreeSet<u64> {
        let members = self.membership();
        let mut all =
            if members.get_node(&self.id).is_some() { members.nodes().map(|(id, _)| *id).collect() } else { self.links.members() };
        all.remove(&self.id);
        all
    }

    /// Whether this member is a quorum by itself.
    pub fn is_only_voter(&self) -> bool {
        self.raft.voter_ids().eq([self.id])
    }

    /// The voters other than this member.
    pub fn other_voters(&self) -> BTreeSet<u64> {
        self.membership().voter_ids().filter(|voter| *voter != self.id).collect()
    }

    /// Whether this membership is applied here. One that is only in the log may still be truncated.
    pub fn has_applied(&self, members: &StoredMembers) -> bool {
        members.log_id().is_some_and(|id| id.index <= self.applied.borrow().index)
    }

    /// Transfers leadership to a voter that is caught up. openraft cannot cancel a transfer: if it fails, there is no leader until the next
    /// election.
    pub async fn transfer(&self, id: u64) -> Result<()> {
        // The successor is elected without waiting for the leader lease, and starts tracking lease deadlines at once.
        let term = self.term();
        self.transferred_term.store(term, Ordering::SeqCst);
        self.raft.trigger().transfer_leader(id).await.map_err(|error| self.fatal(&error))?;
        let mut leadership = self.leadership.subscribe();
        let taken = tokio::time::timeout(self.request_timeout, leadership.wait_for(|now| now.term > term && now.leader.is_some())).await;
        match taken {
            Ok(Ok(now)) if now.leader == Some(id) => Ok(()),
            Ok(Ok(_)) => Err(Error::LeaderChanged),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// The progress of each follower. Empty unless this member is the leader.
    pub fn followers(&self) -> Vec<Follower> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let leader_contact = metrics.heartbeat.unwrap_or_default();
        let others = metrics.replication.into_iter().flatten().filter(|(id, _)| *id != self.id);
        let follower = |(id, matched): (u64, Option<LogId>)| {
            let since_contact = leader_contact.get(&id).and_then(Option::as_ref).map_or(Duration::MAX, |at| at.elapsed());
            Follower {
                id,
                matched: matched.map_or(0, |id| id.index),
                since_contact,
                is_reachable: since_contact < self.election_timeout * 3,
            }
        };
        others.map(follower).collect()
    }

    pub fn follower(&self, id: u64) -> Option<Follower> {
        self.followers().into_iter().find(|one| one.id == id)
    }

    pub fn last_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    /// Whether this member is the leader and no other can have been elected yet, so that its lease deadlines are authoritative.
    pub fn has_leader_lease(&self, now: &Leadership) -> bool {
        now.is_leader && self.has_recent_quorum() && self.transferred_term.load(Ordering::SeqCst) != now.term
    }

    /// Whether a quorum has acknowledged this leader, each member within its own election timeout, and so cannot have elected another.
    pub fn has_recent_quorum(&self) -> bool {
        if self.is_only_voter() {
            return true;
        }
        let Ok(leader) = self.raft.as_leader() else { return false };
        if leader.last_quorum_acked().is_some_and(|acked| acked.elapsed() < self.shortest_election_timeout(|_| true)) {
            return true;
        }
        // One member whose timeout is too short for its latency must not cost all clients their leases.
        let mut acked = self.followers();
        acked.retain(|one| one.since_contact < self.shortest_election_timeout(|id| id == one.id));
        is_quorum(self.membership().membership().get_joint_config(), |voter| voter == self.id || acked.iter().any(|one| one.id == voter))
    }

    /// Waits until this member has applied `index`.
    pub async fn await_applied(&self, index: u64, deadline: Instant) -> Result<()> {
        let mut applied = self.applied.subscribe();
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(Error::Stopped),
            reached = tokio::time::timeout_at(deadline, applied.wait_for(|at| at.index >= index)) => match reached {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(Error::Stopped),
                Err(_) => Err(Error::Timeout),
            },
        }
    }

    /// The shortest election timeout of this member and the peers selected by `include`. They differ during a rolling change of flags.
    pub fn shortest_election_timeout(&self, include: impl Fn(u64) -> bool) -> Duration {
        self.links.peers.shortest_election_timeout(self.election_timeout, include)
    }

    /// The estimated network latency of a write that starts at this member.
    pub fn distance(&self) -> Duration {
        let leader = self.leadership.borrow().leader;
        leader.map_or(Duration::ZERO, |leader| self.links.peers.write_latency(leader))
    }

    /// Whether a log write has been waiting for the disk longer than the request timeout. Reads continue then, and so do writes while the
    /// others are a quorum, so nothing else would show the stall.
    pub fn is_log_stalled(&self) -> bool {
        self.log.writing_for() > self.request_timeout
    }
}
