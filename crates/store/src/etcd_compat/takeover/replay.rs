//! Converts entries of etcd's log to commands. etcd acknowledges a write once it is in the log; its database follows up to 100 ms later.

use super::wal::is_change;
use crate::config::DEFAULT_BCRYPT_COST;
use crate::engine::Engine;
use crate::etcd_compat::import::invalid_data;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use std::io;
use tricorn_mvcc::{LogPosition, Machine, PendingWrites, check_range, is_valid_permission};
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::compare::CompareTarget;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, TxnRequest, request_op};
use tricorn_proto::peer::auth_command::Op as AuthOp;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthCommand, Caller, Command};
use tricorn_proto::takeover::internal_raft_request::Request as Theirs;
use tricorn_proto::takeover::{Entry, InternalRaftRequest, OfVersion2};

/// A command and its position in the log.
pub(super) type Request = (LogPosition, Command);

/// The command in an entry, if it changes keys, leases, alarms, users or roles.
pub(super) fn request(entry: &Entry) -> io::Result<Option<Request>> {
    let unreadable = |error| invalid_data(format!("entry {}: {error}", entry.index));
    if is_change(entry) || OfVersion2::decode(entry.data.clone()).map_err(unreadable)?.method.is_some() {
        return Ok(None);
    }
    let InternalRaftRequest { header, request } = InternalRaftRequest::decode(entry.data.clone()).map_err(unreadable)?;
    let Some(op) = request.map(op) else { return Ok(None) };
    // etcd authorizes these at apply, so its log has denied ones too. It has authorized the others earlier, if at all.
    let is_authorized_at_apply = matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseRevoke(_) | Op::Auth(_));
    let header = header.unwrap_or_default();
    let caller = is_authorized_at_apply.then_some(Caller { user: header.username, revision: header.auth_revision });
    Ok(Some((LogPosition { term: entry.term, index: entry.index }, Command { caller, op: Some(op), ..Command::default() })))
}

/// Whether an entry sets a client's key of API version 2.
pub(super) fn writes_v2_key(entry: &Entry) -> bool {
    let request = OfVersion2::decode(entry.data.clone()).unwrap_or_default();
    !is_change(entry) && matches!(request.method.as_deref(), Some(b"PUT" | b"POST")) && request.path.starts_with(b"/1/")
}

/// The alarm that a command raises.
pub(super) fn raises(command: &Command) -> Option<AlarmType> {
    let Some(Op::Alarm(request)) = &command.op else { return None };
    (request.action() == AlarmAction::Activate).then(|| request.alarm())
}

/// Whether etcd releases disagree on accepting any of these requests; `was_on` is whether authentication was enabled before them. Only
/// later releases check nested transactions for permissions and quota, the previous value and lease of a put in a transaction, who revokes
/// an empty lease, and what [`has_invalid_field`] finds.
pub(super) fn is_any_ambiguous(requests: &[Request], was_on: bool, has_nospace: bool) -> bool {
    let mut is_on = was_on;
    requests.iter().any(|(_, command)| {
        is_on |= matches!(command.op, Some(Op::Auth(AuthCommand { op: Some(AuthOp::Enable(_)) })));
        // etcd records the name from a client certificate even if authentication is disabled.
        let user = command.caller.as_ref().filter(|_| is_on).map(|caller| caller.user.as_str());
        let is_limited = user.is_some_and(|user| !matches!(user, "" | "root"));
        match &command.op {
            Some(op) if has_invalid_field(op) => true,
            Some(Op::LeaseRevoke(_)) => user == Some(""),
            Some(Op::Txn(txn)) => txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
                Some(request_op::Request::RequestTxn(_)) => is_limited || has_nospace,
                Some(request_op::Request::RequestPut(put)) => is_limited && (put.prev_kv || put.lease != 0),
                _ => false,
            }),
            _ => false,
        }
    })
}

/// Whether a request has an invalid field, which older etcd releases apply in some way and Tricorn differently or not at all.
fn has_invalid_field(op: &Op) -> bool {
    fn has_unknown(txn: &TxnRequest) -> bool {
        txn.compare.iter().any(|compare| CompareTarget::try_from(compare.target).is_err())
            || txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
                Some(request_op::Request::RequestRange(range)) => check_range(range).is_err(),
                Some(request_op::Request::RequestTxn(inner)) => has_unknown(inner),
                _ => false,
            })
    }
    match op {
        Op::Txn(txn) => has_unknown(txn),
        Op::Auth(AuthCommand { op: Some(AuthOp::RoleGrantPermission(grant)) }) => {
            grant.perm.as_ref().is_some_and(|perm| !is_valid_permission(perm))
        }
        _ => false,
    }
}

