//! One running member, and the way of a write: proposed here when this member leads, forwarded to the leader otherwise.

use crate::counters::Counters;
use crate::error::{Error, Result};
use crate::failure::Failure;
use crate::leadership::{Leadership, Standing};
use crate::link::{Lane, Link, Links};
use crate::log::Log;
use crate::machine::StateMachine;
use crate::mutation::{Mutation, active};
use crate::passwords::Passwords;
use crate::proposer::{Load, Proposals};
use crate::reads::Waiter;
use crate::state::State;
use crate::types::{Member, Outcome, Proposal, Types};
use bytes::Bytes;
use futures::future::join_all;
use openraft::errors::{ClientWriteError, RaftError};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::{Mutex, RwLock, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_mvcc::Limits;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// Between two looks for a leader, when nobody says that there is a new one.
const RETRY: Duration = Duration::from_millis(20);
/// How long a member that has been replaced as leader is given to answer what it was asked before.
const LAST_WORDS: Duration = Duration::from_millis(100);

pub(crate) struct Node {
    pub id: u64,
    pub cluster_id: u64,
    pub request_timeout: Duration,
    pub election_timeout: Duration,
    pub limits: Limits,
    pub quota_bytes: u64,
    pub raft: Raft,
    pub log: Log,
    pub state: Arc<State>,
    pub passwords: Passwords,
    pub links: Arc<Links>,
    pub counters: Arc<Counters>,
    pub standing: watch::Receiver<Standing>,
    pub leadership: watch::Sender<Leadership>,
    pub failure: Failure,
    /// When the leader was last heard.
    pub heard: watch::Sender<Instant>,
    /// The highest revision that a client has been told here.
    pub told: AtomicI64,
    /// A read barrier has been passed since this member was started: until then its state may be of any age, or empty.
    pub has_caught_up: AtomicBool,
    /// What its disk let the state grow by at the last look: see [`crate::Engine::headroom`].
    pub headroom: AtomicU64,
    /// The last compaction that it has defragmented after, for lack of room, since it was started.
    pub reclaimed: AtomicI64,
    /// Bytes of the largest write that its quota has refused without an alarm, until somebody has looked whether there should be one.
    pub refused: AtomicUsize,
    /// The last term that this member has handed over; 0 for none.
    pub handed_over: AtomicU64,
    /// Up to this index the log is to go as soon as it can: it lies in damaged files, or its disk is nearly full.
    pub doomed: AtomicU64,
    /// What this member says of itself.
    pub own: Member,
    pub permits: Arc<Semaphore>,
    pub max_proposals: usize,
    pub max_apply_gap: u64,
    /// Places for clients' reads of many rows.
    pub scans: Arc<Semaphore>,
    /// And for those of few.
    pub lookups: Arc<Semaphore>,
    /// Places for snapshots that go to clients.
    pub snapshots: Arc<Semaphore>,
    /// The one place for a defragmentation.
    pub defragmenting: Arc<Semaphore>,
    /// Readers of this member.
    pub barriers: mpsc::Sender<Waiter<()>>,
    /// Members that ask this one, when it leads, how far a reader must have applied.
    pub indices: mpsc::Sender<Waiter<Attempt<u64>>>,
    /// Held while rests of leases are written down; shared by those who clear them.
    pub marking: RwLock<()>,
    pub proposals: Proposals,
    /// Held while this member, as the leader, changes who is in the group.
    pub changing: Mutex<()>,
    pub stop: CancellationToken,
}

/// What became of an attempt.
#[derive(Clone, Copy)]
pub(crate) enum Attempt<T> {
    Done(T),
    /// It certainly did not happen: trying again is safe.
    Again,
}

/// Returns once another than `leader` is known to lead.
pub(crate) async fn replaced(leadership: &mut watch::Receiver<Leadership>, leader: u64) {
    if leadership.wait_for(|now| now.leader.is_some_and(|id| id != leader)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Puts what is asked into a bounded queue, and waits for the answer of whoever takes it out. `ask` is handed where the answer goes.
pub(crate) async fn queued<Q, T>(
    queue: &mpsc::Sender<Q>,
    deadline: Instant,
    ask: impl FnOnce(oneshot::Sender<Result<T>>) -> Q,
) -> Result<T> {
    answered(enqueue(queue, ask)?, deadline).await
}

/// The first half of [`queued`].
pub(crate) fn enqueue<Q, T>(queue: &mpsc::Sender<Q>, ask: impl FnOnce(oneshot::Sender<T>) -> Q) -> Result<oneshot::Receiver<T>> {
    let (done, answer) = oneshot::channel();
    queue.try_send(ask(done)).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => Error::TooManyRequests,
        mpsc::error::TrySendError::Closed(_) => Error::Stopped,
    })?;
    Ok(answer)
}

/// The second.
pub(crate) async fn answered<T>(answer: oneshot::Receiver<Result<T>>, deadline: Instant) -> Result<T> {
    match tokio::time::timeout_at(deadline, answer).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(Error::Stopped),
        Err(_) => Err(Error::Timeout),
    }
}

