//! Imports the content of an etcd database, revision by revision.

use crate::auth::{AuthState, rows};
use crate::lease::Lease;
use crate::machine::ALARMS;
use crate::pending::PendingWrites;
use crate::read::{COMPACTED, REVISION};
use crate::record::{Record, Revision, lease_key};
use crate::table::{Table, View};
use crate::write::Writer;
use crate::{Error, Result};
use bytes::Bytes;
use tricorn_proto::authpb::{Role, User};
use tricorn_proto::mvccpb::KeyValue;

/// The length of a revision key in etcd's database, without the tombstone marker.
const REVISION_KEY_BYTES: usize = 17;
const TOMBSTONE_MARKER: u8 = b't';

/// The progress of an import.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Import {
    /// The newest revision; 0 before the first row.
    last: Revision,
    rows: u64,
}

impl Import {
    /// Rows of history so far.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Imports one row of etcd's `key` bucket. Rows must arrive in revision order.
    pub fn row(&mut self, pending: &mut PendingWrites<'_>, key: &[u8], kv: KeyValue) -> Result<()> {
        let (revision, deleted) = split(key)?;
        if revision <= self.last {
            return Err(Error::State(format!(
                "revision {}.{} comes after {}.{}",
                revision.main, revision.sub, self.last.main, self.last.sub
            )));
        }
        self.last = revision;
        // `etcdutl snapshot restore --bump-revision` leaves an empty row that no compaction removes.
        if kv == KeyValue::default() {
            return Ok(());
        }
        if kv.key.is_empty() {
            return Err(Error::State(format!("revision {}.{} has no key", revision.main, revision.sub)));
        }
        self.rows += 1;
        let row = (!deleted).then(|| {
            let value = pending.store_value(revision, &kv.value);
            Record { create: kv.create_revision, modified: revision, version: kv.version, lease: kv.lease, value }.encode()
        });
        let before = pending.get(Table::CURRENT, &kv.key)?;
        Writer::new(pending, revision.main, 0).replace(&kv.key, revision, before.as_ref(), row).map(drop)
    }

    /// Imports a lease with `remaining` seconds left. 0 means the full TTL.
    pub fn lease(&self, pending: &mut PendingWrites<'_>, id: i64, granted: i64, remaining: i64) {
        let lease = Lease { id, granted: granted.max(1), remaining: remaining.max(0), grant_index: 0 };
        pending.put(Table::LEASE, Bytes::copy_from_slice(&lease_key(id)), lease.encode());
    }

    /// Imports a user from etcd's `authUsers` bucket.
    pub fn user(&self, pending: &mut PendingWrites<'_>, user: &User) {
        rows::put(pending, user);
    }

    /// Imports a role from etcd's `authRoles` bucket.
    pub fn role(&self, pending: &mut PendingWrites<'_>, role: &Role) {
        rows::put(pending, role);
    }

    /// Imports the auth state.
    pub fn auth(&self, pending: &mut PendingWrites<'_>, state: AuthState) {
        state.write(pending);
    }

    /// Finishes the import and returns the newest revision. `compacted` is the revision of the last compaction, or -1.
    pub fn finish(self, pending: &mut PendingWrites<'_>, compacted: i64) -> i64 {
        let revision = self.last.main.max(compacted).max(1);
        pending.set_counter(REVISION, revision);
        if compacted >= 0 {
            pending.set_counter(COMPACTED, compacted);
        }
        revision
    }
}

/// Clears all alarms, since they refer to members that a restored cluster does not have.
pub fn drop_alarms(pending: &mut PendingWrites<'_>) {
    pending.delete(Table::META, Bytes::from_static(ALARMS));
}

/// A revision of etcd's database: eight bytes, `_`, eight bytes, and `t` when it is a deletion.
fn split(key: &[u8]) -> Result<(Revision, bool)> {
    let damaged = || Error::State(format!("invalid revision key of {} bytes", key.len()));
    let number = |at: usize| key.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()).map(i64::from_be_bytes).ok_or_else(damaged);
    let deleted = match key.get(REVISION_KEY_BYTES..) {
        Some([]) => false,
        Some([TOMBSTONE_MARKER]) => true,
        _ => return Err(damaged()),
    };
    let (main, sub) = (number(0)?, u32::try_from(number(9)?).map_err(|_| damaged())?);
    if main < 1 { Err(damaged()) } else { Ok((Revision { main, sub }, deleted)) }
}
