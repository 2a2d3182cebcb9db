//! Users, roles and permissions, on in-memory tables.

use crate::rows::{TestStore, bytes, delete, op, put, range, txn};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proptest::prelude::*;
use tricorn_mvcc::{Access, AuthState, Code, Error, PermissionCache, Permissions, Span, Table, TokenChange};
use tricorn_proto::authpb::permission::Type::{self, Read, Readwrite, Write};
use tricorn_proto::authpb::{Permission, UserAddOptions};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::auth_command::Op as AuthOp;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthCommand, Caller, Command, IssueToken};

fn auth(op: AuthOp) -> Op {
    Op::Auth(AuthCommand { op: Some(op) })
}

fn user_add(name: &str) -> AuthOp {
    let hashed_password = STANDARD.encode(format!("hash of {name}"));
    AuthOp::UserAdd(AuthUserAddRequest { name: name.into(), hashed_password, ..AuthUserAddRequest::default() })
}

fn role_add(name: &str) -> AuthOp {
    AuthOp::RoleAdd(AuthRoleAddRequest { name: name.into() })
}

fn grant_role(user: &str, role: &str) -> AuthOp {
    AuthOp::UserGrantRole(AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn revoke_role(name: &str, role: &str) -> AuthOp {
    AuthOp::UserRevokeRole(AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
}

fn grant(role: &str, kind: Type, key: &str, end: &str) -> AuthOp {
    let perm = Permission { perm_type: kind.into(), key: bytes(key), range_end: bytes(end) };
    AuthOp::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) })
}

fn revoke(role: &str, key: &str, end: &str) -> AuthOp {
    AuthOp::RoleRevokePermission(AuthRoleRevokePermissionRequest { role: role.into(), key: bytes(key), range_end: bytes(end) })
}

fn issue(user: &str, revision: u64) -> AuthOp {
    AuthOp::IssueToken(IssueToken { user: user.into(), secret: "abc".into(), revision })
}

fn user_delete(name: &str) -> AuthOp {
    AuthOp::UserDelete(AuthUserDeleteRequest { name: name.into() })
}

fn role_delete(role: &str) -> AuthOp {
    AuthOp::RoleDelete(AuthRoleDeleteRequest { role: role.into() })
}

fn password(name: &str, hashed_password: &str) -> AuthOp {
    let hashed_password = hashed_password.to_owned();
    AuthOp::UserChangePassword(AuthUserChangePasswordRequest { name: name.into(), hashed_password, ..Default::default() })
}

trait Auth {
    fn auth(&mut self, op: AuthOp) -> Result<Vec<TokenChange>, Error>;
    fn by(&mut self, user: &str, op: Op) -> Result<Reply, Error>;
    fn at(&mut self, caller: Caller, op: Op) -> Result<Reply, Error>;
    fn rows_of_auth(&self) -> usize;
}

impl Auth for TestStore {
    fn auth(&mut self, op: AuthOp) -> Result<Vec<TokenChange>, Error> {
        let applied = self.apply(auth(op));
        applied.result.map(|_| applied.tokens)
    }

    fn by(&mut self, user: &str, op: Op) -> Result<Reply, Error> {
        let revision = if user.is_empty() { 0 } else { self.machine.auth().revision };
        self.at(Caller { user: user.into(), revision }, op)
    }

    fn at(&mut self, caller: Caller, op: Op) -> Result<Reply, Error> {
        self.apply_in(Command { caller: Some(caller), op: Some(op), ..Command::default() }, 1).result
    }

    fn rows_of_auth(&self) -> usize {
        self.rows.count(Table::AUTH)
    }
}

/// Authentication is enabled, with the users root and alice, who may read k/ and write w/.
fn with_auth_enabled() -> TestStore {
    let mut store = TestStore::new();
    for op in [
        user_add("root"),
        grant_role("root", "root"),
        user_add("alice"),
        role_add("r"),
        grant("r", Read, "k/", "k0"),
        grant("r", Write, "w/", "w0"),
        grant("r", Readwrite, "both", ""),
        grant_role("alice", "r"),
        AuthOp::Enable(AuthEnableRequest {}),
    ] {
        store.auth(op).unwrap();
    }
    store
}

