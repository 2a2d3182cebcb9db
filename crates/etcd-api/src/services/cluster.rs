//! The Cluster service: lists and changes the members.

use tonic::{Request, Response, Status};
use tricorn_proto::etcdserverpb::cluster_server::Cluster;
use tricorn_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use tricorn_store::{MemberInfo, Result, Store};

use super::context::{ServiceContext, respond};

#[tonic::async_trait]
impl Cluster for ServiceContext {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let store = self.admit(&request)?;
        respond(add(&store, request.into_inner(), self.config.max_learners).await)
    }

    async fn member_remove(&self, request: Request<MemberRemoveRequest>) -> Result<Response<MemberRemoveResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let id = request.get_ref().id;
            store.member_remove(id).await?;
            // A member that removed itself receives no more entries, so it cannot read linearizably.
            let mut members = list_after_change(&store, id != store.member_id()).await?;
            members.retain(|member| member.id != id);
            Ok(MemberRemoveResponse { header: Some(store.header()), members })
        };
        respond(work.await)
    }

    async fn member_update(&self, request: Request<MemberUpdateRequest>) -> Result<Response<MemberUpdateResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
            store.member_update(id, peer_ur_ls).await?;
            Ok(MemberUpdateResponse { header: Some(store.header()), members: list_after_change(&store, true).await? })
        };
        respond(work.await)
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let members = list(&store, request.get_ref().linearizable).await?;
            Ok(MemberListResponse { header: Some(store.header()), members })
        };
        respond(work.await)
    }

    async fn member_promote(&self, request: Request<MemberPromoteRequest>) -> Result<Response<MemberPromoteResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            store.member_promote(request.get_ref().id).await?;
            Ok(MemberPromoteResponse { header: Some(store.header()), members: list_after_change(&store, true).await? })
        };
        respond(work.await)
    }
}

/// As in etcd, a new member publishes its name and client URLs when it starts.
async fn add(store: &Store, request: MemberAddRequest, max_learners: usize) -> Result<MemberAddResponse> {
    let urls = request.peer_ur_ls;
    let id = if request.is_learner {
        store.learner_add(urls, max_learners).await?
    } else {
        store.member_add(String::new(), urls, Vec::new(), false).await?
    };
    let members = list_after_change(store, true).await?;
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(MemberAddResponse { header: Some(store.header()), member, members })
}

/// Lists the members after a change, which a follower may not have applied yet. A failure is reported as a timeout, because any other error
/// would tell the client that the change did not happen.
async fn list_after_change(store: &Store, linearizable: bool) -> Result<Vec<Member>> {
    list(store, linearizable).await.map_err(|_| tricorn_store::Error::Timeout)
}

async fn list(store: &Store, linearizable: bool) -> Result<Vec<Member>> {
    Ok(store.members(linearizable).await?.into_iter().map(to_wire).collect())
}

fn to_wire(info: MemberInfo) -> Member {
    let MemberInfo { id, member, is_learner } = info;
    Member { id, name: member.name, peer_ur_ls: member.peer_urls, client_ur_ls: member.client_urls, is_learner }
}