impl Node {
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout
    }

    /// Proposals without an answer.
    pub fn permits_taken(&self) -> usize {
        self.max_proposals.saturating_sub(self.permits.available_permits())
    }

    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    /// What another member says of the group and of itself, if it answers in time and is of this cluster.
    pub async fn group_of(&self, member: u64, within: Duration) -> Option<peer::GroupReply> {
        self.group_over(self.links.get(member, Lane::Control).ok()?.as_ref(), within).await
    }

    /// The same of those of the other voters that answer within two election timeouts, by their ids.
    pub async fn ask_voters(&self) -> Vec<(u64, peer::GroupReply)> {
        let ask = async |voter| Some((voter, self.group_of(voter, self.election_timeout * 2).await?));
        join_all(self.other_voters().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// What [`Node::group_of`] asks, over any link.
    pub async fn group_over(&self, link: &dyn Link, within: Duration) -> Option<peer::GroupReply> {
        link.group(within).await.ok().filter(|group| group.cluster_id == self.cluster_id)
    }

    /// The read index of the member at the other end of a link, if a quorum confirms that it leads within two election timeouts.
    pub async fn confirmed_over(&self, link: &dyn Link) -> Option<u64> {
        let read = link.read_index(peer::ReadIndexRequest::default(), self.election_timeout * 2).await.ok()?;
        read.failure.is_none().then_some(read.index)
    }

    /// Refuses a write that should not even be tried.
    fn admit(&self, command: &peer::Command) -> Result<()> {
        tricorn_mvcc::check_command(command, self.limits)?;
        let term = self.term();
        if let Some(fence) = command.fence
            && fence < term
        {
            return Err(Error::Fenced { fence, term });
        }
        let behind = self.log.committed_index().saturating_sub(self.state.applied.borrow().index);
        if behind > self.max_apply_gap { Err(Error::TooManyRequests) } else { Ok(()) }
    }

    /// Has the group apply a command, and returns what it answered.
    pub async fn propose(&self, command: &peer::Command) -> Result<Reply> {
        self.admit(command)?;
        let _permit = self.permits.try_acquire().map_err(|_| Error::TooManyRequests)?;
        let bytes = Bytes::from(command.encode_to_vec());
        let deadline = self.deadline();
        // Clients mostly give up before the member does.
        let failed = self.counters.failed_proposals.one_more();
        let result = self.route(&bytes, deadline).await;
        if !matches!(result, Err(Error::Timeout | Error::LeaderChanged | Error::NoLeader)) {
            failed.take_back();
        }
        // These change how the next request is judged here, and are rare.
        let rules = matches!(command.op, Some(Op::Auth(_) | Op::Quota(_) | Op::Alarm(_) | Op::Bump(_) | Op::Compact(_)));
        if rules && result.is_ok() && !self.leadership.borrow().is_leader {
            self.catch_up().await;
        }
        result
    }

    async fn route(&self, bytes: &Bytes, deadline: Instant) -> Result<Reply> {
        let mut leadership = self.leadership.subscribe();
        loop {
            let led = leadership.borrow_and_update().leader.is_some();
            let attempt = if led { self.ask(Load::One(bytes.clone()), false, deadline).await? } else { Attempt::Again };
            match attempt {
                // One of a group that was refused by itself.
                Attempt::Done(Reply::Failure(failure)) => return Err(Error::from_failure(&failure)),
                Attempt::Done(reply) => return Ok(reply),
                Attempt::Again => self.await_leader(&mut leadership, deadline).await?,
            }
        }
    }

    /// Waits until another leader may be known; tells when there is no time left.
    pub async fn await_leader(&self, leadership: &mut watch::Receiver<Leadership>, deadline: Instant) -> Result<()> {
        let pause = (Instant::now() + RETRY).min(deadline);
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(Error::Stopped),
            // A change ends the wait early; whether the leader is new is found out by asking it.
            _ = tokio::time::timeout_at(pause, leadership.changed()) => {}
        }
        if Instant::now() < deadline {
            return Ok(());
        }
        if leadership.borrow().leader.is_none() { Err(Error::NoLeader) } else { Err(Error::Timeout) }
    }

    /// Appends to this member's log, if it leads, and waits for the answer.
    pub async fn propose_here(&self, proposal: Proposal, deadline: Instant) -> Result<Attempt<Reply>> {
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
                Outcome(None) => Err(Error::Raft("a command was applied without an answer".into())),
            },
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Ok(Attempt::Again),
            Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => Err(Error::LeaderChanged),
            Ok(Err(RaftError::APIError(error))) => Err(Error::Raft(error.to_string())),
            Ok(Err(RaftError::Fatal(error))) => Err(self.fatal(&error)),
        }
    }

    /// What to answer when Raft has stopped: that this member has. Whoever runs it is told why.
    pub fn fatal(&self, error: &impl std::fmt::Display) -> Error {
        self.fail(error);
        Error::Stopped
    }

    /// Notes that this member can do no more, unless it has been asked to end.
    pub fn fail(&self, reason: &impl std::fmt::Display) {
        if !self.stop.is_cancelled() {
            self.failure.note(reason);
        }
    }

    /// Has the leader apply it.
    pub async fn forward(&self, leader: u64, bytes: Bytes, deadline: Instant) -> Result<Attempt<Reply>> {
        let link = match self.links.get(leader, Lane::Control) {
            Ok(link) => link,
            Err(_) => return Ok(Attempt::Again),
        };
        let within = deadline.saturating_duration_since(Instant::now());
        let mut leadership = self.leadership.subscribe();
        self.counters.peer_sent_bytes.add(bytes.len() as u64);
        let asked = link.forward(peer::ForwardRequest { command: bytes }, within);
        tokio::pin!(asked);
        let answered = tokio::select! {
            biased;
            answer = &mut asked => Some(answer),
            () = replaced(&mut leadership, leader) => None,
        };
        let answer = match answered {
            Some(answer) => answer,
            // Whoever was asked leads no more: it may be cut off, and will not answer before the deadline.
            None => tokio::time::timeout(LAST_WORDS, asked).await.map_err(|_| Error::LeaderChanged)?,
        };
        match answer {
            Ok(peer::Answer { reply: Some(Reply::Failure(failure)) }) => match Error::from_failure(&failure) {
                Error::NotLeader => Ok(Attempt::Again),
                // It stopped while it was waiting: nobody knows yet what became of the entry.
                Error::Stopped => Err(Error::LeaderChanged),
                error => Err(error),
            },
            Ok(peer::Answer { reply: Some(reply) }) => Ok(Attempt::Done(reply)),
            Ok(peer::Answer { reply: None }) => Err(Error::Raft("the leader's answer is empty".into())),
            Err(error) if error.unsent || active(Mutation::ForwardedTwice) => Ok(Attempt::Again),
            Err(error) => {
                tracing::debug!(leader, %error, "a forwarded command got no answer");
                Err(error.for_write())
            }
        }
    }
}
