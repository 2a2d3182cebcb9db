//! Heartbeats to one member, on a stream that stays open: to open one costs more than all else of a heartbeat, and each round of readers has one.

use crate::host;
use crate::link::{Link, LinkError, LinkResult};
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

/// Heartbeats that may wait behind the one whose answer is next. A member that owes more is sent none: others are quicker.
const AHEAD: usize = 64;

type Answer = LinkResult<AppendReply>;

/// No heartbeat waits for the answer to another. The stream ends with the first answer that is not a yes in time.
pub(crate) struct Pulse {
    requests: mpsc::Sender<AppendRequest>,
    /// Who has asked, in the same order. The answer is taken for one who has gone, too: else it would vouch for the next.
    waiting: mpsc::Sender<oneshot::Sender<Answer>>,
    _listener: AbortOnDropHandle<()>,
}

/// Whether a member takes the sender of a heartbeat for its leader, and has what that named.
pub(crate) fn is_yes(answer: &Answer) -> bool {
    matches!(answer, Ok(AppendReply { result: Some(Reply::Matched(_)), .. }))
}

impl Pulse {
    /// The stream is opened with the first heartbeat in it. Each answer may take `patience`, from when it is the next.
    pub fn on(link: Arc<dyn Link>, patience: Duration) -> Self {
        Self::new(|requests| async move { link.append(requests).await }, patience)
    }

    fn new<F>(append: impl FnOnce(BoxStream<'static, AppendRequest>) -> F, patience: Duration) -> Self
    where
        F: Future<Output = LinkResult<BoxStream<'static, Answer>>> + Send + 'static,
    {
        let ((requests, sent), (waiting, mut askers)) = (mpsc::channel(AHEAD), mpsc::channel::<oneshot::Sender<Answer>>(AHEAD));
        let mut answers = append(ReceiverStream::new(sent).boxed()).try_flatten_stream().boxed();
        let listener = host::spawn(async move {
            while let Some(asker) = askers.recv().await {
                let next = timeout(patience, answers.next()).await;
                let answer = next.map_or_else(|_| Err(LinkError::late(patience)), |next| next.unwrap_or_else(|| Err(unanswered())));
                let goes_on = is_yes(&answer);
                let _or_gone = asker.send(answer);
                if !goes_on {
                    break;
                }
            }
        });
        Self { requests, waiting, _listener: AbortOnDropHandle::new(listener) }
    }

    /// Sends `request` now, and tells what the member says to it. Fails where the stream has ended or is full.
    pub fn beat(&mut self, request: AppendRequest) -> LinkResult<impl Future<Output = Answer> + use<>> {
        let (Ok(stream), Ok(waiting)) = (self.requests.try_reserve(), self.waiting.try_reserve()) else { return Err(unanswered()) };
        let (asker, answer) = oneshot::channel();
        waiting.send(asker);
        stream.send(request);
        Ok(answer.unwrap_or_else(|_| Err(unanswered())))
    }

    pub fn has_ended(&self) -> bool {
        self.waiting.is_closed()
    }
}

fn unanswered() -> LinkError {
    LinkError { unsent: false, late: false, reason: "the stream of heartbeats has ended or is full".to_owned() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::FutureExt;
    use tricorn_proto::peer::{Matched, Vote};

    const PATIENCE: Duration = Duration::from_secs(1);
    const YES: Reply = Reply::Matched(Matched { last: None });

    /// A pulse, what arrives at its end, and what answers there.
    fn pulse() -> (Pulse, BoxStream<'static, AppendRequest>, impl Fn(Reply)) {
        let ((answer, answers), mut arrived) = (mpsc::channel(AHEAD), None);
        let append = |requests| {
            arrived = Some(requests);
            async { Ok(ReceiverStream::new(answers).boxed()) }
        };
        let pulse = Pulse::new(append, PATIENCE);
        (pulse, arrived.unwrap(), move |reply| answer.try_send(Ok(AppendReply { result: Some(reply), hint: None })).unwrap())
    }

    fn count(arrived: &mut BoxStream<'static, AppendRequest>) -> usize {
        std::iter::from_fn(|| arrived.next().now_or_never().flatten()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn no_heartbeat_waits_for_another_and_each_has_its_own_answer() {
        let (mut pulse, mut arrived, answer) = pulse();
        let [gone, second, refused, last] = [(); 4].map(|()| pulse.beat(AppendRequest::default()).unwrap());
        assert_eq!(count(&mut arrived), 4);
        drop(gone);
        let no = Reply::HigherVote(Vote::default());
        [YES, YES, no, YES].into_iter().for_each(answer);
        assert_eq!([second.await, refused.await, last.await].map(|answer| answer.ok()?.result), [Some(YES), Some(no), None]);
        assert!(pulse.has_ended());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_member_is_asked_so_often_and_for_so_long() {
        let (mut pulse, mut arrived, _answer) = pulse();
        let asked: Vec<_> = (0..2 * AHEAD).filter_map(|_| pulse.beat(AppendRequest::default()).ok()).collect();
        let (sent, begun) = ([asked.len(), count(&mut arrived)], tokio::time::Instant::now());
        assert!(futures::future::join_all(asked).await.iter().all(Result::is_err));
        assert_eq!((sent, begun.elapsed(), pulse.has_ended()), ([AHEAD; 2], PATIENCE, true));
    }

    /// openraft leaves a member alone for a while only if it was not reached.
    #[tokio::test]
    async fn the_first_is_told_why_there_is_no_stream() {
        let refused = LinkError { unsent: true, late: false, reason: "nobody is there".to_owned() };
        let mut pulse = Pulse::new(|requests| async { Err(refused).inspect_err(|_| drop(requests)) }, PATIENCE);
        assert!(pulse.beat(AppendRequest::default()).unwrap().await.unwrap_err().unsent);
    }
}
