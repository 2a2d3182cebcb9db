//! An etcd client for one member, which classifies each failure as definite or indeterminate.

use super::{convert, paging};
use crate::kv;
use parking_lot::Mutex;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::lease_client::LeaseClient;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tricorn_proto::etcdserverpb::watch_client::WatchClient;
use tricorn_testbed::Dialer;

/// The timeout for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for an ordinary request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for compaction, defragmentation, hashes and snapshots.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a request has no response.
#[derive(Debug, Clone)]
pub enum Failure {
    /// The request certainly did not take effect.
    Definite(String),
    /// The request may have taken effect, or may later.
    Unknown(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Definite(why) => write!(f, "{why}"),
            Self::Unknown(why) => write!(f, "{why} (indeterminate)"),
        }
    }
}

/// A client of one member. It never retries, so the caller sees every indeterminate result.
pub struct Client {
    /// The member.
    pub node: String,
    address: SocketAddr,
    dialer: Dialer,
    channel: Mutex<Option<Channel>>,
}

/// Error fragments that mean the request was never proposed to Raft.
const NOT_PROPOSED: &[&str] = &["too many requests", "not capable", "unhealthy cluster"];

pub(super) fn failure(status: &Status) -> Failure {
    let why = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        _ if NOT_PROPOSED.iter().any(|text| status.message().contains(text)) => Failure::Definite(why),
        Code::ResourceExhausted | Code::Unimplemented | Code::Unauthenticated => Failure::Definite(why),
        _ => Failure::Unknown(why),
    }
}

/// The error text if the store evaluated the request and rejected it.
fn rejection(status: &Status) -> Option<String> {
    let evaluated = matches!(
        status.code(),
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound | Code::FailedPrecondition | Code::PermissionDenied | Code::AlreadyExists
    );
    evaluated.then(|| status.message().to_owned())
}

impl Client {
    pub(super) fn new(node: &str, address: SocketAddr, dialer: Dialer) -> Self {
        Self { node: node.to_owned(), address, dialer, channel: Mutex::default() }
    }

