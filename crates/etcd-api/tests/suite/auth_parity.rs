//! Users, roles and permissions: our server and the installed etcd must give the same responses to the same requests.
//!
//! The installed etcd is Debian's 3.4.23. Later releases closed security holes in it, and we follow them. [`CHANGED_SINCE_3_4`] lists each
//! such response, so that any other difference still fails.

#[macro_use]
mod session;

use std::time::Duration;

use crate::support::{Clients, Etcd, TestServer, within};
use bytes::Bytes;
use futures::StreamExt;
use session::{Session, b, delete, get, grant, grant_role, put, revoke, revoke_role, txn, user};
use tonic::{Response, Status};
use tricorn_proto::authpb::UserAddOptions;
use tricorn_proto::authpb::permission::Type::{Read, Readwrite, Write};
use tricorn_proto::etcdserverpb::request_op::Request as Op;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;

const EMPTY: &str = "InvalidArgument etcdserver: user name is empty";
const INVALID: &str = "Unauthenticated etcdserver: invalid auth token";
const DENIED: &str = "PermissionDenied etcdserver: permission denied";

/// The requests that later releases treat differently from 3.4.23, by prefix of their transcript line, and the later response.
const CHANGED_SINCE_3_4: &[(&str, &str)] = &[
    // The root role lists its implicit permission.
    ("anonymous: role_get AuthRoleGetRequest { role: \"root\"", "AuthRoleGetResponse"),
    ("root: role_get AuthRoleGetRequest { role: \"root\"", "AuthRoleGetResponse"),
    // In 3.4.23 anyone could use any lease and list its keys.
    ("anonymous: lease_", EMPTY),
    ("a made-up token: lease_", INVALID),
    ("alice: lease_time_to_live 500 true", DENIED),
    ("alice: lease_keep_alive 500", DENIED),
    ("alice: lease_leases", DENIED),
    // The same held for alarms, the member list, leadership transfer and compaction.
    ("anonymous: status", EMPTY),
    ("anonymous: alarm", EMPTY),
    ("anonymous: member_list", EMPTY),
    ("anonymous: move_leader", EMPTY),
    ("anonymous: compact", EMPTY),
    ("a made-up token: status", INVALID),
    ("a made-up token: member_list", INVALID),
    ("a made-up token: move_leader", INVALID),
    ("alice: move_leader", DENIED),
    ("alice: compact", DENIED),
    // 3.4.23 denies these too, but with other codes.
    ("anonymous: defragment", EMPTY),
    ("anonymous: hash_kv", EMPTY),
    ("anonymous: snapshot", EMPTY),
    ("a made-up token: alarm", INVALID),
    ("a made-up token: defragment", INVALID),
    ("a made-up token: hash_kv", INVALID),
    ("a made-up token: snapshot", INVALID),
    ("alice: defragment", DENIED),
    ("alice: hash_kv", DENIED),
    ("alice: snapshot", DENIED),
    // Tokens do not matter while authentication is off.
    ("root: range after all", "RangeResponse"),
    // 3.4.23 did not check nested transactions, previous values or leases in a transaction.
    ("zoe: txn", DENIED),
    ("anonymous, at last: txn nested", EMPTY),
    ("anonymous, at last: txn deeper", EMPTY),
];

