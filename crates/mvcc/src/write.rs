//! One transaction's writes: all at one revision, each with its own place in it.

use crate::pending::Pending;
use crate::read::{Reader, Room, header};
use crate::record::{LogRow, Record, Revision, attached_key, lease_key, log_key, old_key, shared_key_value};
use crate::span::Span;
use crate::table::{Table, View};
use crate::{Error, Result};
use bytes::Bytes;
use std::ops::ControlFlow;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse};
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::mvccpb::{Event, KeyValue};

/// Bytes of keys and values in the answer to a write: every member runs it, and holds the answer for a moment.
const READ_BYTES: usize = 64 << 20;
/// Bytes of a range that are read at once, to be deleted.
const PART_BYTES: usize = 256 << 10;

/// A key and its row.
type Keyed = (Bytes, Bytes);

/// Writes rows on top of what is pending.
pub(crate) struct Writer<'p, 'v> {
    pub pending: &'p mut Pending<'v>,
    /// The revision before this transaction.
    pub begin: i64,
    pub compacted: i64,
    /// What watchers see. Of very much at once it is not said what was before: it has to be read from history.
    pub events: Vec<Event>,
    /// What the answer may still hold of what was read.
    pub room: Room,
    /// The answer, in the place of one that was too large.
    pub too_large: Option<Error>,
    sub: u32,
}

impl<'p, 'v> Writer<'p, 'v> {
    pub fn new(pending: &'p mut Pending<'v>, begin: i64, compacted: i64) -> Self {
        Self { pending, begin, compacted, events: Vec::new(), room: Room::new(READ_BYTES), too_large: None, sub: 0 }
    }

    /// The revision a read inside the transaction sees.
    pub fn revision(&self) -> i64 {
        if self.sub > 0 { self.begin + 1 } else { self.begin }
    }

