//! The gRPC server for peers, and the check that a request is meant for this member.

use super::reverse::ReverseConnections;
use super::{CLUSTER_HEADER, CONNECTION_WINDOW_BYTES, FRAME_BYTES, SILENCE_TIMEOUT, STREAM_WINDOW_BYTES, TO_HEADER, id_header, listener};
use crate::config::PeerTls;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tricorn_proto::takeover::takeover_server::{Takeover, TakeoverServer};
use tricorn_proto::takeover::{Standing, StandingRequest};

/// A peer's concurrent calls, and as many cancelled ones that have not been accepted yet. A member that was paused or partitioned finds
/// seconds of heartbeats and renewals in its socket. With the default of 20, HTTP/2 would take that for an attack and close the connection
/// just when the member returns.
const MAX_STREAMS: u32 = 65_536;

/// A running server.
pub(crate) struct PeerServer {
    pub tasks: Vec<JoinHandle<()>>,
}

/// The gRPC services to serve, and the member that serves them.
pub(crate) struct Services {
    pub cluster_id: u64,
    pub member_id: u64,
    pub routes: Routes,
}

/// The services of a member that is taking over an etcd.
pub(crate) fn takeover_services(cluster_id: u64, member_id: u64, standing: watch::Receiver<Standing>) -> Services {
    Services {
        cluster_id,
        member_id,
        routes: Routes::new(TakeoverServer::new(TakingOver { standing, filter: PeerFilter::new(cluster_id, member_id) })),
    }
}

/// Serves the other members until `stop`, on dialed and on reverse connections.
pub(crate) fn serve(
    listeners: Vec<TcpListener>,
    tls: Option<&PeerTls>,
    Services { cluster_id, member_id, routes }: Services,
    reverse: Arc<ReverseConnections>,
    stop: &CancellationToken,
) -> PeerServer {
    if listeners.is_empty() {
        return PeerServer { tasks: Vec::new() };
    }
    let (connections, mut tasks) = listener::open(listeners, tls, (cluster_id, member_id), &reverse, stop);
    let server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(SILENCE_TIMEOUT))
        .http2_keepalive_timeout(Some(SILENCE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_concurrent_streams(Some(MAX_STREAMS))
        .http2_max_pending_accept_reset_streams(Some(MAX_STREAMS as usize))
        .add_routes(routes);
    let stop = stop.clone();
    tasks.push(tokio::spawn(async move {
        // A leader's streams never end, so connections are dropped instead of drained.
        tokio::select! {
            () = stop.cancelled() => {}
            result = server.serve_with_incoming(connections) => {
                if let Err(error) = result {
                    tracing::error!(%error, "peer server failed");
                }
            }
        }
        reverse.close();
    }));
    PeerServer { tasks }
}

/// Rejects requests that are not meant for this member.
pub(crate) struct PeerFilter {
    /// The expected cluster id header.
    cluster: Option<MetadataValue<Ascii>>,
    /// The expected member id header.
    me: Option<MetadataValue<Ascii>>,
    /// A rejection has been logged.
    warned: AtomicBool,
}

impl PeerFilter {
    pub fn new(cluster_id: u64, member_id: u64) -> Self {
        Self { cluster: id_header(cluster_id), me: id_header(member_id), warned: AtomicBool::new(false) }
    }

    /// Returns the request's message if it is for this cluster and member. A former or misconfigured member must not vote or replicate
    /// here. And a removed member that still runs at its successor's address must not acknowledge entries that the successor never saw.
    pub fn check<T>(&self, request: Request<T>) -> Result<T, Status> {
        let (cluster, to) = (request.metadata().get(CLUSTER_HEADER), request.metadata().get(TO_HEADER));
        let refusal = if cluster.is_none() || cluster != self.cluster.as_ref() {
            "etcdserver: cluster ID mismatch"
        } else if to.is_some() && to != self.me.as_ref() {
            "etcdserver: member ID mismatch"
        } else {
            return Ok(request.into_inner());
        };
        if !self.warned.swap(true, Ordering::Relaxed) {
            fn text(id: Option<&MetadataValue<Ascii>>) -> Option<&str> {
                id?.to_str().ok()
            }
            tracing::warn!(
                reason = refusal,
                request_cluster_id = text(cluster),
                request_member_id = text(to),
                cluster_id = text(self.cluster.as_ref()),
                member_id = text(self.me.as_ref()),
                "rejected a peer request that is not for this member"
            );
        }
        Err(Status::failed_precondition(refusal))
    }
}

struct TakingOver {
    standing: watch::Receiver<Standing>,
    filter: PeerFilter,
}

#[tonic::async_trait]
impl Takeover for TakingOver {
    async fn ask(&self, request: Request<StandingRequest>) -> Result<Response<Standing>, Status> {
        self.filter.check(request).map(|StandingRequest {}| Response::new(*self.standing.borrow()))
    }
}
