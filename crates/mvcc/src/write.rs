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
    /// What watchers see. Of very much at once, and of large values that nobody recalls, it is not said what was before: history has it.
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
        let kept = old.filter(|_| request.ignore_value).map(|old| old.read_value(&*self.pending)).transpose()?;
        let revision = self.next();
        let record = Record {
            create: old.map_or(revision.main, |old| old.create),
            modified: revision,
            version: old.map_or(0, |old| old.version) + 1,
            lease,
            value: self.pending.place(revision, kept.as_deref().unwrap_or(&request.value)),
        };
        let row = record.encode();
        // A copy: an event that waits for a slow client would keep all commands that came with this one.
        let kv = shared_key_value(Bytes::copy_from_slice(&request.key), &row, &*self.pending)?;
        let prev_kv = self.change(kv, revision, before.as_ref(), Some(row), request.prev_kv)?;
        Ok(PutResponse { header: header(revision.main), prev_kv })
    }

    /// Does what [`Writer::replace`] does, and tells watchers that `kv` has come of it. Returns what the key was, if that `is_asked`.
    fn change(
        &mut self,
        kv: KeyValue,
        revision: Revision,
        before: Option<&Bytes>,
        row: Option<Bytes>,
        is_asked: bool,
    ) -> Result<Option<KeyValue>> {
        let kind = if row.is_some() { EventType::Put } else { EventType::Delete };
        let is_held = self.replace(&kv.key, revision, before, row)?;
        let is_asked = is_asked && self.too_large.is_none();
        let was = before.filter(|_| is_held || is_asked).map(|row| shared_key_value(kv.key.clone(), row, &*self.pending)).transpose()?;
        let told = if is_asked { was.clone().and_then(|was| self.told(was)) } else { None };
        // Most commands change one key, and need no room for more.
        if self.events.is_empty() {
            self.events.reserve_exact(1);
        }
        self.events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv: was.filter(|_| is_held) });
        Ok(told)
    }

    /// What a key was, as a part of the answer. What no longer fits does not undo what is written, and the answer is an error in the end: members
    /// of different builds must agree on what is there, whatever each of them can tell of it.
    fn told(&mut self, was: KeyValue) -> Option<KeyValue> {
        self.too_large = self.room.take(&was.key, &was.value).err();
        self.too_large.is_none().then_some(was)
    }

    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let (mut deleted, mut prev_kvs) = (0, Vec::new());
        let mut start = Some(request.key.clone());
        while let Some(key) = start {
            let part;
            (part, start) = self.first_rows(Span::new(&key, &request.range_end))?;
            for (key, row) in part {
                prev_kvs.extend(self.remove(key, &row, request.prev_kv)?);
                deleted += 1;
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
            self.remove(key, &row, false)?;
        }
        Ok(())
    }

    /// Removes a key whose latest row is `before`, and says what it was, if that `is_asked`.
    fn remove(&mut self, key: Bytes, before: &Bytes, is_asked: bool) -> Result<Option<KeyValue>> {
        let revision = self.next();
        self.change(KeyValue { key, mod_revision: revision.main, ..KeyValue::default() }, revision, Some(before), None, is_asked)
    }

    /// Makes `row` the latest of a key in the place of `before`; none deletes it. Returns whether an event is to say what it was.
    pub fn replace(&mut self, key: &Bytes, revision: Revision, before: Option<&Bytes>, row: Option<Bytes>) -> Result<bool> {
        let old = before.map(|row| Record::decode(row)).transpose()?;
        let new = row.as_deref().map(Record::decode).transpose()?;
        let [held, lease] = [old, new].map(|record| record.map_or(0, |record| record.lease));
        if held != lease && held != 0 {
            self.pending.delete(Table::LEASE_KEY, attached_key(held, key).into());
        }
        if held != lease && lease != 0 {
            self.pending.put(Table::LEASE_KEY, attached_key(lease, key).into(), Bytes::new());
        }
        if row.is_none() {
            // First, as it sorts: the rows of a deleted range then come in their order.
            self.pending.put(Table::OLD, old_key(key, revision).into(), Bytes::new());
        }
        let is_held = old.zip(before).is_some_and(|(old, row)| self.pending.supersede(key, &old, row));
        let (previous, was_apart) = old.map(|old| (old.modified, old.value.is_apart())).unwrap_or_default();
        let logged = LogRow { deleted: row.is_none(), previous, was_apart, key };
        self.pending.put(Table::LOG, Bytes::copy_from_slice(&log_key(revision)), logged.encode());
        match row {
            Some(row) => self.pending.put(Table::CURRENT, key.clone(), row),
            None => self.pending.delete(Table::CURRENT, key.clone()),
        }
        Ok(is_held)
    }
}
