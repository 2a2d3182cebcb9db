//! The Maintenance service.

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, try_unfold};
use tonic::{Request, Response, Status};
use tricorn_proto::etcdserverpb::downgrade_request::DowngradeAction;
use tricorn_proto::etcdserverpb::maintenance_server::Maintenance;
use tricorn_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest,
    HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, ResponseHeader, SnapshotRequest, SnapshotResponse,
    StatusRequest, StatusResponse,
};
use tricorn_store::SnapshotStream;

use super::context::{ServiceContext, respond};
use crate::config::{ETCD_CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION};
use crate::error::status_of;

/// Snapshot bytes in one message, as in etcd. The store's chunks can be larger than the 4 MiB that many clients accept.
const SNAPSHOT_CHUNK_BYTES: usize = 32 << 10;

#[tonic::async_trait]
impl Maintenance for ServiceContext {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let store = self.admit(&request)?;
        respond(store.alarm(request.into_inner()).await)
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.admit(&request)?.require_user().await.map_err(|error| status_of(&error))?;
        self.store.await_own_writes().await;
        let mut now = self.store.status();
        let alarms = self.store.alarms();
        now.errors.extend(alarms.iter().map(|alarm| format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())));
        let (size, bound) = (i64::try_from(now.db_size).unwrap_or(i64::MAX), now.bound());
        Ok(Response::new(StatusResponse {
            header: Some(self.store.header()),
            version: ETCD_VERSION.to_owned(),
            db_size: size,
            leader: now.leader.unwrap_or(0),
            raft_index: now.committed_index,
            raft_term: now.term,
            raft_applied_index: now.applied_index,
            errors: now.errors,
            db_size_in_use: size,
            is_learner: now.is_learner,
            storage_version: STORAGE_VERSION.to_owned(),
            db_size_quota: bound,
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        self.admit(&request)?.defragment().await.map_err(|error| status_of(&error))?;
        Ok(Response::new(DefragmentResponse { header: Some(self.store.header()) }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async { Ok(HashResponse { header: Some(self.store.header()), hash: store.hash().await? }) };
        respond(work.await)
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let found = store.hash_kv(request.get_ref().revision).await?;
            Ok(HashKvResponse {
                header: Some(self.store.header()),
                hash: found.hash,
                compact_revision: found.compacted,
                hash_revision: found.revision,
            })
        };
        respond(work.await)
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let stream = self.admit(&request)?.database().await.map_err(|error| status_of(&error))?;
        let header = ResponseHeader { revision: stream.revision, ..self.store.header() };
        let sender = SnapshotSender { header: Some(header), stream, rest: Bytes::new() };
        Ok(Response::new(try_unfold(sender, SnapshotSender::next).boxed()))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let store = self.admit(&request)?;
        store.require_root().await.map_err(|error| status_of(&error))?;
        // etcd accepts this only on the leader, and its clients rely on the error to find the leader.
        if self.store.leadership().borrow().leader != Some(self.store.member_id()) {
            return Err(Status::failed_precondition("etcdserver: not leader"));
        }
        store.move_leader(request.get_ref().target_id).await.map_err(|error| status_of(&error))?;
        Ok(Response::new(MoveLeaderResponse { header: Some(self.store.header()) }))
    }

    /// A downgrade needs no preparation here: an older etcd can restore a snapshot, and can never open the data directory. So enabling one
    /// completes at once. As in etcd 3.6, cancelling when none is running is not an error.
    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        self.admit(&request)?.require_root().await.map_err(|error| status_of(&error))?;
        let target = &request.get_ref().version;
        match DowngradeAction::try_from(request.get_ref().action) {
            Ok(DowngradeAction::Validate) => check_target(target)?,
            Ok(DowngradeAction::Enable) => {
                check_target(target)?;
                tracing::warn!(version = %target, "downgrade enabled; etcd cannot open this data directory, so restore it from a snapshot");
            }
            Ok(DowngradeAction::Cancel) => {}
            Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
        }
        let version = ETCD_CLUSTER_VERSION.rsplit_once('.').map_or(ETCD_CLUSTER_VERSION, |(version, _)| version).to_owned();
        Ok(Response::new(DowngradeResponse { header: Some(self.store.header()), version }))
    }
}

/// Accepts only the minor version before the cluster's.
fn check_target(target: &str) -> Result<(), Status> {
    let target = major_and_minor(target);
    let target = target.ok_or_else(|| Status::invalid_argument("etcdserver: wrong downgrade target version format"))?;
    match major_and_minor(ETCD_CLUSTER_VERSION) {
        Some((major, minor)) if target == (major, minor.wrapping_sub(1)) => Ok(()),
        _ => Err(Status::invalid_argument("etcdserver: invalid downgrade target version")),
    }
}

/// The first two numbers of `MAJOR.MINOR` or `MAJOR.MINOR.PATCH`.
fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let numbers: Option<Vec<u32>> = version.split('.').map(|number| number.parse().ok()).collect();
    match numbers?[..] {
        [major, minor] | [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// A snapshot that is being sent to a client.
struct SnapshotSender {
    /// Sent with every chunk.
    header: Option<ResponseHeader>,
    stream: SnapshotStream,
    /// Received from the store and not yet sent.
    rest: Bytes,
}

impl SnapshotSender {
    /// Whether anything is still to be sent.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            match self.stream.chunks.recv().await {
                Some(Ok(pages)) => self.rest = pages,
                Some(Err(error)) => return Err(Status::internal(format!("etcdserver: snapshot: {error}"))),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    async fn next(mut self) -> Result<Option<(SnapshotResponse, Self)>, Status> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let blob = self.rest.split_to(SNAPSHOT_CHUNK_BYTES.min(self.rest.len()));
        // The remaining size is unknown, because the snapshot is streamed instead of written to a file first.
        let remaining_bytes = u64::from(self.has_more().await?);
        Ok(Some((SnapshotResponse { header: self.header, remaining_bytes, blob, version: STORAGE_VERSION.to_owned() }, self)))
    }
}
