//! Batches concurrent proposals into one log entry, or into one message to the leader.
//!
//! The leader has one batch in flight at a time, and proposals that arrive meanwhile form the next. So a single command waits for nothing,
//! and under load many commands share the cost of an entry, a message and a wakeup. With two batches in flight each would be half as large
//! and none would finish sooner. [`GroupCommit`] may delay a batch for clients that have just received a response.
//!
//! That holds while a round is mostly work. If it is mostly network latency, or is overdue, batches are pipelined: see [`Pipelining`]. A
//! follower forwards at once and leaves all waiting to the leader, or a write would wait twice.

use crate::error::{Error, Result};
use crate::raft::leadership::Leadership;
use crate::raft::node::Attempt;
use crate::raft::pipelining::Pipelining;
use crate::runtime::queue::enqueue;
use crate::write::group_commit::{GroupCommit, MAX_BATCH_COMMANDS};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// Proposals that may wait for a batch.
const MAX_QUEUED: usize = 16_384;
/// Proposals up to this size do not count against [`QUEUE_BYTES`].
const SMALL_BYTES: u32 = 4 << 10;
/// The memory budget of larger ones. A client that gives up releases its other permits, but its command stays queued while a disk hangs.
const QUEUE_BYTES: usize = 512 << 20;
/// The size at which a batch is closed.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The encoded commands of one proposal.
pub(crate) enum Payload {
    One(Bytes),
    /// A batch that another member has forwarded, which gets one combined response.
    Many(Vec<Bytes>),
}

impl Payload {
    /// Decodes what another member has forwarded.
    pub fn forwarded(bytes: Bytes) -> Result<Self> {
        let command =
            peer::Command::decode(bytes.clone()).map_err(|error| Error::Raft(format!("failed to decode a forwarded command: {error}")))?;
        Ok(match command.op {
            Some(Op::Group(group)) if group.commands.is_empty() => return Err(Error::Raft("a forwarded batch is empty".into())),
            Some(Op::Group(group)) => Self::Many(group.commands),
            // Copy it out of its larger message buffer, because the log caches it for a while.
            _ => Self::One(Bytes::copy_from_slice(&bytes)),
        })
    }

    pub fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(commands) => commands.len(),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::One(command) => command.len(),
            Self::Many(commands) => commands.iter().map(Bytes::len).sum(),
        }
    }
}

/// Commands, and the channel for their response.
pub(crate) struct PendingProposal {
    pub load: Payload,
    /// Another member forwarded it. It is not forwarded again: if this member is not the leader, the sender retries.
    pub forwarded: bool,
    pub arrived: Instant,
    pub done: oneshot::Sender<Result<Attempt<Reply>>>,
    _budget: Option<OwnedSemaphorePermit>,
}

impl PendingProposal {
    pub fn respond(self, result: Result<Attempt<Reply>>) {
        // The caller may have gone.
        let _gone = self.done.send(result);
    }
}

/// The sending side of the proposal queue.
pub(crate) struct ProposalSender {
    proposals: mpsc::Sender<PendingProposal>,
    count: Arc<Semaphore>,
    budget: Arc<Semaphore>,
}

/// The receiving side. Senders may run on other threads, and a cross-thread wakeup costs more than the rest of a proposal. So commands are
/// counted in a semaphore, and the receiver sleeps until as many have arrived as it waits for.
pub(crate) struct ProposalReceiver {
    proposals: mpsc::Receiver<PendingProposal>,
    count: Arc<Semaphore>,
    /// Commands that were received before their sender had counted them.
    uncounted: usize,
}

/// Creates a member's proposal queue.
pub(crate) fn queue() -> (ProposalSender, ProposalReceiver) {
    let ((put, taken), count) = (mpsc::channel(MAX_QUEUED), Arc::new(Semaphore::new(0)));
    (
        ProposalSender { proposals: put, count: count.clone(), budget: Arc::new(Semaphore::new(QUEUE_BYTES)) },
        ProposalReceiver { proposals: taken, count, uncounted: 0 },
    )
}

