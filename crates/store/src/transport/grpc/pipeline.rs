//! Pipelines unary requests over one long-lived gRPC stream. A call for each would cost headers, trailers and a task on both sides, which
//! is more than a short request and response. Requests arrive, and get their responses, in order.

use futures::FutureExt;
use prost::Message;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Mutex, MutexGuard, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// A stream keeps buffers for its largest message on both sides, so one that has carried more than this is closed.
pub(super) const MAX_PIPELINED_BYTES: usize = 256 << 10;
/// Requests of one stream that the server processes concurrently: more than a member has in flight.
pub(crate) const MAX_PIPELINED: usize = 64;

/// The stream, if one is open. It is locked while a request is sent.
#[derive(Default)]
pub(super) struct Pipeline<Q, A>(Mutex<Option<Open<Q, A>>>);

struct Open<Q, A> {
    requests: mpsc::Sender<Q>,
    /// The last requester passes the response stream on after taking its own response.
    responses: oneshot::Receiver<Streaming<A>>,
}

impl<Q, A> Open<Q, A> {
    fn idle(requests: mpsc::Sender<Q>, responses: Streaming<A>) -> Self {
        let (pass, passed) = oneshot::channel();
        let _never_refused = pass.send(responses);
        Self { requests, responses: passed }
    }

    /// Returns `None` if the stream is known to have ended. A request sent into it would have an unknown outcome.
    fn if_alive(mut self) -> Option<Self> {
        match self.responses.try_recv() {
            // Only the end of the stream arrives without a request.
            Ok(mut responses) => responses.message().now_or_never().is_none().then(|| Self::idle(self.requests, responses)),
            Err(TryRecvError::Empty) => Some(self),
            Err(TryRecvError::Closed) => None,
        }
    }
}

/// The right to send one request. Abandoning it ends the stream, also for later requests: a late response must not be taken for the next
/// one's.
pub(super) struct Slot<'a, Q, A> {
    guard: MutexGuard<'a, Option<Open<Q, A>>>,
    open: Open<Q, A>,
}

impl<Q, A> Pipeline<Q, A> {
    /// Waits for a slot on the open stream, or on a new one from `dial`.
    pub async fn slot<F>(&self, dial: impl FnOnce(ReceiverStream<Q>) -> F) -> Result<Slot<'_, Q, A>, Status>
    where
        F: Future<Output = Result<Response<Streaming<A>>, Status>>,
    {
        let mut guard = self.0.lock().await;
        if let Some(open) = guard.take().and_then(Open::if_alive) {
            return Ok(Slot { guard, open });
        }
        let (requests, outgoing) = mpsc::channel(1);
        let responses = dial(ReceiverStream::new(outgoing)).await?.into_inner();
        Ok(Slot { guard, open: Open::idle(requests, responses) })
    }
}

impl<Q: Message, A: Message> Slot<'_, Q, A> {
    /// Sends one request. After an error, the other member may have processed it.
    pub async fn ask(self, request: Q) -> Result<Response<A>, Status> {
        let ended = || Status::unavailable("the stream to the other member has ended");
        let (Self { mut guard, open: Open { requests, responses } }, (pass, passed)) = (self, oneshot::channel());
        let (pipeline, bytes) = (MutexGuard::mutex(&guard), request.encoded_len());
        requests.send(request).await.map_err(|_| ended())?;
        *guard = Some(Open { requests, responses: passed });
        drop(guard);
        let mut responses = responses.await.map_err(|_| ended())?;
        let response = responses.message().await?.ok_or_else(ended)?;
        let _or_closed = pass.send(responses);
        if bytes.max(response.encoded_len()) > MAX_PIPELINED_BYTES {
            // Requests sent in the meantime still get their responses.
            *pipeline.lock().await = None;
        }
        Ok(Response::new(response))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::member;
    use super::super::{CLUSTER_HEADER, SILENCE_TIMEOUT, id_header};
    use super::*;
    use std::cell::Cell;
    use tonic::Request;
    use tricorn_proto::etcdserverpb::PutRequest;
    use tricorn_proto::peer::answer::Reply;
    use tricorn_proto::peer::command::Op;
    use tricorn_proto::peer::peer_client::PeerClient;
    use tricorn_proto::peer::{Command, ForwardRequest};

    fn put(bytes: usize) -> ForwardRequest {
        let put = PutRequest { key: "a".into(), value: vec![0; bytes].into(), ..PutRequest::default() };
        ForwardRequest { command: Command { op: Some(Op::Put(put)), ..Command::default() }.encode_to_vec().into() }
    }

    #[tokio::test]
    async fn a_stream_is_reused_until_it_is_abandoned_oversized_or_ended() {
        let (store, url) = member().await;
        tokio::time::timeout(SILENCE_TIMEOUT * 10, store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        let (client, cluster) = (PeerClient::connect(url).await.unwrap(), id_header(store.cluster_id()).unwrap());
        let (pipeline, dials) = (Pipeline::default(), Cell::new(0));
        let dial = |requests| {
            dials.set(dials.get() + 1);
            let (mut client, mut request) = (client.clone(), Request::new(requests));
            request.metadata_mut().insert(CLUSTER_HEADER, cluster.clone());
            async move { client.forward_line(request).await }
        };
        let dials_after = async |bytes| {
            let response = pipeline.slot(dial).await.unwrap().ask(put(bytes)).await.unwrap().into_inner();
            assert!(matches!(response.reply, Some(Reply::Put(_))), "{response:?}");
            dials.get()
        };
        assert_eq!([dials_after(1).await, dials_after(MAX_PIPELINED_BYTES).await, dials_after(1).await], [1, 1, 2]);
        // No request waits for another's response, and one that closes the stream does not cost later ones theirs.
        let revision = async |bytes| match pipeline.slot(dial).await.unwrap().ask(put(bytes)).await.unwrap().into_inner().reply {
            Some(Reply::Put(put)) => put.header.unwrap().revision,
            other => panic!("{other:?}"),
        };
        let mut first = Box::pin(revision(MAX_PIPELINED_BYTES));
        assert!(futures::poll!(&mut first).is_pending());
        let mut others = futures::future::join_all([1, 2, 3].map(revision));
        let all_are_written = async {
            while futures::poll!(&mut others).is_pending() && store.revision() < 8 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(SILENCE_TIMEOUT * 10, all_are_written).await.unwrap();
        assert_eq!((first.await, others.await, dials.get()), (5, vec![6, 7, 8], 2));
        let in_flight = pipeline.slot(dial).await.unwrap();
        // Its response would be an error.
        let nonsense = ForwardRequest { command: vec![0xff].into() };
        assert!(in_flight.ask(nonsense).now_or_never().is_none());
        assert_eq!(dials_after(1).await, 4);

        store.shutdown().await.unwrap();
        let refused = async {
            while let Ok(mut slot) = pipeline.slot(dial).await {
                *slot.guard = Some(slot.open);
                drop(slot.guard);
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(SILENCE_TIMEOUT * 10, refused).await.unwrap();
    }
}
