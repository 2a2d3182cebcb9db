//! Which answer of another member belongs to which request for entries.
//!
//! openraft 0.10.0-alpha.37 takes an answer for every request that leads up to the entry it names (`InflightAppendQueue::drain_acked`), and the
//! time of the last of them for a moment at which the other member still followed. A request without entries leads up to the same entry as the
//! one before it. So an answer that had been held up by a cut vouched for a question that was asked when the cut had ended, and a leader that
//! had long been replaced answered a reader from the past. Here an answer waits for the one to the last question that it would be taken for.

use crate::types::{LogId, Types};
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

type Request = AppendEntriesRequest<Types>;
type Answer = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// How long a message that tells of a commit and nothing else waits for entries to go with, in busy times, for each command of the last entry. Many
/// writers take longer to come back than one; and one who writes only when it has seen its last write at another member is not held up for long.
const HELD: Duration = Duration::from_millis(1);
/// Commands beyond so many make it wait no longer.
const MOST_COUNTED: u32 = 8;

/// A request that openraft has made.
struct Asked {
    /// The entry that it leads up to.
    upto: Option<LogId>,
    /// It goes to the other member, which will answer it.
    sent: bool,
}

/// What requests and answers of one stream know of each other.
#[derive(Default)]
struct Ledger {
    /// Requests without an answer.
    open: VecDeque<Asked>,
    /// openraft has been given an answer, and looks through what it has asked: nothing may be asked before it comes for the next one.
    looking: bool,
    asking: Option<Waker>,
    /// Nobody takes answers any more. The log that requests are read from may go, and another stream may begin.
    ended: bool,
}

impl Ledger {
    /// openraft has looked through its requests, or will not any more: the next one may come.
    fn looked(&mut self) {
        self.looking = false;
        if let Some(asking) = self.asking.take() {
            asking.wake();
        }
    }

    /// Notes a request that goes out, or is held.
    fn asked(&mut self, request: &Request, sent: bool) {
        let upto = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        self.open.push_back(Asked { upto, sent });
    }

    /// The first request that was sent has its answer, and those that went with it.
    fn answered(&mut self) {
        while self.open.pop_front().is_some_and(|asked| !asked.sent) {}
    }
}

/// How closely entries follow each other.
#[derive(Default)]
struct Traffic {
    /// When the last entry went out, or was committed.
    last: Option<Instant>,
    /// In busy times, how long a commit may wait for the next entries.
    patience: Option<Duration>,
}

impl Traffic {
    /// Notes that a request goes out.
    fn passed(&mut self, request: &Request) {
        let Some(entry) = request.entries.last() else { return };
        let commands = if let EntryPayload::Normal(proposal) = &entry.payload { proposal.commands } else { 0 };
        let patience = HELD * u32::try_from(commands).unwrap_or(u32::MAX).clamp(1, MOST_COUNTED);
        let now = Instant::now();
        // Where the last commit would have waited in vain by far, the next one is likely to.
        self.patience = self.last.replace(now).is_some_and(|before| now - before < patience * 2 + HELD).then_some(patience);
    }

    /// How long this can wait, if it says nothing but that all which was sent is committed, and more is likely to follow soon.
    fn can_wait(&mut self, request: &Request) -> Option<Duration> {
        if !request.entries.is_empty() || request.leader_commit != request.prev_log_id {
            return None;
        }
        self.last = Some(Instant::now());
        self.patience
    }
}

/// The requests of one stream, as they go out. In busy times what is committed is told with the next entries: a message of its own
/// costs both members nearly as much as one with entries.
pub(crate) struct Requests<S> {
    requests: S,
    ledger: Arc<Mutex<Ledger>>,
    traffic: Traffic,
    /// Tells of a commit, and until when it waits.
    held: Option<(Request, Pin<Box<Sleep>>)>,
}

/// The answers to them, as openraft gets them.
pub(crate) struct Answers<S> {
    answers: S,
    ledger: Arc<Mutex<Ledger>>,
}

/// Keeps account of the requests of one stream; the other half makes its answers fit.
pub(crate) fn account<S>(requests: S) -> (Requests<S>, Account) {
    let ledger = Arc::<Mutex<Ledger>>::default();
    (Requests { requests, ledger: ledger.clone(), traffic: Traffic::default(), held: None }, Account(ledger))
}

/// Where the answers to a stream's requests are to be looked up.
pub(crate) struct Account(Arc<Mutex<Ledger>>);