impl ProposalSender {
    pub fn put(&self, load: Payload, forwarded: bool) -> Result<oneshot::Receiver<Result<Attempt<Reply>>>> {
        // Small proposals are bounded by their number, and skip this cost.
        let bytes = u32::try_from(load.bytes()).unwrap_or(u32::MAX);
        let budget = (bytes > SMALL_BYTES).then(|| self.budget.clone().try_acquire_many_owned(bytes));
        let _budget = budget.transpose().map_err(|_| Error::TooManyRequests)?;
        let commands = load.len();
        let response = enqueue(&self.proposals, |done| PendingProposal { load, forwarded, arrived: Instant::now(), done, _budget })?;
        self.count.add_permits(commands);
        Ok(response)
    }
}

impl ProposalReceiver {
    /// Returns once this many commands are queued, and not before `due`.
    async fn wait_for(&self, commands: usize, due: Instant) {
        // The semaphore is never closed, and the permits are returned at once.
        drop(self.count.acquire_many(u32::try_from(commands + self.uncounted).unwrap_or(u32::MAX)).await);
        // A timer may fire a millisecond late even if its deadline has passed.
        if Instant::now() < due {
            sleep_until(due).await;
        }
    }

    /// Fills a batch with the queued proposals. Returns the arrival time of the last one.
    fn take(&mut self, group: &mut Vec<PendingProposal>) -> Option<Instant> {
        let (had, mut last) = (commands(group), None);
        let mut has = had;
        while has < MAX_BATCH_COMMANDS
            && let Ok(proposal) = self.proposals.try_recv()
        {
            (has, last) = (has + proposal.load.len(), Some(proposal.arrived));
            group.push(proposal);
        }
        self.uncounted += has - had;
        self.uncounted -= self.count.forget_permits(self.uncounted);
        last
    }
}

/// The batches in flight.
#[derive(Default)]
struct InFlight {
    batches: FuturesUnordered<BoxFuture<'static, u64>>,
    /// The leader whose batches `pipelining` counts. Batches sent to a deposed leader delay nothing.
    leader: u64,
    pipelining: Pipelining,
}

impl InFlight {
    /// Records a completed batch. Returns whether it was the last one in flight to the current leader.
    fn completed(&mut self, leader: u64) -> bool {
        leader == self.leader && self.pipelining.completed(Instant::now())
    }

    fn set_leader(&mut self, leader: u64) {
        if leader != self.leader {
            (self.leader, self.pipelining) = (leader, Pipelining::default());
        }
    }
}

/// The batching loop. `send` sends a batch to a leader, and `distance` gives the network latency of a round.
pub(super) async fn drive(
    mut queue: ProposalReceiver,
    mut leadership: watch::Receiver<Leadership>,
    stop: &CancellationToken,
    distance: impl Fn() -> Duration,
    send: impl Fn(u64, Vec<PendingProposal>) -> BoxFuture<'static, u64>,
) {
    let mut in_flight = InFlight::default();
    let mut group_commit = GroupCommit::new(Instant::now());
    // The next batch. It stays empty until the batch is due; until then proposals wait in the queue.
    let mut proposals = Vec::<PendingProposal>::new();
    let stopped = stop.cancelled();
    tokio::pin!(stopped);
    loop {
        // Read the clock once, so that either the batch is sent now or a timer is set for it.
        let (now, distance, leads) = (Instant::now(), distance(), leadership.borrow().is_leader);
        let due = |pipelining: &Pipelining| if leads { pipelining.due(now, distance) } else { pipelining.due_for_forward(now, distance) };
        if due(&in_flight.pipelining) == Some(now)
            && let Some(arrived) = queue.take(&mut proposals)
        {
            group_commit.arrived(arrived);
        }
        if !leads || in_flight.pipelining.is_pipelined(distance) {
            // A returning client finds another batch soon, so do not wait for clients.
            group_commit = GroupCommit::new(now);
        }
        let hold_until = if proposals.is_empty() { None } else { group_commit.hold_until(now, commands(&proposals)) };
        if !proposals.is_empty() && hold_until.is_none() {
            let leader = leadership.borrow_and_update().leader;
            for group in batches(&mut proposals) {
                match leader {
                    Some(leader) => {
                        in_flight.set_leader(leader);
                        in_flight.pipelining.sent(now);
                        in_flight.batches.push(send(leader, group));
                    }
                    None => group.into_iter().for_each(|proposal| proposal.respond(Ok(Attempt::Again))),
                }
            }
        }
        let (due, missing) =
            (due(&in_flight.pipelining), if proposals.is_empty() { 1 } else { group_commit.commands_wanted(commands(&proposals)) });
        tokio::select! {
            biased;
            () = &mut stopped => return,
            Some(leader) = in_flight.batches.next() => if in_flight.completed(leader) {
                queue.take(&mut proposals);
                group_commit.batch_completed(Instant::now(), commands(&proposals));
            },
            changed = leadership.changed(), if due != Some(now) => {
                if changed.is_err() {
                    return;
                }
                let leader = leadership.borrow_and_update().leader;
                leader.into_iter().for_each(|leader| in_flight.set_leader(leader));
            }
            () = queue.wait_for(missing, due.unwrap_or(now)), if due.is_some() => {}
            () = sleep_until(hold_until.unwrap_or(now)), if hold_until.is_some() => {}
        }
    }
}