fn op(request: Theirs) -> Op {
    let auth = |op| Op::Auth(AuthCommand { op: Some(op) });
    match request {
        Theirs::Put(put) => Op::Put(put),
        Theirs::DeleteRange(delete) => Op::DeleteRange(delete),
        Theirs::Txn(txn) => Op::Txn(txn),
        Theirs::Compaction(compact) => Op::Compact(compact),
        Theirs::LeaseGrant(grant) => Op::LeaseGrant(grant),
        Theirs::LeaseRevoke(revoke) => Op::LeaseRevoke(revoke),
        Theirs::Alarm(alarm) => Op::Alarm(alarm),
        Theirs::LeaseCheckpoint(checkpoint) => Op::LeaseCheckpoint(checkpoint),
        Theirs::AuthEnable(enable) => auth(AuthOp::Enable(enable)),
        Theirs::AuthDisable(disable) => auth(AuthOp::Disable(disable)),
        Theirs::UserAdd(add) => auth(AuthOp::UserAdd(add)),
        Theirs::UserDelete(delete) => auth(AuthOp::UserDelete(delete)),
        Theirs::UserChangePassword(change) => auth(AuthOp::UserChangePassword(change)),
        Theirs::UserGrantRole(grant) => auth(AuthOp::UserGrantRole(grant)),
        Theirs::UserRevokeRole(revoke) => auth(AuthOp::UserRevokeRole(revoke)),
        Theirs::RoleAdd(add) => auth(AuthOp::RoleAdd(add)),
        Theirs::RoleDelete(delete) => auth(AuthOp::RoleDelete(delete)),
        Theirs::RoleGrantPermission(grant) => auth(AuthOp::RoleGrantPermission(grant)),
        Theirs::RoleRevokePermission(revoke) => auth(AuthOp::RoleRevokePermission(revoke)),
    }
}

/// etcd 3.4 logs passwords in plaintext and hashes them at apply.
fn hashed(mut command: Command) -> io::Result<Command> {
    let Some(Op::Auth(AuthCommand { op: Some(op) })) = &mut command.op else { return Ok(command) };
    let (password, hash) = match op {
        AuthOp::UserAdd(add) if !add.options.is_some_and(|options| options.no_password) => (&mut add.password, &mut add.hashed_password),
        AuthOp::UserChangePassword(change) if !change.password.is_empty() => (&mut change.password, &mut change.hashed_password),
        _ => return Ok(command),
    };
    if hash.is_empty() {
        *hash = STANDARD.encode(bcrypt::hash(std::mem::take(password), DEFAULT_BCRYPT_COST).map_err(io::Error::other)?);
    }
    Ok(command)
}

/// Raises `alarms`, under which etcd refused some of the `requests`, and then applies those. Returns the revision. Blocks.
pub(super) fn apply(engine: &dyn Engine, alarms: &[AlarmMember], requests: &[Request]) -> io::Result<i64> {
    let raised = alarms.iter().map(|&AlarmMember { member_id, alarm }| {
        let op = Some(Op::Alarm(AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm }));
        (LogPosition { term: 0, index: 0 }, Command { op, ..Command::default() })
    });
    let mut machine = Machine::load(engine.view()?.as_ref())?;
    for (place, command) in raised.chain(requests.iter().cloned()) {
        let view = engine.view()?;
        let mut pending = PendingWrites::new(view.as_ref());
        if let Some(error) = machine.apply(&mut pending, &hashed(command)?, place).result.err().filter(tricorn_mvcc::Error::is_local) {
            return Err(io::Error::other(format!("apply entry {}: {error}", place.index)));
        }
        pending.store(|changes| engine.write(changes, false))?;
    }
    Ok(machine.revision())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::authpb::Permission;
    use tricorn_proto::etcdserverpb::{
        AuthEnableRequest, AuthRoleGrantPermissionRequest, Compare, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    };

    #[test]
    fn only_requests_that_etcd_releases_treat_differently_are_ambiguous() {
        let txn = |request| TxnRequest { failure: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
        let put = |lease| txn(request_op::Request::RequestPut(PutRequest { lease, ..PutRequest::default() }));
        let (plain, leased, nested) = (Op::Txn(put(0)), Op::Txn(put(7)), Op::Txn(txn(request_op::Request::RequestTxn(put(0)))));
        let (enable, revoke) = (op(Theirs::AuthEnable(AuthEnableRequest {})), Op::LeaseRevoke(LeaseRevokeRequest::default()));
        let sorted =
            |sort_order| txn(request_op::Request::RequestRange(RangeRequest { key: "a".into(), sort_order, ..RangeRequest::default() }));
        let (ascending, unsorted) = (Op::Txn(sorted(1)), Op::Txn(txn(request_op::Request::RequestTxn(sorted(7)))));
        let compared = Op::Txn(TxnRequest { compare: vec![Compare { target: 5, ..Compare::default() }], ..put(0) });
        let [ranged, reversed] = ["c", "a"].map(|end| {
            let perm = Some(Permission { key: "b".into(), range_end: end.into(), perm_type: 0 });
            op(Theirs::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: "r".into(), perm }))
        });
        for (ops, user, was_on, has_nospace, is_ambiguous) in [
            (vec![&leased, &nested, &revoke], "kube-apiserver-etcd-client", false, false, false),
            (vec![&leased, &nested, &revoke], "root", true, false, false),
            (vec![&plain, &revoke], "ann", true, true, false),
            (vec![&leased], "ann", true, false, true),
            (vec![&leased, &enable], "ann", false, false, false),
            (vec![&enable, &nested], "ann", false, false, true),
            (vec![&nested], "", false, true, true),
            (vec![&revoke], "", false, false, false),
            (vec![&revoke], "", true, false, true),
            (vec![&ascending, &ranged], "", false, false, false),
            (vec![&unsorted], "", false, false, true),
            (vec![&compared], "", false, false, true),
            (vec![&reversed], "", false, false, true),
        ] {
            let caller = Some(Caller { user: user.into(), revision: 1 });
            let request = |op: &&Op| {
                (LogPosition { term: 1, index: 1 }, Command { caller: caller.clone(), op: Some((*op).clone()), ..Command::default() })
            };
            assert_eq!(is_any_ambiguous(&Vec::from_iter(ops.iter().map(request)), was_on, has_nospace), is_ambiguous, "{user}: {ops:?}");
        }
    }
}
