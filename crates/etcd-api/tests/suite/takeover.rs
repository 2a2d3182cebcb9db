//! A member that starts on a copy of etcd's data directory must serve the same data as that etcd, which keeps running for comparison.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use crate::restored_from_etcd::{assert_same_data, save, users, write};
use crate::support::{Clients, Etcd, within};
use tempfile::TempDir;
use tonic::Request;
use tricorn_proto::authpb::Permission;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::*;
use tricorn_store::{Bootstrap, Result, Store, StoreConfig};
use tricorn_store_rocksdb::RocksDisk;

/// Copies the directory as a crash would leave it, with the older database `db` and the whole WAL.
fn copy(etcd: &Etcd, db: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    assert!(Command::new("cp").args(["-r", "--sparse=always"]).arg(etcd.data().join("member")).arg(dir.path()).status().unwrap().success());
    fs::copy(db, dir.path().join("member/snap/db")).unwrap();
    dir
}

async fn take_over(dir: &Path) -> Result<Store> {
    assert!(Store::needs_takeover(dir));
    within(Store::start(StoreConfig { bootstrap: Bootstrap::Takeover { wal_dir: None }, ..StoreConfig::new("a", RocksDisk::at(dir)) }))
        .await
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "x".into(), ..PutRequest::default() }
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

async fn alarm(c: &mut Clients, action: AlarmAction, alarm: AlarmType) {
    c.maintenance.alarm(AlarmRequest { action: action.into(), member_id: 1, alarm: alarm.into() }).await.unwrap();
}

