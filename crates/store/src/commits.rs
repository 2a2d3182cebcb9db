//! When a follower is told what is committed. In busy times it is with the next entries: a message of its own costs both members nearly as much
//! as one with entries.

use crate::types::Types;
use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

type Request = AppendEntriesRequest<Types>;

/// How long a message that tells of a commit and nothing else waits for entries to go with, in busy times, for each command of the last entry. Many
/// writers take longer to come back than one; and one who writes only when it has seen its last write at another member is not held up for long.
const HELD: Duration = Duration::from_millis(1);
/// Commands beyond so many make it wait no longer.
const MOST_COUNTED: u32 = 8;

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

    /// How long this can wait, if it says nothing but what is committed, and more is likely to follow soon.
    fn can_wait(&mut self, request: &Request) -> Option<Duration> {
        if !request.entries.is_empty() {
            return None;
        }
        self.last = Some(Instant::now());
        self.patience
    }
}

/// The requests of one stream, as they go out.
pub(crate) struct Requests<S> {
    requests: Fuse<S>,
    traffic: Traffic,
    /// Tells of a commit, and until when it waits.
    held: Option<(Request, Pin<Box<Sleep>>)>,
}

impl<S: Stream> Requests<S> {
    pub fn new(requests: S) -> Self {
        Self { requests: requests.fuse(), traffic: Traffic::default(), held: None }
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for Requests<S> {
    type Item = Request;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { requests, traffic, held } = self.get_mut();
        while let Poll::Ready(Some(request)) = requests.poll_next_unpin(context) {
            let Some(patience) = traffic.can_wait(&request) else {
                traffic.passed(&request);
                *held = None;
                return Poll::Ready(Some(request));
            };
            // A later commit takes the place of one that waits, and waits no longer for that.
            let rested = held.take().map_or_else(|| Box::pin(tokio::time::sleep(patience)), |(_, rested)| rested);
            *held = Some((request, rested));
        }
        if !requests.is_done() {
            let Some((_, rested)) = held else { return Poll::Pending };
            ready!(rested.as_mut().poll(context));
        }
        Poll::Ready(held.take().map(|(request, _)| request))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::types::LogId;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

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

    fn commit(index: u64) -> Request {
        AppendEntriesRequest { leader_commit: Some(id(index)), ..request(index, &[]) }
    }

    fn stream() -> (mpsc::Sender<Request>, Requests<ReceiverStream<Request>>) {
        let (ask, asked) = mpsc::channel(8);
        (ask, Requests::new(ReceiverStream::new(asked)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_the_longer_the_more_have_written() {
        for (commands, lull, waits) in [(0, 2, 1), (1, 2, 1), (1, 5, 0), (3, 5, 3), (8, 15, 8), (500, 5, 8), (500, 20, 0)] {
            let (ask, mut requests) = stream();
            let mut waited = Vec::new();
            for index in [1, 2] {
                let mut entries = request(index - 1, &[index]);
                entries.entries[0].payload = EntryPayload::Normal(crate::types::Proposal { bytes: bytes::Bytes::new(), commands });
                ask.try_send(entries).unwrap();
                assert!(requests.next().await.is_some());
                // How long the disks take does not count.
                tokio::time::advance(Duration::from_millis(30)).await;
                ask.try_send(commit(index)).unwrap();
                let begun = Instant::now();
                assert!(requests.next().await.is_some());
                waited.push(begun.elapsed().as_millis());
                tokio::time::advance(Duration::from_millis(lull)).await;
            }
            assert_eq!(waited, [0, waits], "{commands} commands, {lull} ms after a commit");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn of_commits_that_follow_each_other_the_last_is_told_when_the_first_is_due() {
        let (ask, mut requests) = stream();
        for index in [1, 2] {
            let mut entries = request(index - 1, &[index]);
            entries.entries[0].payload = EntryPayload::Normal(crate::types::Proposal { bytes: bytes::Bytes::new(), commands: 5 });
            ask.try_send(entries).unwrap();
            assert!(requests.next().await.is_some());
        }
        let begun = Instant::now();
        for index in [1, 2] {
            ask.try_send(AppendEntriesRequest { leader_commit: Some(id(index)), ..commit(2) }).unwrap();
            assert!(futures::poll!(requests.next()).is_pending());
            tokio::time::advance(HELD * 2).await;
        }
        assert_eq!((requests.next().await.unwrap().leader_commit, begun.elapsed()), (Some(id(2)), HELD * 5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_told_with_the_next_entries_when_they_come_quickly() {
        let (ask, mut requests) = stream();
        let sent = |next: Option<Request>| next.map(|request| (request.entries.len(), request.prev_log_id.unwrap().index));
        // After a rest it goes at once.
        ask.try_send(request(0, &[1])).unwrap();
        ask.try_send(commit(1)).unwrap();
        assert_eq!([sent(requests.next().await), sent(requests.next().await)], [Some((1, 0)), Some((0, 1))]);
        // Now it waits.
        for index in [2, 3] {
            ask.try_send(request(index - 1, &[index])).unwrap();
            assert_eq!(sent(requests.next().await), Some((1, index - 1)));
            ask.try_send(commit(index)).unwrap();
            assert!(futures::poll!(requests.next()).is_pending());
        }
        // But not for entries that cannot come.
        drop(ask);
        let begun = Instant::now();
        assert_eq!([sent(requests.next().await), sent(requests.next().await)], [Some((0, 3)), None]);
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }
}
