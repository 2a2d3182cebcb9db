//! Authorization checks for requests.

use super::permissions::{PermissionCache, Permissions};
use super::rows::AuthState;
use crate::read::Reader;
use crate::table::View;
use crate::{Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthCommand, Caller, auth_command};

/// One caller's permissions at one point in time.
#[derive(Debug, Clone)]
pub struct Access {
    /// `None` allows everything: the request is internal, or authentication is off.
    principal: Option<Principal>,
}

#[derive(Debug, Clone)]
struct Principal {
    caller: Caller,
    /// The current auth revision.
    revision: u64,
    /// `None` if the user does not exist.
    permissions: Option<Arc<Permissions>>,
}

impl Access {
    /// Allows everything. For internal requests, and for all callers while authentication is off.
    #[must_use]
    pub fn unlimited() -> Self {
        Self { principal: None }
    }

    /// The access of `caller` to `view`, whose auth state is `state`.
    pub fn of(caller: Option<&Caller>, state: AuthState, view: &dyn View, cache: &mut PermissionCache) -> Result<Self> {
        let Some(caller) = caller.filter(|_| state.enabled) else { return Ok(Self::unlimited()) };
        let permissions = if caller.user.is_empty() { None } else { cache.get(view, state.revision, &caller.user)? };
        Ok(Self { principal: Some(Principal { caller: caller.clone(), revision: state.revision, permissions }) })
    }

    /// Rejects an unauthenticated client.
    pub fn check_authenticated(&self) -> Result<()> {
        match &self.principal {
            Some(principal) if principal.caller.revision == 0 => Err(Error::UserEmpty),
            _ => Ok(()),
        }
    }

    /// Rejects callers without the `root` role.
    pub fn check_root(&self) -> Result<()> {
        let Some(principal) = &self.principal else { return Ok(()) };
        if principal.caller.user.is_empty() {
            return Err(Error::UserEmpty);
        }
        match &principal.permissions {
            None => Err(Error::UserNotFound),
            Some(permissions) if permissions.is_root() => Ok(()),
            Some(_) => Err(Error::PermissionDenied),
        }
    }

    fn keys(&self, is_allowed: impl FnOnce(&Permissions) -> bool) -> Result<()> {
        let Some(principal) = &self.principal else { return Ok(()) };
        self.check_authenticated()?;
        if principal.caller.revision < principal.revision {
            return Err(Error::AuthOldRevision);
        }
        match &principal.permissions {
            Some(permissions) if is_allowed(permissions) => Ok(()),
            _ => Err(Error::PermissionDenied),
        }
    }

    /// Requires read permission on the whole range.
    pub fn read(&self, key: &[u8], range_end: &[u8]) -> Result<()> {
        self.keys(|permissions| permissions.may_read(key, range_end))
    }

    /// Requires write permission on the whole range.
    pub fn write(&self, key: &[u8], range_end: &[u8]) -> Result<()> {
        self.keys(|permissions| permissions.may_write(key, range_end))
    }

    /// Checks a put and adds its lease to `leases` for a later check. Attaching a key requires the same permission as revoking the lease.
    fn put(&self, put: &PutRequest, leases: &mut BTreeSet<i64>) -> Result<()> {
        self.write(&put.key, &[])?;
        if put.lease != 0 {
            leases.insert(put.lease);
        }
        if put.prev_kv { self.read(&put.key, &[]) } else { Ok(()) }
    }

    /// Checks each lease that `check` collects, only once: a transaction can have thousands of puts, and a lease any number of keys.
    fn with_leases(&self, reader: &Reader<'_>, check: impl FnOnce(&mut BTreeSet<i64>) -> Result<()>) -> Result<()> {
        if self.principal.is_none() {
            return Ok(());
        }
        let mut leases = BTreeSet::new();
        check(&mut leases)?;
        leases.into_iter().try_for_each(|id| self.write_lease(reader, id))
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<()> {
        self.write(&delete.key, &delete.range_end)?;
        if delete.prev_kv { self.read(&delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Requires permission for every comparison and operation, in all branches and nested transactions.
    pub fn txn(&self, reader: &Reader<'_>, txn: &TxnRequest) -> Result<()> {
        self.with_leases(reader, |leases| self.branches(txn, leases))
    }

    fn branches(&self, txn: &TxnRequest, leases: &mut BTreeSet<i64>) -> Result<()> {
        for compare in &txn.compare {
            self.read(&compare.key, &compare.range_end)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Request::RequestRange(range)) => self.read(&range.key, &range.range_end),
            Some(Request::RequestPut(put)) => self.put(put, leases),
            Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Request::RequestTxn(inner)) => self.branches(inner, leases),
            None => Ok(()),
        })
    }

    /// Requires write permission on every key attached to the lease.
    pub fn write_lease(&self, reader: &Reader<'_>, id: i64) -> Result<()> {
        self.lease(reader, id, |key| self.write(key, &[]))
    }

    /// Requires read permission on every key attached to the lease.
    pub fn read_lease(&self, reader: &Reader<'_>, id: i64) -> Result<()> {
        self.lease(reader, id, |key| self.read(key, &[]))
    }

    fn lease(&self, reader: &Reader<'_>, id: i64, is_allowed: impl Fn(&[u8]) -> Result<()>) -> Result<()> {
        self.check_authenticated()?;
        if self.check_root().is_ok() {
            return Ok(());
        }
        reader.each_lease_key(id, &mut |key| is_allowed(key))
    }

    /// A user may be read only by itself and by `root`.
    pub fn check_get_user(&self, name: &str) -> Result<()> {
        match &self.principal {
            Some(principal) if principal.caller.user == name => Ok(()),
            _ => self.check_root(),
        }
    }

    /// A role may be read only by its users and by `root`.
    pub fn check_get_role(&self, role: &str) -> Result<()> {
        let permissions = self.principal.as_ref().and_then(|principal| principal.permissions.as_ref());
        if permissions.is_some_and(|permissions| permissions.has_role(role)) { Ok(()) } else { self.check_root() }
    }

    /// Requires permission for a replicated command.
    pub fn command(&self, reader: &Reader<'_>, op: Option<&Op>) -> Result<()> {
        if self.principal.is_none() {
            return Ok(());
        }
        match op {
            Some(Op::Put(put)) => self.with_leases(reader, |leases| self.put(put, leases)),
            Some(Op::DeleteRange(delete)) => self.delete(delete),
            Some(Op::Txn(txn)) => self.txn(reader, txn),
            Some(Op::LeaseGrant(_) | Op::Group(_)) | None => self.check_authenticated(),
            Some(Op::LeaseRevoke(request)) => self.write_lease(reader, request.id),
            Some(Op::Alarm(request)) if request.action() == AlarmAction::Get => self.check_authenticated(),
            // A client that logs in is not authenticated yet. Its password was verified before the command was proposed.
            Some(Op::Auth(AuthCommand { op: Some(auth_command::Op::IssueToken(_)) })) => Ok(()),
            Some(Op::Alarm(_) | Op::Auth(_) | Op::Bump(_) | Op::Compact(_) | Op::LeaseCheckpoint(_) | Op::Quota(_)) => self.check_root(),
        }
    }
}
