//! Users, roles and tokens in a cluster: every member enforces them, also after a crash, a restart or a snapshot.

use crate::cluster::disk::Fault;
use crate::cluster::{Cluster, get, put, stable_timing, until, within};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tricorn_proto::authpb::Permission;
use tricorn_proto::authpb::permission::Type;
use tricorn_proto::etcdserverpb::*;
use tricorn_store::{Caller, Credential, Error, MemoryDisk, Store, StoreConfig, Timing, mvcc};

fn user(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: password.into(), ..AuthUserAddRequest::default() }
}

fn grant_role(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

fn grant(role: &str, key: &str, end: &str) -> AuthRoleGrantPermissionRequest {
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        range_end: Bytes::copy_from_slice(end.as_bytes()),
    };
    AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) }
}

/// Creates users and roles, and enables authentication.
async fn enable_auth(store: &Store) {
    within(store.user_add(user("root", "r"))).await.unwrap();
    within(store.user_add(user("alice", "a"))).await.unwrap();
    within(store.role_add(AuthRoleAddRequest { name: "reader".into() })).await.unwrap();
    within(store.role_grant_permission(grant("reader", "k", "l"))).await.unwrap();
    within(store.user_grant_role(grant_role("root", "root"))).await.unwrap();
    within(store.user_grant_role(grant_role("alice", "reader"))).await.unwrap();
    within(store.auth_enable(AuthEnableRequest {})).await.unwrap();
}

async fn log_in(store: &Store, name: &str, password: &str) -> Result<String, Error> {
    let request = AuthenticateRequest { name: name.into(), password: password.into() };
    within(store.authenticate(request)).await.map(|answer| answer.token)
}

fn with(store: &Store, token: &str) -> Store {
    store.for_client(Credential::Token(token.to_owned()))
}

fn refused<T: std::fmt::Debug>(answer: Result<T, Error>) -> mvcc::Error {
    match answer {
        Err(Error::Refused(error)) => error,
        other => panic!("{other:?}"),
    }
}

