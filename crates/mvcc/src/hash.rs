//! Hashes of the state. HashKV is computed exactly as in etcd, so a member can be compared with another or with an etcd that got the
//! same writes.

use crate::by_revision::KeyVersion;
use crate::read::Reader;
use crate::record::{Record, split_old_key};
use crate::span::Span;
use crate::table::{Cursor, Table};
use crate::{Error, Result};
use std::ops::ControlFlow;

static ZEROS: [u8; 4096] = [0; 4096];

/// A checksum and what it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvHash {
    /// CRC-32C.
    pub hash: u32,
    /// Revisions before this one count only as far as they can still be read.
    pub compacted: i64,
    /// The last revision that counts.
    pub revision: i64,
}

/// Selects the versions that HashKV covers.
///
/// Versions newer than the compaction always count. Older ones count only if they are readable at the requested revision. If no key at all
/// is readable there, everything that the compaction kept counts. Tombstones at the compacted revision do not count. These are the rules
/// of etcd's `HashByRev`, including that corner case.
#[derive(Clone, Copy)]
struct HashFilter {
    at: i64,
    compacted: i64,
    /// Whether any key is readable at `at`.
    readable: bool,
}

impl HashFilter {
    fn counts(self, version: &KeyVersion<'_>) -> bool {
        let main = version.revision.main;
        if main > self.compacted {
            return main <= self.at;
        }
        let visible_at = if self.readable { self.at } else { self.compacted };
        version.record.is_some() && version.newer.is_none_or(|by| by.main > visible_at)
    }
}

/// Extends a CRC by `count` zero bytes.
fn with_zeros(mut sum: u32, mut count: usize) -> u32 {
    while count > 0 {
        let some = &ZEROS[..count.min(ZEROS.len())];
        sum = crc32c::crc32c_append(sum, some);
        count -= some.len();
    }
    sum
}

impl Reader<'_> {
    /// The checksum up to `revision`; 0 for the newest.
    ///
    /// The hash covers rows in revision order, but they are scanned in key order. So each row gets its own CRC, and only lengths and CRCs
    /// are sorted. CRCs are linear: appending a row equals appending as many zeros and XORing in the row's own CRC.
    pub fn hash(&self, revision: i64) -> Result<KvHash> {
        if revision > 0 && revision < self.compacted {
            return Err(Error::Compacted);
        }
        let at = self.resolve(revision)?;
        let mut filter = HashFilter { at, compacted: self.compacted, readable: false };
        self.visit(Span::From(&[]), at, &mut |_, _| {
            filter.readable = true;
            Ok(ControlFlow::Break(()))
        })?;
        let mut hash = crc32c::crc32c(b"key");
        self.sorted::<(u32, u32), Error>(
            &mut || Ok(()),
            &mut |version| {
                if !filter.counts(version) {
                    return Ok(None);
                }
                let (key, message) = (version.row_key(), version.message());
                let length = u32::try_from(key.bytes().len() + message.length());
                let length = length.map_err(|_| Error::State("a row is too long for a checksum".into()))?;
                // The library inverts the CRC register. Starting from !0 gives a zero register, so the result is only this row's
                // contribution.
                let initial = crc32c::crc32c_append(!0, key.bytes());
                let changed = !message.parts(&version.value(self.view)?).iter().fold(initial, |sum, part| crc32c::crc32c_append(sum, part));
                Ok(Some((length, changed)))
            },
            &mut |_, (length, changed)| {
                hash = with_zeros(hash, length as usize) ^ changed;
                Ok(())
            },
        )?;
        Ok(KvHash { hash, compacted: self.compacted, revision: at })
    }

    /// A checksum of all stored keys, history, leases, users and roles, the counterpart of etcd's `Hash`. It matches between members that
    /// use the same storage layout and have purged the same compacted rows.
    pub fn hash_everything(&self) -> Result<u32> {
        let mut hash = 0;
        // META is skipped because it also holds member-specific state.
        for table in Table::ALL.into_iter().filter(|table| *table != Table::META) {
            hash = crc32c::crc32c_append(hash, table.name().as_bytes());
            let mut cursor = self.view.scan(table, &[], None)?;
            let mut latest = (table == Table::OLD).then(|| self.view.scan(Table::CURRENT, &[], None)).transpose()?;
            while let Some((key, value)) = cursor.row() {
                self.check_canceled()?;
                if !latest.as_mut().map_or(Ok(false), |latest| is_latest(key, latest.as_mut()))? {
                    hash = crc32c::crc32c_append(hash, key);
                    hash = crc32c::crc32c_append(hash, value);
                }
                cursor.advance()?;
            }
        }
        Ok(hash)
    }
}

/// Whether a history row is a copy of its key's current record: see [`crate::Pending::store`]. Must be called in key order, because it
/// advances `latest`.
fn is_latest(row: &[u8], latest: &mut dyn Cursor) -> Result<bool> {
    let (key, revision) = split_old_key(row)?;
    latest.skip_to(&key)?;
    let Some((_, record)) = latest.row().filter(|(here, _)| *here == key) else { return Ok(false) };
    Ok(Record::decode(record)?.modified == revision)
}
