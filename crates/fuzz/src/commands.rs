//! The fuzz target for sequences of log commands. A command that one member cannot apply would stop every member of the cluster.

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use tricorn_mvcc::{Applied, HistoryLimits, Limits, LogPosition, Machine, PendingWrites, Reader, Span, View, check_command};
use tricorn_proto::authpb::Permission;
use tricorn_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest,
};
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthCommand, Caller, Command, Commands, auth_command};
use tricorn_store::{Disk, MemoryDisk, Purpose};

use crate::seeds;

/// Longer sequences would only slow the fuzzer down.
const MAX_COMMANDS: usize = 64;

/// Seeds: commands of every kind, once as internal requests and once by a user with access to some keys.
pub fn seeds() -> Result<Vec<Vec<u8>>> {
    use auth_command::Op::{Enable, RoleAdd, RoleGrantPermission, UserAdd, UserGrantRole};
    let mut ops = seeds::operations();
    ops.insert(0, Op::Put(PutRequest { key: "other".into(), value: "v".into(), ..PutRequest::default() }));
    ops.extend([
        Op::Put(PutRequest { key: "leased".into(), lease: 7, ..PutRequest::default() }),
        Op::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
    ]);
    let user = |name: &str| {
        let perm = Some(Permission { perm_type: 2, key: "a".into(), range_end: "m".into() });
        [
            UserAdd(AuthUserAddRequest { name: name.into(), ..AuthUserAddRequest::default() }),
            RoleAdd(AuthRoleAddRequest { name: name.into() }),
            RoleGrantPermission(AuthRoleGrantPermissionRequest { name: name.into(), perm }),
            UserGrantRole(AuthUserGrantRoleRequest { user: name.into(), role: name.into() }),
        ]
    };
    let users = [user("root"), user("u")].into_iter().flatten().chain([Enable(AuthEnableRequest {})]);
    let by =
        |caller: Option<Caller>| move |op| Command { op: Some(op), caller: caller.clone(), ..Command::default() }.encode_to_vec().into();
    let users = users.map(|op| Op::Auth(AuthCommand { op: Some(op) })).map(by(None));
    let asked = ops.iter().cloned().map(by(Some(Caller { user: "u".into(), revision: 9 })));
    let histories = [ops.iter().cloned().map(by(None)).collect(), users.chain(asked).collect()];
    Ok(histories.map(|commands| Commands { commands }.encode_to_vec()).to_vec())
}

/// Applies the commands that a proposer would accept. Returns whether any succeeded.
pub fn read(bytes: &[u8]) -> bool {
    let Ok(Commands { commands }) = Commands::decode(Bytes::copy_from_slice(bytes)) else { return false };
    let is_proposed = |command: &Command| match &command.op {
        // No client can cause these.
        None | Some(Op::Auth(AuthCommand { op: None }) | Op::Group(_)) => false,
        // An operator could exhaust the revision range, so keep the sum of all bumps below that.
        Some(Op::Bump(bump)) => bump.by < i64::MAX / (2 * MAX_COMMANDS as i64),
        Some(_) => check_command(command, Limits::default()).is_ok(),
    };
    let accepted = apply(commands.into_iter().filter_map(|command| Command::decode(command).ok()).filter(is_proposed).take(MAX_COMMANDS));
    assert!(accepted.is_ok(), "{accepted:?}");
    accepted.unwrap_or_default()
}

fn apply(commands: impl Iterator<Item = Command>) -> Result<bool> {
    let engine = MemoryDisk::default().open("state", Purpose::State)?;
    let (mut machine, mut accepted) = (Machine::load(engine.view()?.as_ref())?, false);
    for (index, command) in (1..).zip(commands) {
        let view = engine.view()?;
        let mut pending = PendingWrites::new(view.as_ref());
        let applied = machine.apply(&mut pending, &command, LogPosition { term: 1, index });
        match &applied.result {
            Ok(_) => accepted = true,
            Err(error) => {
                assert!(!error.is_local() && pending.bytes() == 0, "a rejected command must not write or stop the member: {error}")
            }
        }
        pending.purge_compacted(2)?;
        pending.store(|changes| engine.write(changes, false))?;
        compare(&machine, &applied, engine.view()?.as_ref())?;
    }
    Ok(accepted)
}

/// Checks that a restart from the stored rows, and a watch from history, agree with the machine that applied the command.
fn compare(machine: &Machine, applied: &Applied, view: &dyn View) -> Result<()> {
    let (loaded, reader) = (Machine::load(view)?, Reader::open(view)?);
    let summary = |machine: &Machine| (machine.revision(), machine.compacted(), machine.alarms().to_vec(), machine.quota(), machine.auth());
    assert_eq!(summary(&loaded), summary(machine));
    if !applied.events.is_empty() {
        let history = reader.history(applied.revision, Span::From(b"\0"), HistoryLimits::default())?;
        let read = history.revisions.iter().flat_map(|(_, events)| events);
        assert!(read.map(|event| (event.r#type, &event.kv)).eq(applied.events.iter().map(|event| (event.r#type, &event.kv))));
    }
    let everything = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let mut leased: Vec<_> = reader.range(&everything)?.kvs.into_iter().filter(|kv| kv.lease != 0).map(|kv| (kv.lease, kv.key)).collect();
    let mut attached = Vec::new();
    for lease in reader.leases()? {
        attached.extend(reader.lease_keys(lease.id)?.into_iter().map(|key| (lease.id, key)));
    }
    leased.sort();
    attached.sort();
    assert_eq!(leased, attached, "the keys attached to leases must be exactly the keys that have a lease");
    Ok(())
}
