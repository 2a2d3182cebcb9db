//! Linearizable reads by read index. One request to the leader serves all readers that were waiting when it was sent, and one round on the
//! leader serves all members whose requests were waiting when it started.
//!
//! The round proves that a quorum had not voted in a later term when the readers arrived (Ongaro's dissertation, 6.4). A follower's request
//! carries its vote and proves that for itself, so no round is needed if it and the leader are a quorum.

use crate::error::{Error, Result};
use crate::metrics::SLOW_READ_INDEX;
use crate::raft::node::{Attempt, RaftNode, replaced};
use crate::raft::pipelining::Pipelining;
use crate::read::quorum_check::QuorumCheck;
use crate::runtime::mutation::{Mutation, active};
use crate::runtime::queue::request;
use crate::transport::link::Lane;
use crate::types::members::is_quorum;
use crate::types::{Types, vote_from_wire, vote_to_wire};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{RaftState, ReadPolicy};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tricorn_proto::peer::ReadIndexRequest;

/// Readers that may wait for one round.
pub(crate) const MAX_WAITING_READERS: usize = 65_536;

/// The channel on which a reader gets the result of its round.
pub(crate) type Waiter<T> = oneshot::Sender<Result<T>>;
/// Batches this member's linearizable reads into read-index rounds, and serves the read index while it is the leader.
pub(crate) struct LinearizableReads {
    node: Arc<RaftNode>,
    /// Local readers that wait for a read barrier.
    barriers: mpsc::Sender<Waiter<()>>,
    /// Members, including this one, that ask this leader for its read index.
    indices: mpsc::Sender<Waiter<Attempt<u64>>>,
    /// A read barrier has succeeded since startup. Until then the state may be arbitrarily stale, or empty.
    has_caught_up: AtomicBool,
}

/// The receiving ends of the queues of [`LinearizableReads`], for its two tasks.
pub(crate) struct ReadQueues {
    pub barriers: mpsc::Receiver<Waiter<()>>,
    pub indices: mpsc::Receiver<Waiter<Attempt<u64>>>,
}

/// Runs rounds, each for the waiters that arrived before it started: one at a time, unless [`Pipelining`] allows more.
async fn rounds<T, F, Fut>(mut queue: mpsc::Receiver<Waiter<T>>, stop: &CancellationToken, distance: impl Fn() -> Duration, round: F)
where
    T: Clone,
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let (mut waiters, mut in_flight, mut pipelining) = (Vec::new(), FuturesUnordered::new(), Pipelining::default());
    loop {
        let now = Instant::now();
        let due = if waiters.is_empty() { None } else { pipelining.due(now, distance()) };
        if due == Some(now) {
            // Let runnable readers join this round. If there are none, this costs no time.
            tokio::task::yield_now().await;
            waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            let theirs = std::mem::take(&mut waiters);
            in_flight.push(round().map(|result| (result, theirs)));
            pipelining.sent(now);
            continue;
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Some((result, mut theirs)) = in_flight.next() => {
                pipelining.completed(Instant::now());
                if active(Mutation::ReadIndexTooEarly) {
                    theirs.extend(waiters.drain(..).chain(std::iter::from_fn(|| queue.try_recv().ok())));
                }
                for waiter in theirs {
                    // The reader may have gone.
                    let _gone = waiter.send(result.clone());
                }
            }
            taken = queue.recv_many(&mut waiters, MAX_WAITING_READERS), if waiters.is_empty() => if taken == 0 { return },
            () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
        }
    }
}

/// The commit index, if this member considers itself the leader.
fn committed_as_leader(state: &RaftState<Types>) -> Option<u64> {
    let committed = state.local_committed()?;
    // A leader does not know the commit index until it has committed an entry of its own term.
    let knows_all = committed.leader_id.term == state.vote_ref().leader_id.term;
    (state.server_state.is_leader() && knows_all).then(|| committed.index())
}

fn voters(state: &RaftState<Types>) -> &[BTreeSet<u64>] {
    state.membership_state.effective().membership().get_joint_config()
}

/// Returns the commit index if `me` is the leader and forms a quorum with the requesting follower.
fn confirmed_by_requester(state: &RaftState<Types>, me: u64, request: ReadIndexRequest) -> Option<u64> {
    let is_quorum = is_quorum(voters(state), |voter| [me, request.from].contains(&voter));
    (is_quorum && vote_from_wire(request.vote?) == *state.vote_ref()).then(|| committed_as_leader(state))?
}

impl LinearizableReads {
    pub fn new(node: Arc<RaftNode>) -> (Arc<Self>, ReadQueues) {
        let ((barriers, barrier_queue), (indices, index_queue)) = (mpsc::channel(MAX_WAITING_READERS), mpsc::channel(MAX_WAITING_READERS));
        (
            Arc::new(Self { node, barriers, indices, has_caught_up: AtomicBool::new(false) }),
            ReadQueues { barriers: barrier_queue, indices: index_queue },
        )
    }