#[test]
fn rejected_commands_change_nothing() {
    let mut store = TestStore::new();
    assert_eq!(store.auth(AuthOp::Enable(AuthEnableRequest {})), Err(Error::RootUserNotFound));
    store.auth(user_add("root")).unwrap();
    store.auth(role_add("r")).unwrap();
    store.auth(grant("r", Read, "a", "")).unwrap();
    let (rows, state) = (store.rows_of_auth(), store.machine.auth());
    let cases = [
        (AuthOp::Enable(AuthEnableRequest {}), Error::RootRoleNotGranted),
        (user_add(""), Error::UserEmpty),
        (user_add("root"), Error::UserExists),
        (
            AuthOp::UserAdd(AuthUserAddRequest { name: "x".into(), hashed_password: "!".into(), ..Default::default() }),
            Error::NoPasswordUser,
        ),
        (user_delete("x"), Error::UserNotFound),
        (password("x", ""), Error::UserNotFound),
        (grant_role("x", "r"), Error::UserNotFound),
        (grant_role("root", "x"), Error::RoleNotFound),
        (revoke_role("x", "r"), Error::UserNotFound),
        (revoke_role("root", "r"), Error::RoleNotGranted),
        (role_add(""), Error::RoleEmpty),
        (role_add("r"), Error::RoleExists),
        (role_delete("x"), Error::RoleNotFound),
        (grant("x", Read, "a", ""), Error::RoleNotFound),
        (grant("r", Read, "", "b"), Error::InvalidAuthManagement),
        (grant("r", Read, "b", "a"), Error::InvalidAuthManagement),
        (AuthOp::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: "r".into(), perm: None }), Error::PermissionNotGiven),
        (revoke("x", "a", ""), Error::RoleNotFound),
        (revoke("r", "b", ""), Error::PermissionNotGranted),
        (revoke("r", "a", "b"), Error::PermissionNotGranted),
        (issue("root", 4), Error::AuthNotEnabled),
    ];
    for (op, error) in cases {
        assert_eq!(store.auth(op.clone()), Err(error), "{op:?}");
        assert_eq!((store.rows_of_auth(), store.machine.auth()), (rows, state), "{op:?}");
    }
    assert_eq!(store.machine.revision(), 1, "auth changes do not advance the key revision");
}

#[test]
fn auth_revision_counts_changes() {
    let mut store = TestStore::new();
    let mut expected = AuthState { enabled: false, revision: 1 };
    assert_eq!(store.machine.auth(), expected);
    let steps = [
        (user_add("root"), 1, false),
        (grant_role("root", "root"), 1, false),
        (grant_role("root", "root"), 0, false),
        (role_add("r"), 1, false),
        (grant("r", Read, "a", ""), 1, false),
        (grant("r", Read, "a", ""), 1, false),
        (AuthOp::Disable(AuthDisableRequest {}), 0, false),
        (AuthOp::Enable(AuthEnableRequest {}), 0, true),
        (AuthOp::Enable(AuthEnableRequest {}), 0, true),
        (role_delete("r"), 1, true),
        (AuthOp::Disable(AuthDisableRequest {}), 1, false),
    ];
    for (op, more, enabled) in steps {
        store.auth(op.clone()).unwrap();
        expected = AuthState { enabled, revision: expected.revision + more };
        assert_eq!(store.machine.auth(), expected, "{op:?}");
        assert_eq!(store.reader().auth_state().unwrap(), expected);
    }
}

#[test]
fn root_cannot_be_removed_while_auth_is_enabled() {
    let mut store = with_auth_enabled();
    for op in [user_delete("root"), revoke_role("root", "root"), role_delete("root")] {
        assert_eq!(store.by("root", auth(op)).unwrap_err(), Error::InvalidAuthManagement);
    }
    for op in
        [grant_role("alice", "root"), revoke_role("alice", "root"), grant_role("root", "r"), revoke_role("root", "r"), role_add("root")]
    {
        store.auth(op).unwrap();
    }
    store.auth(AuthOp::Disable(AuthDisableRequest {})).unwrap();
    for op in [revoke_role("root", "root"), grant_role("root", "root"), user_delete("root"), role_delete("root")] {
        store.auth(op).unwrap();
    }
    assert_eq!(store.reader().users().unwrap().users, ["alice"]);
    assert_eq!(store.reader().roles().unwrap().roles, ["r"]);
}

/// Permissions are cached between commands.
#[test]
fn revocation_applies_to_the_next_command() {
    for op in [revoke("r", "w/", "w0"), grant("r", Read, "w/", "w0"), revoke_role("alice", "r"), role_delete("r"), user_delete("alice")] {
        let mut store = with_auth_enabled();
        store.by("alice", Op::Put(put("w/1", "v"))).unwrap();
        store.auth(op.clone()).unwrap();
        assert_eq!(store.by("alice", Op::Put(put("w/1", "v"))), Err(Error::PermissionDenied), "{op:?}");
    }
}

