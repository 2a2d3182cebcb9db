//! The answering side.

use super::door;
use super::spare::Spares;
use super::{ANSWER_BYTES, CLUSTER, CONNECTION_WINDOW, FRAME_BYTES, MESSAGE_BYTES, SILENCE, STREAM_WINDOW, TO, written};
use crate::config::PeerTls;
use crate::handler::Handler;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tricorn_proto::peer;
use tricorn_proto::peer::peer_server::{Peer, PeerServer};
use tricorn_proto::takeover::takeover_server::{Takeover, TakeoverServer};
use tricorn_proto::takeover::{Standing, StandingRequest};

/// Calls of a peer at once, and as many that it has given up before they were looked at: whoever was paused or cut off finds heartbeats and
/// renewals of seconds in its socket. HTTP/2 takes 20 of them for an attack, and would end the connection just when the member comes back.
const CALLS: u32 = 65_536;

/// A running server.
pub(crate) struct Served {
    pub tasks: Vec<JoinHandle<()>>,
}

/// Who serves, and what.
pub(crate) struct Host {
    cluster_id: u64,
    member_id: u64,
    routes: Routes,
}

/// What a member answers.
pub(crate) fn member(handler: Arc<Handler>) -> Host {
    let (cluster_id, member_id) = (handler.cluster_id(), handler.member_id());
    let service = PeerServer::new(Service { handler, gate: Gate::new(cluster_id, member_id) });
    Host {
        cluster_id,
        member_id,
        routes: Routes::new(service.max_decoding_message_size(MESSAGE_BYTES).max_encoding_message_size(ANSWER_BYTES)),
    }
}

/// What one answers that is taking over an etcd.
pub(crate) fn taking_over(cluster_id: u64, member_id: u64, standing: watch::Receiver<Standing>) -> Host {
    Host {
        cluster_id,
        member_id,
        routes: Routes::new(TakeoverServer::new(TakingOver { standing, gate: Gate::new(cluster_id, member_id) })),
    }
}

/// Serves the other members until `stop`: those who call, and those who take one of its `spares`.
pub(crate) fn serve(
    listeners: Vec<TcpListener>,
    tls: Option<&PeerTls>,
    Host { cluster_id, member_id, routes }: Host,
    spares: Arc<Spares>,
    stop: &CancellationToken,
) -> Served {
    if listeners.is_empty() {
        return Served { tasks: Vec::new() };
    }
    let (connections, mut tasks) = door::open(listeners, tls, (cluster_id, member_id), &spares, stop);
    let server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(SILENCE))
        .http2_keepalive_timeout(Some(SILENCE))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES)
        .max_concurrent_streams(Some(CALLS))
        .http2_max_pending_accept_reset_streams(Some(CALLS as usize))
        .add_routes(routes);
    let stop = stop.clone();
    tasks.push(tokio::spawn(async move {
        // Streams of a leader never end by themselves: connections are dropped, not drained.
        tokio::select! {
            () = stop.cancelled() => {}
            result = server.serve_with_incoming(connections) => {
                if let Err(error) = result {
                    tracing::error!(%error, "serving peers failed");
                }
            }
        }
        spares.close();
    }));
    Served { tasks }
}

type Answers<A> = BoxStream<'static, Result<A, Status>>;

/// Lets through what is for this member.
struct Gate {
    /// This member's cluster, as a request must name it.
    cluster: Option<MetadataValue<Ascii>>,
    /// This member, likewise.
    me: Option<MetadataValue<Ascii>>,
    /// Something that was not for this member has been heard of.
    warned: AtomicBool,
}

impl Gate {
    fn new(cluster_id: u64, member_id: u64) -> Self {
        Self { cluster: written(cluster_id), me: written(member_id), warned: AtomicBool::new(false) }
    }

    /// The request's message, if its sender is of this cluster: a member that was forgotten, or is configured wrongly, must neither vote
    /// nor be heard here. Nor may this one answer for another whose address it has, as it may when it was removed and still runs: it would
    /// acknowledge what the other has never seen.
    fn ours<T>(&self, request: Request<T>) -> Result<T, Status> {
        let (cluster, to) = (request.metadata().get(CLUSTER), request.metadata().get(TO));
        let refusal = if cluster.is_none() || cluster != self.cluster.as_ref() {
            "etcdserver: cluster ID mismatch"
        } else if to.is_some() && to != self.me.as_ref() {
            "etcdserver: member ID mismatch"
        } else {
            return Ok(request.into_inner());
        };
        if !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(?cluster, ?to, ours = ?self.cluster, me = ?self.me, "refusing what is not for this member: {refusal}");
        }
        Err(Status::failed_precondition(refusal))
    }
}

struct TakingOver {
    standing: watch::Receiver<Standing>,
    gate: Gate,
}

