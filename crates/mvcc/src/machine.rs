//! The state machine, which applies replicated commands in log order.

use crate::auth::{self, Access, AuthState, PermissionCache, TokenChange};
use crate::lease::{self, Lease};
use crate::pending::PendingWrites;
use crate::read::{COMPACTED, REVISION, counter, header, newest};
use crate::table::{Table, View};
use crate::write::Writer;
use crate::{Error, Result};
use bytes::Bytes;
use prost::Message;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionResponse, LeaseCheckpointResponse, PutRequest, TxnRequest,
};
use tricorn_proto::mvccpb::Event;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthAnswer, AuthCommand, Command, QuotaAnswer, SetQuota};

pub(crate) const ALARMS: &[u8] = b"alarms";
const QUOTA: &[u8] = b"quota";

/// The state machine: a few counters; everything else is in the tables.
#[derive(Debug, Clone, PartialEq)]
pub struct Machine {
    revision: i64,
    compacted: i64,
    alarms: Vec<AlarmMember>,
    quota: Option<u64>,
    auth: AuthState,
    permissions: PermissionCache,
}

/// The position of a command's entry in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// The outcome of applying one command.
#[derive(Debug)]
pub struct Applied {
    /// The result for the proposer.
    pub result: Result<Reply>,
    /// Events for watchers, all at `revision`. `prev_kv` is omitted when very many keys change at once, and for blobs without
    /// [`PendingWrites::with_blob_prev_kv`]. It can then be read from history.
    pub events: Vec<Event>,
    /// The newest revision after the command.
    pub revision: i64,
    /// Leases that were granted, revoked or checkpointed.
    pub leases: Vec<LeaseChange>,
    /// Tokens that were issued or revoked.
    pub tokens: Vec<TokenChange>,
}

/// A command's side effects other than rows.
#[derive(Default)]
struct Effects {
    leases: Vec<LeaseChange>,
    tokens: Vec<TokenChange>,
}

/// A change to the set of leases. The store's lessor tracks their expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// A new lease.
    Granted(Lease),
    /// The lease and its keys were deleted.
    Revoked(i64),
    /// The lease's remaining TTL was checkpointed.
    Checkpointed(Lease),
}

