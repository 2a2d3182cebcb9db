//! Requests at a follower. As in etcd, a client's next request there sees the writes that the follower forwarded for it.

use std::net::TcpListener;
use std::time::Duration;

use futures::StreamExt;
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;
use tricorn_store::{Bootstrap, InitialMember, Store, StoreConfig, Timing};

use crate::support::{Clients, TestServer, get, member, url, with_leader, within};

/// Each try is a race that a follower loses almost always unless it waits for its own writes.
const TRIES: u64 = 20;

/// A leader, and a member that has just joined it.
pub async fn leader_and_follower() -> [TestServer; 2] {
    let [first, second] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let (old, new) = (url(&first), url(&second));
    // Long election timeouts, because other tests share the machine. A follower's wait is derived from them.
    let timing = Timing { election: (Duration::from_secs(3), Duration::from_secs(5)), ..Timing::default() };
    let leader = within(Store::start(StoreConfig { timing, ..member("a", first, Bootstrap::Alone) })).await.unwrap();
    within(leader.member_add(String::new(), vec![new], Vec::new(), false)).await.unwrap();
    let joining = member("b", second, Bootstrap::Join { peers: vec![old] });
    let config = StoreConfig { timing, client_urls: vec!["http://b:2379".into()], ..joining };
    let follower = within(Store::start(config)).await.unwrap();
    within(follower.wait_until_ready()).await;
    [TestServer::with_store(leader, |_| {}).await, TestServer::with_store(follower, |_| {}).await]
}

/// Writes concurrently, so that the leader delays announcing the last commit. Returns the last revision.
async fn write(clients: &Clients) -> i64 {
    let put = async || {
        let request = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        within(clients.kv.clone().put(request)).await.unwrap().into_inner().header.unwrap().revision
    };
    let mut revision = 0;
    for _ in 0..3 {
        revision = futures::future::join_all((0..8).map(|_| put())).await.into_iter().max().unwrap();
    }
    revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_request_sees_a_forwarded_write() {
    let [leader, follower] = leader_and_follower().await;
    let mut clients = follower.clients().await;
    for number in 0..TRIES {
        let revision = write(&clients).await;
        let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() });
        let requests = futures::stream::iter([WatchRequest { request_union: Some(create) }]).chain(futures::stream::pending());
        let mut watch = clients.watch.watch(requests).await.unwrap().into_inner();
        assert_eq!(within(watch.message()).await.unwrap().unwrap().header.unwrap().revision, revision, "a watch from now on");

        let revision = write(&clients).await;
        assert_eq!(clients.maintenance.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner().hash_revision, revision);

        let revision = write(&clients).await;
        assert_eq!(clients.maintenance.status(StatusRequest {}).await.unwrap().into_inner().header.unwrap().revision, revision);

        let before = follower.store.auth_state().revision;
        clients.auth.role_add(AuthRoleAddRequest { name: format!("role-{number}") }).await.unwrap();
        assert!(follower.store.auth_state().revision > before, "a new role");

        within(follower.store.set_quota(u64::MAX - number)).await.unwrap();
        assert_eq!(follower.store.status().quota, u64::MAX - number);
    }
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_raised_on_another_member_applies_at_once() {
    let [leader, follower] = leader_and_follower().await;
    let put = async || within(follower.store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None)).await;
    for _ in 0..TRIES {
        within(follower.store.set_quota(1)).await.unwrap();
        put().await.unwrap_err();
        within(leader.store.set_quota(1 << 30)).await.unwrap();
        put().await.unwrap();
    }
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joined_member_is_listed_and_can_lead() {
    let members = leader_and_follower().await;
    let [one, other] = members.each_ref().map(|member| member.store.header());
    assert!(one.cluster_id != 0 && one.cluster_id == other.cluster_id, "{one:?} {other:?}");
    let listed = within(members[0].store.members(true)).await.unwrap();
    assert!(listed.iter().any(|one| one.member.client_urls == ["http://b:2379"] && !one.is_learner), "{listed:?}");
    let mut clients = [members[0].clients().await, members[1].clients().await];
    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        within(members[from].store.leadership().wait_for(|now| now.is_leader)).await.unwrap();
        let request = MoveLeaderRequest { target_id: members[to].store.member_id() };
        within(clients[from].maintenance.move_leader(request)).await.unwrap();
    }
    for member in members {
        member.stop().await;
    }
}

/// kube-apiserver fails over when its watch ends with this error, and load balancers rely on the health checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_the_leader_ends_streams_and_fails_health_checks() {
    let [leader, follower] = leader_and_follower().await;
    let mut clients = follower.clients().await;
    let mut watch = clients.watch.watch(with_leader(futures::stream::pending())).await.unwrap().into_inner();
    let mut renewals = clients.lease.lease_keep_alive(with_leader(futures::stream::pending())).await.unwrap().into_inner();
    let channel = tonic::transport::Channel::from_shared(format!("http://{}", follower.address)).unwrap().connect_lazy();
    let mut health = HealthClient::new(channel).watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let mut becomes = async |status| while within(health.message()).await.unwrap().unwrap().status() != status {};
    becomes(ServingStatus::Serving).await;

    leader.stop().await;
    becomes(ServingStatus::NotServing).await;
    let new = clients.watch.watch(with_leader(futures::stream::pending())).await;
    for ended in [within(watch.message()).await.unwrap_err(), within(renewals.message()).await.unwrap_err(), new.unwrap_err()] {
        assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    }
    assert_eq!(get(follower.address, "/health").await, (503, r#"{"health":"false","reason":"RAFT NO LEADER"}"#.to_owned()));
    assert_eq!(get(follower.address, "/readyz/linearizable_read").await.0, 503);
    assert_eq!(clients.maintenance.status(StatusRequest {}).await.unwrap().into_inner().errors, ["etcdserver: no leader"]);
    for path in ["/health?serializable=true", "/livez"] {
        assert_eq!(get(follower.address, path).await.0, 200, "{path}");
    }
    follower.stop().await;
}

/// Such a member cannot know whether the others have added members or enabled authentication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_never_had_a_leader_serves_no_watch_or_linearizable_member_list() {
    let [mine, absent] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let members = [("a", &mine), ("b", &absent)].map(|(name, at)| InitialMember { name: name.into(), peer_urls: vec![url(at)] });
    let config = member("a", mine, Bootstrap::Group { members: members.into(), token: "test".into() });
    let timing = Timing { request: Duration::from_millis(300), ..Timing::default() };
    let alone = TestServer::with_store(within(Store::start(StoreConfig { timing, ..config })).await.unwrap(), |_| {}).await;
    let mut clients = Clients::at(&format!("http://{}", alone.address)).await;

    let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), start_revision: 1, ..WatchCreateRequest::default() });
    let requests = futures::stream::iter([WatchRequest { request_union: Some(create) }]).chain(futures::stream::pending());
    let ended = within(async { clients.watch.watch(requests).await?.into_inner().message().await }).await.unwrap_err();
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: request timed out"));

    let mut list = async |linearizable| within(clients.cluster.member_list(MemberListRequest { linearizable })).await;
    assert_eq!(list(false).await.unwrap().into_inner().members.len(), 2);
    assert_eq!(list(true).await.unwrap_err().code(), Code::Unavailable);
    alone.stop().await;
}
