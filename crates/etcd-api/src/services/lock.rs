//! The Lock service: distributed locks for clients that do not build them from keys themselves.

use bytes::Bytes;
use tonic::{Request, Response, Status};
use tricorn_proto::etcdserverpb::DeleteRangeRequest;
use tricorn_proto::v3lockpb::lock_server::Lock;
use tricorn_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::concurrency::{AcquireRequest, QueueKind, acquire};
use super::context::ServiceContext;
use super::internal_client::InternalClient;
use crate::budget::reserved_response;

#[tonic::async_trait]
impl Lock for ServiceContext {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        self.check_available(&request)?;
        let (client, LockRequest { name, lease }) = InternalClient::split(self, request);
        let (acquired, reservation) = acquire(client, AcquireRequest::new(QueueKind::Lock, name, lease, Bytes::new())).await?;
        Ok(reserved_response(reservation, LockResponse { header: acquired.acquired_header, key: acquired.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        self.check_available(&request)?;
        let (client, UnlockRequest { key }) = InternalClient::split(self, request);
        let deleted = client.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
        Ok(Response::new(UnlockResponse { header: deleted.header }))
    }
}
