//! Linearizable reads: one question to the leader answers all readers that were waiting when it was asked, and one round of the leader
//! answers all members whose questions were waiting when it began.
//!
//! The round shows that a quorum had voted for nobody newer when the readers came (Ongaro's dissertation, 6.4). A follower shows that of itself
//! with its question, so where it and the leader are a quorum there is no round: see `docs/decisions/0016-a-question-is-an-acknowledgement.md`.

use crate::canvass::Canvass;
use crate::counters::SLOW_READ_INDEX;
use crate::error::{Error, Result};
use crate::link::Lane;
use crate::members::is_quorum;
use crate::mutation::{Mutation, active};
use crate::node::{Attempt, Node, queued, replaced};
use crate::stride::Stride;
use crate::types::{Types, vote_from_wire, vote_to_wire};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{RaftState, ReadPolicy};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tricorn_proto::peer::ReadIndexRequest;

/// Readers that may wait for one question.
pub(crate) const QUEUE: usize = 65_536;

/// Waits for a round.
pub(crate) type Waiter<T> = oneshot::Sender<Result<T>>;

/// Answers readers of this member, until it stops.
pub(crate) async fn serve_barriers(node: Arc<Node>, queue: mpsc::Receiver<Waiter<()>>) {
    let round = || async {
        let begun = Instant::now();
        let passed = node.barrier().await;
        node.counters.slow_read_indexes.add((begun.elapsed() > SLOW_READ_INDEX).into());
        passed.inspect_err(|_| node.counters.failed_read_indexes.add(1))
    };
    rounds(queue, &node.stop, || node.distance(), round).await;
}

/// Answers members that ask this one for its read index, this one among them, until it stops.
pub(crate) async fn serve_indices(node: Arc<Node>, queue: mpsc::Receiver<Waiter<Attempt<u64>>>) {
    let canvass = Canvass::new(node.id, node.links.clone(), node.counters.clone(), node.election_timeout * 2);
    rounds(queue, &node.stop, || node.distance(), || node.confirm(&canvass)).await;
}

/// Plays rounds, each for whoever has come before it began: one after the other, unless [`Stride`] says otherwise.
async fn rounds<T, F, Fut>(mut queue: mpsc::Receiver<Waiter<T>>, stop: &CancellationToken, distance: impl Fn() -> Duration, round: F)
where
    T: Clone,
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let (mut waiters, mut under_way, mut stride) = (Vec::new(), FuturesUnordered::new(), Stride::default());
    loop {
        let now = Instant::now();
        let due = if waiters.is_empty() { None } else { stride.due(now, distance()) };
        if due == Some(now) {
            // Who is about to ask is let do so first. Where nobody is, this takes no time.
            tokio::task::yield_now().await;
            waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            let theirs = std::mem::take(&mut waiters);
            under_way.push(round().map(|result| (result, theirs)));
            stride.left(now);
            continue;
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Some((result, mut theirs)) = under_way.next() => {
                stride.back(Instant::now());
                if active(Mutation::ReadIndexTooEarly) {
                    theirs.extend(waiters.drain(..).chain(std::iter::from_fn(|| queue.try_recv().ok())));
                }
                for waiter in theirs {
                    // A reader that has gone does not mind.
                    let _gone = waiter.send(result.clone());
                }
            }
            taken = queue.recv_many(&mut waiters, QUEUE), if waiters.is_empty() => if taken == 0 { return },
            () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
        }
    }
}

/// What is committed, if this member leads for all that it knows.
fn committed_as_leader(state: &RaftState<Types>) -> Option<u64> {
    let committed = state.local_committed()?;
    // Until an entry of its own is committed, a leader does not know how far those before it came.
    let knows_all = committed.leader_id.term == state.vote_ref().leader_id.term;
    (state.server_state.is_leader() && knows_all).then(|| committed.index())
}

fn voters(state: &RaftState<Types>) -> &[BTreeSet<u64>] {
    state.membership_state.effective().membership().get_joint_config()
}

/// What is committed, if member `me` leads, and with who asks is a quorum that says so.
fn seconded(state: &RaftState<Types>, me: u64, request: ReadIndexRequest) -> Option<u64> {
    let is_quorum = is_quorum(voters(state), |voter| [me, request.from].contains(&voter));
    (is_quorum && vote_from_wire(request.vote?) == *state.vote_ref()).then(|| committed_as_leader(state))?
}

