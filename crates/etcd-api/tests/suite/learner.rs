//! Members that follow and do not vote: what they answer, and how many there may be.

use std::net::TcpListener;
use std::time::Duration;

use tonic::{Code, Response, Status};
use tricorn_proto::etcdserverpb::*;
use tricorn_store::{Bootstrap, PeerListen, Store, StoreConfig};

use crate::support::calls::{all_but, every_call};
use crate::support::{self, Ours, member, url, within};

/// A member with its door.
async fn start(name: &str, listener: TcpListener, bootstrap: Bootstrap) -> Ours {
    Ours::before(within(Store::start(member(name, listener, bootstrap))).await.unwrap(), |_| {}).await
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

fn refusal<T>(answer: Result<Response<T>, Status>) -> String {
    let status = answer.map(|_| "an answer").unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    status.message().to_owned()
}

/// Asks again until the answer is yes.
async fn until(mut holds: impl AsyncFnMut() -> bool) {
    within(async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_been_sent_nothing_yet_says_only_how_it_is() {
    let [first, second] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let (old, new) = (url(&first), url(&second));
    let voter = start("a", first, Bootstrap::Alone).await;
    voter.clients().await.cluster.member_add(add(&new, false)).await.unwrap();
    let deaf = StoreConfig { peer_listen: PeerListen::Nowhere, ..member("b", second, Bootstrap::Join { peers: vec![old] }) };
    let joiner = Ours::before(within(Store::start(deaf)).await.unwrap(), |_| {}).await;
    let mut clients = support::Clients::at(&format!("http://{}", joiner.address)).await;
    assert_eq!(clients.kv.range(get(true)).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(clients.cluster.member_list(MemberListRequest::default()).await.unwrap_err().code(), Code::Unavailable);
    clients.maintenance.status(StatusRequest {}).await.unwrap();
    joiner.stop().await;
    voter.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_answers_what_may_be_old_until_it_votes() {
    let [first, second] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let (old, new) = (url(&first), url(&second));
    let voter = start("a", first, Bootstrap::Alone).await;
    let mut voters = voter.clients().await;
    let added = voters.cluster.member_add(add(&new, true)).await.unwrap().into_inner();
    let id = added.member.unwrap().id;
    assert!(added.members.len() == 2 && added.members.iter().all(|one| one.is_learner == (one.id == id)), "{:?}", added.members);
    let refused = refusal(voters.cluster.member_add(add(&new, true)).await);
    assert_eq!(refused, "etcdserver: Peer URLs already exists");
    let refused = refusal(voters.cluster.member_add(add("http://127.0.0.1:9", true)).await);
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
        refusal(learners.kv.range(get(false)).await),
        refusal(learners.kv.put(put("w")).await),
        refusal(learners.lease.lease_leases(LeaseLeasesRequest {}).await),
        refusal(learners.cluster.member_list(MemberListRequest::default()).await),
        refusal(learners.maintenance.alarm(AlarmRequest::default()).await),
        refusal(learners.auth.authenticate(AuthenticateRequest::default()).await),
        refusal(learners.watch.watch(futures::stream::pending::<WatchRequest>()).await),
    ] {
        assert_eq!(refused, "etcdserver: rpc not supported for learner");
    }
    let told = every_call(learner.address, None).await;
    assert_eq!(all_but(&told, "etcdserver: rpc not supported for learner"), ["Snapshot", "Status"], "{told:#?}");
    for (version, code) in [("3.4", Code::Unavailable), ("3.5", Code::Unavailable), ("3.6", Code::FailedPrecondition)] {
        let mut request = tonic::Request::new(put("w"));
        request.metadata_mut().insert("client-api-version", version.parse().unwrap());
        let refused = learners.kv.put(request).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (code, "etcdserver: rpc not supported for learner"));
    }

    assert_eq!(refusal(voters.maintenance.move_leader(MoveLeaderRequest { target_id: id }).await), "etcdserver: bad leader transferee");
    let last = voters.cluster.member_remove(MemberRemoveRequest { id: voter.store.member_id() }).await.unwrap_err();
    assert_eq!((last.code(), last.message()), (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members"));
    for nowhere in [
        voters.cluster.member_add(add("127.0.0.1:9", false)).await.unwrap_err(),
        voters.cluster.member_update(MemberUpdateRequest { id, peer_ur_ls: Vec::new() }).await.unwrap_err(),
    ] {
        assert_eq!((nowhere.code(), nowhere.message()), (Code::InvalidArgument, "etcdserver: given member URLs are invalid"));
    }

    until(async || voters.cluster.member_promote(MemberPromoteRequest { id }).await.is_ok()).await;
    assert_eq!(refusal(voters.cluster.member_promote(MemberPromoteRequest { id }).await), "etcdserver: can only promote a learner member");
    until(async || learners.kv.put(put("w")).await.is_ok()).await;
    let asked = MoveLeaderRequest { target_id: id };
    assert_eq!(refusal(learners.maintenance.move_leader(asked).await), "etcdserver: not leader");
    assert_eq!(voters.kv.range(get(false)).await.unwrap().into_inner().kvs[0].value, "w");
    assert!(voters.cluster.member_add(add("http://127.0.0.1:9", true)).await.is_ok(), "its place is free again");
    learner.stop().await;
    voter.stop().await;
}