#[tonic::async_trait]
impl Takeover for TakingOver {
    async fn ask(&self, request: Request<StandingRequest>) -> Result<Response<Standing>, Status> {
        self.gate.ours(request).map(|StandingRequest {}| Response::new(*self.standing.borrow()))
    }
}

struct Service {
    handler: Arc<Handler>,
    gate: Gate,
}

impl Service {
    /// Answers the questions of a stream in their order.
    fn line<Q: 'static, F>(
        &self,
        request: Request<Streaming<Q>>,
        answer: fn(Arc<Handler>, Q) -> F,
    ) -> Result<Response<Answers<F::Output>>, Status>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let handler = self.handler.clone();
        let answers = self.gate.ours(request)?.map_ok(move |question| answer(handler.clone(), question).map(Ok));
        Ok(Response::new(answers.try_buffered(super::line::AHEAD).boxed()))
    }
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Peer for Service {
    type AppendStream = Answers<peer::AppendReply>;

    async fn append(&self, request: Request<Streaming<peer::AppendRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        let requests = self.gate.ours(request)?.scan((), |(), request| alive(request));
        let replies = self.handler.append(requests.boxed()).map(|reply| reply.map_err(internal));
        Ok(Response::new(replies.boxed()))
    }

    async fn ask_vote(&self, request: Request<peer::VoteRequest>) -> Result<Response<peer::VoteReply>, Status> {
        Ok(Response::new(self.handler.vote(self.gate.ours(request)?).await.map_err(internal)?))
    }

    async fn transfer(&self, request: Request<peer::TransferRequest>) -> Result<Response<peer::TransferReply>, Status> {
        Ok(Response::new(self.handler.transfer(self.gate.ours(request)?).await.map_err(internal)?))
    }

    async fn install_snapshot(&self, request: Request<Streaming<peer::SnapshotChunk>>) -> Result<Response<peer::SnapshotReply>, Status> {
        let chunks = self.gate.ours(request)?.scan((), |(), chunk| alive(chunk));
        Ok(Response::new(self.handler.install(chunks.boxed()).await.map_err(internal)?))
    }

    type StateStream = Answers<peer::SnapshotChunk>;

    async fn state(&self, request: Request<peer::StateRequest>) -> Result<Response<Self::StateStream>, Status> {
        Ok(Response::new(self.handler.state(self.gate.ours(request)?).map_err(internal).boxed()))
    }

    async fn forward(&self, request: Request<peer::ForwardRequest>) -> Result<Response<peer::Answer>, Status> {
        Ok(Response::new(self.handler.forward(self.gate.ours(request)?).await))
    }

    async fn read_index(&self, request: Request<peer::ReadIndexRequest>) -> Result<Response<peer::ReadIndexReply>, Status> {
        Ok(Response::new(self.handler.read_index(self.gate.ours(request)?).await))
    }

    type ForwardLineStream = Answers<peer::Answer>;

    async fn forward_line(&self, request: Request<Streaming<peer::ForwardRequest>>) -> Result<Response<Self::ForwardLineStream>, Status> {
        self.line(request, |handler, request| async move { handler.forward(request).await })
    }

    type ReadIndexLineStream = Answers<peer::ReadIndexReply>;

    async fn read_index_line(
        &self,
        request: Request<Streaming<peer::ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexLineStream>, Status> {
        self.line(request, |handler, request| async move { handler.read_index(request).await })
    }

    async fn keep_alive(&self, request: Request<peer::KeepAliveRequest>) -> Result<Response<peer::LeaseReply>, Status> {
        Ok(Response::new(self.handler.keep_alive(self.gate.ours(request)?.lease).await))
    }

    async fn time_left(&self, request: Request<peer::TimeLeftRequest>) -> Result<Response<peer::LeaseReply>, Status> {
        Ok(Response::new(self.handler.time_left(self.gate.ours(request)?.lease)))
    }

    async fn change(&self, request: Request<peer::ChangeRequest>) -> Result<Response<peer::ChangeReply>, Status> {
        Ok(Response::new(self.handler.change(self.gate.ours(request)?).await))
    }

    async fn hash_kv(&self, request: Request<peer::HashKvRequest>) -> Result<Response<peer::HashKvReply>, Status> {
        Ok(Response::new(self.handler.hash_kv(self.gate.ours(request)?).await))
    }

    /// Asked by those who are of no cluster yet.
    async fn group(&self, _request: Request<peer::GroupRequest>) -> Result<Response<peer::GroupReply>, Status> {
        Ok(Response::new(self.handler.group()))
    }
}

/// Ends a stream at its first error: the sender has gone.
fn alive<T>(item: Result<T, Status>) -> std::future::Ready<Option<T>> {
    std::future::ready(item.ok())
}
