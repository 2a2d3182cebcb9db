//! The reference model: the committed log as reconstructed from members' writes, and the state that results from applying each entry once,
//! in order.

use crate::event::LogRow;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tricorn_mvcc::{LeaseChange, LogPosition, Machine, PendingWrites, Reader, Span};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::mvccpb::{Event, KeyValue, event::EventType};
use tricorn_proto::peer;
use tricorn_proto::peer::command::Op;
use tricorn_store::{Disk, Engine, MemoryDisk, Purpose};

/// A committed write, identified by its unique value.
#[derive(Debug, Clone)]
pub struct Written {
    /// Its log index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The revision that it created, or 0 if it was rejected.
    pub revision: i64,
    /// The modification revision of its key just before.
    pub found: i64,
}

/// The revocation of a lease.
#[derive(Debug, Clone, Copy)]
pub struct Revocation {
    /// When it was first applied anywhere.
    pub at_ms: u64,
    /// Whether the leader expired it. Otherwise a client revoked it.
    pub expired: bool,
}

/// The committed log and the resulting state.
pub struct Model {
    /// Every entry ever written to any log: (index, term) => (term of the previous entry, encoded entry).
    rows: BTreeMap<(u64, u64), (Option<u64>, Bytes)>,
    /// The term of each committed entry, by index.
    committed: Vec<u64>,
    revisions: Vec<i64>,
    machine: Machine,
    engine: Arc<dyn Engine>,
    /// The events of each revision.
    pub events: BTreeMap<i64, Vec<Event>>,
    /// The versions of each key, with the revision at which each began.
    history: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// Committed writes by their value. More than one successful write per value is a violation.
    pub written: BTreeMap<Bytes, Vec<Written>>,
    /// Revoked leases.
    pub revoked: BTreeMap<i64, Revocation>,
    /// Committed configurations, with their index.
    pub memberships: Vec<(u64, peer::Membership)>,
    /// Trace lines about newly applied entries, which the checker drains.
    pub trace_lines: Vec<String>,
    /// The compacted revision.
    pub compacted: i64,
}

/// The key and the unique value that a command puts, if any.
fn value_of(op: Option<&Op>) -> Option<(Bytes, Bytes)> {
    match op? {
        Op::Put(put) => Some((put.key.clone(), put.value.clone())),
        Op::Txn(txn) => txn.success.iter().find_map(|op| match &op.request {
            Some(Request::RequestPut(put)) => Some((put.key.clone(), put.value.clone())),
            _ => None,
        }),
        _ => None,
    }
}

impl Model {
    /// An empty model.
    pub fn new() -> Result<Self, String> {
        let engine = MemoryDisk::default().open("ledger", Purpose::State).map_err(|error| error.to_string())?;
        let machine = Machine::load(engine.view().map_err(|error| error.to_string())?.as_ref()).map_err(|error| error.to_string())?;
        Ok(Self {
            rows: BTreeMap::new(),
            committed: Vec::new(),
            revisions: Vec::new(),
            machine,
            engine,
            events: BTreeMap::new(),
            history: BTreeMap::new(),
            written: BTreeMap::new(),
            revoked: BTreeMap::new(),
            memberships: Vec::new(),
            trace_lines: Vec::new(),
            compacted: -1,
        })
    }

    /// The term of the previous entry, and the encoded entry.
    #[must_use]
    pub fn row(&self, index: u64, term: u64) -> Option<&(Option<u64>, Bytes)> {
        self.rows.get(&(index, term))
    }

    /// Records an entry, keeping what is already known about it.
    pub fn record_entry(&mut self, row: &LogRow) {
        let known = self.rows.entry((row.index, row.term)).or_insert((row.previous_term, row.entry.clone()));
        known.0 = known.0.or(row.previous_term);
    }