fn commands(proposals: &[PendingProposal]) -> usize {
    proposals.iter().map(|proposal| proposal.load.len()).sum()
}

/// Splits proposals into batches of bounded size, and drops those whose callers have gone.
fn batches(proposals: &mut Vec<PendingProposal>) -> Vec<Vec<PendingProposal>> {
    let (mut batches, mut group, mut bytes) = (Vec::new(), Vec::new(), 0);
    for proposal in proposals.drain(..).filter(|proposal| !proposal.done.is_closed()) {
        let more = proposal.load.bytes();
        if !group.is_empty() && bytes + more > MAX_BATCH_BYTES {
            batches.push(std::mem::take(&mut group));
            bytes = 0;
        }
        bytes += more;
        group.push(proposal);
    }
    if !group.is_empty() {
        batches.push(group);
    }
    batches
}

pub(super) fn encode(group: &[PendingProposal]) -> Bytes {
    if let [PendingProposal { load: Payload::One(command), .. }] = group {
        return command.clone();
    }
    let mut commands = Vec::with_capacity(commands(group));
    for proposal in group {
        match &proposal.load {
            Payload::One(command) => commands.push(command.clone()),
            Payload::Many(many) => commands.extend_from_slice(many),
        }
    }
    let command = peer::Command { op: Some(Op::Group(peer::Commands { commands })), ..peer::Command::default() };
    command.encode_to_vec().into()
}

