//! Loads the log at startup, and inspects or rewrites the log of a stopped member.

use crate::data_dir::{LOG_ENGINE, LOG_LOST_FILE};
use crate::engine::{Disk, Engine, Purpose};
use crate::raft::log::{COMMITTED, Inner, PURGED, READ_BYTES, VOTE, change, meta, read_rows, row_key, weight};
use crate::types::{EntryOf, LogId, Members, decode_entry, entry_to_wire, from_wire, to_wire, vote_from_wire};
use bytes::Bytes;
use prost::Message;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use tricorn_mvcc::{Change, Table};
use tricorn_proto::peer;

fn decode<M: Message + Default>(row: Option<Bytes>, what: &str) -> io::Result<Option<M>> {
    row.map(|row| M::decode(row).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("{what}: {error}")))).transpose()
}

/// The log of a stopped member, opened without finding damage.
pub(crate) struct IntactLog {
    pub engine: Arc<dyn Engine>,
    /// The index of the last purged entry.
    pub purged: Option<u64>,
    /// Nothing was ever written to it.
    pub is_pristine: bool,
}

/// Opens the log, unless it is damaged or marked as lost. Blocks.
pub(crate) fn open_intact(disk: &dyn Disk) -> io::Result<IntactLog> {
    // Open it first: the log may be locked, or its directory unavailable.
    let engine = disk.open(LOG_ENGINE, Purpose::Log)?;
    if disk.read(LOG_LOST_FILE)?.is_some() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the log is damaged or gone, according to the file {LOG_LOST_FILE}"),
        ));
    }
    let log = load(engine.as_ref())?;
    Ok(IntactLog { engine, purged: log.purged.map(|purged| purged.index), is_pristine: log.is_pristine() })
}

/// Replaces a damaged log, which must be closed, with a [seeded](seed) one. Blocks.
pub(crate) fn replace(disk: &dyn Disk, last: LogId, member: u64) -> io::Result<Arc<dyn Engine>> {
    // After a crash during removal, the remaining files could pass for a whole log.
    disk.replace(LOG_LOST_FILE, b"the log is being replaced\n")?;
    disk.remove(LOG_ENGINE)?;
    let engine = disk.open(LOG_ENGINE, Purpose::Log)?;
    seed(engine.as_ref(), last, member)?;
    disk.replace(LOG_LOST_FILE, &[]).map(|()| engine)
}

/// Reads the log's metadata and its last entries.
pub(super) fn load(engine: &dyn Engine) -> io::Result<Inner> {
    let view = engine.view()?;
    let get = |name| view.get(Table::META, name);
    let vote: Option<peer::Vote> = decode(get(VOTE)?, "vote")?;
    let committed: Option<peer::LogId> = decode(get(COMMITTED)?, "committed")?;
    let purged = decode(get(PURGED)?, "purged")?.map(from_wire);
    let first = purged.map_or(0, |purged| purged.index + 1);
    let end = end_of_entries(engine, first)?;
    // Cache only the last entries. The engine verified all of them when it was opened.
    let (mut recent, mut bytes) = (VecDeque::new(), 0);
    for index in (first..end).rev() {
        if bytes >= READ_BYTES {
            break;
        }
        let entry = view.get(Table::LOG, &index.to_be_bytes())?.map(decode_entry).transpose()?;
        let entry = entry.filter(|entry| entry.log_id.index == index).ok_or_else(|| missing(index))?;
        bytes += weight(&entry);
        recent.push_front(entry);
    }
    let newest = recent.back().map(|entry| entry.log_id);
    let last = newest.or(purged);
    Ok(Inner {
        first: end - recent.len() as u64,
        recent,
        bytes,
        persisted: newest.map_or(0, |newest| newest.index),
        writing_since: None,
        last,
        purged,
        vote: vote.map(vote_from_wire),
        // The stored commit index may be ahead of a log that lost unsynced entries.
        committed: committed.map(from_wire).min(last),
        unwritten: None,
    })
}

