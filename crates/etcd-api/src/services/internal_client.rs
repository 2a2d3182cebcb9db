//! An in-process client of the KV and Lease services, which the Lock and Election services are built on.

use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};
use tricorn_proto::etcdserverpb::kv_server::Kv;
use tricorn_proto::etcdserverpb::lease_server::Lease;
use tricorn_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse,
};

use super::context::{ServiceContext, requires_leader};

/// Calls the KV and Lease services with the credentials and metadata of the original request.
pub(crate) struct InternalClient {
    pub context: ServiceContext,
    metadata: MetadataMap,
    extensions: Extensions,
}

impl InternalClient {
    /// Splits a request into a client that acts for its sender, and its message.
    pub fn split<T>(context: &ServiceContext, request: Request<T>) -> (Self, T) {
        let (metadata, extensions, message) = request.into_parts();
        (Self { context: context.clone(), metadata, extensions }, message)
    }

    fn request_for<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    /// Returns the whole `Response`, so that the caller can forward its reservation in the response budget.
    pub async fn range(&self, request: RangeRequest) -> Result<Response<RangeResponse>, Status> {
        Kv::range(&self.context, self.request_for(request)).await.map_err(without_code)
    }

    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        into_message(Kv::delete_range(&self.context, self.request_for(request)).await)
    }

    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        into_message(Kv::txn(&self.context, self.request_for(request)).await)
    }

    pub async fn grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        into_message(Lease::lease_grant(&self.context, self.request_for(request)).await)
    }

    pub async fn revoke(&self, id: i64) -> Result<(), Status> {
        into_message(Lease::lease_revoke(&self.context, self.request_for(LeaseRevokeRequest { id })).await).map(|_| ())
    }

    /// See [`ServiceContext::interrupted`].
    pub async fn interrupted(&self) -> Status {
        self.context.interrupted(requires_leader(&self.metadata)).await
    }
}

fn into_message<T>(answer: Result<Response<T>, Status>) -> Result<T, Status> {
    answer.map(Response::into_inner).map_err(without_code)
}

/// In etcd, Lock and Election call the other services through etcd's client, which keeps an error's text and drops its code. `Unavailable`
/// is kept here all the same, because it makes clients fail over to another member.
fn without_code(status: Status) -> Status {
    if status.code() == Code::Unavailable { status } else { Status::unknown(status.message()) }
}
