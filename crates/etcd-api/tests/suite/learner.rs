//! Learners: which requests they serve, and how many there may be.

use std::net::TcpListener;
use std::time::Duration;

use tonic::{Code, Response, Status};
use tricorn_proto::etcdserverpb::*;
use tricorn_store::{Bootstrap, PeerListen, Store, StoreConfig};

use crate::support::calls::{every_call, methods_not_failing_with};
use crate::support::{self, TestServer, member, url, within};

/// Starts a member that serves the API.
async fn start(name: &str, listener: TcpListener, bootstrap: Bootstrap) -> TestServer {
    TestServer::with_store(within(Store::start(member(name, listener, bootstrap))).await.unwrap(), |_| {}).await
}

fn put(value: &'static str) -> PutRequest {
    PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() }
}

fn get(serializable: bool) -> RangeRequest {
    RangeRequest { key: "k".into(), serializable, ..RangeRequest::default() }
}

fn add(url: &str, is_learner: bool) -> MemberAddRequest {
    MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner }
}

fn precondition_error<T>(response: Result<Response<T>, Status>) -> String {
    let status = response.map(|_| "a response").unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    status.message().to_owned()
}

/// Polls until `holds` returns true.
async fn until(mut holds: impl AsyncFnMut() -> bool) {
    within(async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_data_serves_only_status() {
    let [first, second] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let (old, new) = (url(&first), url(&second));
    let voter = start("a", first, Bootstrap::Alone).await;
    voter.clients().await.cluster.member_add(add(&new, false)).await.unwrap();
    let unreachable = StoreConfig { peer_listen: PeerListen::Nowhere, ..member("b", second, Bootstrap::Join { peers: vec![old] }) };
    let joiner = TestServer::with_store(within(Store::start(unreachable)).await.unwrap(), |_| {}).await;
    let mut clients = support::Clients::at(&format!("http://{}", joiner.address)).await;
    assert_eq!(clients.kv.range(get(true)).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(clients.cluster.member_list(MemberListRequest::default()).await.unwrap_err().code(), Code::Unavailable);
    clients.maintenance.status(StatusRequest {}).await.unwrap();
    joiner.stop().await;
    voter.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_serves_only_stale_reads_until_it_is_promoted() {
    let [first, second] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let (old, new) = (url(&first), url(&second));
    let voter = start("a", first, Bootstrap::Alone).await;
    let mut voters = voter.clients().await;
    let added = voters.cluster.member_add(add(&new, true)).await.unwrap().into_inner();
    let id = added.member.unwrap().id;
    assert!(added.members.len() == 2 && added.members.iter().all(|one| one.is_learner == (one.id == id)), "{:?}", added.members);
    let refused = precondition_error(voters.cluster.member_add(add(&new, true)).await);
    assert_eq!(refused, "etcdserver: Peer URLs already exists");
    let refused = precondition_error(voters.cluster.member_add(add("http://127.0.0.1:9", true)).await);
    assert_eq!(refused, "etcdserver: too many learner members in cluster");

    let learner = start("b", second, Bootstrap::Join { peers: vec![old] }).await;
    let mut learners = learner.clients().await;
    until(async || learner.store.stays_learner() == Some(true)).await;
    voters.kv.put(put("v")).await.unwrap();
    until(async || learners.kv.range(get(true)).await.unwrap().into_inner().count == 1).await;
    assert!(learners.maintenance.status(StatusRequest {}).await.unwrap().into_inner().is_learner);
    assert_eq!(support::get(learner.address, "/readyz/non_learner").await.0, 503);
    assert!(learners.maintenance.snapshot(SnapshotRequest {}).await.is_ok());
    for refused in [
        precondition_error(learners.kv.range(get(false)).await),
        precondition_error(learners.kv.put(put("w")).await),
        precondition_error(learners.lease.lease_leases(LeaseLeasesRequest {}).await),
        precondition_error(learners.cluster.member_list(MemberListRequest::default()).await),
        precondition_error(learners.maintenance.alarm(AlarmRequest::default()).await),
        precondition_error(learners.auth.authenticate(AuthenticateRequest::default()).await),
        precondition_error(learners.watch.watch(futures::stream::pending::<WatchRequest>()).await),
    ] {
        assert_eq!(refused, "etcdserver: rpc not supported for learner");
    }
    let actual = every_call(learner.address, None).await;
    assert_eq!(methods_not_failing_with(&actual, "etcdserver: rpc not supported for learner"), ["Snapshot", "Status"], "{actual:#?}");
    for (version, code) in [("3.4", Code::Unavailable), ("3.5", Code::Unavailable), ("3.6", Code::FailedPrecondition)] {
        let mut request = tonic::Request::new(put("w"));
        request.metadata_mut().insert("client-api-version", version.parse().unwrap());
        let refused = learners.kv.put(request).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (code, "etcdserver: rpc not supported for learner"));
    }

    assert_eq!(
        precondition_error(voters.maintenance.move_leader(MoveLeaderRequest { target_id: id }).await),
        "etcdserver: bad leader transferee"
    );
    let last = voters.cluster.member_remove(MemberRemoveRequest { id: voter.store.member_id() }).await.unwrap_err();
    assert_eq!((last.code(), last.message()), (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members"));
    for invalid in [
        voters.cluster.member_add(add("127.0.0.1:9", false)).await.unwrap_err(),
        voters.cluster.member_update(MemberUpdateRequest { id, peer_ur_ls: Vec::new() }).await.unwrap_err(),
    ] {
        assert_eq!((invalid.code(), invalid.message()), (Code::InvalidArgument, "etcdserver: given member URLs are invalid"));
    }

    until(async || voters.cluster.member_promote(MemberPromoteRequest { id }).await.is_ok()).await;
    assert_eq!(
        precondition_error(voters.cluster.member_promote(MemberPromoteRequest { id }).await),
        "etcdserver: can only promote a learner member"
    );
    until(async || learners.kv.put(put("w")).await.is_ok()).await;
    let transfer = MoveLeaderRequest { target_id: id };
    assert_eq!(precondition_error(learners.maintenance.move_leader(transfer).await), "etcdserver: not leader");
    assert_eq!(voters.kv.range(get(false)).await.unwrap().into_inner().kvs[0].value, "w");
    assert!(voters.cluster.member_add(add("http://127.0.0.1:9", true)).await.is_ok(), "the promoted member no longer counts as a learner");
    learner.stop().await;
    voter.stop().await;
}