/// The index after the last entry of a log that starts at `first`. A gap is an error.
fn end_of_entries(engine: &dyn Engine, first: u64) -> io::Result<u64> {
    let mut next = first;
    engine.keys(Table::LOG, &first.to_be_bytes(), &mut |key| {
        if key != next.to_be_bytes() {
            return Err(missing(next));
        }
        next += 1;
        Ok(())
    })?;
    Ok(next)
}

fn missing(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("Corruption: the log has no entry {index}, but has later ones"))
}

/// Initializes an empty log that starts after `last`, as if everything up to there had been purged.
pub(crate) fn seed(engine: &dyn Engine, last: LogId, member: u64) -> io::Result<()> {
    engine.write(vec![meta(PURGED, to_wire(last).encode_to_vec()), own_vote(last, member)], true)
}

/// Makes a stopped member's log continue from a state that has `applied` an entry. A log with that entry stays as it is. Otherwise its
/// entries from that index on were never committed, and the state has all that were, so the log is discarded (Raft, figure 13, steps 6 and
/// 7).
pub(crate) fn align_with_state(engine: &dyn Engine, applied: LogId, member: u64) -> io::Result<()> {
    let log = load(engine)?;
    let there = read_rows(engine, applied.index, applied.index + 1, 0)?.pop().map(|entry| entry.log_id);
    if log.is_pristine() || log.purged >= Some(applied) || there == Some(applied) {
        return Ok(());
    }
    // Earlier entries go in the same write: some of them may not be committed either.
    let all = log.purged.map_or(0, |purged| purged.index + 1)..=log.last.map_or(0, |last| last.index);
    let mut rows: Vec<Change> = all.map(|index| change(Table::LOG, row_key(index), None)).collect();
    rows.push(meta(PURGED, to_wire(applied).encode_to_vec()));
    // A member's term must not be lower than its log's. It has not voted in that term, and this keeps it from doing so.
    if log.vote.is_none_or(|vote| vote.leader_id.term < applied.leader_id.term) {
        rows.push(own_vote(applied, member));
    }
    engine.write(rows, true)
}

/// A member's vote for itself in the term of an entry.
fn own_vote(at: LogId, member: u64) -> Change {
    meta(VOTE, peer::Vote { term: at.leader_id.term, candidate: member, committed: false }.encode_to_vec())
}

/// The end of a stopped member's log.
pub(crate) struct Tail {
    /// The last entry.
    pub last: Option<LogId>,
    /// The index of the last purged entry.
    pub purged: Option<u64>,
    /// The term of the stored vote.
    pub term: u64,
    /// The last membership in the log, if there is one.
    pub members: Option<Members>,
}

/// Reads the end of a stopped member's log.
pub(crate) fn tail(engine: &dyn Engine) -> io::Result<Tail> {
    let Inner { purged, last, vote, .. } = load(engine)?;
    let mut tail =
        Tail { last, purged: purged.map(|purged| purged.index), term: vote.map_or(0, |vote| vote.leader_id.term), members: None };
    let mut next = purged.map_or(0, |purged| purged.index + 1);
    loop {
        let entries = read_rows(engine, next, u64::MAX, READ_BYTES)?;
        let Some(end) = entries.last() else { return Ok(tail) };
        next = end.log_id.index + 1;
        for entry in entries {
            if let openraft::EntryPayload::Membership(members) = entry.payload {
                tail.members = Some(members);
            }
        }
    }
}

/// Appends a membership to a stopped member's log, and votes for `member`. Entries up to `purged` are ignored and may be missing.
pub(crate) fn append_members(engine: &dyn Engine, id: LogId, members: Members, member: u64, purged: Option<LogId>) -> io::Result<()> {
    let entry = EntryOf { log_id: id, payload: openraft::EntryPayload::Membership(members) };
    let mut rows = vec![change(Table::LOG, row_key(id.index), Some(entry_to_wire(&entry).encode_to_vec())), own_vote(id, member)];
    rows.extend(purged.map(|upto| meta(PURGED, to_wire(upto).encode_to_vec())));
    engine.write(rows, true)
}
