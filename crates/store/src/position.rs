//! Where a state stands in the log: the last entry that it has applied, who was in the group then, and a digest of all commands up to there.

use crate::current;
use crate::engine::{Disk, Engine, Purpose};
use crate::types::{LogId, Member, Members, SnapshotMeta, StoredMembers, from_wire, log_id, members_from_wire, members_to_wire, to_wire};
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tricorn_mvcc::{Change, Table, View};
use tricorn_proto::peer;

/// Row of the META table that says what has been applied: log id and membership.
pub(crate) const RAFT: &[u8] = b"raft";
/// The digest at every so many entries is kept until the next such: under load no two members are at the same entry.
pub(crate) const MILESTONE: u64 = 256;

/// How far apply has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct AppliedAt {
    pub index: u64,
    pub term: u64,
    pub revision: i64,
    /// At that entry, and at the last [`MILESTONE`].
    pub digests: [Option<peer::Digest>; 2],
}

/// What the META row holds.
#[derive(Clone)]
pub(crate) struct Position {
    pub applied: Option<LogId>,
    pub members: StoredMembers,
    /// Of the commands that have been applied: see [`peer::Digest`]. None for good once one has been applied without it.
    pub digest: Option<u32>,
    /// That at the last [`MILESTONE`]. It is kept, since a member is compared just when it comes back.
    pub milestone: Option<peer::Digest>,
}

impl Default for Position {
    fn default() -> Self {
        Self { applied: None, members: StoredMembers::default(), digest: Some(0), milestone: None }
    }
}

impl Position {
    pub fn read(view: &dyn View) -> io::Result<Self> {
        let Some(row) = view.get(Table::META, RAFT)? else { return Ok(Self::default()) };
        let meta = peer::SnapshotMeta::decode(row).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Self::from_wire(meta)
    }

    /// That of a stopped member. Blocks.
    pub fn stored(disk: &dyn Disk) -> io::Result<Self> {
        let engine = disk.open(current::read(disk)?.as_deref().unwrap_or(current::FIRST), Purpose::State)?;
        let view = engine.view()?;
        Self::read(view.as_ref())
    }

    /// Where a group begins that has a state from elsewhere: behind all that this has `applied`, in a term of its own, so that whoever joins
    /// later must be sent the state and cannot begin from an empty one.
    pub fn behind(applied: Option<LogId>, voters: BTreeSet<u64>, members: BTreeMap<u64, Member>) -> io::Result<Self> {
        let begin = applied.map_or(log_id(1, 1), |id| log_id(id.leader_id.term.saturating_add(1), id.index.saturating_add(1)));
        let members = Members::new(vec![voters], members).map_err(io::Error::other)?;
        Ok(Self { applied: Some(begin), members: StoredMembers::new(Some(begin), members), ..Self::default() })
    }

    /// Makes it that of a state which nobody applies to yet, and all of that survive a crash. Blocks.
    pub fn store(&self, engine: &dyn Engine) -> io::Result<()> {
        let value = Some(self.to_wire().encode_to_vec().into());
        engine.write(vec![Change { table: Table::META, key: Bytes::from_static(RAFT), value }], false).and_then(|()| engine.flush())
    }

    pub fn from_wire(meta: peer::SnapshotMeta) -> io::Result<Self> {
        let members = StoredMembers::new(meta.membership_id.map(from_wire), members_from_wire(meta.membership.unwrap_or_default())?);
        Ok(Self { applied: meta.last.map(from_wire), members, digest: meta.digest, milestone: meta.milestone })
    }

    pub fn to_wire(&self) -> peer::SnapshotMeta {
        peer::SnapshotMeta {
            vote: None,
            last: self.applied.map(to_wire),
            membership_id: self.members.log_id().map(to_wire),
            membership: Some(members_to_wire(self.members.membership())),
            digest: self.digest,
            milestone: self.milestone,
        }
    }

    /// Goes on to an entry whose commands are in the digest.
    pub fn advance(&mut self, to: LogId) {
        self.applied = Some(to);
        if to.index.is_multiple_of(MILESTONE) {
            self.milestone = self.digest();
        }
    }

    fn digest(&self) -> Option<peer::Digest> {
        Some(peer::Digest { index: self.applied?.index, crc: self.digest? })
    }

    /// With the revision that it has led to.
    pub fn at(&self, revision: i64) -> AppliedAt {
        let (index, term) = self.applied.map_or((0, 0), |id| (id.index, id.leader_id.term));
        AppliedAt { index, term, revision, digests: [self.digest(), self.milestone] }
    }

    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.members.clone() }
    }
}
