//! The tables of the state machine and the trait they are read through.

use crate::Result;
use bytes::Bytes;

/// One ordered map of byte strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Table(pub u8);

impl Table {
    /// Key => its current record. Reads at the newest revision scan only this table.
    pub const CURRENT: Self = Self(0);
    /// (Key, revision) => a superseded record or a tombstone, newest first within a key.
    pub const OLD: Self = Self(1);
    /// Revision => the key that it changed. Used for watch history and compaction. This is not the Raft log.
    pub const LOG: Self = Self(2);
    /// Lease id => its granted and remaining TTL.
    pub const LEASE: Self = Self(3);
    /// (Lease id, key) for every key attached to a lease.
    pub const LEASE_KEY: Self = Self(4);
    /// The state machine's counters, and anything that the store must update atomically with them.
    pub const META: Self = Self(5);
    /// Users, roles and the auth state.
    pub const AUTH: Self = Self(6);
    /// Revision => the large value (blob) that it wrote. A blob stays here when its record is superseded, and is purged with the record.
    pub const VALUE: Self = Self(7);
    /// Every table, in order.
    pub const ALL: [Self; 8] = [Self::CURRENT, Self::OLD, Self::LOG, Self::LEASE, Self::LEASE_KEY, Self::META, Self::AUTH, Self::VALUE];

    /// A stable name, for files and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::CURRENT => "current",
            Self::OLD => "old",
            Self::LOG => "log",
            Self::LEASE => "lease",
            Self::LEASE_KEY => "lease_key",
            Self::AUTH => "auth",
            Self::VALUE => "value",
            _ => "meta",
        }
    }
}

/// A consistent snapshot of all tables.
pub trait View {
    /// One row.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>>;

    /// The rows in `start..end` in byte order. Without `end`, up to the end of the table.
    ///
    /// A full scan, from the empty key and without `end`, is unlikely to be repeated soon, so engines need not cache what it reads.
    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>>;
}

/// A position in a scan. It starts at the first row.
pub trait Cursor {
    /// The current key and value, or `None` past the end.
    fn row(&self) -> Option<(&[u8], &[u8])>;
    /// Goes to the next row.
    fn advance(&mut self) -> Result<()>;

    /// Advances to the first row at or after `key`. Never moves backwards.
    fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        while self.row().is_some_and(|(here, _)| here < key) {
            self.advance()?;
        }
        Ok(())
    }
}
