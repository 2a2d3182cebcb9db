//! What is proposed at the same time travels together: one entry of the log, one message to the leader.
//!
//! At the leader one group is under way at a time, and what comes meanwhile becomes the next one. So a lone command waits for nobody, and under load
//! the cost of an entry, of a message and of waking up is shared by many commands: with two groups under way, each would be half as large,
//! and no command would be answered sooner. Those who have just been answered may be waited for: see [`Gathering`].
//!
//! That holds while a round is work. Where it is mostly the way between members, or is overdue, groups follow each other: see [`Stride`]. A follower
//! forwards what it has at once, and leaves all waiting to the leader (`docs/decisions/0045-only-the-leader-waits.md`).

use crate::error::{Error, Result};
use crate::gathering::{GROUP, Gathering};
use crate::leadership::Leadership;
use crate::node::{Attempt, Node, answered, enqueue};
use crate::stride::Stride;
use crate::types::Proposal;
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

/// Asks that may wait to be taken into a group.
const QUEUE: usize = 16_384;
/// An ask of up to so many bytes takes no room.
const SMALL_BYTES: u32 = 4 << 10;
/// Room for all others. Who gives up gives back all else that he holds, and his command stays here for as long as a disk hangs.
const QUEUE_BYTES: usize = 512 << 20;
/// Bytes of commands after which no more are taken into a group.
const GROUP_BYTES: usize = 1 << 20;

/// Encoded commands of one asker.
pub(crate) enum Load {
    One(Bytes),
    /// Forwarded together by another member, and answered together.
    Many(Vec<Bytes>),
}