/// Checks what this member allows alice and an anonymous client to do.
async fn assert_permissions_enforced(store: &Store, token: &str) {
    let alice = with(store, token);
    within(alice.put(put("k1", "v"), None)).await.unwrap();
    assert_eq!(within(alice.range(get("k1"))).await.unwrap().count, 1);
    assert_eq!(refused(within(alice.range(get("secret"))).await), mvcc::Error::PermissionDenied);
    assert_eq!(refused(within(alice.put(put("secret", "v"), None)).await), mvcc::Error::PermissionDenied);
    assert_eq!(refused(within(alice.user_list()).await), mvcc::Error::PermissionDenied);
    assert_eq!(refused(within(alice.snapshot()).await.map(drop)), mvcc::Error::PermissionDenied);
    let anonymous = store.for_client(Credential::Anonymous);
    assert_eq!(refused(within(anonymous.range(get("k1"))).await), mvcc::Error::UserEmpty);
    assert_eq!(refused(within(anonymous.put(put("k1", "v"), None)).await), mvcc::Error::UserEmpty);
    assert_eq!(within(alice.user_get(AuthUserGetRequest { name: "alice".into() })).await.unwrap().roles, ["reader"]);
    // Internal requests are not checked.
    within(store.put(put("secret", "v"), None)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_knows_users_and_their_tokens() {
    let mut cluster = Cluster::of_three(false, Timing::default()).await;
    let leader = cluster.leader().await;
    enable_auth(cluster.store((leader + 1) % 3)).await;
    let token = log_in(cluster.store((leader + 2) % 3), "alice", "a").await.unwrap();
    for n in 0..3 {
        assert_permissions_enforced(cluster.store(n), &token).await;
        assert_eq!(refused(log_in(cluster.store(n), "alice", "wrong").await), mvcc::Error::AuthFailed);
        assert_eq!(refused(within(with(cluster.store(n), "made.1").range(get("k1"))).await), mvcc::Error::InvalidAuthToken);
    }
    // A change through one member applies on all.
    let of_root = log_in(cluster.store(0), "root", "r").await.unwrap();
    let root = with(cluster.store(0), &of_root);
    let change = AuthUserChangePasswordRequest { name: "alice".into(), password: "new".into(), ..Default::default() };
    within(root.user_change_password(change)).await.unwrap();
    for n in 0..3 {
        // A member that has not applied the change yet would accept the token, and the write would fail with an old auth revision.
        within(cluster.store(n).read_index()).await.unwrap();
        assert_eq!(refused(within(with(cluster.store(n), &token).put(put("k1", "v"), None)).await), mvcc::Error::InvalidAuthToken);
    }
    drop(root);
    // Acknowledged changes survive a crash of all members.
    for n in 0..3 {
        cluster.kill(n);
    }
    for n in 0..3 {
        cluster.restart(n).await;
    }
    cluster.leader().await;
    assert_eq!(refused(log_in(cluster.store(1), "alice", "a").await), mvcc::Error::AuthFailed);
    let token = log_in(cluster.store(1), "alice", "new").await.unwrap();
    assert_permissions_enforced(cluster.store(2), &token).await;
    // Tokens do not survive, because the time of their last use is lost.
    for n in 0..3 {
        assert_eq!(refused(within(with(cluster.store(n), &of_root).range(get("k1"))).await), mvcc::Error::InvalidAuthToken);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_includes_users() {
    let timing = Timing { snapshot_entries: 100, keep_entries: 10, ..Timing::default() };
    let mut cluster = Cluster::of_three(true, timing).await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.stop(away).await;
    enable_auth(cluster.store(leader)).await;
    cluster.write_until_purged(leader).await;
    cluster.restart(away).await;
    let state = cluster.store(leader).auth_state();
    assert!(state.enabled);
    until("the member has caught up", async || cluster.store(away).auth_state() == state).await;
    let token = log_in(cluster.store(away), "alice", "a").await.unwrap();
    assert_permissions_enforced(cluster.store(away), &token).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_credential_is_valid_until_users_change_or_it_expires() {
    let cluster = Cluster::of_three(false, Timing::default()).await;
    let store = cluster.store(0);
    enable_auth(store).await;
    let revision = within(store.check_password("alice".into(), "a".into())).await.unwrap();
    let [ended, signed] =
        [1_000_000_000, u64::MAX].map(|until| store.for_client(Credential::Signed(Caller { user: "alice".into(), revision }, until)));
    assert_eq!(refused(within(ended.require_read("k1".into(), "".into())).await), mvcc::Error::InvalidAuthToken);
    let named = store.for_client(Credential::Name("alice".into()));
    within(signed.put(put("k1", "v"), None)).await.unwrap();
    within(store.role_add(AuthRoleAddRequest { name: "another".into() })).await.unwrap();
    assert_eq!(refused(within(signed.range(get("k1"))).await), mvcc::Error::AuthOldRevision);
    assert_eq!(refused(within(signed.put(put("k1", "v"), None)).await), mvcc::Error::AuthOldRevision);
    within(named.put(put("k1", "v"), None)).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_missed_auth_enable_rejects_anonymous_requests() {
    let mut cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(30), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.store(other).member_id();
    cluster.stop(lagging).await;
    enable_auth(cluster.store(leader)).await;
    cluster.stop(other).await;
    cluster.stop(leader).await;
    cluster.restart(lagging).await;
    let anonymous = cluster.store(lagging).for_client(Credential::Anonymous);
    assert!(!anonymous.auth_state().enabled);
    let watch = async { anonymous.await_users().await.and(anonymous.require_read("k".into(), Bytes::new()).await) };
    let come_back = async {
        cluster.restart(leader).await;
        cluster.restart(other).await;
    };
    // `biased` starts the restart only after all the requests have started.
    let (removal, snapshot, watch, ()) =
        within(async { tokio::join!(biased; anonymous.member_remove(id), anonymous.snapshot(), watch, come_back) }).await;
    for answer in [removal, snapshot.map(drop), watch] {
        assert_eq!(refused(answer), mvcc::Error::UserEmpty);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_waits_before_rejecting_a_new_token() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(30), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    enable_auth(cluster.store(leader)).await;
    within(cluster.store(lagging).read_index()).await.unwrap();
    cluster.nodes[lagging].faults.state.set(Some(Fault::Blocks));
    let alice = with(cluster.store(lagging), &log_in(cluster.store(leader), "alice", "a").await.unwrap());
    // Detecting the stall takes longer than the wait for an unknown token.
    let release = async {
        cluster.store(lagging).leadership().wait_for(|now| now.is_stalled).await.unwrap();
        cluster.nodes[lagging].faults.clear();
    };
    within(async { tokio::join!(alice.require_read("k".into(), Bytes::new()), release) }).await.0.unwrap();
    let forger = with(cluster.store(lagging), &format!("x.{}", u64::MAX));
    assert_eq!(refused(within(forger.require_user()).await), mvcc::Error::InvalidAuthToken);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_root_token_is_rejected_through_a_lagging_member() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(30), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    enable_auth(cluster.store(leader)).await;
    let thief = with(cluster.store(lagging), &log_in(cluster.store(lagging), "root", "r").await.unwrap());
    cluster.nodes[lagging].faults.state.set(Some(Fault::Blocks));
    within(cluster.store(leader).put(put("first", "v"), None)).await.unwrap();
    until("its disk blocks", async || cluster.nodes[lagging].faults.state.has_blocked.load(Ordering::Relaxed)).await;
    let change = AuthUserChangePasswordRequest { name: "root".into(), password: "new".into(), ..Default::default() };
    within(cluster.store(leader).user_change_password(change)).await.unwrap();
    let release = async {
        cluster.store(lagging).leadership().wait_for(|now| now.is_stalled).await.unwrap();
        cluster.nodes[lagging].faults.clear();
    };
    let (granted, revoked, ()) =
        within(async { tokio::join!(thief.user_grant_role(grant_role("alice", "root")), thief.lease_revoke(1), release) }).await;
    assert_eq!([refused(granted), refused(revoked)], [mvcc::Error::InvalidAuthToken, mvcc::Error::InvalidAuthToken]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_serves_no_stale_keys_leases_or_users() {
    let cluster = Cluster::of_three(false, Timing { request: Duration::from_secs(30), ..stable_timing() }).await;
    let leader = cluster.leader().await;
    let (ahead, lagging, faults) = (cluster.store(leader), cluster.store((leader + 1) % 3), &cluster.nodes[(leader + 1) % 3].faults);
    enable_auth(ahead).await;
    within(lagging.read_index()).await.unwrap();
    faults.state.set(Some(Fault::Blocks));
    within(ahead.put(put("first", "v"), None)).await.unwrap();
    until("its disk blocks", async || faults.state.has_blocked.load(Ordering::Relaxed)).await;
    within(ahead.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 })).await.unwrap();
    within(ahead.put(PutRequest { lease: 1, ..put("k", "v") }, None)).await.unwrap();
    within(ahead.user_add(user("bob", "b"))).await.unwrap();

    let all = || RangeRequest { range_end: "l".into(), ..get("k") };
    let is_missing = TxnRequest { compare: vec![Compare { key: "k".into(), ..Compare::default() }], ..TxnRequest::default() };
    let read = RequestOp { request: Some(request_op::Request::RequestRange(get("k"))) };
    let left = LeaseTimeToLiveRequest { id: 1, keys: true };
    let are_new = join_all([
        async { lagging.range(all()).await.unwrap().count == 1 }.boxed(),
        async { lagging.range_page(all(), 1000).await.unwrap().count == 1 }.boxed(),
        async { !lagging.txn(TxnRequest { failure: vec![read], ..is_missing }, None).await.unwrap().succeeded }.boxed(),
        async { lagging.leases().await.unwrap().leases.len() == 1 }.boxed(),
        async { lagging.lease_time_to_live(left).await.unwrap().keys == ["k"] }.boxed(),
        async { lagging.user_list().await.unwrap().users.len() == 3 }.boxed(),
        async { lagging.check_password("bob".into(), "b".into()).await.is_ok() }.boxed(),
    ]);
    let release = async {
        lagging.leadership().wait_for(|now| now.is_stalled).await.unwrap();
        faults.clear();
    };
    assert_eq!(within(async { tokio::join!(are_new, release) }).await.0, [true; 7]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_waiting_for_a_token_do_not_block_ranges() {
    // An unknown token is awaited for an election timeout.
    let timing = Timing { election: (Duration::from_secs(30), Duration::from_secs(60)), ..Timing::default() };
    let config = StoreConfig { timing, ..StoreConfig::new("a", MemoryDisk::default()) };
    let store = within(Store::start(config)).await.unwrap();
    enable_auth(&store).await;
    let all = RangeRequest { range_end: "z".into(), serializable: true, ..get("a") };
    let forger = with(&store, &format!("x.{}", u64::MAX));
    let mut forged: Vec<_> = (0..100).map(|_| Box::pin(tokio::task::unconstrained(forger.range(all.clone())))).collect();
    assert!(forged.iter_mut().all(|range| range.now_or_never().is_none()));
    within(store.range(all)).await.unwrap();
    drop(forged);
    within(store.shutdown()).await.unwrap();
}
