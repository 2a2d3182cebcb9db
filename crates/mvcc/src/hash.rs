//! A checksum over all readable revisions, computed as etcd computes it, so that two members, or a member and an etcd that
//! was given the same writes, can be compared.

use crate::ordered::Found;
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

/// Which rows count.
///
/// What is younger than the compaction counts always. What is older counts only if it can still be read at the revision asked for;
/// and when nothing at all can be read there, everything that the compaction left counts. Tombstones as old as the compaction do not
/// count. These are etcd's rules (`HashByRev`), odd corner and all.
#[derive(Clone, Copy)]
struct Rule {
    at: i64,
    compacted: i64,
    /// Something can be read there.
    readable: bool,
}

impl Rule {
    fn counts(self, found: &Found<'_>) -> bool {
        let main = found.revision.main;
        if main > self.compacted {
            return main <= self.at;
        }
        let moment = if self.readable { self.at } else { self.compacted };
        found.record.is_some() && found.newer.is_none_or(|by| by.main > moment)
    }
}

/// What a checksum becomes when so many zeros follow.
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
    /// It goes over rows in the order of their revisions, and they are come upon by key: each is summed up on its own, and only lengths and
    /// sums are sorted. They can be put together, since a text changes the same bits of a sum, compared to as many zeros, whatever went
    /// before it.
    pub fn hash(&self, revision: i64) -> Result<KvHash> {
        if revision > 0 && revision < self.compacted {
            return Err(Error::Compacted);
        }
        let at = self.resolve(revision)?;
        let mut rule = Rule { at, compacted: self.compacted, readable: false };
        self.visit(Span::From(&[]), at, &mut |_, _| {
            rule.readable = true;
            Ok(ControlFlow::Break(()))
        })?;
        let mut hash = crc32c::crc32c(b"key");
        self.sorted::<(u32, u32), Error>(
            &mut || Ok(()),
            &mut |found| {
                if !rule.counts(found) {
                    return Ok(None);
                }
                let (key, message) = (found.row_key(), found.message());
                let length = u32::try_from(key.bytes().len() + message.length());
                let length = length.map_err(|_| Error::State("a row is too long for a checksum".into()))?;
                // Sums are kept inverted. This one begins without a bit, so that zeros would leave it alone: what it becomes is the row's doing.
                let begun = crc32c::crc32c_append(!0, key.bytes());
                let changed = !message.parts(&found.value(self.view)?).iter().fold(begun, |sum, part| crc32c::crc32c_append(sum, part));
                Ok(Some((length, changed)))
            },
            &mut |_, (length, changed)| {
                hash = with_zeros(hash, length as usize) ^ changed;
                Ok(())
            },
        )?;
        Ok(KvHash { hash, compacted: self.compacted, revision: at })
    }

    /// The checksum of every row that is kept: of keys, their past, leases, users and roles, as etcd's `Hash` sums up its database
    /// file. Members whose builds have stored the same alike, and that have given the same compacted rows back, have the same.
    pub fn hash_everything(&self) -> Result<u32> {
        let mut hash = 0;
        // Counters are left out: among them stands what only this member knows.
        for table in Table::ALL.into_iter().filter(|table| *table != Table::META) {
            hash = crc32c::crc32c_append(hash, table.name().as_bytes());
            let mut cursor = self.view.scan(table, &[], None)?;
            let mut latest = (table == Table::OLD).then(|| self.view.scan(Table::CURRENT, &[], None)).transpose()?;
            while let Some((key, value)) = cursor.row() {
                self.still_wanted()?;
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

/// Whether a row of history is its key's latest record as well: one that is being superseded may have been stored in its new place already,
/// see [`crate::Pending::store`]. Rows must be asked about in their order: `latest` goes along with them.
fn is_latest(row: &[u8], latest: &mut dyn Cursor) -> Result<bool> {
    let (key, revision) = split_old_key(row)?;
    latest.skip_to(&key)?;
    let Some((_, record)) = latest.row().filter(|(here, _)| *here == key) else { return Ok(false) };
    Ok(Record::decode(record)?.modified == revision)
}