impl Machine {
    /// Loads the machine's state from `view`.
    pub fn load(view: &dyn View) -> Result<Self> {
        let alarms = match view.get(Table::META, ALARMS)? {
            Some(row) => AlarmResponse::decode(row).map_err(|error| Error::State(format!("alarms: {error}")))?.alarms,
            None => Vec::new(),
        };
        let quota = match view.get(Table::META, QUOTA)? {
            Some(row) => Some(SetQuota::decode(row).map_err(|error| Error::State(format!("quota: {error}")))?.bytes),
            None => None,
        };
        let (revision, compacted) = (newest(view)?, counter(view, COMPACTED, -1)?);
        Ok(Self { revision, compacted, alarms, quota, auth: AuthState::read(view)?, permissions: PermissionCache::default() })
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; -1 when there was none.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The active alarms.
    #[must_use]
    pub fn alarms(&self) -> &[AlarmMember] {
        &self.alarms
    }

    /// The cluster-wide limit on each member's database size in bytes, if one was set. 0 means unlimited.
    #[must_use]
    pub fn quota(&self) -> Option<u64> {
        self.quota
    }

    /// Whether authentication is enabled, and the auth revision.
    #[must_use]
    pub fn auth(&self) -> AuthState {
        self.auth
    }

    /// Applies one command of the log entry at `position`. Its writes go to `pending`. A rejected command writes nothing.
    ///
    /// A result of [`Error::State`] means that the stored rows are corrupt, and the member must stop.
    pub fn apply(&mut self, pending: &mut PendingWrites<'_>, command: &Command, position: LogPosition) -> Applied {
        let mut writer = Writer::new(pending, self.revision, self.compacted);
        let mut effects = Effects::default();
        let answer = match command.fence {
            Some(fence) if fence != position.term => Err(Error::Fenced { fence, term: position.term }),
            _ => self.admit(&writer, command).and_then(|()| self.run(&mut writer, command, position, &mut effects)),
        };
        // A revision bump changes `self.revision` directly.
        let revision = writer.revision().max(self.revision);
        let events = std::mem::take(&mut writer.events);
        let too_large = writer.too_large.take();
        let Effects { leases, tokens } = effects;
        let answer = if revision == self.revision {
            answer
        } else {
            pending.set_counter(REVISION, revision);
            self.revision = revision;
            answer.map_err(|error| if error.is_local() { error } else { Error::State(format!("a command failed half way: {error}")) })
        };
        let answer = answer.and_then(|reply| too_large.map_or(Ok(reply), Err));
        Applied { result: answer, events, revision, leases, tokens }
    }

    /// Checks the caller's permissions, and the CORRUPT and NOSPACE alarms.
    fn admit(&mut self, writer: &Writer<'_, '_>, command: &Command) -> Result<()> {
        let access = Access::of(command.caller.as_ref(), self.auth, &*writer.pending, &mut self.permissions)?;
        access.command(&writer.reader(), command.op.as_ref())?;
        let op = command.op.as_ref();
        if self.has_alarm(AlarmType::Corrupt) && changes_keys(op) {
            return Err(Error::Corrupt);
        }
        if self.has_alarm(AlarmType::Nospace) && takes_space(op) { Err(Error::NoSpace) } else { Ok(()) }
    }

    fn run(&mut self, writer: &mut Writer<'_, '_>, command: &Command, position: LogPosition, effects: &mut Effects) -> Result<Reply> {
        match &command.op {
            Some(Op::Put(put)) => charge_put_copy(writer.pending, position, put).and_then(|()| writer.put(put)).map(Reply::Put),
            Some(Op::DeleteRange(delete)) => writer.delete_range(delete).map(Reply::DeleteRange),
            Some(Op::Txn(txn)) => charge_txn_copies(writer.pending, position, txn).and_then(|()| writer.txn(txn)).map(Reply::Txn),
            Some(Op::Compact(compact)) => self.compact(writer.pending, compact.revision),
            Some(Op::Bump(request)) => {
                self.revision = bump(writer.pending, request.by, true)?;
                self.compacted = self.revision;
                Ok(Reply::Compact(CompactionResponse { header: header(self.revision) }))
            }
            Some(Op::LeaseGrant(request)) => {
                let (response, lease) = lease::grant(writer.pending, self.revision, position.index, request)?;
                effects.leases.push(LeaseChange::Granted(lease));
                Ok(Reply::LeaseGrant(response))
            }
            Some(Op::LeaseRevoke(request)) => {
                let response = writer.revoke(request.id, command.grants.first())?;
                effects.leases.push(LeaseChange::Revoked(request.id));
                Ok(Reply::LeaseRevoke(response))
            }
            Some(Op::LeaseCheckpoint(request)) => {
                let checkpointed = lease::checkpoint(writer.pending, &request.checkpoints, &command.grants)?;
                effects.leases.extend(checkpointed.into_iter().map(LeaseChange::Checkpointed));
                Ok(Reply::LeaseCheckpoint(LeaseCheckpointResponse { header: header(self.revision) }))
            }
            Some(Op::Alarm(request)) => self.alarm(writer.pending, request).map(Reply::Alarm),
            Some(Op::Quota(request)) => Ok(Reply::Quota(self.set_quota(writer.pending, *request))),
            Some(Op::Auth(command)) => self.change_auth(writer.pending, command, position, effects).map(Reply::Auth),
            // The store splits groups into single commands.
            Some(Op::Group(_)) | None => Err(Error::UnknownCommand),
        }
    }

    fn change_auth(
        &mut self,
        pending: &mut PendingWrites<'_>,
        command: &AuthCommand,
        position: LogPosition,
        effects: &mut Effects,
    ) -> Result<AuthAnswer> {
        let token = auth::run(pending, &mut self.auth, command, position.index, &mut effects.tokens)?;
        Ok(AuthAnswer { header: header(self.revision), token })
    }

    /// Makes revisions before `revision` unreadable at once. [`PendingWrites::purge_compacted`] deletes their rows later.
    fn compact(&mut self, pending: &mut PendingWrites<'_>, revision: i64) -> Result<Reply> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        pending.set_counter(COMPACTED, revision);
        self.compacted = revision;
        Ok(Reply::Compact(CompactionResponse { header: header(self.revision) }))
    }

    /// Whether any member has this alarm.
    fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.iter().any(|alarm| alarm.alarm() == kind)
    }