impl Account {
    /// The answers, each for no more than it answers.
    pub fn settle<S>(self, answers: S) -> Answers<S> {
        Answers { answers, ledger: self.0 }
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for Requests<S> {
    type Item = Request;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { requests, ledger, traffic, held } = self.get_mut();
        let mut ledger = ledger.lock();
        if ledger.ended {
            return Poll::Ready(None);
        }
        if ledger.looking {
            ledger.asking = Some(context.waker().clone());
            return Poll::Pending;
        }
        // openraft notes a request when it gives it away, so both happen under the lock.
        while let Poll::Ready(next) = requests.poll_next_unpin(context) {
            let Some(request) = next else { return Poll::Ready(None) };
            let patience = traffic.can_wait(&request);
            ledger.asked(&request, patience.is_none());
            let Some(patience) = patience else {
                traffic.passed(&request);
                *held = None;
                return Poll::Ready(Some(request));
            };
            *held = Some((request, Box::pin(tokio::time::sleep(patience))));
        }
        let Some((_, rested)) = held else { return Poll::Pending };
        ready!(rested.as_mut().poll(context));
        if let Some(last) = ledger.open.back_mut() {
            last.sent = true;
        }
        Poll::Ready(held.take().map(|(request, _)| request))
    }
}

impl<S: Stream<Item = Answer> + Unpin> Stream for Answers<S> {
    type Item = Answer;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Answer>> {
        let this = self.get_mut();
        this.ledger.lock().looked();
        loop {
            let next = ready!(this.answers.poll_next_unpin(context));
            let mut ledger = this.ledger.lock();
            ledger.answered();
            if let Some(Ok(Ok(matched))) = &next
                && ledger.open.front().is_some_and(|later| later.upto <= *matched)
            {
                continue;
            }
            ledger.looking = next.is_some();
            return Poll::Ready(next);
        }
    }
}

impl<S> Drop for Answers<S> {
    /// The requests end too, though their connection may be well. Whoever carries them lets go of the log that they are read from.
    fn drop(&mut self) {
        let mut ledger = self.ledger.lock();
        ledger.ended = true;
        ledger.looked();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use openraft::raft::StreamAppendError;
    use std::time::Duration;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    fn id(index: u64) -> LogId {
        crate::types::log_id(5, index)
    }

    fn request(previous: u64, entries: &[u64]) -> Request {
        let entry = |index: &u64| crate::types::EntryOf { log_id: id(*index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: openraft::impls::Vote::new_committed(5, 1),
            prev_log_id: Some(id(previous)),
            entries: entries.iter().map(entry).collect(),
            leader_commit: None,
        }
    }

    /// A stream of requests and its answers, with what the leader asks and what the other member answers.
    struct Conversation {
        ask: mpsc::UnboundedSender<Request>,
        answer: mpsc::UnboundedSender<Answer>,
        requests: Requests<UnboundedReceiverStream<Request>>,
        answers: Answers<UnboundedReceiverStream<Answer>>,
    }

    fn conversation() -> Conversation {
        let (ask, asked) = mpsc::unbounded_channel();
        let (answer, answered) = mpsc::unbounded_channel();
        let (requests, account) = account(UnboundedReceiverStream::new(asked));
        Conversation { ask, answer, requests, answers: account.settle(UnboundedReceiverStream::new(answered)) }
    }

    /// What came for each of these answers: nothing where it is kept back.
    fn matched(answer: &Option<Answer>) -> Option<u64> {
        match answer {
            Some(Ok(Ok(matched))) => matched.map(|id| id.index),
            _ => None,
        }
    }

    #[tokio::test]
    async fn an_answer_vouches_for_no_question_that_came_after_its_own() {
        let Conversation { ask, answer, mut requests, mut answers } = conversation();
        // An entry, and then the question whether the other still follows, which leads up to the same entry.
        ask.send(request(47, &[48])).unwrap();
        ask.send(request(48, &[])).unwrap();
        assert!(requests.next().await.is_some() && requests.next().await.is_some());
        answer.send(Ok(Ok(Some(id(48))))).unwrap();
        assert!(futures::poll!(answers.next()).is_pending(), "the answer to the entry is no answer to the question");
        let deposed = StreamAppendError::HigherVote(openraft::impls::Vote::new_committed(6, 2));
        answer.send(Ok(Err(deposed))).unwrap();
        assert!(matches!(answers.next().await, Some(Ok(Err(StreamAppendError::HigherVote(_))))));
    }

    #[tokio::test]
    async fn answers_to_entries_come_one_by_one_and_nothing_is_asked_while_one_is_looked_at() {
        let Conversation { ask, answer, mut requests, mut answers } = conversation();
        for index in 1..=3 {
            ask.send(request(index - 1, &[index])).unwrap();
            assert!(requests.next().await.is_some());
        }
        for index in 1..=3 {
            answer.send(Ok(Ok(Some(id(index))))).unwrap();
            assert_eq!(matched(&answers.next().await), Some(index));
        }
        ask.send(request(3, &[])).unwrap();
        assert!(futures::poll!(requests.next()).is_pending());
        assert!(futures::poll!(answers.next()).is_pending());
        assert!(requests.next().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_end_when_nobody_waits_for_answers() {
        let Conversation { ask, answer, mut requests, mut answers } = conversation();
        ask.send(request(0, &[1])).unwrap();
        assert!(requests.next().await.is_some());
        answer.send(Ok(Ok(Some(id(1))))).unwrap();
        assert_eq!(matched(&answers.next().await), Some(1));
        let rest = tokio::spawn(async move { requests.next().await });
        tokio::task::yield_now().await;
        ask.send(request(1, &[2])).unwrap();
        drop(answers);
        assert!(tokio::time::timeout(Duration::from_secs(1), rest).await.unwrap().unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_the_longer_the_more_have_written() {
        for (commands, lull, waits) in [(0, 2, 1), (1, 2, 1), (1, 5, 0), (3, 5, 3), (8, 15, 8), (500, 5, 8), (500, 20, 0)] {
            let Conversation { ask, mut requests, answers: _answers, .. } = conversation();
            let mut waited = Vec::new();
            for index in [1, 2] {
                let mut entries = request(index - 1, &[index]);
                entries.entries[0].payload = EntryPayload::Normal(crate::types::Proposal { bytes: bytes::Bytes::new(), commands });
                ask.send(entries).unwrap();
                assert!(requests.next().await.is_some());
                // How long the disks take does not count.
                tokio::time::advance(Duration::from_millis(30)).await;
                ask.send(AppendEntriesRequest { leader_commit: Some(id(index)), ..request(index, &[]) }).unwrap();
                let begun = Instant::now();
                assert!(requests.next().await.is_some());
                waited.push(begun.elapsed().as_millis());
                tokio::time::advance(Duration::from_millis(lull)).await;
            }
            assert_eq!(waited, [0, waits], "{commands} commands, {lull} ms after a commit");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_told_with_the_next_entries_when_they_come_quickly() {
        let Conversation { ask, answer, mut requests, mut answers } = conversation();
        let commit = |index| AppendEntriesRequest { leader_commit: Some(id(index)), ..request(index, &[]) };
        let sent = |next: Option<Request>| next.map(|request| (request.entries.len(), request.prev_log_id.map(|id| id.index)));
        // After a rest it goes at once.
        ask.send(request(0, &[1])).unwrap();
        ask.send(commit(1)).unwrap();
        assert_eq!([sent(requests.next().await), sent(requests.next().await)], [Some((1, Some(0))), Some((0, Some(1)))]);
        // Now it waits, and one answer counts for both.
        ask.send(request(1, &[2])).unwrap();
        assert_eq!(sent(requests.next().await), Some((1, Some(1))));
        ask.send(commit(2)).unwrap();
        assert!(futures::poll!(requests.next()).is_pending());
        for index in [1, 1, 2] {
            answer.send(Ok(Ok(Some(id(index))))).unwrap();
        }
        assert_eq!(matched(&answers.next().await), Some(1));
        assert!(futures::poll!(answers.next()).is_pending(), "the answer to an entry is none to the question behind it");
        ask.send(request(2, &[3])).unwrap();
        assert_eq!(sent(requests.next().await), Some((1, Some(2))));
        answer.send(Ok(Ok(Some(id(3))))).unwrap();
        assert_eq!(matched(&answers.next().await), Some(3));
        assert!(futures::poll!(answers.next()).is_pending());
        // But not for long.
        ask.send(commit(3)).unwrap();
        let begun = Instant::now();
        assert_eq!(sent(requests.next().await), Some((0, Some(3))));
        assert!(begun.elapsed() <= HELD * 2);
        answer.send(Ok(Ok(Some(id(3))))).unwrap();
        assert_eq!(matched(&answers.next().await), Some(3));
    }
}