/// Gives each proposal of a batch the responses to its commands.
pub(super) fn distribute_responses(group: Vec<PendingProposal>, result: Result<Attempt<Reply>>) {
    let mut answers = match result {
        Ok(Attempt::Done(Reply::Group(answers))) => answers.answers.into_iter(),
        // A single command is not wrapped in a batch.
        Ok(Attempt::Done(reply)) => vec![peer::Answer { reply: Some(reply) }].into_iter(),
        Ok(Attempt::Again) => return group.into_iter().for_each(|proposal| proposal.respond(Ok(Attempt::Again))),
        Err(error) => return group.into_iter().for_each(|proposal| proposal.respond(Err(error.clone()))),
    };
    for proposal in group {
        let reply = match &proposal.load {
            Payload::One(_) => answers.next().and_then(|response| response.reply),
            Payload::Many(commands) => {
                let answers: Vec<_> = answers.by_ref().take(commands.len()).collect();
                (answers.len() == commands.len()).then_some(Reply::Group(peer::Answers { answers }))
            }
        };
        let missing = || Error::Raft("a command was applied but produced no response".into());
        proposal.respond(reply.map(Attempt::Done).ok_or_else(missing));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::task::JoinHandle;

    type Waiter = oneshot::Receiver<Result<Attempt<Reply>>>;
    /// A sent batch: its leader, its number of proposals, and the channel that completes it.
    type Sent = (u64, usize, oneshot::Sender<()>);

    /// Runs the batching loop, with batches captured instead of sent.
    struct Harness {
        proposals: ProposalSender,
        waiters: Vec<Waiter>,
        leadership: watch::Sender<Leadership>,
        sent: mpsc::UnboundedReceiver<Sent>,
        stop: CancellationToken,
        driving: JoinHandle<()>,
    }

    const ME: u64 = 1;

    fn led_by(leader: u64) -> Leadership {
        Leadership { leader: Some(leader), is_leader: leader == ME, ..Leadership::default() }
    }

    impl Harness {
        fn new() -> Self {
            Self::at(Duration::ZERO)
        }

        fn at(distance: Duration) -> Self {
            let (proposals, queue) = queue();
            let (leadership, known) = watch::channel(led_by(ME));
            let (out, sent) = mpsc::unbounded_channel();
            let send = move |leader: u64, group: Vec<PendingProposal>| -> BoxFuture<'static, u64> {
                let (response, await_response) = oneshot::channel();
                assert!(out.send((leader, group.len(), response)).is_ok());
                Box::pin(async move {
                    let _answered = await_response.await;
                    drop(group);
                    leader
                })
            };
            let stop = CancellationToken::new();
            let stopped = stop.clone();
            let driving = tokio::spawn(async move { drive(queue, known, &stopped, || distance, send).await });
            Self { proposals, waiters: Vec::new(), leadership, sent, stop, driving }
        }

        fn want(&mut self, command: Bytes) {
            self.waiters.push(self.proposals.put(Payload::One(command), false).unwrap());
        }

        async fn next(&mut self) -> Sent {
            tokio::time::timeout(Duration::from_secs(1), self.sent.recv()).await.unwrap().unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_gets_batches_at_once_and_shutdown_fails_all_waiters() {
        let mut harness = Harness::new();
        let big = Bytes::from(vec![0; MAX_BATCH_BYTES]);
        harness.want(big.clone());
        harness.want(big);
        let (first, second) = (harness.next().await, harness.next().await);
        assert_eq!([(first.0, first.1), (second.0, second.1)], [(1, 1); 2]);
        harness.want(command("a"));
        first.2.send(()).unwrap();
        harness.leadership.send_replace(led_by(2));
        let third = harness.next().await;
        assert_eq!((third.0, third.1), (2, 1), "though the old one still owes an answer");
        harness.want(command("b"));
        harness.stop.cancel();
        harness.driving.await.unwrap();
        drop(harness.proposals);
        for waiter in harness.waiters {
            assert!(waiter.await.is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_batch_is_sent_when_no_client_returns() {
        const ROUND: Duration = Duration::from_millis(4);
        let mut harness = Harness::new();
        (0..4).for_each(|_| harness.want(command("a")));
        let (_, count, response) = harness.next().await;
        assert_eq!(count, 4);
        tokio::time::advance(ROUND).await;
        harness.want(command("b"));
        response.send(()).unwrap();
        let started = Instant::now();
        assert_eq!(harness.next().await.1, 1);
        assert!((ROUND..=ROUND * 2).contains(&started.elapsed()), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_is_sent_as_soon_as_all_clients_have_returned() {
        for clients in [2, 3, 8, 33] {
            let mut harness = Harness::new();
            (0..clients).for_each(|_| harness.want(command("a")));
            let (.., response) = harness.next().await;
            tokio::time::advance(Duration::from_millis(4)).await;
            response.send(()).unwrap();
            let started = Instant::now();
            for _ in 0..clients {
                tokio::task::yield_now().await;
                harness.want(command("b"));
            }
            assert_eq!((harness.next().await.1, started.elapsed()), (clients, Duration::ZERO));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn forwarded_commands_count_like_local_ones() {
        let mut harness = Harness::new();
        let forward = |harness: &mut Harness, commands| {
            harness.waiters.push(harness.proposals.put(Payload::Many(vec![command("a"); commands]), true).unwrap())
        };
        forward(&mut harness, 9);
        let (.., response) = harness.next().await;
        tokio::time::advance(Duration::from_millis(4)).await;
        response.send(()).unwrap();
        let started = Instant::now();
        for commands in [2, 3, 4] {
            tokio::task::yield_now().await;
            forward(&mut harness, commands);
        }
        assert_eq!((harness.next().await.1, started.elapsed()), (3, Duration::ZERO));
    }

    /// If a follower held commands back too, a write would wait twice.
    #[tokio::test(start_paused = true)]
    async fn a_follower_holds_back_only_from_an_overdue_leader() {
        const ROUND: Duration = Duration::from_millis(40);
        let mut harness = Harness::new();
        harness.leadership.send_replace(led_by(2));
        (0..4).for_each(|_| harness.want(command("a")));
        let (.., response) = harness.next().await;
        tokio::time::advance(ROUND).await;
        response.send(()).unwrap();
        let (started, mut in_flight) = (Instant::now(), Vec::new());
        for _ in 0..3 {
            harness.want(command("b"));
            in_flight.push(harness.next().await);
        }
        assert_eq!(started.elapsed(), Duration::ZERO);
        tokio::time::advance(ROUND).await;
        harness.want(command("c"));
        tokio::time::advance(ROUND).await;
        harness.leadership.send_replace(led_by(3));
        assert_eq!(harness.next().await.0, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn batches_are_pipelined_under_high_latency() {
        let mut harness = Harness::at(Duration::from_millis(80));
        harness.want(command("a"));
        let (_first, started) = (harness.next().await, Instant::now());
        (0..3).for_each(|_| harness.want(command("b")));
        let second = harness.next().await;
        assert_eq!((second.1, started.elapsed()), (3, Duration::from_millis(5)));
        tokio::time::advance(Duration::from_millis(6)).await;
        harness.want(command("c"));
        assert_eq!((harness.next().await.1, started.elapsed()), (1, Duration::from_millis(11)));
    }

    fn proposal(load: Payload) -> (PendingProposal, Waiter) {
        let (done, waiter) = oneshot::channel();
        (PendingProposal { load, forwarded: false, arrived: Instant::now(), done, _budget: None }, waiter)
    }

    fn command(name: &str) -> Bytes {
        Bytes::copy_from_slice(name.as_bytes())
    }

    fn response(kind: u32) -> peer::Answer {
        peer::Answer { reply: Some(Reply::Failure(peer::Failure { kind, ..peer::Failure::default() })) }
    }

    #[test]
    fn each_proposal_gets_its_own_responses() {
        let (one, mut first) = proposal(Payload::One(command("a")));
        let (many, mut second) = proposal(Payload::Many(vec![command("b"), command("c")]));
        let (last, mut third) = proposal(Payload::One(command("d")));
        let group = vec![one, many, last];
        let Some(Op::Group(encoded)) = peer::Command::decode(encode(&group)).unwrap().op else { panic!("a group was expected") };
        assert_eq!(encoded.commands, [command("a"), command("b"), command("c"), command("d")]);
        let answers = peer::Answers { answers: (1..=4).map(response).collect() };
        distribute_responses(group, Ok(Attempt::Done(Reply::Group(answers))));
        let got = |waiter: &mut Waiter| match waiter.try_recv().unwrap() {
            Ok(Attempt::Done(reply)) => peer::Answer { reply: Some(reply) },
            _ => panic!("an answer was expected"),
        };
        assert_eq!(got(&mut first), response(1));
        let both = peer::Answers { answers: vec![response(2), response(3)] };
        assert_eq!(got(&mut second), peer::Answer { reply: Some(Reply::Group(both)) });
        assert_eq!(got(&mut third), response(4));
    }

    /// It would add no permit, so the loop would never wake to respond to it.
    #[test]
    fn an_empty_forwarded_batch_is_refused() {
        let forwarded =
            |commands| Payload::forwarded(encode(&[proposal(Payload::Many(vec![command("a"); commands])).0])).map(|load| load.len());
        assert!(matches!((forwarded(0), forwarded(2)), (Err(Error::Raft(_)), Ok(2))));
    }

    #[test]
    fn batches_are_bounded_and_skip_abandoned_proposals() {
        let big = Bytes::from(vec![0; MAX_BATCH_BYTES]);
        let (first, _first) = proposal(Payload::One(command("a")));
        let (gone, waiter) = proposal(Payload::One(command("b")));
        drop(waiter);
        let (large, _large) = proposal(Payload::One(big));
        let (last, _last) = proposal(Payload::One(command("c")));
        let sizes: Vec<_> = batches(&mut vec![first, gone, large, last]).iter().map(Vec::len).collect();
        assert_eq!(sizes, [1, 1, 1]);
    }

    #[test]
    fn abandoned_proposals_hold_their_budget_until_they_are_dequeued() {
        let ((proposals, mut queue), large) = (queue(), Bytes::from(vec![0; 1 << 20]));
        let put = |command: &Bytes| proposals.put(Payload::One(command.clone()), false).map(drop);
        assert_eq!((0..1000).take_while(|_| put(&large).is_ok()).count(), QUEUE_BYTES >> 20);
        assert!(matches!((put(&large), put(&Bytes::new())), (Err(Error::TooManyRequests), Ok(()))));
        queue.take(&mut Vec::new());
        assert!(put(&large).is_ok());
    }
}
