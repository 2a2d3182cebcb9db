//! A stream that stays open for questions. A call for each would cost headers, trailers and a task on either side, which is more than a short
//! question and its answer do. Several may be under way: they arrive, and are answered, in the order in which they were put.

use futures::FutureExt;
use prost::Message;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Mutex, MutexGuard, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

/// A stream keeps the room of its largest message, on both sides: one that has carried more than this is closed.
pub(super) const MOST_BYTES: usize = 256 << 10;
/// Questions of one stream that are worked on at once: more than a member has under way.
pub(super) const AHEAD: usize = 64;

/// The stream, if there is one. It is locked while a question is put.
#[derive(Default)]
pub(super) struct Line<Q, A>(Mutex<Option<Open<Q, A>>>);

struct Open<Q, A> {
    questions: mpsc::Sender<Q>,
    /// Who has asked last passes them on, once he has taken his own.
    answers: oneshot::Receiver<Streaming<A>>,
}

impl<Q, A> Open<Q, A> {
    fn idle(questions: mpsc::Sender<Q>, answers: Streaming<A>) -> Self {
        let (pass, passed) = oneshot::channel();
        let _never_refused = pass.send(answers);
        Self { questions, answers: passed }
    }

    /// Itself, unless it is known to have ended. Of a question into such a stream, nobody could tell that it was never sent.
    fn if_alive(mut self) -> Option<Self> {
        match self.answers.try_recv() {
            // Nothing comes unasked but its end.
            Ok(mut answers) => answers.message().now_or_never().is_none().then(|| Self::idle(self.questions, answers)),
            Err(TryRecvError::Empty) => Some(self),
            Err(TryRecvError::Closed) => None,
        }
    }
}

/// The line for one question. Who gives that up ends the stream, for those behind him too: a late answer must not be taken for the next one's.
pub(super) struct Turn<'a, Q, A> {
    place: MutexGuard<'a, Option<Open<Q, A>>>,
    open: Open<Q, A>,
}

impl<Q, A> Line<Q, A> {
    /// The stream that is there, or one that `dial` opens. `None`: a call has to do, since the other member is of a release without such streams.
    pub async fn turn<F>(&self, dial: impl FnOnce(ReceiverStream<Q>) -> F) -> Result<Option<Turn<'_, Q, A>>, Status>
    where
        F: Future<Output = Result<Response<Streaming<A>>, Status>>,
    {
        let mut place = self.0.lock().await;
        if let Some(open) = place.take().and_then(Open::if_alive) {
            return Ok(Some(Turn { place, open }));
        }
        let (questions, asked) = mpsc::channel(1);
        match dial(ReceiverStream::new(asked)).await {
            Ok(answers) => Ok(Some(Turn { place, open: Open::idle(questions, answers.into_inner()) })),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(status),
        }
    }
}

impl<Q: Message, A: Message> Turn<'_, Q, A> {
    /// Asks once. After an error the other member may have seen the question.
    pub async fn ask(self, question: Q) -> Result<Response<A>, Status> {
        let ended = || Status::unavailable("the stream to the other member has ended");
        let (Self { mut place, open: Open { questions, answers } }, (pass, passed)) = (self, oneshot::channel());
        let (line, bytes) = (MutexGuard::mutex(&place), question.encoded_len());
        questions.send(question).await.map_err(|_| ended())?;
        *place = Some(Open { questions, answers: passed });
        drop(place);
        let mut answers = answers.await.map_err(|_| ended())?;
        let answer = answers.message().await?.ok_or_else(ended)?;
        let _or_closed = pass.send(answers);
        if bytes.max(answer.encoded_len()) > MOST_BYTES {
            // What has been asked meanwhile is still answered.
            *line.lock().await = None;
        }
        Ok(Response::new(answer))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::member;
    use super::super::{CLUSTER, SILENCE, written};
    use super::*;
    use std::cell::Cell;
    use tonic::Request;
    use tricorn_proto::etcdserverpb::PutRequest;
    use tricorn_proto::peer::answer::Reply;
    use tricorn_proto::peer::command::Op;
    use tricorn_proto::peer::peer_client::PeerClient;
    use tricorn_proto::peer::{Answer, Command, ForwardRequest};

    fn put(bytes: usize) -> ForwardRequest {
        let put = PutRequest { key: "a".into(), value: vec![0; bytes].into(), ..PutRequest::default() };
        ForwardRequest { command: Command { op: Some(Op::Put(put)), ..Command::default() }.encode_to_vec().into() }
    }

    #[tokio::test]
    async fn a_stream_is_kept_until_it_is_given_up_has_grown_or_has_ended() {
        let (store, url) = member().await;
        tokio::time::timeout(SILENCE * 10, store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        let (client, cluster) = (PeerClient::connect(url).await.unwrap(), written(store.cluster_id()).unwrap());
        let (line, dials) = (Line::default(), Cell::new(0));
        let dial = |questions| {
            dials.set(dials.get() + 1);
            let (mut client, mut request) = (client.clone(), Request::new(questions));
            request.metadata_mut().insert(CLUSTER, cluster.clone());
            async move { client.forward_line(request).await }
        };
        let dials_after = async |bytes| {
            let answer = line.turn(dial).await.unwrap().unwrap().ask(put(bytes)).await.unwrap().into_inner();
            assert!(matches!(answer.reply, Some(Reply::Put(_))), "{answer:?}");
            dials.get()
        };
        assert_eq!([dials_after(1).await, dials_after(MOST_BYTES).await, dials_after(1).await], [1, 1, 2]);
        // None waits for the answer to another, and one that ends the stream costs none behind it its answer.
        let revision = async |bytes| match line.turn(dial).await.unwrap().unwrap().ask(put(bytes)).await.unwrap().into_inner().reply {
            Some(Reply::Put(put)) => put.header.unwrap().revision,
            other => panic!("{other:?}"),
        };
        let mut first = Box::pin(revision(MOST_BYTES));
        assert!(futures::poll!(&mut first).is_pending());
        let mut others = futures::future::join_all([1, 2, 3].map(revision));
        let all_are_written = async {
            while futures::poll!(&mut others).is_pending() && store.revision() < 8 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(SILENCE * 10, all_are_written).await.unwrap();
        assert_eq!((first.await, others.await, dials.get()), (5, vec![6, 7, 8], 2));
        let under_way = line.turn(dial).await.unwrap().unwrap();
        // Its answer would be a refusal.
        let nonsense = ForwardRequest { command: vec![0xff].into() };
        assert!(under_way.ask(nonsense).now_or_never().is_none());
        assert_eq!(dials_after(1).await, 4);

        store.shutdown().await.unwrap();
        let refused = async {
            while let Ok(turn) = line.turn(dial).await {
                turn.into_iter().for_each(|mut turn| *turn.place = Some(turn.open));
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(SILENCE * 10, refused).await.unwrap();
    }

    #[tokio::test]
    async fn an_older_member_has_no_line() {
        let line = Line::<ForwardRequest, Answer>::default();
        assert!(line.turn(|_| async { Err(Status::unimplemented("")) }).await.unwrap().is_none());
    }
}
