//! The gRPC service of the peer protocol: a thin adapter over [`Handler`].

use crate::handler::Handler;
use crate::transport::grpc;
use crate::transport::grpc::{MAX_MESSAGE_BYTES, MAX_RESPONSE_BYTES, PeerFilter, Services};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::sync::Arc;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tricorn_proto::peer;
use tricorn_proto::peer::peer_server::{Peer, PeerServer};

/// The services of a running member.
pub(crate) fn member(handler: Arc<Handler>) -> Services {
    let (cluster_id, member_id) = (handler.cluster_id(), handler.member_id());
    let service = PeerServer::new(Service { handler, filter: PeerFilter::new(cluster_id, member_id) });
    Services {
        cluster_id,
        member_id,
        routes: Routes::new(service.max_decoding_message_size(MAX_MESSAGE_BYTES).max_encoding_message_size(MAX_RESPONSE_BYTES)),
    }
}

type ResponseStream<A> = BoxStream<'static, Result<A, Status>>;

struct Service {
    handler: Arc<Handler>,
    filter: PeerFilter,
}

impl Service {
    /// Serves a stream of pipelined requests, with the responses in order.
    fn pipelined<Q: 'static, F>(
        &self,
        request: Request<Streaming<Q>>,
        answer: fn(Arc<Handler>, Q) -> F,
    ) -> Result<Response<ResponseStream<F::Output>>, Status>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let handler = self.handler.clone();
        let answers = self.filter.check(request)?.map_ok(move |question| answer(handler.clone(), question).map(Ok));
        Ok(Response::new(answers.try_buffered(grpc::MAX_PIPELINED).boxed()))
    }
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Peer for Service {
    type AppendStream = ResponseStream<peer::AppendReply>;

    async fn append(&self, request: Request<Streaming<peer::AppendRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        let requests = self.filter.check(request)?.scan((), |(), request| until_error(request));
        let replies = self.handler.append(requests.boxed()).map(|reply| reply.map_err(internal));
        Ok(Response::new(replies.boxed()))
    }

    async fn ask_vote(&self, request: Request<peer::VoteRequest>) -> Result<Response<peer::VoteReply>, Status> {
        Ok(Response::new(self.handler.vote(self.filter.check(request)?).await.map_err(internal)?))
    }

    async fn transfer(&self, request: Request<peer::TransferRequest>) -> Result<Response<peer::TransferReply>, Status> {
        Ok(Response::new(self.handler.transfer(self.filter.check(request)?).await.map_err(internal)?))
    }

    async fn install_snapshot(&self, request: Request<Streaming<peer::SnapshotChunk>>) -> Result<Response<peer::SnapshotReply>, Status> {
        let chunks = self.filter.check(request)?.scan((), |(), chunk| until_error(chunk));
        Ok(Response::new(self.handler.install(chunks.boxed()).await.map_err(internal)?))
    }

    type StateStream = ResponseStream<peer::SnapshotChunk>;

    async fn state(&self, request: Request<peer::StateRequest>) -> Result<Response<Self::StateStream>, Status> {
        Ok(Response::new(self.handler.state(self.filter.check(request)?).map_err(internal).boxed()))
    }

    async fn forward(&self, request: Request<peer::ForwardRequest>) -> Result<Response<peer::Answer>, Status> {
        Ok(Response::new(self.handler.forward(self.filter.check(request)?).await))
    }

    async fn read_index(&self, request: Request<peer::ReadIndexRequest>) -> Result<Response<peer::ReadIndexReply>, Status> {
        Ok(Response::new(self.handler.read_index(self.filter.check(request)?).await))
    }

    type ForwardLineStream = ResponseStream<peer::Answer>;

    async fn forward_line(&self, request: Request<Streaming<peer::ForwardRequest>>) -> Result<Response<Self::ForwardLineStream>, Status> {
        self.pipelined(request, |handler, request| async move { handler.forward(request).await })
    }

    type ReadIndexLineStream = ResponseStream<peer::ReadIndexReply>;

    async fn read_index_line(
        &self,
        request: Request<Streaming<peer::ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexLineStream>, Status> {
        self.pipelined(request, |handler, request| async move { handler.read_index(request).await })
    }

    async fn keep_alive(&self, request: Request<peer::KeepAliveRequest>) -> Result<Response<peer::LeaseReply>, Status> {
        Ok(Response::new(self.handler.keep_alive(self.filter.check(request)?.lease).await))
    }

    async fn time_left(&self, request: Request<peer::TimeLeftRequest>) -> Result<Response<peer::LeaseReply>, Status> {
        Ok(Response::new(self.handler.time_left(self.filter.check(request)?.lease)))
    }

    async fn change(&self, request: Request<peer::ChangeRequest>) -> Result<Response<peer::ChangeReply>, Status> {
        Ok(Response::new(self.handler.change(self.filter.check(request)?).await))
    }

    async fn hash_kv(&self, request: Request<peer::HashKvRequest>) -> Result<Response<peer::HashKvReply>, Status> {
        Ok(Response::new(self.handler.hash_kv(self.filter.check(request)?).await))
    }

    /// Not filtered, because a joining member has no cluster id yet.
    async fn group(&self, _request: Request<peer::GroupRequest>) -> Result<Response<peer::GroupReply>, Status> {
        Ok(Response::new(self.handler.group()))
    }
}

/// Ends a stream at its first error: the sender has gone.
fn until_error<T>(item: Result<T, Status>) -> std::future::Ready<Option<T>> {
    std::future::ready(item.ok())
}