/// Readers come with views of different ages, in any order.
#[test]
fn permission_cache_respects_the_revision_of_the_view() {
    let mut store = with_auth_enabled();
    let before = (store.rows.clone(), store.machine.auth().revision);
    store.auth(revoke_role("alice", "r")).unwrap();
    let (after, mut cache) = ((store.rows.clone(), store.machine.auth().revision), PermissionCache::default());
    let may = [&before, &after, &before, &after].map(|(rows, at)| cache.get(rows, *at, "alice").unwrap().unwrap().may_write(b"w/1", b""));
    assert_eq!(may, [true, false, true, false]);
}

#[test]
fn adjacent_permissions_merge_across_roles() {
    let mut store = with_auth_enabled();
    for op in [role_add("s"), grant_role("alice", "s"), grant("s", Read, "j", "k/"), grant("s", Read, "y", "\0")] {
        store.auth(op).unwrap();
    }
    let permissions = Permissions::load(&store.rows, "alice").unwrap().unwrap();
    // A range that runs backwards needs both of its ends inside.
    for (key, end, may) in
        [("j", "k0", true), ("j", "k1", false), ("k", "j1", true), ("k", "j", false), ("k0", "k", false), ("z", "y", false)]
    {
        assert_eq!(permissions.may_read(key.as_bytes(), end.as_bytes()), may, "{key} to {end}");
    }
}

#[test]
fn tokens_are_issued_and_revoked_with_their_user() {
    let mut store = with_auth_enabled();
    let revision = store.machine.auth().revision;
    let issued = TokenChange::Issued { token: "abc.7".into(), user: "alice".into() };
    assert_eq!(store.auth(issue("alice", revision)), Ok(vec![issued]));
    assert_eq!(store.auth(issue("alice", revision - 1)), Err(Error::AuthOldRevision), "the password may have changed");
    assert_eq!(store.auth(issue("nemo", revision)), Err(Error::AuthFailed));
    let options = Some(UserAddOptions { no_password: true });
    store.auth(AuthOp::UserAdd(AuthUserAddRequest { name: "carol".into(), options, ..Default::default() })).unwrap();
    assert_eq!(store.auth(issue("carol", revision + 1)), Err(Error::AuthFailed));
    assert_eq!(store.reader().password_hash("carol").unwrap_err(), Error::NoPasswordUser);
    assert_eq!(store.reader().password_hash("alice").unwrap(), (bytes("hash of alice"), revision + 1));
    assert_eq!(store.auth(password("alice", &STANDARD.encode("new"))), Ok(vec![TokenChange::Revoked("alice".into())]));
    assert_eq!(store.reader().password_hash("alice").unwrap().0, "new");
    assert_eq!(store.auth(user_delete("alice")), Ok(vec![TokenChange::Revoked("alice".into())]));
    assert_eq!(store.auth(AuthOp::Disable(AuthDisableRequest {})), Ok(vec![TokenChange::Cleared]));
}

#[test]
fn key_access_requires_permission() {
    let mut store = with_auth_enabled();
    let denied = |answer: Result<Reply, Error>| answer.unwrap_err();
    store.by("alice", Op::Put(put("w/1", "v"))).unwrap();
    assert_eq!(denied(store.by("alice", Op::Put(put("k/1", "v")))), Error::PermissionDenied);
    assert_eq!(denied(store.by("", Op::Put(put("w/1", "v")))), Error::UserEmpty);
    assert_eq!(denied(store.by("nemo", Op::Put(put("w/1", "v")))), Error::PermissionDenied);
    assert_eq!(denied(store.by("alice", Op::Put(PutRequest { prev_kv: true, ..put("w/1", "v") }))), Error::PermissionDenied);
    store.by("alice", Op::Put(PutRequest { prev_kv: true, ..put("both", "v") })).unwrap();
    store.by("alice", Op::Put(PutRequest { ignore_value: true, ..put("w/1", "") })).unwrap();
    assert_eq!(denied(store.by("alice", Op::DeleteRange(delete("w/1", "")))), Error::PermissionDenied, "it shows what was there");
    store.by("alice", Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("w/", "w0") })).unwrap();
    assert_eq!(
        denied(store.by("alice", Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("w/", "w1") }))),
        Error::PermissionDenied
    );
    let old = Caller { user: "alice".into(), revision: store.machine.auth().revision - 1 };
    assert_eq!(denied(store.at(old, Op::Put(put("w/1", "v")))), Error::AuthOldRevision);
    store.by("root", Op::Put(put("secret", "v"))).unwrap();
    store.put("internal", "internal writes are not checked");
    let revision = store.machine.revision();
    assert!(store.by("alice", Op::Put(put("secret", "v"))).is_err());
    assert_eq!(store.machine.revision(), revision);
}