    /// The number of committed entries, which is also the next index to commit.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.committed.len() as u64
    }

    /// The term of a committed entry.
    #[must_use]
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.committed.get(usize::try_from(index).ok()?).copied()
    }

    /// The revision once an entry has been applied.
    #[must_use]
    pub fn revision_at(&self, index: u64) -> Option<i64> {
        self.revisions.get(usize::try_from(index).ok()?).copied()
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.machine.revision()
    }

    /// The HashKV of the newest revision.
    pub fn hash(&self) -> Result<u32, String> {
        let view = self.engine.view().map_err(|error| error.to_string())?;
        let reader = Reader::open(view.as_ref()).map_err(|error| error.to_string())?;
        Ok(reader.hash(0).map_err(|error| error.to_string())?.hash)
    }

    /// The ids of all live leases.
    pub fn leases(&self) -> Result<Vec<i64>, String> {
        let view = self.engine.view().map_err(|error| error.to_string())?;
        let reader = Reader::open(view.as_ref()).map_err(|error| error.to_string())?;
        Ok(reader.leases().map_err(|error| error.to_string())?.iter().map(|lease| lease.id).collect())
    }

    /// The key as it was at a revision.
    #[must_use]
    pub fn key_at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let versions = self.history.get(key)?;
        versions.iter().rev().find(|(since, _)| *since <= revision)?.1.as_ref()
    }

    /// The keys of a range as they were at a revision.
    #[must_use]
    pub fn range_at(&self, key: &[u8], range_end: &[u8], revision: i64) -> Vec<KeyValue> {
        let span = Span::new(key, range_end);
        let inside = self.history.keys().filter(|key| span.contains(key));
        inside.filter_map(|key| self.key_at(key, revision).cloned()).collect()
    }

    /// The events in a key range with revisions in `after + 1..=upto`.
    pub fn changes<'a>(&'a self, range: &'a (Bytes, Bytes), after: i64, upto: i64) -> impl Iterator<Item = (i64, Vec<Event>)> + 'a {
        let inside = |event: &&Event| event.kv.as_ref().is_some_and(|kv| Span::new(&range.0, &range.1).contains(&kv.key));
        let bounds = (Bound::Excluded(after), Bound::Excluded(upto.max(after).saturating_add(1)));
        self.events.range(bounds).filter_map(move |(revision, events)| {
            let events: Vec<Event> = events.iter().filter(inside).map(|event| Event { prev_kv: None, ..event.clone() }).collect();
            (!events.is_empty()).then_some((*revision, events))
        })
    }

    /// Commits the log up to this entry: follows its predecessors back to the committed prefix, and applies the new entries.
    pub fn commit(&mut self, index: u64, term: u64, now_ms: u64) -> Result<(), String> {
        if let Some(known) = self.term_at(index) {
            return if known == term {
                Ok(())
            } else {
                Err(format!("entry {index} was applied with term {term}, but elsewhere with term {known}"))
            };
        }
        let mut chain = Vec::new();
        let (mut at, mut entry_term) = (index, term);
        loop {
            let Some((before, entry)) = self.row(at, entry_term) else {
                return Err(format!("entry {at} of term {entry_term} was applied but is in no log"));
            };
            chain.push((entry_term, entry.clone()));
            if at == self.length() {
                let last = at.checked_sub(1).and_then(|last| self.term_at(last));
                if *before != last && before.is_some() {
                    return Err(format!(
                        "entry {at} of term {entry_term} was applied after an entry of term {before:?}, but the committed one has term {last:?}"
                    ));
                }
                break;
            }
            let Some(before) = before else { return Err(format!("the predecessor of entry {at} of term {entry_term} is unknown")) };
            (at, entry_term) = (at - 1, *before);
        }
        for (term, entry) in chain.into_iter().rev() {
            self.apply(term, &entry, now_ms)?;
        }
        Ok(())
    }

    fn apply(&mut self, term: u64, entry: &Bytes, now_ms: u64) -> Result<(), String> {
        let index = self.length();
        let entry = peer::Entry::decode(entry.clone()).map_err(|error| error.to_string())?;
        match entry.payload {
            None => {}
            Some(peer::entry::Payload::Membership(members)) => {
                let voters: Vec<&Vec<u64>> = members.voters.iter().map(|set| &set.ids).collect();
                self.trace_lines.push(format!("{} members, voters {voters:x?}", members.members.len()));
                self.memberships.push((index, members));
            }
            Some(peer::entry::Payload::Command(command)) => {
                let command = peer::Command::decode(command).map_err(|error| error.to_string())?;
                match command.op {
                    Some(Op::Group(group)) => {
                        for command in group.commands {
                            let command = peer::Command::decode(command).map_err(|error| error.to_string())?;
                            self.run(&command, LogPosition { term, index }, now_ms)?;
                        }
                    }
                    _ => self.run(&command, LogPosition { term, index }, now_ms)?,
                }
            }
        }
        self.committed.push(term);
        self.revisions.push(self.machine.revision());
        Ok(())
    }

    fn run(&mut self, command: &peer::Command, place: LogPosition, now_ms: u64) -> Result<(), String> {
        let put = value_of(command.op.as_ref());
        let found = put.as_ref().and_then(|(key, _)| self.key_at(key, i64::MAX)).map_or(0, |kv| kv.mod_revision);
        let before = self.machine.revision();
        let engine = self.engine.clone();
        let view = engine.view().map_err(|error| error.to_string())?;
        let mut pending = PendingWrites::new(view.as_ref());
        let applied = self.machine.apply(&mut pending, command, place);
        pending.store(|changes| engine.write(changes, true)).map_err(|error| error.to_string())?;
        for event in &applied.events {
            let Some(kv) = &event.kv else { continue };
            let value = (event.r#type() == EventType::Put).then(|| kv.clone());
            self.history.entry(kv.key.clone()).or_default().push((applied.revision, value));
        }
        if !applied.events.is_empty() {
            self.events.insert(applied.revision, applied.events);
        }
        if let Some((_, value)) = put {
            let revision = if applied.result.is_ok() && applied.revision > before { applied.revision } else { 0 };
            self.written.entry(value).or_default().push(Written { index: place.index, term: place.term, revision, found });
        }
        for change in applied.leases {
            match change {
                LeaseChange::Revoked(id) => {
                    let expired = command.fence.is_some();
                    self.revoked.insert(id, Revocation { at_ms: now_ms, expired });
                    self.trace_lines.push(format!("lease {id:x} ended, expired {expired}, by entry {}", place.index));
                }
                LeaseChange::Granted(lease) => self.trace_lines.push(format!("lease {:x} granted for {} s", lease.id, lease.granted)),
                LeaseChange::Checkpointed(lease) => {
                    self.trace_lines.push(format!("lease {:x} checkpointed with {} s", lease.id, lease.remaining))
                }
            }
        }
        self.compacted = self.compacted.max(self.machine.compacted());
        Ok(())
    }
}