    /// The cached connection, or a new one.
    pub async fn channel(&self) -> Result<Channel, Failure> {
        if let Some(channel) = self.channel.lock().clone() {
            return Ok(channel);
        }
        let unsent = |why: String| Failure::Definite(format!("connect to {}: {why}", self.node));
        let (dialer, address) = (self.dialer.clone(), self.address);
        let connect = tower::service_fn(move |_: Uri| {
            let dialer = dialer.clone();
            async move { dialer.connect(address, CONNECT_TIMEOUT).await.map(hyper_util::rt::TokioIo::new) }
        });
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| unsent(error.to_string()))?;
        let endpoint = endpoint.http2_keep_alive_interval(CONNECT_TIMEOUT).keep_alive_timeout(CONNECT_TIMEOUT).keep_alive_while_idle(true);
        let connected = tokio::time::timeout(CONNECT_TIMEOUT * 2, endpoint.connect_with_connector(connect)).await;
        let channel = connected.map_err(|_| unsent("timeout".into()))?.map_err(|error| unsent(format!("{error:?}")))?;
        *self.channel.lock() = Some(channel.clone());
        Ok(channel)
    }

    /// Awaits a response with a timeout. Drops the connection on any error but a rejection.
    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        let answered = match tokio::time::timeout(limit, call).await {
            Ok(answered) => answered.map(tonic::Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded(format!("no response within {limit:?}"))),
        };
        if let Err(status) = &answered
            && rejection(status).is_none()
        {
            self.channel.lock().take();
        }
        answered
    }

    /// Sends a request without recording it in the history.
    pub async fn execute(&self, request: &kv::Request) -> Result<kv::Response, Failure> {
        let channel = self.channel().await?;
        let answered = self.send(channel, request).await;
        let reads = match request {
            kv::Request::Range(_) | kv::Request::Defragment => true,
            kv::Request::Txn(txn) => convert::only_reads(txn),
            _ => false,
        };
        match answered {
            Ok(response) => Ok(response),
            Err(status) => match rejection(&status) {
                Some(text) => Ok(kv::Response { revision: 0, result: kv::Result::Refused(text) }),
                None => match failure(&status) {
                    Failure::Unknown(why) if reads => Err(Failure::Definite(why)),
                    failure => Err(failure),
                },
            },
        }
    }

    /// Awaits a request that [`kv::Request`] does not cover. A rejection is a definite failure.
    pub async fn call<T>(&self, limit: Duration, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Failure> {
        self.within(limit, call).await.map_err(|status| match rejection(&status) {
            Some(text) => Failure::Definite(text),
            None => failure(&status),
        })
    }

    async fn send(&self, channel: Channel, request: &kv::Request) -> Result<kv::Response, Status> {
        match request {
            kv::Request::Range(range) => self.within(REQUEST_TIMEOUT, paging::read(channel, range)).await,
            kv::Request::Txn(txn) => {
                let reply = self.within(REQUEST_TIMEOUT, KvClient::new(channel).txn(convert::txn(txn))).await?;
                convert::txn_answer(reply)
            }
            kv::Request::Grant { id, ttl } => {
                let call = pb::LeaseGrantRequest { id: *id, ttl: *ttl };
                let reply = self.within(REQUEST_TIMEOUT, LeaseClient::new(channel).lease_grant(call)).await?;
                Ok(convert::response(reply.header, kv::Result::Lease { ttl: reply.ttl }))
            }
            kv::Request::Revoke { id } => {
                let reply =
                    self.within(REQUEST_TIMEOUT, LeaseClient::new(channel).lease_revoke(pb::LeaseRevokeRequest { id: *id })).await?;
                Ok(convert::response(reply.header, kv::Result::Done))
            }
            kv::Request::KeepAlive { id } => {
                let call = tokio_stream::once(pb::LeaseKeepAliveRequest { id: *id });
                let mut client = LeaseClient::new(channel);
                let first = async {
                    let mut replies = client.lease_keep_alive(call).await?.into_inner();
                    let reply = replies.message().await?.ok_or_else(|| Status::unavailable("the stream ended without an answer"))?;
                    Ok(tonic::Response::new(reply))
                };
                let reply = self.within(REQUEST_TIMEOUT, first).await?;
                Ok(convert::response(reply.header, kv::Result::Lease { ttl: reply.ttl }))
            }
            kv::Request::Compact { revision } => {
                let call = pb::CompactionRequest { revision: *revision, physical: false };
                let reply = self.within(MAINTENANCE_TIMEOUT, KvClient::new(channel).compact(call)).await?;
                Ok(convert::response(reply.header, kv::Result::Done))
            }
            kv::Request::Defragment => {
                let reply = self.within(MAINTENANCE_TIMEOUT, MaintenanceClient::new(channel).defragment(pb::DefragmentRequest {})).await?;
                Ok(convert::response(reply.header, kv::Result::Done))
            }
        }
    }

    /// A lease's remaining time and keys.
    pub async fn time_to_live(&self, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
        let channel = self.channel().await?;
        let call =
            self.within(REQUEST_TIMEOUT, LeaseClient::new(channel).lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true })).await;
        call.map_err(|status| Failure::Definite(status.message().to_owned()))
    }

    /// Opens a stream of watches.
    pub async fn watch(
        &self,
        requests: tokio_stream::wrappers::ReceiverStream<pb::WatchRequest>,
    ) -> Result<tonic::Streaming<pb::WatchResponse>, Failure> {
        let channel = self.channel().await?;
        let opened = self.within(REQUEST_TIMEOUT, WatchClient::new(channel).watch(requests)).await;
        opened.map_err(|status| Failure::Definite(status.message().to_owned()))
    }

    /// The member's status.
    pub async fn status(&self) -> Result<pb::StatusResponse, Failure> {
        let channel = self.channel().await?;
        let call = self.within(CONNECT_TIMEOUT, MaintenanceClient::new(channel).status(pb::StatusRequest {})).await;
        call.map_err(|status| failure(&status))
    }

    /// The hash of the member's keys and values at a revision; 0 is the newest.
    pub async fn hash(&self, revision: i64) -> Result<pb::HashKvResponse, Failure> {
        let channel = self.channel().await?;
        let call = pb::HashKvRequest { revision };
        let call = self.within(MAINTENANCE_TIMEOUT, MaintenanceClient::new(channel).hash_kv(call)).await;
        call.map_err(|status| failure(&status))
    }

    /// Asks the member, which must be the leader, to transfer leadership.
    pub async fn move_leader(&self, to: u64) -> Result<(), Failure> {
        let channel = self.channel().await?;
        let call = self.within(REQUEST_TIMEOUT, MaintenanceClient::new(channel).move_leader(pb::MoveLeaderRequest { target_id: to })).await;
        call.map(drop).map_err(|status| failure(&status))
    }

    /// Downloads a snapshot and returns its size.
    pub async fn snapshot_bytes(&self) -> Result<u64, Failure> {
        let channel = self.channel().await?;
        let mut client = MaintenanceClient::new(channel);
        let whole = async {
            let mut chunks = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
            let mut bytes = 0;
            while let Some(chunk) = chunks.message().await? {
                bytes += chunk.blob.len() as u64;
            }
            Ok(tonic::Response::new(bytes))
        };
        self.within(MAINTENANCE_TIMEOUT, whole).await.map_err(|status| failure(&status))
    }

    /// Whether the member answers a linearizable read.
    pub async fn healthy(&self) -> Result<(), Failure> {
        let read = kv::Request::Range(kv::Range { key: "health".into(), ..Default::default() });
        self.execute(&read).await.map(drop)
    }
}