#[test]
fn txn_is_checked_in_all_branches() {
    let mut store = with_auth_enabled();
    store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 60 })).result.unwrap();
    store.apply(Op::Put(PutRequest { lease: 5, ..put("secret", "v") })).result.unwrap();
    let compare = |key: &str| Compare { key: bytes(key), ..Compare::default() };
    let read = |key: &str| op(Request::RequestRange(range(key, "")));
    let write = |key: &str| op(Request::RequestPut(put(key, "v")));
    let inner = |txn: TxnRequest| txn_of(vec![op(Request::RequestTxn(txn))]);
    let good = txn(vec![compare("k/1")], vec![read("k/1"), write("w/1")], vec![write("both")]);
    store.by("alice", Op::Txn(good.clone())).unwrap();
    store.by("alice", Op::Txn(inner(good))).unwrap();
    let bad = [
        txn(vec![compare("w/1")], vec![], vec![write("w/1")]),
        txn(vec![], vec![read("w/1"), write("w/2")], vec![]),
        txn(vec![], vec![write("w/1")], vec![write("k/1")]),
        txn(vec![], vec![op(Request::RequestPut(PutRequest { prev_kv: true, ..put("w/1", "") }))], vec![]),
        txn(vec![], vec![op(Request::RequestPut(PutRequest { lease: 5, ..put("w/1", "") }))], vec![]),
        txn(vec![], vec![op(Request::RequestDeleteRange(delete("w/1", "")))], vec![]),
    ];
    for case in bad {
        assert_eq!(store.by("alice", Op::Txn(case.clone())).unwrap_err(), Error::PermissionDenied, "{case:?}");
        assert_eq!(store.by("alice", Op::Txn(inner(case.clone()))).unwrap_err(), Error::PermissionDenied, "{case:?}");
        assert_eq!(store.by("alice", Op::Txn(inner(inner(case.clone())))).unwrap_err(), Error::PermissionDenied, "{case:?}");
        assert_eq!(store.by("", Op::Txn(case)).unwrap_err(), Error::UserEmpty);
    }
}

fn txn_of(success: Vec<RequestOp>) -> TxnRequest {
    txn(vec![], success, vec![])
}

#[test]
fn lease_requires_write_permission_on_its_keys() {
    let mut store = with_auth_enabled();
    assert_eq!(store.by("", Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).unwrap_err(), Error::UserEmpty);
    store.by("alice", Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();
    store.by("alice", Op::Put(PutRequest { lease: 1, ..put("w/1", "") })).unwrap();
    store.by("root", Op::Put(PutRequest { lease: 1, ..put("secret", "") })).unwrap();
    assert_eq!(store.by("alice", Op::Put(PutRequest { lease: 1, ..put("w/2", "") })).unwrap_err(), Error::PermissionDenied);
    assert_eq!(store.by("alice", Op::LeaseRevoke(LeaseRevokeRequest { id: 1 })).unwrap_err(), Error::PermissionDenied);
    store.by("alice", Op::LeaseGrant(LeaseGrantRequest { id: 2, ttl: 60 })).unwrap();
    for id in [1, 2] {
        assert_eq!(store.by("", Op::LeaseRevoke(LeaseRevokeRequest { id })).unwrap_err(), Error::UserEmpty, "with keys or without");
    }
    store.by("root", Op::LeaseRevoke(LeaseRevokeRequest { id: 1 })).unwrap();
}

#[test]
fn cluster_wide_commands_require_root() {
    let mut store = with_auth_enabled();
    let alarm = |action: alarm_request::AlarmAction| {
        Op::Alarm(AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() })
    };
    use alarm_request::AlarmAction::{Activate, Deactivate, Get};
    let revision = store.machine.auth().revision;
    for op in [
        auth(user_add("eve")),
        auth(grant_role("alice", "root")),
        auth(AuthOp::Disable(AuthDisableRequest {})),
        alarm(Activate),
        alarm(Deactivate),
    ] {
        assert_eq!(store.by("alice", op.clone()).unwrap_err(), Error::PermissionDenied, "{op:?}");
        assert_eq!(store.by("", op.clone()).unwrap_err(), Error::UserEmpty);
        assert_eq!(store.by("nemo", op).unwrap_err(), Error::UserNotFound);
    }
    assert_eq!(store.machine.auth().revision, revision);
    assert_eq!(store.by("", alarm(Get)).unwrap_err(), Error::UserEmpty);
    store.by("alice", alarm(Get)).unwrap();
    store.by("root", alarm(Activate)).unwrap();
    assert_eq!(store.by("alice", Op::Put(put("k/1", "v"))).unwrap_err(), Error::PermissionDenied, "also while there is no space");
    assert_eq!(store.by("root", Op::Put(put("k/1", "v"))).unwrap_err(), Error::NoSpace);
}