    /// Serves this member's read barriers until it stops.
    pub async fn serve_barriers(self: Arc<Self>, queue: mpsc::Receiver<Waiter<()>>) {
        let round = || async {
            let started = Instant::now();
            let passed = self.barrier().await;
            self.node.counters.slow_read_indexes.add((started.elapsed() > SLOW_READ_INDEX).into());
            passed.inspect_err(|_| self.node.counters.failed_read_indexes.add(1))
        };
        rounds(queue, &self.node.stop, || self.node.distance(), round).await;
    }

    /// Serves read-index requests, including this member's own, until it stops.
    pub async fn serve_indices(self: Arc<Self>, queue: mpsc::Receiver<Waiter<Attempt<u64>>>) {
        let quorum_check =
            QuorumCheck::new(self.node.id, self.node.links.clone(), self.node.counters.clone(), self.node.election_timeout * 2);
        rounds(queue, &self.node.stop, || self.node.distance(), || self.confirm(&quorum_check)).await;
    }

    /// Returns once everything that was committed before the call is applied here.
    pub async fn read_barrier(&self) -> Result<()> {
        request(&self.barriers, self.node.deadline(), |waiter| waiter).await
    }

    /// A brief attempt at a read barrier, for operations that must also work without a leader. Returns whether it succeeded.
    pub fn catch_up(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let has_leader = self.node.leadership.borrow().leader.is_some();
            has_leader && matches!(tokio::time::timeout(self.node.election_timeout * 2, self.read_barrier()).await, Ok(Ok(())))
        })
    }

    /// Returns once this member has passed a read barrier at any time since it started.
    pub async fn catch_up_once(&self) -> Result<()> {
        if self.has_caught_up.load(Ordering::Acquire) { Ok(()) } else { self.read_barrier().await }
    }

    async fn barrier(&self) -> Result<()> {
        let deadline = self.node.deadline();
        let mut leadership = self.node.leadership.subscribe();
        let had = self.node.applied.borrow().index;
        loop {
            let (leader, term) = {
                let now = leadership.borrow_and_update();
                (now.leader, now.term)
            };
            let attempt = match leader {
                Some(id) if id == self.node.id => self.read_index(deadline).await?,
                Some(id) => self.request_read_index(id, deadline).await?,
                None => Attempt::Again,
            };
            match attempt {
                Attempt::Done(index) if index >= had => {
                    if self.reaches(index, term, deadline).await? {
                        break;
                    }
                }
                // A member that has applied more than the leader has committed has diverged; `integrity::divergence` handles that.
                _ => self.node.await_leader(&mut leadership, deadline).await?,
            }
        }
        self.has_caught_up.store(true, Ordering::Release);
        // Health checks use this read, and a failed member is not healthy.
        if self.node.failure.reason().is_some() { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Whether this member applies `index` before `term` ends. The index may be that of a leader's first entry, which is lost with that
    /// leader, and the next leader's log may stay shorter.
    async fn reaches(&self, index: u64, term: u64, deadline: Instant) -> Result<bool> {
        let replaced = async { self.node.leadership.subscribe().wait_for(|now| now.term > term && now.leader.is_some()).await.is_ok() };
        tokio::select! {
            biased;
            applied = self.node.await_applied(index, deadline) => applied.map(|()| true),
            true = replaced => Ok(false),
        }
    }

    /// The read index from the next round of this member, which must be the leader.
    pub async fn read_index(&self, deadline: Instant) -> Result<Attempt<u64>> {
        request(&self.indices, deadline, |waiter| waiter).await
    }

    /// The read index for another member, without a round if its vote completes a quorum.
    pub async fn read_index_for(&self, request: ReadIndexRequest) -> Result<Attempt<u64>> {
        let (me, deadline) = (self.node.id, self.node.deadline());
        match self.with_raft_state_until(deadline, move |state| confirmed_by_requester(state, me, request)).await? {
            Some(index) => Ok(Attempt::Done(index)),
            None => self.read_index(deadline).await,
        }
    }

    /// Reads Raft's current state. Its published metrics may be older than a vote that it has granted.
    async fn with_raft_state_until<T: Send + 'static>(
        &self,
        deadline: Instant,
        at: impl FnOnce(&RaftState<Types>) -> T + Send + 'static,
    ) -> Result<T> {
        // `with_raft_state` logs an error when the caller has gone, which is common on a slow network.
        let (result_tx, result_rx) = oneshot::channel();
        let seen = async {
            self.node.raft.external_request(|state| drop(result_tx.send(at(state)))).await.map_err(|error| self.node.fatal(&error))?;
            result_rx.await.map_err(|_| Error::Stopped)
        };
        tokio::time::timeout_at(deadline, seen).await.map_err(|_| Error::Timeout)?
    }

    /// Confirms that this member is still the leader, and returns the read index.
    async fn confirm(&self, quorum_check: &QuorumCheck) -> Result<Attempt<u64>> {
        // A round's heartbeats would keep followers attached to a leader without a quorum: see `raft::heartbeats`.
        if self.node.leadership.borrow().leader.is_none() {
            return Ok(Attempt::Again);
        }
        let round = async {
            if let Some(index) = self.confirm_with_heartbeats(quorum_check).await {
                return Ok(Attempt::Done(index));
            }
            match self.node.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                Ok(linearizer) => Ok(Attempt::Done(linearizer.read_log_id().index())),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_) | LinearizableReadError::QuorumNotEnough(_))) => {
                    Ok(Attempt::Again)
                }
                Err(RaftError::Fatal(error)) => Err(self.node.fatal(&error)),
            }
        };
        // A leader that hears from no quorum for this long is being replaced, and other readers wait for this round to end.
        tokio::time::timeout(self.node.election_timeout * 2, round).await.unwrap_or(Ok(Attempt::Again))
    }

    /// The fast path of [`Self::confirm`], in one round trip. Every other case is left to openraft.
    async fn confirm_with_heartbeats(&self, quorum_check: &QuorumCheck) -> Option<u64> {
        let leading =
            |state: &RaftState<Types>| Some((committed_as_leader(state)?, vote_to_wire(state.vote_ref()), voters(state).to_vec()));
        let (index, vote, voters) = self.with_raft_state_until(self.node.deadline(), leading).await.ok()??;
        let mut leadership = self.node.leadership.subscribe();
        tokio::select! {
            biased;
            is_confirmed = quorum_check.confirms(vote, &voters) => is_confirmed.then_some(index),
            () = replaced(&mut leadership, self.node.id) => None,
        }
    }

    async fn request_read_index(&self, leader: u64, deadline: Instant) -> Result<Attempt<u64>> {
        let Ok(link) = self.node.links.get(leader, Lane::Control) else { return Ok(Attempt::Again) };
        let request = ReadIndexRequest {
            from: self.node.id,
            vote: Some(self.with_raft_state_until(deadline, |state| vote_to_wire(state.vote_ref())).await?),
        };
        // The request is idempotent, so retry early: a silent leader may have been replaced.
        let within = deadline.saturating_duration_since(Instant::now()).min(self.node.election_timeout * 2);
        let mut leadership = self.node.leadership.subscribe();
        let response = tokio::select! {
            biased;
            response = link.read_index(request, within) => response,
            // A partitioned leader would not respond, and all readers of this member wait for this request.
            () = replaced(&mut leadership, leader) => return Ok(Attempt::Again),
        };
        match response {
            Ok(reply) => match reply.failure.as_ref().map(Error::from_failure) {
                None => Ok(Attempt::Done(reply.index)),
                Some(Error::NotLeader | Error::Timeout | Error::LeaderChanged | Error::Stopped) => Ok(Attempt::Again),
                Some(error) => Err(error),
            },
            Err(_) => Ok(Attempt::Again),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_arrives_during_a_round_gets_a_later_one() {
        const MS: Duration = Duration::from_millis(1);
        // Each round takes 80 ms and returns its start time.
        for (distance, expected) in [(0, [0, 80, 80]), (80, [0, 5, 30])] {
            let ((readers, queue), stop, started) = (mpsc::channel(MAX_WAITING_READERS), CancellationToken::new(), Instant::now());
            let round = async || {
                let since = started.elapsed().as_millis();
                tokio::time::sleep(MS * 80).await;
                Ok(since)
            };
            let read = async |at| {
                tokio::time::sleep(MS * at).await;
                request(&readers, started + MS * 1000, |waiter| waiter).await.unwrap()
            };
            tokio::select! {
                () = rounds(queue, &stop, || MS * distance, round) => panic!("it was not stopped"),
                found = futures::future::join_all([0, 1, 30].map(read)) => assert_eq!(found, expected),
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_read_index_of_an_earlier_leader_is_not_waited_for() {
        let store = crate::store::fixtures::single_member().await;
        let (node, reads) = (store.node(), &store.inner.reads);
        reads.read_barrier().await.unwrap();
        let (index, term) = (node.applied.borrow().index, node.leadership.borrow().term);
        assert!(reads.reaches(index, term - 1, node.deadline()).await.unwrap());
        assert!(!reads.reaches(index + 100, term - 1, node.deadline()).await.unwrap());
        assert!(matches!(reads.reaches(index + 100, term, Instant::now()).await, Err(Error::Timeout)));
        store.shutdown().await.unwrap();
    }
}