/// Makes every kind of change to users and roles, and allowed and denied writes with authentication enabled.
async fn change_auth(c: &mut Clients) {
    let add = |name: &str| AuthUserAddRequest { name: name.into(), password: "first".into(), ..AuthUserAddRequest::default() };
    let grant = |user: &str, role: &str| AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    c.auth.user_add(add("root")).await.unwrap();
    for role in ["root", "gone"] {
        c.auth.role_add(AuthRoleAddRequest { name: role.into() }).await.unwrap();
    }
    c.auth.role_delete(AuthRoleDeleteRequest { role: "gone".into() }).await.unwrap();
    c.auth.user_grant_role(grant("root", "root")).await.unwrap();
    c.auth.user_grant_role(grant("ann", "root")).await.unwrap();
    c.auth.user_revoke_role(AuthUserRevokeRoleRequest { name: "ann".into(), role: "root".into() }).await.unwrap();
    for key in ["/hers", "/not hers"] {
        let perm = Some(Permission { perm_type: 2, key: key.into(), range_end: "".into() });
        c.auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: "reader".into(), perm }).await.unwrap();
    }
    let revoke = AuthRoleRevokePermissionRequest { role: "reader".into(), key: "/not hers".into(), range_end: "".into() };
    c.auth.role_revoke_permission(revoke).await.unwrap();
    let change = AuthUserChangePasswordRequest { name: "bob".into(), password: "second".into(), ..Default::default() };
    c.auth.user_change_password(change).await.unwrap();
    c.auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let mut tokens = Vec::new();
    for (name, password) in [("ann", "secret"), ("root", "first")] {
        tokens.push(
            c.auth.authenticate(AuthenticateRequest { name: name.into(), password: password.into() }).await.unwrap().into_inner().token,
        );
    }
    c.kv.put(with_token(&tokens[0], put("/hers"))).await.unwrap();
    c.kv.put(with_token(&tokens[0], put("/not hers"))).await.unwrap_err();
    c.kv.put(put("/nobody's")).await.unwrap_err();
    c.auth.user_add(with_token(&tokens[0], add("friend"))).await.unwrap_err();
    c.auth.auth_disable(with_token(&tokens[1], AuthDisableRequest {})).await.unwrap();
    c.auth.user_delete(AuthUserDeleteRequest { name: "root".into() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wal_is_replayed_onto_a_database_of_any_age() {
    let Some(etcd) = Etcd::start().await else { return };
    let (mut c, saved) = (etcd.clients().await, tempfile::tempdir().unwrap());
    let databases = ["empty", "half", "whole"].map(|name| saved.path().join(name));
    save(&mut c, &databases[0]).await;
    write(&mut c).await;
    users(&mut c).await;
    c.lease.lease_grant(LeaseGrantRequest { ttl: 3600, id: 5 }).await.unwrap();
    c.kv.put(PutRequest { lease: 5, ..put("/leased") }).await.unwrap();
    alarm(&mut c, AlarmAction::Activate, AlarmType::Nospace).await;
    save(&mut c, &databases[1]).await;
    c.kv.put(put("/over quota")).await.unwrap_err();
    alarm(&mut c, AlarmAction::Deactivate, AlarmType::Nospace).await;
    c.lease.lease_revoke(LeaseRevokeRequest { id: 5 }).await.unwrap();
    change_auth(&mut c).await;
    save(&mut c, &databases[2]).await;
    let before = c.maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    let header = before.header.unwrap();

    for db in &databases {
        let dir = copy(&etcd, db);
        let store = take_over(dir.path()).await.unwrap();
        assert_eq!((store.cluster_id(), store.member_id(), store.revision()), (header.cluster_id, header.member_id, header.revision));
        assert_same_data(&mut c, &store).await;
        assert_eq!(within(store.role_list()).await.unwrap().roles, ["reader", "root"]);
        let role = AuthRoleGetRequest { role: "reader".into() };
        assert_eq!(within(store.role_get(role.clone())).await.unwrap().perm, c.auth.role_get(role).await.unwrap().into_inner().perm);
        let root = AuthUserAddRequest { name: "root".into(), password: "x".into(), ..AuthUserAddRequest::default() };
        within(store.user_add(root)).await.unwrap();
        within(store.user_grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })).await.unwrap();
        within(store.auth_enable(AuthEnableRequest {})).await.unwrap();
        for (name, password, is_right) in [("ann", "secret", true), ("bob", "secret too", false), ("bob", "second", true)] {
            assert_eq!(within(store.check_password(name.into(), password.into())).await.is_ok(), is_right, "{name}: {password}");
        }
        let then = within(store.put(put("/new"), None)).await.unwrap().header.unwrap();
        assert!(
            then.revision == header.revision + 1 && then.raft_term > header.raft_term && store.status().applied_index > before.raft_index
        );
        within(store.shutdown()).await.unwrap();
        assert!(dir.path().join("member").is_file() && !Store::needs_takeover(dir.path()));
        assert!(fs::read(dir.path().join("member.etcd/snap/db")).unwrap() == fs::read(db).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_takeover_leaves_etcds_data_untouched() {
    let Some(etcd) = Etcd::start().await else { return };
    let (mut c, saved) = (etcd.clients().await, tempfile::NamedTempFile::new().unwrap());
    c.kv.put(put("/a")).await.unwrap();
    save(&mut c, saved.path()).await;
    let refused = async |dir: &Path, why: &str| {
        let message = take_over(dir).await.err().unwrap().to_string();
        assert!(message.contains(why), "{message}");
        assert!(dir.join("member/snap/db").is_file() && !Store::is_bootstrapped(dir));
    };
    refused(&etcd.data(), "etcd is still running").await;

    let dir = copy(&etcd, saved.path());
    let log = "member/wal/0000000000000000-0000000000000000.wal";
    fs::File::options().write(true).open(dir.path().join(log)).unwrap().write_all_at(b"rot", 120).unwrap();
    refused(dir.path(), "0000.wal: the record at byte").await;
    let dir = copy(&etcd, saved.path());
    fs::remove_file(dir.path().join(log)).unwrap();
    refused(dir.path(), "no log is there").await;

    // A member of ours that lost `store.json` may be far ahead of the etcd data in the same directory.
    let dir = copy(&etcd, saved.path());
    within(within(Store::start(StoreConfig::new("a", RocksDisk::at(dir.path())))).await.unwrap().shutdown()).await.unwrap();
    fs::remove_file(dir.path().join("store.json")).unwrap();
    refused(dir.path(), "away, if that is of no more use").await;

    alarm(&mut c, AlarmAction::Activate, AlarmType::Nospace).await;
    let nest = |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
    let inner = nest(request_op::Request::RequestPut(put("/b")));
    let _ = c.kv.txn(nest(request_op::Request::RequestTxn(inner))).await;
    refused(copy(&etcd, saved.path()).path(), "some releases of etcd refuse").await;

    alarm(&mut c, AlarmAction::Activate, AlarmType::Corrupt).await;
    refused(copy(&etcd, saved.path()).path(), "the alarm CORRUPT").await;
    save(&mut c, saved.path()).await;
    refused(copy(&etcd, saved.path()).path(), "the alarm CORRUPT").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_takeover_is_repeated_unless_the_member_may_have_run() {
    let Some(etcd) = Etcd::start().await else { return };
    let (mut c, saved) = (etcd.clients().await, tempfile::NamedTempFile::new().unwrap());
    save(&mut c, saved.path()).await;
    c.kv.put(put("/a")).await.unwrap();
    let dir = copy(&etcd, saved.path());
    for (keeps_identity, revision) in [(false, 2), (true, 2), (true, 3)] {
        let store = take_over(dir.path()).await.unwrap();
        assert_eq!(within(store.put(put("/b"), None)).await.unwrap().header.unwrap().revision, revision + 1);
        within(store.shutdown()).await.unwrap();
        fs::rename(dir.path().join("member.etcd"), dir.path().join("member.takeover")).unwrap();
        if !keeps_identity {
            fs::remove_file(dir.path().join("store.json")).unwrap();
        }
    }
}