    fn alarm(&mut self, pending: &mut PendingWrites<'_>, request: &AlarmRequest) -> Result<AlarmResponse> {
        let wanted = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let matches_type = |alarm: &AlarmMember| request.alarm() == AlarmType::None || alarm.alarm == request.alarm;
        let affected = match request.action() {
            AlarmAction::Get => self.alarms.iter().filter(|alarm| matches_type(alarm)).copied().collect(),
            // An alarm of type NONE would mark every member unhealthy.
            AlarmAction::Activate if request.alarm() == AlarmType::None => Vec::new(),
            AlarmAction::Activate => {
                if !self.alarms.contains(&wanted) {
                    self.alarms.push(wanted);
                }
                vec![wanted]
            }
            AlarmAction::Deactivate => {
                let (gone, kept) = std::mem::take(&mut self.alarms).into_iter().partition(|alarm| *alarm == wanted);
                self.alarms = kept;
                gone
            }
        };
        if request.action() != AlarmAction::Get {
            self.store_alarms(pending);
        }
        Ok(AlarmResponse { header: header(self.revision), alarms: affected })
    }

    fn store_alarms(&self, pending: &mut PendingWrites<'_>) {
        let row = AlarmResponse { header: None, alarms: self.alarms.clone() }.encode_to_vec();
        pending.put(Table::META, Bytes::from_static(ALARMS), row.into());
    }

    /// Also clears NOSPACE alarms. A member that is still over its quota raises its alarm again at the next write.
    fn set_quota(&mut self, pending: &mut PendingWrites<'_>, request: SetQuota) -> QuotaAnswer {
        self.quota = Some(request.bytes);
        pending.put(Table::META, Bytes::from_static(QUOTA), request.encode_to_vec().into());
        self.alarms.retain(|alarm| alarm.alarm() != AlarmType::Nospace);
        self.store_alarms(pending);
        QuotaAnswer { header: header(self.revision) }
    }
}

/// Advances the newest revision `by` revisions and returns it. With `compacted`, also marks all earlier revisions as compacted, which
/// forces clients that watched a state newer than the restored backup to list again.
pub fn bump(pending: &mut PendingWrites<'_>, by: i64, compacted: bool) -> Result<i64> {
    let revision = newest(pending)?.saturating_add(by.max(0));
    pending.set_counter(REVISION, revision);
    if compacted {
        pending.set_counter(COMPACTED, revision);
    }
    Ok(revision)
}

/// Whether the operation can grow the database, and so is rejected during a NOSPACE alarm.
#[must_use]
pub fn takes_space(op: Option<&Op>) -> bool {
    match op {
        Some(Op::Put(_) | Op::LeaseGrant(_)) => true,
        Some(Op::Txn(txn)) => has_put(txn),
        _ => false,
    }
}

/// Whether the operation is rejected during a CORRUPT alarm. Reads continue, as in etcd.
fn changes_keys(op: Option<&Op>) -> bool {
    use Op::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
    matches!(op, Some(Put(_) | DeleteRange(_) | Txn(_) | Compact(_) | LeaseGrant(_) | LeaseRevoke(_)))
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(inner)) => has_put(inner),
        _ => false,
    })
}

fn charge_put_copy(pending: &mut PendingWrites<'_>, position: LogPosition, put: &PutRequest) -> Result<()> {
    if put.ignore_value { pending.charge_copy(position.index, &put.key) } else { Ok(()) }
}

/// Charges both branches, because this runs before the comparisons.
fn charge_txn_copies(pending: &mut PendingWrites<'_>, position: LogPosition, txn: &TxnRequest) -> Result<()> {
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestPut(put)) => charge_put_copy(pending, position, put),
        Some(Request::RequestTxn(inner)) => charge_txn_copies(pending, position, inner),
        _ => Ok(()),
    })
}
