//! Users, roles and tokens in a group: every member knows them, also after a crash, a restart and a snapshot.

use crate::group::disk::Trouble;
use crate::group::{Group, calm, get, put, until, within};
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

fn give(user: &str, role: &str) -> AuthUserGrantRoleRequest {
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

/// Writes down users and roles, and makes them count.
async fn guard(store: &Store) {
    within(store.user_add(user("root", "r"))).await.unwrap();
    within(store.user_add(user("alice", "a"))).await.unwrap();
    within(store.role_add(AuthRoleAddRequest { name: "reader".into() })).await.unwrap();
    within(store.role_grant_permission(grant("reader", "k", "l"))).await.unwrap();
    within(store.user_grant_role(give("root", "root"))).await.unwrap();
    within(store.user_grant_role(give("alice", "reader"))).await.unwrap();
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

/// What this member lets alice do, and nobody.
async fn holds(store: &Store, token: &str) {
    let alice = with(store, token);
    within(alice.put(put("k1", "v"), None)).await.unwrap();
    assert_eq!(within(alice.range(get("k1"))).await.unwrap().count, 1);
    assert_eq!(refused(within(alice.range(get("secret"))).await), mvcc::Error::PermissionDenied);
    assert_eq!(refused(within(alice.put(put("secret", "v"), None)).await), mvcc::Error::PermissionDenied);
    assert_eq!(refused(within(alice.user_list()).await), mvcc::Error::PermissionDenied);
    assert_eq!(refused(within(alice.snapshot()).await.map(drop)), mvcc::Error::PermissionDenied);
    let nobody = store.for_client(Credential::Nobody);
    assert_eq!(refused(within(nobody.range(get("k1"))).await), mvcc::Error::UserEmpty);
    assert_eq!(refused(within(nobody.put(put("k1", "v"), None)).await), mvcc::Error::UserEmpty);
    assert_eq!(within(alice.user_get(AuthUserGetRequest { name: "alice".into() })).await.unwrap().roles, ["reader"]);
    // The cluster itself is not asked.
    within(store.put(put("secret", "v"), None)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_knows_users_and_their_tokens() {
    let mut group = Group::of_three(false, Timing::default()).await;
    let leader = group.leader().await;
    guard(group.store((leader + 1) % 3)).await;
    let token = log_in(group.store((leader + 2) % 3), "alice", "a").await.unwrap();
    for n in 0..3 {
        holds(group.store(n), &token).await;
        assert_eq!(refused(log_in(group.store(n), "alice", "wrong").await), mvcc::Error::AuthFailed);
        assert_eq!(refused(within(with(group.store(n), "made.1").range(get("k1"))).await), mvcc::Error::InvalidAuthToken);
    }
    // What changes on one member is changed on all.
    let of_root = log_in(group.store(0), "root", "r").await.unwrap();
    let root = with(group.store(0), &of_root);
    let change = AuthUserChangePasswordRequest { name: "alice".into(), password: "new".into(), ..Default::default() };
    within(root.user_change_password(change)).await.unwrap();
    for n in 0..3 {
        // A member that has not come as far yet takes the token, and is then told that its client's rights are of yesterday.
        within(group.store(n).read_index()).await.unwrap();
        assert_eq!(refused(within(with(group.store(n), &token).put(put("k1", "v"), None)).await), mvcc::Error::InvalidAuthToken);
    }
    drop(root);
    // A crash of all: what was acknowledged is there.
    for n in 0..3 {
        group.kill(n);
    }
    for n in 0..3 {
        group.revive(n).await;
    }
    group.leader().await;
    assert_eq!(refused(log_in(group.store(1), "alice", "a").await), mvcc::Error::AuthFailed);
    let token = log_in(group.store(1), "alice", "new").await.unwrap();
    holds(group.store(2), &token).await;
    // But for tokens: nobody knows any more when they were last shown.
    for n in 0..3 {
        assert_eq!(refused(within(with(group.store(n), &of_root).range(get("k1"))).await), mvcc::Error::InvalidAuthToken);
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_brings_users_along() {
    let timing = Timing { snapshot_entries: 100, keep_entries: 10, ..Timing::default() };
    let mut group = Group::of_three(true, timing).await;
    let leader = group.leader().await;
    let away = (leader + 1) % 3;
    group.stop(away).await;
    guard(group.store(leader)).await;
    group.outrun(leader).await;
    group.revive(away).await;
    let state = group.store(leader).auth_state();
    assert!(state.enabled);
    until("the member has come that far", async || group.store(away).auth_state() == state).await;
    let token = log_in(group.store(away), "alice", "a").await.unwrap();
    holds(group.store(away), &token).await;
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_is_good_until_users_change_or_its_time_is_up() {
    let group = Group::of_three(false, Timing::default()).await;
    let store = group.store(0);
    guard(store).await;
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
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_not_heard_of_users_yet_does_nothing_for_nobody() {
    let mut group = Group::of_three(false, Timing { request: Duration::from_secs(30), ..calm() }).await;
    let leader = group.leader().await;
    let (late, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = group.store(other).member_id();
    group.stop(late).await;
    guard(group.store(leader)).await;
    group.stop(other).await;
    group.stop(leader).await;
    group.revive(late).await;
    let nobody = group.store(late).for_client(Credential::Nobody);
    assert!(!nobody.auth_state().enabled);
    let watch = async { nobody.await_users().await.and(nobody.require_read("k".into(), Bytes::new()).await) };
    let come_back = async {
        group.revive(leader).await;
        group.revive(other).await;
    };
    // The last of these is begun when all others have been.
    let (removal, snapshot, watch, ()) =
        within(async { tokio::join!(biased; nobody.member_remove(id), nobody.snapshot(), watch, come_back) }).await;
    for answer in [removal, snapshot.map(drop), watch] {
        assert_eq!(refused(answer), mvcc::Error::UserEmpty);
    }
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_does_not_take_a_new_token_for_a_false_one() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(30), ..calm() }).await;
    let leader = group.leader().await;
    let late = (leader + 1) % 3;
    guard(group.store(leader)).await;
    within(group.store(late).read_index()).await.unwrap();
    group.seats[late].hands.state.set(Some(Trouble::Stuck));
    let alice = with(group.store(late), &log_in(group.store(leader), "alice", "a").await.unwrap());
    // That takes longer than a token is waited for.
    let go_on = async {
        group.store(late).leadership().wait_for(|now| now.is_stalled).await.unwrap();
        group.seats[late].hands.let_go();
    };
    within(async { tokio::join!(alice.require_read("k".into(), Bytes::new()), go_on) }).await.0.unwrap();
    let forger = with(group.store(late), &format!("x.{}", u64::MAX));
    assert_eq!(refused(within(forger.require_user()).await), mvcc::Error::InvalidAuthToken);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_root_that_has_ended_changes_nothing_through_a_member_that_is_behind() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(30), ..calm() }).await;
    let leader = group.leader().await;
    let late = (leader + 1) % 3;
    guard(group.store(leader)).await;
    let thief = with(group.store(late), &log_in(group.store(late), "root", "r").await.unwrap());
    group.seats[late].hands.state.set(Some(Trouble::Stuck));
    within(group.store(leader).put(put("first", "v"), None)).await.unwrap();
    until("it is stuck", async || group.seats[late].hands.state.has_held.load(Ordering::Relaxed)).await;
    let change = AuthUserChangePasswordRequest { name: "root".into(), password: "new".into(), ..Default::default() };
    within(group.store(leader).user_change_password(change)).await.unwrap();
    let go_on = async {
        group.store(late).leadership().wait_for(|now| now.is_stalled).await.unwrap();
        group.seats[late].hands.let_go();
    };
    let (granted, revoked, ()) =
        within(async { tokio::join!(thief.user_grant_role(give("alice", "root")), thief.lease_revoke(1), go_on) }).await;
    assert_eq!([refused(granted), refused(revoked)], [mvcc::Error::InvalidAuthToken, mvcc::Error::InvalidAuthToken]);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_tells_nothing_old_of_keys_leases_and_users() {
    let group = Group::of_three(false, Timing { request: Duration::from_secs(30), ..calm() }).await;
    let leader = group.leader().await;
    let (ahead, late, hands) = (group.store(leader), group.store((leader + 1) % 3), &group.seats[(leader + 1) % 3].hands);
    guard(ahead).await;
    within(late.read_index()).await.unwrap();
    hands.state.set(Some(Trouble::Stuck));
    within(ahead.put(put("first", "v"), None)).await.unwrap();
    until("it is stuck", async || hands.state.has_held.load(Ordering::Relaxed)).await;
    within(ahead.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 })).await.unwrap();
    within(ahead.put(PutRequest { lease: 1, ..put("k", "v") }, None)).await.unwrap();
    within(ahead.user_add(user("bob", "b"))).await.unwrap();

    let all = || RangeRequest { range_end: "l".into(), ..get("k") };
    let is_missing = TxnRequest { compare: vec![Compare { key: "k".into(), ..Compare::default() }], ..TxnRequest::default() };
    let read = RequestOp { request: Some(request_op::Request::RequestRange(get("k"))) };
    let left = LeaseTimeToLiveRequest { id: 1, keys: true };
    let are_new = join_all([
        async { late.range(all()).await.unwrap().count == 1 }.boxed(),
        async { late.range_page(all(), 1000).await.unwrap().count == 1 }.boxed(),
        async { !late.txn(TxnRequest { failure: vec![read], ..is_missing }, None).await.unwrap().succeeded }.boxed(),
        async { late.leases().await.unwrap().leases.len() == 1 }.boxed(),
        async { late.lease_time_to_live(left).await.unwrap().keys == ["k"] }.boxed(),
        async { late.user_list().await.unwrap().users.len() == 3 }.boxed(),
        async { late.check_password("bob".into(), "b".into()).await.is_ok() }.boxed(),
    ]);
    let go_on = async {
        late.leadership().wait_for(|now| now.is_stalled).await.unwrap();
        hands.let_go();
    };
    assert_eq!(within(async { tokio::join!(are_new, go_on) }).await.0, [true; 7]);
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_that_are_waited_for_keep_no_range_waiting() {
    // So long are they waited for.
    let timing = Timing { election: (Duration::from_secs(30), Duration::from_secs(60)), ..Timing::default() };
    let config = StoreConfig { timing, ..StoreConfig::new("a", MemoryDisk::default()) };
    let store = within(Store::start(config)).await.unwrap();
    guard(&store).await;
    let all = RangeRequest { range_end: "z".into(), serializable: true, ..get("a") };
    let forger = with(&store, &format!("x.{}", u64::MAX));
    let mut forged: Vec<_> = (0..100).map(|_| Box::pin(tokio::task::unconstrained(forger.range(all.clone())))).collect();
    assert!(forged.iter_mut().all(|range| range.now_or_never().is_none()));
    within(store.range(all)).await.unwrap();
    drop(forged);
    within(store.shutdown()).await.unwrap();
}