    pub fn reader(&self) -> Reader<'_> {
        Reader::new(&*self.pending, self.revision(), self.compacted)
    }

    fn next(&mut self) -> Revision {
        let revision = Revision { main: self.begin + 1, sub: self.sub };
        self.sub += 1;
        revision
    }

    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse> {
        let before = self.pending.get(Table::CURRENT, &request.key)?;
        let old = before.as_deref().map(Record::decode).transpose()?;
        // The lease first: so etcd answers, although within a transaction it looks at the key first.
        if request.lease != 0 && self.pending.get(Table::LEASE, &lease_key(request.lease))?.is_none() {
            return Err(Error::LeaseNotFound);
        }
        if (request.ignore_value || request.ignore_lease) && old.is_none() {
            return Err(Error::KeyNotFound);
        }
        let lease = if request.ignore_lease { old.map_or(0, |old| old.lease) } else { request.lease };
        let revision = self.next();
        let record = Record {
            create: old.map_or(revision.main, |old| old.create),
            modified: revision,
            version: old.map_or(0, |old| old.version) + 1,
            lease,
            value: if request.ignore_value { old.map_or(&[][..], |old| old.value) } else { &request.value },
        };
        let row = record.encode();
        let held = old.map_or(0, |old| old.lease);
        if held != lease {
            self.detach(held, &request.key);
            if lease != 0 {
                self.pending.put(Table::LEASE_KEY, attached_key(lease, &request.key).into(), Bytes::new());
            }
        }
        let (previous, is_held) = self.supersede(&request.key, before.as_ref())?;
        self.log(revision, &request.key, previous, false);
        let kv = shared_key_value(request.key.clone(), &row)?;
        self.pending.put(Table::CURRENT, request.key.clone(), row);
        let was = before.as_ref().map(|row| shared_key_value(request.key.clone(), row)).transpose()?;
        let prev_kv = if request.prev_kv { was.clone().and_then(|was| self.told(was)) } else { None };
        self.publish(EventType::Put, kv, was.filter(|_| is_held));
        Ok(PutResponse { header: header(revision.main), prev_kv })
    }

    /// Tells watchers. Most commands change one key, and need no room for more.
    fn publish(&mut self, kind: EventType, kv: KeyValue, prev_kv: Option<KeyValue>) {
        if self.events.is_empty() {
            self.events.reserve_exact(1);
        }
        self.events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv });
    }

    /// What a key was, as a part of the answer. What no longer fits does not undo what is written, and the answer is an error in the end: members
    /// of different builds must agree on what is there, whatever each of them can tell of it.
    fn told(&mut self, was: KeyValue) -> Option<KeyValue> {
        if self.too_large.is_none() {
            self.too_large = self.room.take(&was.key, &was.value).err();
        }
        self.too_large.is_none().then_some(was)
    }

    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let (mut deleted, mut prev_kvs) = (0, Vec::new());
        let mut start = Some(request.key.clone());
        while let Some(key) = start {
            let part;
            (part, start) = self.first_rows(Span::new(&key, &request.range_end))?;
            for (key, row) in part {
                let was = self.remove(key, &row)?;
                deleted += 1;
                if request.prev_kv {
                    prev_kvs.extend(self.told(was));
                }
            }
        }
        Ok(DeleteRangeResponse { header: header(self.revision()), deleted, prev_kvs })
    }

    /// The first keys of a span with their latest rows, and the key that comes next, if those are not all.
    fn first_rows(&self, span: Span<'_>) -> Result<(Vec<Keyed>, Option<Bytes>)> {
        if let Span::One(key) = span {
            let row = self.pending.get(Table::CURRENT, key)?;
            return Ok((row.map(|row| (Bytes::copy_from_slice(key), row)).into_iter().collect(), None));
        }
        let (mut rows, mut bytes, mut next) = (Vec::new(), 0, None);
        self.reader().visit(span, self.revision(), &mut |key, record| {
            let key = Bytes::copy_from_slice(key);
            if bytes >= PART_BYTES {
                next = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            let row = record.encode();
            bytes += key.len() + row.len();
            rows.push((key, row));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((rows, next))
    }

    /// Removes one key, if it is there.
    pub fn delete(&mut self, key: Bytes) -> Result<()> {
        if let Some(row) = self.pending.get(Table::CURRENT, &key)? {
            self.remove(key, &row)?;
        }
        Ok(())
    }

    /// Removes a key whose latest row is `before`, and says what it was.
    fn remove(&mut self, key: Bytes, before: &Bytes) -> Result<KeyValue> {
        let gone = shared_key_value(key.clone(), before)?;
        let revision = self.next();
        self.detach(gone.lease, &key);
        self.bury(&key, revision);
        let (previous, is_held) = self.supersede(&key, Some(before))?;
        self.log(revision, &key, previous, true);
        self.pending.delete(Table::CURRENT, key.clone());
        let kv = KeyValue { key, mod_revision: revision.main, ..KeyValue::default() };
        self.publish(EventType::Delete, kv, is_held.then(|| gone.clone()));
        Ok(gone)
    }

    /// Leaves a tombstone.
    pub fn bury(&mut self, key: &[u8], revision: Revision) {
        self.pending.put(Table::OLD, old_key(key, revision).into(), Bytes::new());
    }

    pub fn detach(&mut self, lease: i64, key: &[u8]) {
        if lease != 0 {
            self.pending.delete(Table::LEASE_KEY, attached_key(lease, key).into());
        }
    }

    /// Moves the latest record to the old ones. Returns which it was, and whether it is held in memory: events go without others.
    pub fn supersede(&mut self, key: &Bytes, before: Option<&Bytes>) -> Result<(Revision, bool)> {
        let Some(before) = before else { return Ok((Revision::default(), true)) };
        let revision = Record::decode(before)?.modified;
        Ok((revision, self.pending.supersede(key, revision, before)))
    }

    pub fn log(&mut self, revision: Revision, key: &[u8], previous: Revision, deleted: bool) {
        let row = LogRow { deleted, previous, key }.encode();
        self.pending.put(Table::LOG, Bytes::copy_from_slice(&log_key(revision)), row);
    }
}
