//! Snapshots restore in both directions between the installed etcd and our server, with their history, leases and hash.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::auth::{enable_auth, log_in, with_token};
use crate::support::{Clients, Etcd, TestServer, within};
use bytes::Bytes;
use futures::StreamExt;
use tonic::Request;
use tricorn_proto::authpb::Permission;
use tricorn_proto::etcdserverpb::*;
use tricorn_store::{Error, InitialMember, RestoreConfig, Store, StoreConfig, inspect_etcd, is_etcd, restore_etcd};
use tricorn_store_rocksdb::RocksDisk;

/// Enough for a bbolt tree of several levels.
const WRITES: usize = 3000;
const KEYS: usize = 400;

fn key(n: usize) -> Bytes {
    format!("/registry/things/{:03}", n % KEYS).into()
}

/// Writes a deterministic history with puts, deletes, transactions, leases and a compaction.
pub async fn write(c: &mut Clients) {
    c.lease.lease_grant(LeaseGrantRequest { ttl: 3600, id: 77 }).await.unwrap();
    c.lease.lease_grant(LeaseGrantRequest { ttl: 7200, id: 78 }).await.unwrap();
    let mut seed: usize = 42;
    for n in 0..WRITES {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let at = key(seed >> 33);
        let put = |lease| PutRequest { key: at.clone(), value: vec![b'v'; 10 + (seed >> 40) % 900].into(), lease, ..PutRequest::default() };
        match (seed >> 20) % 10 {
            0 => drop(c.kv.delete_range(DeleteRangeRequest { key: at, ..DeleteRangeRequest::default() }).await.unwrap()),
            1 => drop(c.kv.put(put(77)).await.unwrap()),
            2 => {
                let delete = DeleteRangeRequest { key: key(seed >> 30), range_end: key((seed >> 30) + 3), prev_kv: false };
                let both = [
                    request_op::Request::RequestDeleteRange(delete),
                    request_op::Request::RequestPut(PutRequest { key: "/txn".into(), ..put(78) }),
                ];
                let success = both.map(|request| RequestOp { request: Some(request) }).to_vec();
                c.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
            }
            _ => drop(c.kv.put(put(0)).await.unwrap()),
        }
        if n == WRITES / 2 {
            c.kv.compact(CompactionRequest { revision: 1000, physical: true }).await.unwrap();
        }
    }
}

/// Adds users and a role. Authentication stays off, so that the comparison needs no password.
pub async fn users(c: &mut Clients) {
    c.auth.role_add(AuthRoleAddRequest { name: "reader".into() }).await.unwrap();
    for (name, password) in [("ann", "secret"), ("bob", "secret too")] {
        let user = AuthUserAddRequest { name: name.into(), password: password.into(), ..AuthUserAddRequest::default() };
        c.auth.user_add(user).await.unwrap();
    }
    c.auth.user_grant_role(AuthUserGrantRoleRequest { user: "ann".into(), role: "reader".into() }).await.unwrap();
}

pub async fn save(c: &mut Clients, path: &Path) -> File {
    save_by(c, Request::new(SnapshotRequest {}), path).await
}

async fn save_by(c: &mut Clients, request: Request<SnapshotRequest>, path: &Path) -> File {
    let mut file = File::options().create(true).truncate(true).write(true).read(true).open(path).unwrap();
    let mut chunks = c.maintenance.snapshot(request).await.unwrap().into_inner();
    while let Some(chunk) = within(chunks.next()).await {
        file.write_all(&chunk.unwrap().blob).unwrap();
    }
    file
}

fn restore_config(dir: &Path) -> RestoreConfig {
    RestoreConfig {
        name: "a".into(),
        disk: std::sync::Arc::new(RocksDisk::at(dir)),
        members: vec![InitialMember { name: "a".into(), peer_urls: vec!["http://127.0.0.1:2380".into()] }],
        token: "again".into(),
        bump_revision: 0,
        mark_compacted: false,
    }
}