async fn users_and_roles(s: &mut Session) {
    call!(s, auth.auth_enable, AuthEnableRequest {});
    call!(s, auth.authenticate, AuthenticateRequest { name: "root".into(), password: "r".into() });
    call!(s, auth.auth_disable, AuthDisableRequest {});
    for (name, password) in [("", "x"), ("root", "r"), ("root", "again"), ("alice", "a"), ("bob", "b"), ("dora", "")] {
        call!(s, auth.user_add, user(name, password));
    }
    let options = Some(UserAddOptions { no_password: true });
    call!(s, auth.user_add, AuthUserAddRequest { options, ..user("carol", "") });
    call!(s, auth.user_get, AuthUserGetRequest { name: "alice".into() });
    call!(s, auth.user_get, AuthUserGetRequest { name: "nemo".into() });
    call!(s, auth.user_list, AuthUserListRequest {});
    call!(s, auth.auth_enable, AuthEnableRequest {}, "without the role ");
    for role in ["", "reader", "reader", "writer", "b", "root", "nothing"] {
        call!(s, auth.role_add, AuthRoleAddRequest { name: role.into() });
    }
    call!(s, auth.role_get, AuthRoleGetRequest { role: "root".into() });
    call!(s, auth.role_get, AuthRoleGetRequest { role: "reader".into() });
    call!(s, auth.role_get, AuthRoleGetRequest { role: "none".into() });
    call!(s, auth.role_list, AuthRoleListRequest {});
    for (name, role) in [("root", "root"), ("alice", "reader"), ("alice", "reader"), ("alice", "none"), ("nemo", "reader")] {
        call!(s, auth.user_grant_role, grant_role(name, role));
    }
    call!(s, auth.user_grant_role, grant_role("alice", "writer"));
    call!(s, auth.user_grant_role, grant_role("bob", "b"));
    call!(s, auth.user_get, AuthUserGetRequest { name: "alice".into() }, "with roles ");
    // A grant without a permission is left out, because it crashes 3.4.23.
    for (role, kind, key, end) in [
        ("none", Read, "k", ""),
        ("reader", Read, "k/", "k0"),
        ("reader", Write, "k/", "k0"),
        ("reader", Read, "k/", "k0"),
        ("reader", Read, "a", ""),
        ("reader", Read, "m1", "m5"),
        ("reader", Read, "m5", "m9"),
        ("reader", Read, "m7", "m8"),
        ("reader", Read, "z", "\0"),
        ("reader", Readwrite, "zz", ""),
        ("reader", Read, "gone", ""),
        ("writer", Write, "k/w", "k/x"),
        ("writer", Write, "only", ""),
        ("writer", Readwrite, "both", "botj"),
        ("b", Readwrite, "b/", "b0"),
    ] {
        call!(s, auth.role_grant_permission, grant(role, kind, key, end));
    }
    call!(s, auth.role_get, AuthRoleGetRequest { role: "reader".into() }, "with permissions ");
    for (role, key, end) in [("reader", "gone", ""), ("reader", "gone", ""), ("reader", "k/", ""), ("none", "k", "")] {
        call!(s, auth.role_revoke_permission, revoke(role, key, end));
    }
    call!(s, auth.user_revoke_role, revoke_role("alice", "none"));
    call!(s, auth.user_revoke_role, revoke_role("nemo", "reader"));
    call!(s, auth.user_delete, AuthUserDeleteRequest { name: "nemo".into() });
    call!(s, auth.role_delete, AuthRoleDeleteRequest { role: "none".into() });
    let change = |name: &str, password: &str| AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        ..AuthUserChangePasswordRequest::default()
    };
    call!(s, auth.user_change_password, change("nemo", "x"));
    call!(s, auth.user_change_password, change("alice", "alice's"));
    call!(s, kv.put, put("k/1"));
    call!(s, kv.put, put("secret"));
    call!(s, auth.auth_enable, AuthEnableRequest {});
    call!(s, auth.auth_enable, AuthEnableRequest {}, "again ");
}

async fn logging_in(s: &mut Session) {
    for (name, password) in [("alice", "a"), ("alice", ""), ("nemo", "x"), ("", ""), ("carol", ""), ("carol", "x"), ("dora", "x")] {
        call!(s, auth.authenticate, AuthenticateRequest { name: name.into(), password: password.into() });
    }
}

