//! The Election service: elects one leader among candidates and publishes its value.

use futures::stream::{BoxStream, StreamExt, try_unfold};
use tonic::{Request, Response, Status};
use tricorn_proto::v3electionpb::election_server::Election;
use tricorn_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse, ResignRequest,
    ResignResponse,
};

use super::concurrency::{AcquireRequest, QueueKind, acquire, lease_or_new, oldest, prefix_of, proclaim, reserve_waiter, resign};
use super::context::ServiceContext;
use super::internal_client::InternalClient;
use super::observer::Observer;
use crate::budget::reserved_response;

#[tonic::async_trait]
impl Election for ServiceContext {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        self.check_available(&request)?;
        let (client, CampaignRequest { name, lease, value }) = InternalClient::split(self, request);
        let (acquired, reservation) = acquire(client, AcquireRequest::new(QueueKind::Election, name, lease, value)).await?;
        let leader = LeaderKey { name: acquired.name, key: acquired.key, rev: acquired.revision, lease: acquired.lease };
        // As in etcd, the header is from when the candidate entered, not from when it won.
        Ok(reserved_response(reservation, CampaignResponse { header: acquired.enqueued_header, leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        self.check_available(&request)?;
        let (client, ProclaimRequest { leader, value }) = InternalClient::split(self, request);
        let leader = leader.ok_or_else(no_leader_key)?;
        let lease = lease_or_new(&client, leader.lease).await?;
        let header = proclaim(&client, &leader.key, leader.rev, lease, value).await?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        self.check_available(&request)?;
        let (client, LeaderRequest { name }) = InternalClient::split(self, request);
        let (metadata, found, extensions) = client.range(oldest(&prefix_of(&name))).await?.into_parts();
        let kv = found.kvs.into_iter().next().ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::from_parts(metadata, LeaderResponse { header: found.header, kv: Some(kv) }, extensions))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        self.check_available(&request)?;
        let (client, LeaderRequest { name }) = InternalClient::split(self, request);
        let observer = Observer::new(client, reserve_waiter(self, &name, &[])?, prefix_of(&name));
        Ok(observer.guard.clone().respond(try_unfold(observer, Observer::next).boxed()))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        self.check_available(&request)?;
        let (client, ResignRequest { leader }) = InternalClient::split(self, request);
        let leader = leader.ok_or_else(no_leader_key)?;
        let header = resign(&client, &leader.key, leader.rev).await?;
        Ok(Response::new(ResignResponse { header }))
    }
}

fn no_leader_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}
