//! Leases as the log knows them: granted seconds, and what was left of them when the leader last wrote it down.

use crate::pending::Pending;
use crate::read::{ANSWER_BYTES, Reader, Room, header};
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
    /// Seconds that were left at the last checkpoint; 0 when it was full.
    pub remaining: i64,
    /// The index of the entry that granted it, which tells it from others that have had its id; 0 when it was imported.
    pub grant: u64,
}

impl Lease {
    /// Seconds a new leader gives it.
    #[must_use]
    pub fn left(&self) -> i64 {
        if self.remaining > 0 { self.remaining.min(self.granted) } else { self.granted }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(24);
        row.put_i64(self.granted);
        row.put_i64(self.remaining);
        row.put_u64(self.grant);
        row.freeze()
    }

    fn decode(id: i64, row: &[u8]) -> Result<Self> {
        let remaining = read_i64(row.get(8..).unwrap_or_default(), "lease")?;
        // Rows of earlier builds end here.
        let grant = row.get(16..).and_then(<[u8]>::first_chunk).map_or(0, |grant| u64::from_be_bytes(*grant));
        Ok(Self { id, granted: read_i64(row, "lease")?, remaining, grant })
    }

    /// Whether it is the one of this grant, where one is named.
    fn is_of(&self, grant: Option<&u64>) -> bool {
        grant.is_none_or(|grant| *grant == self.grant)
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

    /// The keys that hang on a lease, sorted, as long as an answer can hold them.
    pub fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>> {
        let (mut keys, mut room) = (Vec::new(), Room::new(ANSWER_BYTES));
        self.each_lease_key(id, &mut |key| {
            keys.push(Bytes::copy_from_slice(key));
            room.take(key, &[])
        })?;
        Ok(keys)
    }

    /// Shows `see` every key that hangs on a lease, in order.
    pub(crate) fn each_lease_key(&self, id: i64, see: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let start = lease_key(id);
        // Without an end, the search for a next key would go through all that is deleted behind the last one.
        let end = id.cast_unsigned().checked_add(1).map(u64::to_be_bytes);
        let mut cursor = self.view.scan(Table::LEASE_KEY, &start, end.as_ref().map(|end| &end[..]))?;
        while let Some((row, _)) = cursor.row()
            && let Some(key) = row.strip_prefix(&start)
        {
            see(key)?;
            cursor.advance()?;
        }
        Ok(())
    }
}

/// Makes a lease, in the entry with this index.
pub(crate) fn grant(
    pending: &mut Pending<'_>,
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
    let lease = Lease { id: request.id, granted: request.ttl.max(1), remaining: 0, grant: index };
    pending.put(Table::LEASE, Bytes::copy_from_slice(&key), lease.encode());
    Ok((LeaseGrantResponse { header: header(revision), id: lease.id, ttl: lease.granted, error: String::new() }, lease))
}

/// Writes down what is left; returns the leases that exist, and are those of `grants` if any are named.
pub(crate) fn checkpoint(pending: &mut Pending<'_>, marks: &[LeaseCheckpoint], grants: &[u64]) -> Result<Vec<Lease>> {
    let mut changed = Vec::new();
    for (at, mark) in marks.iter().enumerate() {
        let key = lease_key(mark.id);
        let Some(row) = pending.get(Table::LEASE, &key)? else { continue };
        let lease = Lease { remaining: mark.remaining_ttl.max(0), ..Lease::decode(mark.id, &row)? };
        if lease.is_of(grants.get(at)) {
            pending.put(Table::LEASE, Bytes::copy_from_slice(&key), lease.encode());
            changed.push(lease);
        }
    }
    Ok(changed)
}

impl Writer<'_, '_> {
    /// Ends a lease and deletes its keys, in order, at one revision. Where a grant is named, no other lease with this id is meant.
    pub fn revoke(&mut self, id: i64, grant: Option<&u64>) -> Result<LeaseRevokeResponse> {
        if !self.reader().lease(id)?.is_some_and(|lease| lease.is_of(grant)) {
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
