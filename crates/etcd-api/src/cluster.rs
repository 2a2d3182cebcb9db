//! The Cluster service: who belongs to the group.

use tonic::{Request, Response, Status};
use tricorn_proto::etcdserverpb::cluster_server::Cluster;
use tricorn_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use tricorn_store::{MemberInfo, Result, Store};

use crate::shared::{Shared, answer};

#[tonic::async_trait]
impl Cluster for Shared {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let store = self.admit(&request)?;
        answer(add(&store, request.into_inner(), self.config.max_learners).await)
    }

    async fn member_remove(&self, request: Request<MemberRemoveRequest>) -> Result<Response<MemberRemoveResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let id = request.get_ref().id;
            store.member_remove(id).await?;
            // A member that has had itself removed is told nothing any more.
            let mut members = changed(&store, id != store.member_id()).await?;
            members.retain(|member| member.id != id);
            Ok(MemberRemoveResponse { header: Some(store.header()), members })
        };
        answer(work.await)
    }

    async fn member_update(&self, request: Request<MemberUpdateRequest>) -> Result<Response<MemberUpdateResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
            store.member_update(id, peer_ur_ls).await?;
            Ok(MemberUpdateResponse { header: Some(store.header()), members: changed(&store, true).await? })
        };
        answer(work.await)
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            let members = list(&store, request.get_ref().linearizable).await?;
            Ok(MemberListResponse { header: Some(store.header()), members })
        };
        answer(work.await)
    }

    async fn member_promote(&self, request: Request<MemberPromoteRequest>) -> Result<Response<MemberPromoteResponse>, Status> {
        let store = self.admit(&request)?;
        let work = async {
            store.member_promote(request.get_ref().id).await?;
            Ok(MemberPromoteResponse { header: Some(store.header()), members: changed(&store, true).await? })
        };
        answer(work.await)
    }
}

/// etcd learns a member's name and client URLs when it starts; so does the store.
async fn add(store: &Store, request: MemberAddRequest, max_learners: usize) -> Result<MemberAddResponse> {
    let urls = request.peer_ur_ls;
    let id = if request.is_learner {
        store.learner_add(urls, max_learners).await?
    } else {
        store.member_add(String::new(), urls, Vec::new(), false).await?
    };
    let members = changed(store, true).await?;
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(MemberAddResponse { header: Some(store.header()), member, members })
}

/// The list after a change, of which a follower may not have heard yet. If there is none, the error must not say that nothing has happened.
async fn changed(store: &Store, linearizable: bool) -> Result<Vec<Member>> {
    list(store, linearizable).await.map_err(|_| tricorn_store::Error::Timeout)
}

async fn list(store: &Store, linearizable: bool) -> Result<Vec<Member>> {
    Ok(store.members(linearizable).await?.into_iter().map(to_wire).collect())
}

fn to_wire(info: MemberInfo) -> Member {
    let MemberInfo { id, member, is_learner } = info;
    Member { id, name: member.name, peer_ur_ls: member.peer_urls, client_ur_ls: member.client_urls, is_learner }
}
