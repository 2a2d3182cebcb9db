//! The replicated state of leases: the granted TTL, and the remaining TTL at the leader's last checkpoint. Expiry is up to the store.

use crate::pending::PendingWrites;
use crate::read::{MAX_RESPONSE_BYTES, Reader, ResponseSize, header};
use crate::record::{lease_key, read_i64};
use crate::table::{Table, View};
use crate::write::Writer;
use crate::{Error, Result};
use bytes::{BufMut, Bytes, BytesMut};
use tricorn_proto::etcdserverpb::{LeaseCheckpoint, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeResponse};

/// The longest a lease may live, in seconds.
pub(crate) const MAX_TTL: i64 = 9_000_000_000;

/// One lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// Its id.
    pub id: i64,
    /// Seconds it was granted for, and is renewed to.
    pub granted: i64,
    /// Seconds remaining at the last checkpoint. 0 means the full TTL.
    pub remaining: i64,
    /// The index of the entry that granted it, which distinguishes it from earlier leases with the same id. 0 if it was imported.
    pub grant_index: u64,
}

impl Lease {
    /// The remaining TTL in seconds that a new leader starts from.
    #[must_use]
    pub fn remaining_ttl(&self) -> i64 {
        if self.remaining > 0 { self.remaining.min(self.granted) } else { self.granted }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(24);
        row.put_i64(self.granted);
        row.put_i64(self.remaining);
        row.put_u64(self.grant_index);
        row.freeze()
    }

    fn decode(id: i64, row: &[u8]) -> Result<Self> {
        let remaining = read_i64(row.get(8..).unwrap_or_default(), "lease")?;
        // A directory that 0.1.0 upgraded in place can hold rows that end here, since a lease's row is rewritten only when it changes.
        let grant = row.get(16..).and_then(<[u8]>::first_chunk).map_or(0, |grant| u64::from_be_bytes(*grant));
        Ok(Self { id, granted: read_i64(row, "lease")?, remaining, grant_index: grant })
    }

    /// Whether the lease was granted at this index. True if no index is given.
    fn matches_grant(&self, grant: Option<&u64>) -> bool {
        grant.is_none_or(|grant| *grant == self.grant_index)
    }
}

impl Reader<'_> {
    /// A lease by its id.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>> {
        self.view.get(Table::LEASE, &lease_key(id))?.map(|row| Lease::decode(id, &row)).transpose()
    }

    /// All leases, by id.
    pub fn leases(&self) -> Result<Vec<Lease>> {
        let mut all = Vec::new();
        let mut cursor = self.view.scan(Table::LEASE, &[], None)?;
        while let Some((id, row)) = cursor.row() {
            all.push(Lease::decode(read_i64(id, "lease")?, row)?);
            cursor.advance()?;
        }
        Ok(all)
    }

    /// The keys attached to a lease, sorted. Fails if they exceed the response size limit.
    pub fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>> {
        let (mut keys, mut response_size) = (Vec::new(), ResponseSize::new(MAX_RESPONSE_BYTES));
        self.each_lease_key(id, &mut |key| {
            keys.push(Bytes::copy_from_slice(key));
            response_size.take(key, &[])
        })?;
        Ok(keys)
    }

    /// Calls `visit` for every key attached to a lease, in order.
    pub(crate) fn each_lease_key(&self, id: i64, visit: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let start = lease_key(id);
        // Without the upper bound, looking for a next key would cross all tombstones after the last one.
        let end = id.cast_unsigned().checked_add(1).map(u64::to_be_bytes);
        let mut cursor = self.view.scan(Table::LEASE_KEY, &start, end.as_ref().map(|end| &end[..]))?;
        while let Some((row, _)) = cursor.row()
            && let Some(key) = row.strip_prefix(&start)
        {
            visit(key)?;
            cursor.advance()?;
        }
        Ok(())
    }
}

/// Creates a lease in the log entry at `index`.
pub(crate) fn grant(
    pending: &mut PendingWrites<'_>,
    revision: i64,
    index: u64,
    request: &LeaseGrantRequest,
) -> Result<(LeaseGrantResponse, Lease)> {
    if request.id == 0 {
        return Err(Error::LeaseNotFound);
    }
    if request.ttl > MAX_TTL {
        return Err(Error::LeaseTtlTooLarge);
    }
    let key = lease_key(request.id);
    if pending.get(Table::LEASE, &key)?.is_some() {
        return Err(Error::LeaseExists);
    }
    let lease = Lease { id: request.id, granted: request.ttl.max(1), remaining: 0, grant_index: index };
    pending.put(Table::LEASE, Bytes::copy_from_slice(&key), lease.encode());
    Ok((LeaseGrantResponse { header: header(revision), id: lease.id, ttl: lease.granted, error: String::new() }, lease))
}

/// Records remaining TTLs. Returns the updated leases: those that exist and match their index in `grants`, if one is given.
pub(crate) fn checkpoint(pending: &mut PendingWrites<'_>, checkpoints: &[LeaseCheckpoint], grants: &[u64]) -> Result<Vec<Lease>> {
    let mut changed = Vec::new();
    for (at, checkpoint) in checkpoints.iter().enumerate() {
        let key = lease_key(checkpoint.id);
        let Some(row) = pending.get(Table::LEASE, &key)? else { continue };
        let lease = Lease { remaining: checkpoint.remaining_ttl.max(0), ..Lease::decode(checkpoint.id, &row)? };
        if lease.matches_grant(grants.get(at)) {
            pending.put(Table::LEASE, Bytes::copy_from_slice(&key), lease.encode());
            changed.push(lease);
        }
    }
    Ok(changed)
}

impl Writer<'_, '_> {
    /// Revokes a lease and deletes its keys in order, at one revision. With `grant`, a lease that was granted at another index is not
    /// found.
    pub fn revoke(&mut self, id: i64, grant: Option<&u64>) -> Result<LeaseRevokeResponse> {
        if !self.reader().lease(id)?.is_some_and(|lease| lease.matches_grant(grant)) {
            return Err(Error::LeaseNotFound);
        }
        let mut keys = Vec::new();
        self.reader().each_lease_key(id, &mut |key| {
            keys.push(Bytes::copy_from_slice(key));
            Ok(())
        })?;
        for key in keys {
            self.delete(key)?;
        }
        self.pending.delete(Table::LEASE, Bytes::copy_from_slice(&lease_key(id)));
        Ok(LeaseRevokeResponse { header: header(self.revision()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_without_a_grant_index_is_read() {
        let lease = Lease { id: 7, granted: 60, remaining: 20, grant_index: 9 };
        assert_eq!(Lease::decode(7, &lease.encode()).unwrap(), lease);
        assert_eq!(Lease::decode(7, &lease.encode()[..16]).unwrap(), Lease { grant_index: 0, ..lease });
    }
}