#[test]
fn users_see_themselves_and_root_sees_all() {
    let mut store = with_auth_enabled();
    store.auth(role_add("other")).unwrap();
    let state = store.machine.auth();
    let reader = store.reader();
    let access = |user: &str| {
        let caller = Caller { user: user.into(), revision: state.revision };
        Access::of(Some(&caller), state, &store.rows, &mut PermissionCache::default()).unwrap()
    };
    assert_eq!(access("alice").check_get_user("alice"), Ok(()));
    assert_eq!(access("alice").check_get_user("root"), Err(Error::PermissionDenied));
    assert_eq!(access("alice").check_get_role("r"), Ok(()));
    assert_eq!(access("alice").check_get_role("other"), Err(Error::PermissionDenied));
    assert_eq!(access("root").check_get_role("other"), Ok(()));
    assert_eq!(access("").check_get_user("root"), Err(Error::UserEmpty));
    assert_eq!(reader.user("alice").unwrap().roles, ["r"]);
    assert_eq!(reader.users().unwrap().users, ["alice", "root"]);
    assert_eq!(reader.roles().unwrap().roles, ["other", "r"]);
    assert_eq!(reader.role("r").unwrap().perm.len(), 3);
    assert_eq!(reader.role("none").unwrap_err(), Error::RoleNotFound);
}

#[test]
fn deleted_role_is_removed_from_its_users() {
    let mut store = with_auth_enabled();
    store.auth(role_delete("r")).unwrap();
    assert_eq!(store.reader().user("alice").unwrap().roles, Vec::<String>::new());
    assert_eq!(store.by("alice", Op::Put(put("w/1", "v"))).unwrap_err(), Error::PermissionDenied);
    assert_eq!(Error::PermissionDenied.code(), Code::PermissionDenied);
}

const KEYS: &[u8] = b"abcd";

/// Ranges over short keys, also empty, backward and open ones.
fn spans() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
    let key = || prop::collection::vec(prop::sample::select(KEYS), 1..3);
    (key(), prop_oneof![Just(vec![]), Just(vec![0]), key()])
}

/// All keys up to two bytes, and some keys just after each.
fn all_keys() -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = KEYS.iter().map(|a| vec![*a]).collect();
    keys.extend(KEYS.iter().flat_map(|a| KEYS.iter().map(|b| vec![*a, *b])));
    let behind: Vec<_> = keys.iter().flat_map(|key| [[key.as_slice(), &[0]].concat(), [key.as_slice(), b"zz"].concat()]).collect();
    keys.extend(behind);
    keys.push(b"zzz".to_vec());
    keys
}

proptest! {
    /// A range may be read exactly when each of its keys may be.
    #[test]
    fn range_is_allowed_when_all_its_keys_are(permissions in prop::collection::vec(spans(), 0..6), (key, end) in spans()) {
        let mut store = TestStore::new();
        store.auth(user_add("u")).unwrap();
        store.auth(role_add("r")).unwrap();
        store.auth(grant_role("u", "r")).unwrap();
        for (key, end) in &permissions {
            let perm = Permission { perm_type: Read.into(), key: key.clone().into(), range_end: end.clone().into() };
            let refused = store.auth(AuthOp::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(perm) })).is_err();
            prop_assert_eq!(refused, Span::new(key, end).is_empty());
        }
        let loaded = Permissions::load(&store.rows, "u").unwrap().unwrap();
        let granted = |key: &[u8]| permissions.iter().any(|(from, to)| Span::new(from, to).contains(key));
        for key in all_keys() {
            prop_assert_eq!(loaded.may_read(&key, &[]), granted(&key), "{:?}", key);
        }
        let span = Span::new(&key, &end);
        prop_assume!(!span.is_empty());
        let open = matches!(span, Span::From(_));
        // An open-ended range also needs an open-ended permission.
        let reaches = !open || permissions.iter().any(|(_, to)| to == &[0]);
        let inside = all_keys().iter().filter(|key| span.contains(key)).all(|key| granted(key));
        prop_assert_eq!(loaded.may_read(&key, &end), inside && reaches);
        prop_assert!(!loaded.may_write(&key, &end));
    }
}