async fn keys(s: &mut Session) {
    for (key, end) in [
        ("k/1", ""),
        ("k/", "k0"),
        ("k/", "k/5"),
        ("k/", "k1"),
        ("j", "k/5"),
        ("a", ""),
        ("a", "b"),
        ("m1", "m9"),
        ("m1", "m91"),
        ("m4", "m6"),
        ("m9", ""),
        ("z", "\0"),
        ("zebra", "\0"),
        ("zebra", "zoo"),
        ("y", "\0"),
        ("\0", "\0"),
        ("k/5", "k/1"),
        ("secret", ""),
        ("only", ""),
        ("both", ""),
        ("gone", ""),
        ("", ""),
    ] {
        call!(s, kv.range, get(key, end));
    }
    call!(s, kv.range, RangeRequest { serializable: true, ..get("k/1", "") });
    call!(s, kv.range, RangeRequest { serializable: true, ..get("secret", "") });
    for key in ["k/1", "k/w1", "k/x", "only", "both", "botj", "zz", "z", "secret"] {
        call!(s, kv.put, put(key));
    }
    for key in ["only", "both", "k/w1", "secret"] {
        call!(s, kv.put, PutRequest { prev_kv: true, ..put(key) });
        call!(s, kv.put, PutRequest { ignore_value: true, value: Bytes::new(), ..put(key) });
        call!(s, kv.put, PutRequest { ignore_lease: true, ..put(key) });
        call!(s, kv.delete_range, DeleteRangeRequest { prev_kv: true, ..delete(key, "") });
    }
    for (key, end) in [("only", ""), ("k/w", "k/x"), ("k/", "k0"), ("both", "botj"), ("\0", "\0"), ("secret", "")] {
        if s.who != "root" {
            call!(s, kv.delete_range, delete(key, end));
        }
    }
}

async fn transactions(s: &mut Session) {
    let read = |key: &str| Op::RequestRange(get(key, ""));
    let write = |key: &str| Op::RequestPut(put(key));
    let cases = [
        txn(&[], vec![], vec![]),
        txn(&["k/1"], vec![], vec![]),
        txn(&["secret"], vec![], vec![]),
        txn(&["only"], vec![], vec![]),
        txn(&["k/1"], vec![read("a")], vec![read("k/2")]),
        txn(&["k/1"], vec![read("a")], vec![read("secret")]),
        txn(&["k/1"], vec![read("secret")], vec![read("a")]),
        txn(&["k/1"], vec![write("only")], vec![write("both")]),
        txn(&["k/1"], vec![write("only")], vec![write("a")]),
        txn(&[], vec![Op::RequestDeleteRange(delete("only", ""))], vec![]),
        txn(&[], vec![Op::RequestDeleteRange(DeleteRangeRequest { prev_kv: true, ..delete("only", "") })], vec![]),
        txn(&[], vec![Op::RequestDeleteRange(DeleteRangeRequest { prev_kv: true, ..delete("both", "") })], vec![]),
        txn(&[], vec![Op::RequestDeleteRange(delete("secret", ""))], vec![write("both")]),
    ];
    for case in cases {
        if s.who != "root" {
            call!(s, kv.txn, case);
        }
    }
}

/// Transactions that let any user reach any key in 3.4.23. The two servers' revisions diverge here, so this runs last.
async fn txn_security_holes(s: &mut Session) {
    let read = |key: &str| Op::RequestRange(get(key, ""));
    let write = |key: &str| Op::RequestPut(put(key));
    let inner = |inner: TxnRequest| txn(&[], vec![Op::RequestTxn(inner)], vec![]);
    call!(s, kv.txn, inner(txn(&[], vec![read("secret")], vec![])), "nested read ");
    call!(s, kv.txn, inner(txn(&[], vec![], vec![read("secret")])), "nested read of the other branch ");
    call!(s, kv.txn, inner(txn(&[], vec![write("secret")], vec![])), "nested write ");
    call!(s, kv.txn, inner(txn(&["secret"], vec![], vec![])), "nested comparison ");
    call!(s, kv.txn, inner(inner(txn(&["secret"], vec![], vec![]))), "deeper ");
    let previous = PutRequest { prev_kv: true, ..put("only") };
    call!(s, kv.txn, txn(&[], vec![Op::RequestPut(previous)], vec![]), "previous value ");
    let attached = PutRequest { lease: 500, ..put("both") };
    call!(s, kv.txn, txn(&[], vec![Op::RequestPut(attached)], vec![]), "lease of others ");
}

