//! A long-lived stream of heartbeats to one member. Opening a stream costs more than a heartbeat, and every read-index round sends one.

use crate::runtime::host;
use crate::transport::link::{Link, LinkError, LinkResult};
use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tricorn_proto::peer::append_reply::Result as Reply;
use tricorn_proto::peer::{AppendReply, AppendRequest};

/// Heartbeats that may be in flight. A member that owes more responses is skipped, since others are faster.
const MAX_IN_FLIGHT: usize = 64;

type Answer = LinkResult<AppendReply>;

/// Pipelines heartbeats. The stream ends at the first response that is late or not an acknowledgement.
pub(crate) struct HeartbeatStream {
    requests: mpsc::Sender<AppendRequest>,
    /// The waiters, in request order. A response is consumed even if its waiter has gone, or it would count for the next one.
    waiting: mpsc::Sender<oneshot::Sender<Answer>>,
    _listener: AbortOnDropHandle<()>,
}

/// Whether the member accepts the sender as its leader and has the entry that the heartbeat named.
pub(crate) fn is_ack(response: &Answer) -> bool {
    matches!(response, Ok(AppendReply { result: Some(Reply::Matched(_)), .. }))
}

impl HeartbeatStream {
    /// Opens the stream with the first heartbeat. Each response may take `ack_timeout` from when it is next in line.
    pub fn on(link: Arc<dyn Link>, ack_timeout: Duration) -> Self {
        Self::new(|requests| async move { link.append(requests).await }, ack_timeout)
    }

    fn new<F>(append: impl FnOnce(BoxStream<'static, AppendRequest>) -> F, ack_timeout: Duration) -> Self
    where
        F: Future<Output = LinkResult<BoxStream<'static, Answer>>> + Send + 'static,
    {
        let ((requests, sent), (waiting, mut waiters)) =
            (mpsc::channel(MAX_IN_FLIGHT), mpsc::channel::<oneshot::Sender<Answer>>(MAX_IN_FLIGHT));
        let mut answers = append(ReceiverStream::new(sent).boxed()).try_flatten_stream().boxed();
        let listener = host::spawn(async move {
            while let Some(waiter) = waiters.recv().await {
                let next = timeout(ack_timeout, answers.next()).await;
                let response = next.map_or_else(|_| Err(LinkError::late(ack_timeout)), |next| next.unwrap_or_else(|| Err(unanswered())));
                let goes_on = is_ack(&response);
                let _or_gone = waiter.send(response);
                if !goes_on {
                    break;
                }
            }
        });
        Self { requests, waiting, _listener: AbortOnDropHandle::new(listener) }
    }

    /// Sends `request` now and returns a future of its response. Fails if the stream has ended or is full.
    pub fn beat(&mut self, request: AppendRequest) -> LinkResult<impl Future<Output = Answer> + use<>> {
        let (Ok(stream), Ok(waiting)) = (self.requests.try_reserve(), self.waiting.try_reserve()) else { return Err(unanswered()) };
        let (waiter, response) = oneshot::channel();
        waiting.send(waiter);
        stream.send(request);
        Ok(response.unwrap_or_else(|_| Err(unanswered())))
    }

    /// The listener notices a closed connection only while it awaits a response, so the requests' channel is checked too.
    pub fn has_ended(&self) -> bool {
        self.waiting.is_closed() || self.requests.is_closed()
    }
}

fn unanswered() -> LinkError {
    LinkError { unsent: false, timed_out: false, reason: "the heartbeat stream has ended or is full".to_owned() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::FutureExt;
    use tricorn_proto::peer::{Matched, Vote};

    const TIMEOUT: Duration = Duration::from_secs(1);
    const ACK: Reply = Reply::Matched(Matched { last: None });

    /// A stream, the requests that arrive at its far end, and a function that responds from there.
    fn heartbeats() -> (HeartbeatStream, BoxStream<'static, AppendRequest>, impl Fn(Reply)) {
        let ((response, answers), mut arrived) = (mpsc::channel(MAX_IN_FLIGHT), None);
        let append = |requests| {
            arrived = Some(requests);
            async { Ok(ReceiverStream::new(answers).boxed()) }
        };
        let heartbeats = HeartbeatStream::new(append, TIMEOUT);
        (heartbeats, arrived.unwrap(), move |reply| response.try_send(Ok(AppendReply { result: Some(reply), hint: None })).unwrap())
    }

    fn count(arrived: &mut BoxStream<'static, AppendRequest>) -> usize {
        std::iter::from_fn(|| arrived.next().now_or_never().flatten()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_are_pipelined_and_each_gets_its_own_response() {
        let (mut heartbeats, mut arrived, response) = heartbeats();
        let [gone, second, refused, last] = [(); 4].map(|()| heartbeats.beat(AppendRequest::default()).unwrap());
        assert_eq!(count(&mut arrived), 4);
        drop(gone);
        let no = Reply::HigherVote(Vote::default());
        [ACK, ACK, no, ACK].into_iter().for_each(response);
        assert_eq!([second.await, refused.await, last.await].map(|response| response.ok()?.result), [Some(ACK), Some(no), None]);
        assert!(heartbeats.has_ended());
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_to_a_silent_member_are_bounded_in_number_and_time() {
        let (mut heartbeats, mut arrived, _answer) = heartbeats();
        let pending: Vec<_> = (0..2 * MAX_IN_FLIGHT).filter_map(|_| heartbeats.beat(AppendRequest::default()).ok()).collect();
        let (sent, started) = ([pending.len(), count(&mut arrived)], tokio::time::Instant::now());
        assert!(futures::future::join_all(pending).await.iter().all(Result::is_err));
        assert_eq!((sent, started.elapsed(), heartbeats.has_ended()), ([MAX_IN_FLIGHT; 2], TIMEOUT, true));
    }

    #[tokio::test]
    async fn a_stream_whose_connection_closed_while_idle_has_ended() {
        let (heartbeats, arrived, _response) = heartbeats();
        assert!(!heartbeats.has_ended());
        drop(arrived);
        assert!(heartbeats.has_ended());
    }

    /// openraft backs off only if a member was unreachable.
    #[tokio::test]
    async fn the_first_heartbeat_gets_the_connection_error() {
        let refused = LinkError { unsent: true, timed_out: false, reason: "connection refused".to_owned() };
        let mut heartbeats = HeartbeatStream::new(|requests| async { Err(refused).inspect_err(|_| drop(requests)) }, TIMEOUT);
        assert!(heartbeats.beat(AppendRequest::default()).unwrap().await.unwrap_err().unsent);
    }
}