/// Checks that etcd and the store agree on everything that [`write`] and [`users`] created.
pub async fn assert_same_data(c: &mut Clients, store: &Store) {
    let newest = store.revision();
    let everything = |revision| RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() };
    for revision in [0, 1000, 1001, 1500, 2000, newest] {
        let expected = c.kv.range(everything(revision)).await.unwrap().into_inner();
        let found = within(store.range(everything(revision))).await.unwrap();
        assert_eq!((found.count, found.kvs), (expected.count, expected.kvs), "at {revision}");
        if revision == 0 || revision > 1000 {
            let expected = c.maintenance.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner();
            let found = store.hash_kv(revision).await.unwrap();
            assert_eq!((found.hash, found.compacted), (expected.hash, expected.compact_revision), "hash at {revision}");
        }
    }
    let gone = within(store.range(everything(999))).await.unwrap_err();
    assert_eq!(gone.to_string(), "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(c.kv.range(everything(999)).await.unwrap_err().message(), gone.to_string());
    for id in [77, 78] {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let mut expected = c.lease.lease_time_to_live(request).await.unwrap().into_inner();
        let mut found = within(store.lease_time_to_live(request)).await.unwrap();
        expected.keys.sort();
        found.keys.sort();
        assert_eq!((found.granted_ttl, found.keys), (expected.granted_ttl, expected.keys));
    }
    let users = c.auth.user_list(AuthUserListRequest {}).await.unwrap().into_inner().users;
    assert_eq!((&users, &within(store.user_list()).await.unwrap().users), (&vec!["ann".to_owned(), "bob".to_owned()], &users));
    let ann = AuthUserGetRequest { name: "ann".into() };
    let roles = c.auth.user_get(ann.clone()).await.unwrap().into_inner().roles;
    assert_eq!((&roles, &within(store.user_get(ann)).await.unwrap().roles), (&vec!["reader".to_owned()], &roles));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_restores_our_snapshot() {
    if !Etcd::is_installed() {
        return;
    }
    let ours = TestServer::start(|_| {}).await;
    let mut c = ours.clients().await;
    write(&mut c).await;
    users(&mut c).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let file = save(&mut c, &path).await;
    assert_eq!(inspect_etcd(&file, false).unwrap().revision, ours.store.revision());
    let Some(etcd) = Etcd::restored(&path).await else { return };
    let mut c = etcd.clients().await;
    assert_same_data(&mut c, &ours.store).await;
    // The next write gets the next revision.
    let put = PutRequest { key: "/new".into(), value: "x".into(), ..PutRequest::default() };
    let put = c.kv.put(put).await.unwrap().into_inner();
    assert_eq!(put.header.unwrap().revision, ours.store.revision() + 1);
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn we_restore_a_snapshot_of_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let mut c = etcd.clients().await;
    write(&mut c).await;
    users(&mut c).await;
    let dir = tempfile::tempdir().unwrap();
    let file = save(&mut c, &dir.path().join("snapshot")).await;
    assert!(is_etcd(&file).unwrap());
    let seen = inspect_etcd(&file, false).unwrap();
    assert_eq!(seen.members, ["t"]);

    let data = dir.path().join("data");
    let restored = restore_etcd(&file, false, restore_config(&data)).unwrap();
    assert_eq!((restored.revision, restored.rows), (seen.revision, seen.rows));
    let store = within(Store::start(StoreConfig::new("a", RocksDisk::at(&data)))).await.unwrap();
    assert_eq!(store.revision(), seen.revision);
    assert_same_data(&mut c, &store).await;
    let status = c.auth.auth_status(AuthStatusRequest {}).await.map(|status| status.into_inner().auth_revision);
    // `AuthStatus` exists only from etcd 3.5.
    assert!(status.is_err() || status.ok() == Some(within(store.auth_status()).await.unwrap().auth_revision));
    // The next write gets the next revision.
    let put = PutRequest { key: "/new".into(), value: "x".into(), ..PutRequest::default() };
    let put = within(store.put(put, None)).await.unwrap();
    assert_eq!(put.header.unwrap().revision, seen.revision + 1);
    within(store.shutdown()).await.unwrap();

    // A corrupt snapshot is rejected.
    let mut byte = [0];
    file.read_exact_at(&mut byte, 20_000).unwrap();
    file.write_all_at(&[byte[0] ^ 1], 20_000).unwrap();
    let refused = restore_etcd(&file, false, restore_config(&dir.path().join("other"))).unwrap_err();
    assert!(matches!(&refused, Error::Snapshot(reason) if reason.contains("checksum does not match")), "{refused}");
}

/// Otherwise a restore would expose all keys to anyone who can reach the member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_stays_enabled_in_both_directions() {
    let ours = TestServer::start(|_| {}).await;
    let mut c = ours.clients().await;
    enable_auth(&ours.store).await;
    let permission = Permission { key: "k".into(), ..Permission::default() };
    ours.store.role_add(AuthRoleAddRequest { name: "reader".into() }).await.unwrap();
    ours.store.role_grant_permission(AuthRoleGrantPermissionRequest { name: "reader".into(), perm: Some(permission) }).await.unwrap();
    ours.store.user_grant_role(AuthUserGrantRoleRequest { user: "alice".into(), role: "reader".into() }).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (path, data) = (dir.path().join("snapshot"), dir.path().join("data"));
    let assert_auth_enforced = async |c: &mut Clients| {
        let get = |key: &'static str| RangeRequest { key: key.into(), ..RangeRequest::default() };
        assert_eq!(c.kv.range(get("k")).await.unwrap_err().message(), "etcdserver: user name is empty");
        let alice = log_in(c, "alice").await;
        c.kv.range(with_token(&alice, get("k"))).await.unwrap();
        assert_eq!(c.kv.range(with_token(&alice, get("l"))).await.unwrap_err().message(), "etcdserver: permission denied");
    };
    let save_as_root = async |c: &mut Clients| {
        let request = with_token(&log_in(c, "root").await, SnapshotRequest {});
        save_by(c, request, &path).await
    };
    save_as_root(&mut c).await;
    ours.stop().await;

    let Some(etcd) = Etcd::restored(&path).await else { return };
    let mut c = etcd.clients().await;
    assert_auth_enforced(&mut c).await;
    restore_etcd(&save_as_root(&mut c).await, false, restore_config(&data)).unwrap();
    let store = within(Store::start(StoreConfig::new("a", RocksDisk::at(&data)))).await.unwrap();
    within(store.wait_until_ready()).await;
    let back = TestServer::with_store(store, |_| {}).await;
    assert_auth_enforced(&mut Clients::at(&format!("http://{}", back.address)).await).await;
    back.stop().await;
}