async fn leases(s: &mut Session, own: i64) {
    call!(s, lease.lease_grant, LeaseGrantRequest { ttl: 600, id: own });
    call!(s, kv.put, PutRequest { lease: own, ..put("both") }, "own lease ");
    call!(s, kv.put, PutRequest { lease: 500, ..put("both") }, "lease of others ");
    call!(s, kv.put, PutRequest { lease: 12345, ..put("both") }, "no lease ");
    let about = |response: Response<LeaseTimeToLiveResponse>| {
        let mut keys = response.into_inner().keys;
        keys.sort();
        keys
    };
    for (id, keys) in [(own, true), (500, false), (500, true)] {
        let request = s.request(LeaseTimeToLiveRequest { id, keys });
        let response = within(s.c.lease.lease_time_to_live(request)).await.map(about).map(Response::new);
        s.record(&format!("lease_time_to_live {id} {keys}"), response);
    }
    for id in [own, 500] {
        let request = s.request(futures::stream::iter([LeaseKeepAliveRequest { id }]));
        let response = match within(s.c.lease.lease_keep_alive(request)).await {
            Ok(stream) => within(stream.into_inner().message()).await.map(|response| Response::new(response.map(|it| it.ttl))),
            Err(status) => Err(status),
        };
        s.record(&format!("lease_keep_alive {id}"), response);
    }
    let request = s.request(LeaseLeasesRequest {});
    let response = within(s.c.lease.lease_leases(request)).await.map(|response| {
        let mut ids: Vec<_> = response.into_inner().leases.into_iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        Response::new(ids)
    });
    s.record("lease_leases", response);
    call!(s, lease.lease_revoke, LeaseRevokeRequest { id: own });
    if s.who != "root" {
        call!(s, lease.lease_revoke, LeaseRevokeRequest { id: 500 });
    }
}

