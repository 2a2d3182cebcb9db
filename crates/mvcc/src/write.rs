//! Puts and deletes of one transaction. They share a main revision, and each gets its own sub-revision.

use crate::pending::PendingWrites;
use crate::read::{Reader, ResponseSize, header};
use crate::record::{LogRow, Record, Revision, attached_key, lease_key, log_key, old_key, shared_key_value};
use crate::span::Span;
use crate::table::{Table, View};
use crate::{Error, Result};
use bytes::Bytes;
use std::ops::ControlFlow;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse};
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::mvccpb::{Event, KeyValue};

/// Limit on the keys and values in the response to a write. Every member applies the write and briefly holds its response.
const MAX_WRITE_RESPONSE_BYTES: usize = 64 << 20;
/// A range is deleted in batches of this size.
const DELETE_BATCH_BYTES: usize = 256 << 10;

/// A key and its row.
type Keyed = (Bytes, Bytes);

/// Applies one transaction's changes to the write buffer.
pub(crate) struct Writer<'p, 'v> {
    pub pending: &'p mut PendingWrites<'v>,
    /// The revision before this transaction.
    pub begin: i64,
    pub compacted: i64,
    /// Events for watchers. See [`crate::Applied::events`].
    pub events: Vec<Event>,
    /// The size limit of the response.
    pub response_size: ResponseSize,
    /// Set once the response exceeds that limit. It replaces the response.
    pub too_large: Option<Error>,
    sub: u32,
}

impl<'p, 'v> Writer<'p, 'v> {
    pub fn new(pending: &'p mut PendingWrites<'v>, begin: i64, compacted: i64) -> Self {
        Self {
            pending,
            begin,
            compacted,
            events: Vec::new(),
            response_size: ResponseSize::new(MAX_WRITE_RESPONSE_BYTES),
            too_large: None,
            sub: 0,
        }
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
        // etcd checks the lease first here, although inside a transaction it checks the key first.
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
            value: self.pending.store_value(revision, kept.as_deref().unwrap_or(&request.value)),
        };
        let row = record.encode();
        // Copy the key, or an event queued for a slow watcher would keep the buffer of the whole log entry alive.
        let kv = shared_key_value(Bytes::copy_from_slice(&request.key), &row, &*self.pending)?;
        let prev_kv = self.change(kv, revision, before.as_ref(), Some(row), request.prev_kv)?;
        Ok(PutResponse { header: header(revision.main), prev_kv })
    }

    /// Calls [`Writer::replace`] and emits an event for `kv`. Returns the previous key-value pair if `wants_prev_kv` is set.
    fn change(
        &mut self,
        kv: KeyValue,
        revision: Revision,
        before: Option<&Bytes>,
        row: Option<Bytes>,
        wants_prev_kv: bool,
    ) -> Result<Option<KeyValue>> {
        let kind = if row.is_some() { EventType::Put } else { EventType::Delete };
        let in_event = self.replace(&kv.key, revision, before, row)?;
        let wants_prev_kv = wants_prev_kv && self.too_large.is_none();
        let previous_kv =
            before.filter(|_| in_event || wants_prev_kv).map(|row| shared_key_value(kv.key.clone(), row, &*self.pending)).transpose()?;
        let prev_kv = if wants_prev_kv { previous_kv.clone().and_then(|previous_kv| self.charge_prev_kv(previous_kv)) } else { None };
        // Most commands change one key, so avoid the default growth.
        if self.events.is_empty() {
            self.events.reserve_exact(1);
        }
        self.events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv: previous_kv.filter(|_| in_event) });
        Ok(prev_kv)
    }

    /// Charges a `prev_kv` to the response. If it does not fit, the write still applies and the command returns an error at the end:
    /// members of different versions must agree on the state even if their response limits differ.
    fn charge_prev_kv(&mut self, previous_kv: KeyValue) -> Option<KeyValue> {
        self.too_large = self.response_size.take(&previous_kv.key, &previous_kv.value).err();
        self.too_large.is_none().then_some(previous_kv)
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

    /// The first batch of a span's keys with their current rows, and the next key if there are more.
    fn first_rows(&self, span: Span<'_>) -> Result<(Vec<Keyed>, Option<Bytes>)> {
        if let Span::One(key) = span {
            let row = self.pending.get(Table::CURRENT, key)?;
            return Ok((row.map(|row| (Bytes::copy_from_slice(key), row)).into_iter().collect(), None));
        }
        let (mut rows, mut bytes, mut next) = (Vec::new(), 0, None);
        self.reader().visit(span, self.revision(), &mut |key, record| {
            let key = Bytes::copy_from_slice(key);
            if bytes >= DELETE_BATCH_BYTES {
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

    /// Deletes a key whose current row is `before`. Returns the previous key-value pair if `wants_prev_kv` is set.
    fn remove(&mut self, key: Bytes, before: &Bytes, wants_prev_kv: bool) -> Result<Option<KeyValue>> {
        let revision = self.next();
        self.change(KeyValue { key, mod_revision: revision.main, ..KeyValue::default() }, revision, Some(before), None, wants_prev_kv)
    }

    /// Replaces a key's current row `before` with `row`, or deletes the key. Returns whether the event should include `prev_kv`.
    pub fn replace(&mut self, key: &Bytes, revision: Revision, before: Option<&Bytes>, row: Option<Bytes>) -> Result<bool> {
        let old = before.map(|row| Record::decode(row)).transpose()?;
        let new = row.as_deref().map(Record::decode).transpose()?;
        let [old_lease, lease] = [old, new].map(|record| record.map_or(0, |record| record.lease));
        if old_lease != lease && old_lease != 0 {
            self.pending.delete(Table::LEASE_KEY, attached_key(old_lease, key).into());
        }
        if old_lease != lease && lease != 0 {
            self.pending.put(Table::LEASE_KEY, attached_key(lease, key).into(), Bytes::new());
        }
        if row.is_none() {
            // The tombstone sorts before the superseded record. Writing it first keeps the rows of a deleted range in key order.
            self.pending.put(Table::OLD, old_key(key, revision).into(), Bytes::new());
        }
        let in_event = old.zip(before).is_some_and(|(old, row)| self.pending.supersede(key, &old, row));
        let (previous, previous_is_blob) = old.map(|old| (old.modified, old.value.is_blob())).unwrap_or_default();
        let logged = LogRow { deleted: row.is_none(), previous, previous_is_blob, key };
        self.pending.put(Table::LOG, Bytes::copy_from_slice(&log_key(revision)), logged.encode());
        match row {
            Some(row) => self.pending.put(Table::CURRENT, key.clone(), row),
            None => self.pending.delete(Table::CURRENT, key.clone()),
        }
        Ok(in_event)
    }
}