impl Load {
    /// Takes apart what another member has forwarded.
    pub fn forwarded(bytes: Bytes) -> Result<Self> {
        let command = peer::Command::decode(bytes.clone()).map_err(|error| Error::Raft(format!("a forwarded command: {error}")))?;
        Ok(match command.op {
            Some(Op::Group(group)) if group.commands.is_empty() => return Err(Error::Raft("a forwarded group has no command".into())),
            Some(Op::Group(group)) => Self::Many(group.commands),
            // The message it came in is larger than it is, and the log will keep it for a while.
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

/// Commands, and who waits for their answer.
pub(crate) struct Ask {
    pub load: Load,
    /// Another member took this one for the leader: it is told when it was wrong.
    pub forwarded: bool,
    pub came: Instant,
    pub done: oneshot::Sender<Result<Attempt<Reply>>>,
    _room: Option<OwnedSemaphorePermit>,
}

impl Ask {
    fn settle(self, result: Result<Attempt<Reply>>) {
        // Whoever asked may have gone.
        let _gone = self.done.send(result);
    }
}

/// Where asks are put.
pub(crate) struct Proposals {
    asks: mpsc::Sender<Ask>,
    count: Arc<Semaphore>,
    room: Arc<Semaphore>,
}

/// Where they are taken from. Who asks may run on another thread, and to wake one costs more than all else of an ask: so their commands are
/// counted, and the proposer sleeps until there are as many as it waits for.
pub(crate) struct Proposed {
    asks: mpsc::Receiver<Ask>,
    count: Arc<Semaphore>,
    /// Commands that were taken before they were counted.
    owed: usize,
}

/// The queue of a member's asks.
pub(crate) fn queue() -> (Proposals, Proposed) {
    let ((put, taken), count) = (mpsc::channel(QUEUE), Arc::new(Semaphore::new(0)));
    (Proposals { asks: put, count: count.clone(), room: Arc::new(Semaphore::new(QUEUE_BYTES)) }, Proposed { asks: taken, count, owed: 0 })
}

impl Proposals {
    fn put(&self, load: Load, forwarded: bool) -> Result<oneshot::Receiver<Result<Attempt<Reply>>>> {
        // Small ones are bounded by their number, and need not pay for this.
        let bytes = u32::try_from(load.bytes()).unwrap_or(u32::MAX);
        let room = (bytes > SMALL_BYTES).then(|| self.room.clone().try_acquire_many_owned(bytes));
        let _room = room.transpose().map_err(|_| Error::TooManyRequests)?;
        let commands = load.len();
        let answer = enqueue(&self.asks, |done| Ask { load, forwarded, came: Instant::now(), done, _room })?;
        self.count.add_permits(commands);
        Ok(answer)
    }
}

impl Proposed {
    /// Returns when so many commands are there, and not before `due`.
    async fn has_by(&self, commands: usize, due: Instant) {
        // It is never closed, and the permits go back.
        drop(self.count.acquire_many(u32::try_from(commands + self.owed).unwrap_or(u32::MAX)).await);
        // A timer may be a millisecond late even if its time has passed.
        if Instant::now() < due {
            sleep_until(due).await;
        }
    }

    /// Fills up a group with those that are there; says when the last of them came.
    fn take(&mut self, group: &mut Vec<Ask>) -> Option<Instant> {
        let (had, mut last) = (commands(group), None);
        let mut has = had;
        while has < GROUP
            && let Ok(ask) = self.asks.try_recv()
        {
            (has, last) = (has + ask.load.len(), Some(ask.came));
            group.push(ask);
        }
        self.owed += has - had;
        self.owed -= self.count.forget_permits(self.owed);
        last
    }
}

/// Groups that are under way.
#[derive(Default)]
struct Flight {
    groups: FuturesUnordered<BoxFuture<'static, u64>>,
    /// Whom the counted ones were sent to. Those to a leader that has been replaced hold nobody up.
    leader: u64,
    stride: Stride,
}

impl Flight {
    /// Whether that was the last one which counts.
    fn landed(&mut self, leader: u64) -> bool {
        leader == self.leader && self.stride.back(Instant::now())
    }

    fn towards(&mut self, leader: u64) {
        if leader != self.leader {
            (self.leader, self.stride) = (leader, Stride::default());
        }
    }
}

/// Makes groups of what is asked, until the member stops.
pub(crate) async fn serve(node: Arc<Node>, queue: Proposed) {
    let send = |leader, group| -> BoxFuture<'static, u64> { Box::pin(propose(node.clone(), leader, group)) };
    drive(queue, node.leadership.subscribe(), &node.stop, || node.distance(), send).await;
}

/// The same, whatever sending a group to a leader means, and how far that is.
async fn drive(
    mut queue: Proposed,
    mut leadership: watch::Receiver<Leadership>,
    stop: &CancellationToken,
    distance: impl Fn() -> Duration,
    send: impl Fn(u64, Vec<Ask>) -> BoxFuture<'static, u64>,
) {
    let mut flight = Flight::default();
    let mut gathering = Gathering::new(Instant::now());
    // What the next group will have. There is nothing here before it is due: that waits in the queue.
    let mut asks = Vec::<Ask>::new();
    let stopped = stop.cancelled();
    tokio::pin!(stopped);
    loop {
        // The clock is looked at once: either the group leaves now, or a timer will wake it.
        let (now, distance, leads) = (Instant::now(), distance(), leadership.borrow().is_leader);
        let due = |stride: &Stride| if leads { stride.due(now, distance) } else { stride.due_to_leader(now, distance) };
        if due(&flight.stride) == Some(now)
            && let Some(came) = queue.take(&mut asks)
        {
            gathering.came(came);
        }
        if !leads || flight.stride.is_far(distance) {
            // Who comes back finds another group soon: nobody is waited for.
            gathering = Gathering::new(now);
        }
        let patience = if asks.is_empty() { None } else { gathering.holds(now, commands(&asks)) };
        if !asks.is_empty() && patience.is_none() {
            let leader = leadership.borrow_and_update().leader;
            for group in groups(&mut asks) {
                match leader {
                    Some(leader) => {
                        flight.towards(leader);
                        flight.stride.left(now);
                        flight.groups.push(send(leader, group));
                    }
                    None => group.into_iter().for_each(|ask| ask.settle(Ok(Attempt::Again))),
                }
            }
        }
        let (due, missing) = (due(&flight.stride), if asks.is_empty() { 1 } else { gathering.misses(commands(&asks)) });
        tokio::select! {
            biased;
            () = &mut stopped => return,
            Some(leader) = flight.groups.next() => if flight.landed(leader) {
                queue.take(&mut asks);
                gathering.answered(Instant::now(), commands(&asks));
            },
            changed = leadership.changed(), if due != Some(now) => {
                if changed.is_err() {
                    return;
                }
                let leader = leadership.borrow_and_update().leader;
                leader.into_iter().for_each(|leader| flight.towards(leader));
            }
            () = queue.has_by(missing, due.unwrap_or(now)), if due.is_some() => {}
            () = sleep_until(patience.unwrap_or(now)), if patience.is_some() => {}
        }
    }
}

fn commands(asks: &[Ask]) -> usize {
    asks.iter().map(|ask| ask.load.len()).sum()
}

/// Cuts what has come into groups of a bounded size; leaves out those who do not wait any more.
fn groups(asks: &mut Vec<Ask>) -> Vec<Vec<Ask>> {
    let (mut groups, mut group, mut bytes) = (Vec::new(), Vec::new(), 0);
    for ask in asks.drain(..).filter(|ask| !ask.done.is_closed()) {
        let more = ask.load.bytes();
        if !group.is_empty() && bytes + more > GROUP_BYTES {
            groups.push(std::mem::take(&mut group));
            bytes = 0;
        }
        bytes += more;
        group.push(ask);
    }
    if !group.is_empty() {
        groups.push(group);
    }
    groups
}

/// Has one group applied, and tells everybody in it. Returns the leader it went to.
async fn propose(node: Arc<Node>, leader: u64, mut group: Vec<Ask>) -> u64 {
    let deadline = node.deadline();
    let result = if leader == node.id {
        node.propose_here(Proposal { bytes: encode(&group) }, deadline).await
    } else {
        for ask in group.extract_if(.., |ask| ask.forwarded) {
            ask.settle(Ok(Attempt::Again));
        }
        if group.is_empty() {
            return leader;
        }
        node.forward(leader, encode(&group), deadline).await
    };
    share(group, result);
    leader
}

fn encode(group: &[Ask]) -> Bytes {
    if let [Ask { load: Load::One(command), .. }] = group {
        return command.clone();
    }
    let mut commands = Vec::with_capacity(commands(group));
    for ask in group {
        match &ask.load {
            Load::One(command) => commands.push(command.clone()),
            Load::Many(many) => commands.extend_from_slice(many),
        }
    }
    let command = peer::Command { op: Some(Op::Group(peer::Commands { commands })), ..peer::Command::default() };
    command.encode_to_vec().into()
}

/// Gives everybody the answers to what he asked.
fn share(group: Vec<Ask>, result: Result<Attempt<Reply>>) {
    let mut answers = match result {
        Ok(Attempt::Done(Reply::Group(answers))) => answers.answers.into_iter(),
        // A lone command has a lone answer.
        Ok(Attempt::Done(reply)) => vec![peer::Answer { reply: Some(reply) }].into_iter(),
        Ok(Attempt::Again) => return group.into_iter().for_each(|ask| ask.settle(Ok(Attempt::Again))),
        Err(error) => return group.into_iter().for_each(|ask| ask.settle(Err(error.clone()))),
    };
    for ask in group {
        let reply = match &ask.load {
            Load::One(_) => answers.next().and_then(|answer| answer.reply),
            Load::Many(commands) => {
                let answers: Vec<_> = answers.by_ref().take(commands.len()).collect();
                (answers.len() == commands.len()).then_some(Reply::Group(peer::Answers { answers }))
            }
        };
        let missing = || Error::Raft("a command was applied without an answer".into());
        ask.settle(reply.map(Attempt::Done).ok_or_else(missing));
    }
}

impl Node {
    /// Has commands applied together with what else is being proposed, and waits for their answer.
    pub async fn ask(&self, load: Load, forwarded: bool, deadline: tokio::time::Instant) -> Result<Attempt<Reply>> {
        answered(self.proposals.put(load, forwarded)?, deadline).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::task::JoinHandle;

    type Waiter = oneshot::Receiver<Result<Attempt<Reply>>>;
    /// A group that has left: to whom, of how many asks, and what it waits for to be answered.
    type Sent = (u64, usize, oneshot::Sender<()>);

    /// What is asked is driven, and groups go nowhere.
    struct Yard {
        asks: Proposals,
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

    impl Yard {
        fn new() -> Self {
            Self::at(Duration::ZERO)
        }

        fn at(distance: Duration) -> Self {
            let (asks, queue) = queue();
            let (leadership, known) = watch::channel(led_by(ME));
            let (out, sent) = mpsc::unbounded_channel();
            let send = move |leader: u64, group: Vec<Ask>| -> BoxFuture<'static, u64> {
                let (answer, answered) = oneshot::channel();
                assert!(out.send((leader, group.len(), answer)).is_ok());
                Box::pin(async move {
                    let _answered = answered.await;
                    drop(group);
                    leader
                })
            };
            let stop = CancellationToken::new();
            let stopped = stop.clone();
            let driving = tokio::spawn(async move { drive(queue, known, &stopped, || distance, send).await });
            Self { asks, waiters: Vec::new(), leadership, sent, stop, driving }
        }

        fn want(&mut self, command: Bytes) {
            self.waiters.push(self.asks.put(Load::One(command), false).unwrap());
        }

        async fn next(&mut self) -> Sent {
            tokio::time::timeout(Duration::from_secs(1), self.sent.recv()).await.unwrap().unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_is_asked_at_once_and_nobody_waits_for_one_that_stops() {
        let mut yard = Yard::new();
        let big = Bytes::from(vec![0; GROUP_BYTES]);
        yard.want(big.clone());
        yard.want(big);
        let (first, second) = (yard.next().await, yard.next().await);
        assert_eq!([(first.0, first.1), (second.0, second.1)], [(1, 1); 2]);
        yard.want(command("a"));
        first.2.send(()).unwrap();
        yard.leadership.send_replace(led_by(2));
        let third = yard.next().await;
        assert_eq!((third.0, third.1), (2, 1), "though the old one still owes an answer");
        yard.want(command("b"));
        yard.stop.cancel();
        yard.driving.await.unwrap();
        drop(yard.asks);
        for waiter in yard.waiters {
            assert!(waiter.await.is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_others_leaves_though_nobody_comes() {
        const ROUND: Duration = Duration::from_millis(4);
        let mut yard = Yard::new();
        (0..4).for_each(|_| yard.want(command("a")));
        let (_, count, answer) = yard.next().await;
        assert_eq!(count, 4);
        tokio::time::advance(ROUND).await;
        yard.want(command("b"));
        answer.send(()).unwrap();
        let begun = Instant::now();
        assert_eq!(yard.next().await.1, 1);
        assert!((ROUND..=ROUND * 2).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_leaves_as_soon_as_all_are_back() {
        for clients in [2, 3, 8, 33] {
            let mut yard = Yard::new();
            (0..clients).for_each(|_| yard.want(command("a")));
            let (.., answer) = yard.next().await;
            tokio::time::advance(Duration::from_millis(4)).await;
            answer.send(()).unwrap();
            let begun = Instant::now();
            for _ in 0..clients {
                tokio::task::yield_now().await;
                yard.want(command("b"));
            }
            assert_eq!((yard.next().await.1, begun.elapsed()), (clients, Duration::ZERO));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_counts_those_of_other_members_as_its_own_however_they_travel() {
        let mut yard = Yard::new();
        let forward = |yard: &mut Yard, commands| yard.waiters.push(yard.asks.put(Load::Many(vec![command("a"); commands]), true).unwrap());
        forward(&mut yard, 9);
        let (.., answer) = yard.next().await;
        tokio::time::advance(Duration::from_millis(4)).await;
        answer.send(()).unwrap();
        let begun = Instant::now();
        for commands in [2, 3, 4] {
            tokio::task::yield_now().await;
            forward(&mut yard, commands);
        }
        assert_eq!((yard.next().await.1, begun.elapsed()), (3, Duration::ZERO));
    }

    /// It waited for its last group, and for those who had been in that; then the leader did the same.
    #[tokio::test(start_paused = true)]
    async fn a_follower_keeps_nothing_back_but_from_a_leader_that_is_late() {
        const ROUND: Duration = Duration::from_millis(40);
        let mut yard = Yard::new();
        yard.leadership.send_replace(led_by(2));
        (0..4).for_each(|_| yard.want(command("a")));
        let (.., answer) = yard.next().await;
        tokio::time::advance(ROUND).await;
        answer.send(()).unwrap();
        let (begun, mut under_way) = (Instant::now(), Vec::new());
        for _ in 0..3 {
            yard.want(command("b"));
            under_way.push(yard.next().await);
        }
        assert_eq!(begun.elapsed(), Duration::ZERO);
        tokio::time::advance(ROUND).await;
        yard.want(command("c"));
        tokio::time::advance(ROUND).await;
        yard.leadership.send_replace(led_by(3));
        assert_eq!(yard.next().await.0, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn far_from_the_leader_groups_do_not_wait_for_each_other() {
        let mut yard = Yard::at(Duration::from_millis(80));
        yard.want(command("a"));
        let (_first, begun) = (yard.next().await, Instant::now());
        (0..3).for_each(|_| yard.want(command("b")));
        let second = yard.next().await;
        assert_eq!((second.1, begun.elapsed()), (3, Duration::from_millis(5)));
        tokio::time::advance(Duration::from_millis(6)).await;
        yard.want(command("c"));
        assert_eq!((yard.next().await.1, begun.elapsed()), (1, Duration::from_millis(11)));
    }

    fn ask(load: Load) -> (Ask, Waiter) {
        let (done, waiter) = oneshot::channel();
        (Ask { load, forwarded: false, came: Instant::now(), done, _room: None }, waiter)
    }

    fn command(name: &str) -> Bytes {
        Bytes::copy_from_slice(name.as_bytes())
    }

    fn answer(kind: u32) -> peer::Answer {
        peer::Answer { reply: Some(Reply::Failure(peer::Failure { kind, ..peer::Failure::default() })) }
    }

    #[test]
    fn everybody_gets_the_answers_to_what_he_asked() {
        let (one, mut first) = ask(Load::One(command("a")));
        let (many, mut second) = ask(Load::Many(vec![command("b"), command("c")]));
        let (last, mut third) = ask(Load::One(command("d")));
        let group = vec![one, many, last];
        let Some(Op::Group(encoded)) = peer::Command::decode(encode(&group)).unwrap().op else { panic!("a group was expected") };
        assert_eq!(encoded.commands, [command("a"), command("b"), command("c"), command("d")]);
        let answers = peer::Answers { answers: (1..=4).map(answer).collect() };
        share(group, Ok(Attempt::Done(Reply::Group(answers))));
        let got = |waiter: &mut Waiter| match waiter.try_recv().unwrap() {
            Ok(Attempt::Done(reply)) => peer::Answer { reply: Some(reply) },
            _ => panic!("an answer was expected"),
        };
        assert_eq!(got(&mut first), answer(1));
        let both = peer::Answers { answers: vec![answer(2), answer(3)] };
        assert_eq!(got(&mut second), peer::Answer { reply: Some(Reply::Group(both)) });
        assert_eq!(got(&mut third), answer(4));
    }

    /// It would count for nothing, and so wake nobody to answer it.
    #[test]
    fn a_forwarded_group_without_commands_is_refused() {
        let forwarded = |commands| Load::forwarded(encode(&[ask(Load::Many(vec![command("a"); commands])).0])).map(|load| load.len());
        assert!(matches!((forwarded(0), forwarded(2)), (Err(Error::Raft(_)), Ok(2))));
    }

    #[test]
    fn groups_are_bounded_and_leave_out_who_has_gone() {
        let big = Bytes::from(vec![0; GROUP_BYTES]);
        let (first, _first) = ask(Load::One(command("a")));
        let (gone, waiter) = ask(Load::One(command("b")));
        drop(waiter);
        let (large, _large) = ask(Load::One(big));
        let (last, _last) = ask(Load::One(command("c")));
        let sizes: Vec<_> = groups(&mut vec![first, gone, large, last]).iter().map(Vec::len).collect();
        assert_eq!(sizes, [1, 1, 1]);
    }

    #[test]
    fn asks_that_nobody_waits_for_keep_their_room_until_they_are_taken() {
        let ((asks, mut queue), large) = (queue(), Bytes::from(vec![0; 1 << 20]));
        let put = |command: &Bytes| asks.put(Load::One(command.clone()), false).map(drop);
        assert_eq!((0..1000).take_while(|_| put(&large).is_ok()).count(), QUEUE_BYTES >> 20);
        assert!(matches!((put(&large), put(&Bytes::new())), (Err(Error::TooManyRequests), Ok(()))));
        queue.take(&mut Vec::new());
        assert!(put(&large).is_ok());
    }
}