impl Node {
    /// Returns once everything that was committed when it was called has been applied here.
    pub async fn read_barrier(&self) -> Result<()> {
        queued(&self.barriers, self.deadline(), |waiter| waiter).await
    }

    /// The same for what must be done without a leader, too: it is tried for a moment, if there is one. Says whether that was enough.
    pub fn catch_up(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let is_led = self.leadership.borrow().leader.is_some();
            is_led && matches!(tokio::time::timeout(self.election_timeout * 2, self.read_barrier()).await, Ok(Ok(())))
        })
    }

    /// Returns once this member has been as far as its group, at any time since it was started.
    pub async fn catch_up_once(&self) -> Result<()> {
        if self.has_caught_up.load(Ordering::Acquire) { Ok(()) } else { self.read_barrier().await }
    }

    async fn barrier(&self) -> Result<()> {
        let deadline = self.deadline();
        let mut leadership = self.leadership.subscribe();
        let had = self.state.applied.borrow().index;
        loop {
            let (leader, term) = {
                let now = leadership.borrow_and_update();
                (now.leader, now.term)
            };
            let attempt = match leader {
                Some(id) if id == self.id => self.read_index(deadline).await?,
                Some(id) => self.read_index_there(id, deadline).await?,
                None => Attempt::Again,
            };
            match attempt {
                Attempt::Done(index) if index >= had => {
                    if self.reaches(index, term, deadline).await? {
                        break;
                    }
                }
                // Who has applied what the leader has not committed is of another history: `divergence` sees to that.
                _ => self.await_leader(&mut leadership, deadline).await?,
            }
        }
        self.has_caught_up.store(true, Ordering::Release);
        // Health is asked with such a read, and who is about to end is not well.
        if self.failure.reason().is_some() { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Whether this member applies a read index before `term` is over. That may be the place of a leader's first entry, which is lost with the
    /// leader; and the next one's log may stay shorter.
    async fn reaches(&self, index: u64, term: u64, deadline: Instant) -> Result<bool> {
        let replaced = async { self.leadership.subscribe().wait_for(|now| now.term > term && now.leader.is_some()).await.is_ok() };
        tokio::select! {
            biased;
            applied = self.await_applied(index, deadline) => applied.map(|()| true),
            true = replaced => Ok(false),
        }
    }

    /// The index up to which a reader must have applied, from the next round of this member, which must lead.
    pub async fn read_index(&self, deadline: Instant) -> Result<Attempt<u64>> {
        queued(&self.indices, deadline, |waiter| waiter).await
    }

    /// The same for another member, at once where that needs no round.
    pub async fn read_index_for(&self, request: ReadIndexRequest) -> Result<Attempt<u64>> {
        let (me, deadline) = (self.id, self.deadline());
        match self.look(deadline, move |state| seconded(state, me, request)).await? {
            Some(index) => Ok(Attempt::Done(index)),
            None => self.read_index(deadline).await,
        }
    }

    /// Looks at Raft's state as it is now. What Raft publishes may be older than a vote that it has given.
    async fn look<T: Send + 'static>(&self, deadline: Instant, at: impl FnOnce(&RaftState<Types>) -> T + Send + 'static) -> Result<T> {
        // `with_raft_state` logs an error when nobody waits any more, as on a slow network.
        let (tell, told) = oneshot::channel();
        let seen = async {
            self.raft.external_request(|state| drop(tell.send(at(state)))).await.map_err(|error| self.fatal(&error))?;
            told.await.map_err(|_| Error::Stopped)
        };
        tokio::time::timeout_at(deadline, seen).await.map_err(|_| Error::Timeout)?
    }

    /// Finds out whether this member still leads, and up to where a reader must have applied.
    async fn confirm(&self, canvass: &Canvass) -> Result<Attempt<u64>> {
        // A round would keep those with it who are cut off too: see `heartbeats`.
        if self.leadership.borrow().leader.is_none() {
            return Ok(Attempt::Again);
        }
        let round = async {
            if let Some(index) = self.canvassed(canvass).await {
                return Ok(Attempt::Done(index));
            }
            match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                Ok(linearizer) => Ok(Attempt::Done(linearizer.read_log_id().index())),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_) | LinearizableReadError::QuorumNotEnough(_))) => {
                    Ok(Attempt::Again)
                }
                Err(RaftError::Fatal(error)) => Err(self.fatal(&error)),
            }
        };
        // Who hears nothing of its quorum for so long has been replaced, or is about to be; others wait for this round to end.
        tokio::time::timeout(self.election_timeout * 2, round).await.unwrap_or(Ok(Attempt::Again))
    }

    /// The same in one round trip, where all is well. Whatever else there may be is for Raft to find out.
    async fn canvassed(&self, canvass: &Canvass) -> Option<u64> {
        let leading =
            |state: &RaftState<Types>| Some((committed_as_leader(state)?, vote_to_wire(state.vote_ref()), voters(state).to_vec()));
        let (index, vote, voters) = self.look(self.deadline(), leading).await.ok()??;
        let mut leadership = self.leadership.subscribe();
        tokio::select! {
            biased;
            is_confirmed = canvass.confirms(vote, &voters) => is_confirmed.then_some(index),
            () = replaced(&mut leadership, self.id) => None,
        }
    }

    async fn read_index_there(&self, leader: u64, deadline: Instant) -> Result<Attempt<u64>> {
        let Ok(link) = self.links.get(leader, Lane::Control) else { return Ok(Attempt::Again) };
        let request = ReadIndexRequest { from: self.id, vote: Some(self.look(deadline, |state| vote_to_wire(state.vote_ref())).await?) };
        // Asking changes nothing, so it may be asked again; a silent leader may have been replaced.
        let within = deadline.saturating_duration_since(Instant::now()).min(self.election_timeout * 2);
        let mut leadership = self.leadership.subscribe();
        let asked = tokio::select! {
            biased;
            asked = link.read_index(request, within) => asked,
            // One that is cut off would not answer, and all readers of this member wait for this question.
            () = replaced(&mut leadership, leader) => return Ok(Attempt::Again),
        };
        match asked {
            Ok(reply) => match reply.failure.as_ref().map(Error::from_failure) {
                None => Ok(Attempt::Done(reply.index)),
                Some(Error::NotLeader | Error::Timeout | Error::LeaderChanged | Error::Stopped) => Ok(Attempt::Again),
                Some(error) => Err(error),
            },
            Err(_) => Ok(Attempt::Again),
        }
    }

    /// Waits until this member has applied `index`.
    pub async fn await_applied(&self, index: u64, deadline: Instant) -> Result<()> {
        let mut applied = self.state.applied.subscribe();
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
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_comes_during_a_round_gets_a_later_one_which_waits_for_it_only_nearby() {
        const MS: Duration = Duration::from_millis(1);
        // Rounds take 80 ms, and answer with the time at which they began.
        for (distance, expected) in [(0, [0, 80, 80]), (80, [0, 5, 30])] {
            let ((readers, queue), stop, begun) = (mpsc::channel(QUEUE), CancellationToken::new(), Instant::now());
            let round = async || {
                let since = begun.elapsed().as_millis();
                tokio::time::sleep(MS * 80).await;
                Ok(since)
            };
            let read = async |at| {
                tokio::time::sleep(MS * at).await;
                queued(&readers, begun + MS * 1000, |waiter| waiter).await.unwrap()
            };
            tokio::select! {
                () = rounds(queue, &stop, || MS * distance, round) => panic!("nobody has stopped it"),
                found = futures::future::join_all([0, 1, 30].map(read)) => assert_eq!(found, expected),
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_read_index_of_an_earlier_leader_is_not_waited_for() {
        let store = crate::fixtures::alone().await;
        let node = store.node();
        node.read_barrier().await.unwrap();
        let (index, term) = (node.state.applied.borrow().index, node.leadership.borrow().term);
        assert!(node.reaches(index, term - 1, node.deadline()).await.unwrap());
        assert!(!node.reaches(index + 100, term - 1, node.deadline()).await.unwrap());
        assert!(matches!(node.reaches(index + 100, term, Instant::now()).await, Err(Error::Timeout)));
        store.shutdown().await.unwrap();
    }
}
