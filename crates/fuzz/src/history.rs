//! Commands as a log has them, one after the other on one state. What a member cannot apply, none can: it would stop the whole group.

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use tricorn_mvcc::{Applied, HistoryLimits, Limits, Machine, Pending, Place, Reader, Span, View, check_command};
use tricorn_proto::authpb::Permission;
use tricorn_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest,
};
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthCommand, Caller, Command, Commands, auth_command};
use tricorn_store::{Disk, MemoryDisk, Purpose};

use crate::seeds;

/// More would only take longer.
const MOST: usize = 64;

/// Commands of every kind: by the cluster itself, and by a user who has been given some keys.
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

/// Applies those that a proposer would let into the log; whether any was not refused.
pub fn read(bytes: &[u8]) -> bool {
    let Ok(Commands { commands }) = Commands::decode(Bytes::copy_from_slice(bytes)) else { return false };
    let is_proposed = |command: &Command| match &command.op {
        // No client can bring about these.
        None | Some(Op::Auth(AuthCommand { op: None }) | Op::Group(_)) => false,
        // An operator may take revisions to their end; all of a history together must not.
        Some(Op::Bump(bump)) => bump.by < i64::MAX / (2 * MOST as i64),
        Some(_) => check_command(command, Limits::default()).is_ok(),
    };
    let taken = apply(commands.into_iter().filter_map(|command| Command::decode(command).ok()).filter(is_proposed).take(MOST));
    assert!(taken.is_ok(), "{taken:?}");
    taken.unwrap_or_default()
}

fn apply(commands: impl Iterator<Item = Command>) -> Result<bool> {
    let engine = MemoryDisk::default().open("state", Purpose::State)?;
    let (mut machine, mut taken) = (Machine::load(engine.view()?.as_ref())?, false);
    for (index, command) in (1..).zip(commands) {
        let view = engine.view()?;
        let mut pending = Pending::new(view.as_ref());
        let applied = machine.apply(&mut pending, &command, Place { term: 1, index });
        match &applied.answer {
            Ok(_) => taken = true,
            Err(error) => assert!(!error.is_local() && pending.bytes() == 0, "a refusal leaves no rows, and no member stops: {error}"),
        }
        pending.sweep(2)?;
        pending.store(|changes| engine.write(changes, false))?;
        compare(&machine, &applied, engine.view()?.as_ref())?;
    }
    Ok(taken)
}

/// Who starts from the rows, and who watches from the past, must come to what the one that has applied knows.
fn compare(machine: &Machine, applied: &Applied, view: &dyn View) -> Result<()> {
    let (loaded, reader) = (Machine::load(view)?, Reader::open(view)?);
    let told = |machine: &Machine| (machine.revision(), machine.compacted(), machine.alarms().to_vec(), machine.quota(), machine.auth());
    assert_eq!(told(&loaded), told(machine));
    if !applied.events.is_empty() {
        let history = reader.history(applied.revision, Span::From(b"\0"), HistoryLimits::default())?;
        let read = history.revisions.iter().flat_map(|(_, events)| events);
        assert!(read.map(|event| (event.r#type, &event.kv)).eq(applied.events.iter().map(|event| (event.r#type, &event.kv))));
    }
    let everything = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let mut leased: Vec<_> = reader.range(&everything)?.kvs.into_iter().filter(|kv| kv.lease != 0).map(|kv| (kv.lease, kv.key)).collect();
    let mut held = Vec::new();
    for lease in reader.leases()? {
        held.extend(reader.lease_keys(lease.id)?.into_iter().map(|key| (lease.id, key)));
    }
    leased.sort();
    held.sort();
    assert_eq!(leased, held, "every key that has a lease ends with it, and no other");
    Ok(())
}
