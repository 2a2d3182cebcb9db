//! A state's position in the log: the last applied entry, the membership at that entry, and a digest of all commands up to it.

use crate::data_dir::current;
use crate::engine::{Disk, Engine, Purpose};
use crate::types::{LogId, Member, Members, SnapshotMeta, StoredMembers, from_wire, log_id, members_from_wire, members_to_wire, to_wire};
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tricorn_mvcc::{Change, Table, View};
use tricorn_proto::peer;

/// The key in the META table that holds the [`Position`].
pub(crate) const POSITION_KEY: &[u8] = b"raft";
/// The digest at every multiple of this index is kept until the next, because under load no two members are at the same entry.
pub(crate) const MILESTONE_ENTRIES: u64 = 256;

/// The applied position, as published to other tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct AppliedAt {
    pub index: u64,
    pub term: u64,
    pub revision: i64,
    /// The digests at that entry and at the last milestone.
    pub digests: [Option<peer::Digest>; 2],
}

/// The applied position, as stored with the state.
#[derive(Clone)]
pub(crate) struct Position {
    pub applied: Option<LogId>,
    pub members: StoredMembers,
    /// The digest of the applied commands: see [`peer::Digest`]. A state that was created without one never gets one.
    pub digest: Option<u32>,
    /// The digest at the last milestone. It is stored because a member is compared right after a restart.
    pub milestone: Option<peer::Digest>,
}

impl Default for Position {
    fn default() -> Self {
        Self { applied: None, members: StoredMembers::default(), digest: Some(0), milestone: None }
    }
}

impl Position {
    pub fn read(view: &dyn View) -> io::Result<Self> {
        let Some(row) = view.get(Table::META, POSITION_KEY)? else { return Ok(Self::default()) };
        let meta = peer::SnapshotMeta::decode(row).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Self::from_wire(meta)
    }

    /// Reads the position of a stopped member. Blocks.
    pub fn stored(disk: &dyn Disk) -> io::Result<Self> {
        let engine = disk.open(current::read(disk)?.as_deref().unwrap_or(current::FIRST), Purpose::State)?;
        let view = engine.view()?;
        Self::read(view.as_ref())
    }

    /// The position of a new cluster with an imported state: after `applied` and in a new term, so that a later member must receive a
    /// snapshot and cannot replay the log onto an empty state.
    pub fn behind(applied: Option<LogId>, voters: BTreeSet<u64>, members: BTreeMap<u64, Member>) -> io::Result<Self> {
        let begin = applied.map_or(log_id(1, 1), |id| log_id(id.leader_id.term.saturating_add(1), id.index.saturating_add(1)));
        let members = Members::new(vec![voters], members).map_err(io::Error::other)?;
        Ok(Self { applied: Some(begin), members: StoredMembers::new(Some(begin), members), ..Self::default() })
    }

    /// Writes the position to a state that is not in use yet, and flushes the state. Blocks.
    pub fn store(&self, engine: &dyn Engine) -> io::Result<()> {
        let value = Some(self.to_wire().encode_to_vec().into());
        engine.write(vec![Change { table: Table::META, key: Bytes::from_static(POSITION_KEY), value }], false).and_then(|()| engine.flush())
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

    /// Advances to an entry whose commands are already in the digest.
    pub fn advance(&mut self, to: LogId) {
        self.applied = Some(to);
        if to.index.is_multiple_of(MILESTONE_ENTRIES) {
            self.milestone = self.digest();
        }
    }

    fn digest(&self) -> Option<peer::Digest> {
        Some(peer::Digest { index: self.applied?.index, crc: self.digest? })
    }

    /// The published form, with the revision at this position.
    pub fn at(&self, revision: i64) -> AppliedAt {
        let (index, term) = self.applied.map_or((0, 0), |id| (id.index, id.leader_id.term));
        AppliedAt { index, term, revision, digests: [self.digest(), self.milestone] }
    }

    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.members.clone() }
    }

    /// Checks that a log purged up to `purged` continues from this position. A state that has lost files, or the end of its manifest, opens
    /// as an earlier state, which is damage if the log no longer reaches back to it.
    pub fn reaches(&self, purged: Option<u64>) -> io::Result<()> {
        let applied = self.applied.map(|applied| applied.index);
        let Some(purged) = purged.filter(|purged| applied < Some(*purged)) else { return Ok(()) };
        let what = format!("the state is damaged: it ends with entry {}, and the log starts after {purged}", applied.unwrap_or(0));
        Err(io::Error::new(io::ErrorKind::InvalidData, what))
    }
}