async fn watches(s: &mut Session) {
    // One stream for each watch, because 3.4.23 ends a stream after a denied watch.
    for (key, end) in [("k/1", ""), ("k/", "k0"), ("k/", "k1"), ("secret", ""), ("", "\0"), ("only", ""), ("m2", "m8")] {
        let create = WatchCreateRequest { key: b(key), range_end: b(end), ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let request = s.request(futures::stream::iter([create]).chain(futures::stream::pending()));
        let response = match within(s.c.watch.watch(request)).await {
            Ok(stream) => within(stream.into_inner().message()).await,
            Err(status) => Err(status),
        };
        let summarize = |it: WatchResponse| {
            // 3.4.23 denies with an ID that might be another watch's; later releases use -1.
            let id = if it.canceled { -1 } else { it.watch_id };
            (id, it.created, it.canceled, it.cancel_reason)
        };
        s.record(&format!("watch {key:?} {end:?}"), response.map(|response| Response::new(response.map(summarize))));
    }
}

async fn cluster_calls(s: &mut Session) {
    let ok = |response: Result<Response<StatusResponse>, Status>| response.map(|_| Response::new("status"));
    let request = s.request(StatusRequest {});
    let response = ok(within(s.c.maintenance.status(request)).await);
    s.record("status", response);
    // 3.4.23 leaves headers out.
    let request = s.request(AlarmRequest::default());
    let response = within(s.c.maintenance.alarm(request)).await.map(|response| Response::new(response.into_inner().alarms));
    s.record("alarm", response);
    let request = s.request(DefragmentRequest {});
    let response = within(s.c.maintenance.defragment(request)).await.map(|_| Response::new("done"));
    s.record("defragment", response);
    let request = s.request(HashKvRequest { revision: 2 });
    let response = within(s.c.maintenance.hash_kv(request)).await.map(|_| Response::new("hash"));
    s.record("hash_kv", response);
    let request = s.request(SnapshotRequest {});
    let response = match within(s.c.maintenance.snapshot(request)).await {
        Ok(stream) => within(stream.into_inner().message()).await.map(|response| Response::new(response.is_some())),
        Err(status) => Err(status),
    };
    s.record("snapshot", response);
    let request = s.request(MemberListRequest::default());
    let response = within(s.c.cluster.member_list(request)).await.map(|response| Response::new(response.into_inner().members.len()));
    s.record("member_list", response);
    call!(s, cluster.member_remove, MemberRemoveRequest { id: 1 });
    call!(s, cluster.member_add, MemberAddRequest { peer_ur_ls: vec!["no url".into()], is_learner: false });
    call!(s, cluster.member_promote, MemberPromoteRequest { id: 1 });
    call!(s, maintenance.move_leader, MoveLeaderRequest { target_id: 1 });
    if s.who != "root" {
        call!(s, kv.compact, CompactionRequest { revision: 1_000_000, physical: false });
        let activate = AlarmRequest { action: alarm_request::AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Corrupt.into() };
        if s.who != "anonymous" && s.who != "alice" {
            call!(s, maintenance.alarm, activate);
        }
    }
}

async fn management(s: &mut Session) {
    for name in ["alice", "bob", "root", "nemo"] {
        call!(s, auth.user_get, AuthUserGetRequest { name: name.into() });
    }
    for role in ["reader", "writer", "b", "root", "none"] {
        call!(s, auth.role_get, AuthRoleGetRequest { role: role.into() });
    }
    call!(s, auth.user_list, AuthUserListRequest {});
    call!(s, auth.role_list, AuthRoleListRequest {});
    call!(s, auth.auth_enable, AuthEnableRequest {});
    if s.who == "root" {
        return;
    }
    call!(s, auth.user_add, user("eve", "e"));
    call!(s, auth.user_delete, AuthUserDeleteRequest { name: "bob".into() });
    let change = AuthUserChangePasswordRequest { name: "alice".into(), password: "x".into(), ..AuthUserChangePasswordRequest::default() };
    call!(s, auth.user_change_password, change);
    call!(s, auth.user_grant_role, grant_role("alice", "root"));
    call!(s, auth.user_revoke_role, revoke_role("bob", "b"));
    call!(s, auth.role_add, AuthRoleAddRequest { name: "mine".into() });
    call!(s, auth.role_delete, AuthRoleDeleteRequest { role: "b".into() });
    call!(s, auth.role_grant_permission, grant("reader", Readwrite, "secret", ""));
    call!(s, auth.role_revoke_permission, revoke("b", "b/", "b0"));
    call!(s, auth.auth_disable, AuthDisableRequest {});
}

async fn everything(s: &mut Session) {
    keys(s).await;
    transactions(s).await;
    leases(s, 600).await;
    watches(s).await;
    cluster_calls(s).await;
    management(s).await;
}

/// How changes to users and roles affect existing tokens.
async fn changes(s: &mut Session) {
    s.log_in("root", "root", "r").await;
    let root = s.token.clone();
    call!(s, auth.user_delete, AuthUserDeleteRequest { name: "root".into() });
    call!(s, auth.user_revoke_role, revoke_role("root", "root"));
    call!(s, auth.role_delete, AuthRoleDeleteRequest { role: "root".into() });
    s.log_in("bob", "bob", "b").await;
    let bob = s.token.clone();
    call!(s, kv.put, put("b/1"));
    s.log_in("alice", "alice", "alice's").await;
    let alice = s.token.clone();
    macro_rules! as_root {
        ($method:ident, $request:expr) => {{
            (s.token, s.who) = (root.clone(), "root");
            call!(s, auth.$method, $request);
        }};
    }
    as_root!(role_grant_permission, grant("b", Readwrite, "secret", ""));
    (s.token, s.who) = (bob.clone(), "bob");
    call!(s, kv.range, get("secret", ""), "granted now ");
    as_root!(role_revoke_permission, revoke("b", "secret", ""));
    (s.token, s.who) = (bob.clone(), "bob");
    call!(s, kv.range, get("secret", ""), "revoked now ");
    as_root!(user_revoke_role, revoke_role("bob", "b"));
    (s.token, s.who) = (bob.clone(), "bob");
    call!(s, kv.put, put("b/1"), "without the role ");
    as_root!(user_grant_role, grant_role("bob", "b"));
    (s.token, s.who) = (bob.clone(), "bob");
    call!(s, kv.put, put("b/1"), "with the role again ");
    let change = AuthUserChangePasswordRequest { name: "bob".into(), password: "new".into(), ..AuthUserChangePasswordRequest::default() };
    as_root!(user_change_password, change);
    (s.token, s.who) = (bob.clone(), "bob");
    call!(s, kv.put, put("b/1"), "after a new password ");
    (s.token, s.who) = (alice.clone(), "alice");
    call!(s, kv.range, get("k/1", ""), "untouched ");
    as_root!(role_delete, AuthRoleDeleteRequest { role: "writer".into() });
    (s.token, s.who) = (alice.clone(), "alice");
    call!(s, kv.put, put("only"), "after the end of a role ");
    as_root!(user_delete, AuthUserDeleteRequest { name: "alice".into() });
    (s.token, s.who) = (alice, "alice");
    call!(s, kv.range, get("k/1", ""), "deleted ");
    as_root!(auth_disable, AuthDisableRequest {});
    call!(s, kv.range, get("k/1", ""), "after all ");
    s.log_out();
    call!(s, kv.range, get("secret", ""), "after all ");
    call!(s, auth.authenticate, AuthenticateRequest { name: "root".into(), password: "r".into() });
    call!(s, auth.auth_enable, AuthEnableRequest {});
    (s.token, s.who) = (root, "root, with a token from before");
    call!(s, kv.range, get("secret", ""));
    s.log_in("root", "root", "r").await;
    call!(s, kv.range, get("secret", ""));
    call!(s, auth.user_list, AuthUserListRequest {});
    call!(s, auth.role_list, AuthRoleListRequest {});
    call!(s, auth.user_add, user("zoe", "z"));
    call!(s, auth.role_add, AuthRoleAddRequest { name: "z".into() });
    call!(s, auth.role_grant_permission, grant("z", Write, "only", ""));
    call!(s, auth.role_grant_permission, grant("z", Readwrite, "both", ""));
    call!(s, auth.user_grant_role, grant_role("zoe", "z"));
}

async fn run(c: Clients) -> Vec<(String, String)> {
    let mut session = Session { c, token: None, who: "anonymous", lines: Vec::new() };
    let s = &mut session;
    users_and_roles(s).await;
    logging_in(s).await;
    s.log_in("root", "root", "r").await;
    call!(s, lease.lease_grant, LeaseGrantRequest { ttl: 600, id: 500 });
    call!(s, kv.put, PutRequest { lease: 500, ..put("leased") });
    call!(s, kv.put, put("secret"));
    s.log_out();
    everything(s).await;
    (s.token, s.who) = (Some("made up".into()), "a made-up token");
    everything(s).await;
    s.log_in("alice", "alice", "alice's").await;
    everything(s).await;
    s.log_in("root", "root", "r").await;
    everything(s).await;
    changes(s).await;
    s.log_in("zoe", "zoe", "z").await;
    txn_security_holes(s).await;
    (s.token, s.who) = (None, "anonymous, at last");
    txn_security_holes(s).await;
    session.lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let ours = TestServer::start(|_| {}).await;
    let deadline = Duration::from_secs(120);
    let expected = tokio::time::timeout(deadline, run(etcd.clients().await)).await.expect("etcd took too long");
    let found = tokio::time::timeout(deadline, run(ours.clients().await)).await.expect("our server took too long");
    let mut differences = String::new();
    let mut used = vec![false; CHANGED_SINCE_3_4.len()];
    assert_eq!(expected.len(), found.len());
    assert!(expected.len() > 400, "{}", expected.len());
    for ((what, etcd), (_, ours)) in expected.iter().zip(&found) {
        let later = CHANGED_SINCE_3_4.iter().position(|(line, response)| what.starts_with(line) && ours.starts_with(response));
        match later {
            _ if etcd == ours => {}
            Some(at) => used[at] = true,
            None => differences += &format!("{what}\n  etcd: {etcd}\n  ours: {ours}\n"),
        }
    }
    assert!(differences.is_empty(), "{differences}");
    let unused: Vec<_> = CHANGED_SINCE_3_4.iter().zip(used).filter(|(_, used)| !used).map(|(line, _)| line).collect();
    assert!(unused.is_empty(), "these listed differences no longer occur: {unused:?}");
    ours.stop().await;
}
