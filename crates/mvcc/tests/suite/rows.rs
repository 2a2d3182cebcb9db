//! In-memory tables, and a state machine that runs on them.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;
use tricorn_mvcc::{Applied, Change, Cursor, Error, LogPosition, Machine, PendingWrites, Reader, Result, Table, View};
use tricorn_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use tricorn_proto::peer::Command;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

#[derive(Default, Clone, PartialEq, Debug)]
pub struct Rows(BTreeMap<(u8, Bytes), Bytes>);

impl Rows {
    pub fn count(&self, table: Table) -> usize {
        self.0.keys().filter(|(at, _)| *at == table.0).count()
    }

    pub fn take(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change.value {
                Some(value) => self.0.insert((change.table.0, change.key), value),
                None => self.0.remove(&(change.table.0, change.key)),
            };
        }
    }
}

impl View for Rows {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0.get(&(table.0, Bytes::copy_from_slice(key))).cloned())
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        let end = end.map_or(Bound::Excluded((table.0 + 1, Bytes::new())), |end| Bound::Excluded((table.0, Bytes::copy_from_slice(end))));
        let start = (table.0, Bytes::copy_from_slice(start));
        if let Bound::Excluded(end) = &end
            && *end <= start
        {
            return Ok(Box::new(VecCursor(Vec::new(), 0)));
        }
        let rows = self.0.range((Bound::Included(start), end)).map(|((_, key), value)| (key, value)).collect();
        Ok(Box::new(VecCursor(rows, 0)))
    }
}

struct VecCursor<'a>(Vec<(&'a Bytes, &'a Bytes)>, usize);

impl Cursor for VecCursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.0.get(self.1).map(|(key, value)| (&key[..], &value[..]))
    }

    fn advance(&mut self) -> Result<()> {
        self.1 += 1;
        Ok(())
    }
}

/// The batches that the write buffer stores, in order.
pub fn parts(pending: PendingWrites<'_>) -> Vec<Vec<Change>> {
    let mut parts = Vec::new();
    let stored: Result<()> = pending.store(|part| {
        parts.push(part);
        Ok(())
    });
    stored.unwrap();
    parts
}

/// Exports history in etcd's database format, and checks that the exported lengths match.
pub fn export(reader: &Reader<'_>) -> Vec<(Bytes, Bytes)> {
    let (mut lengths, mut rows) = (Vec::new(), Vec::new());
    let listed: Result<()> = reader.export_lengths(&mut || Ok(()), &mut |key, length| {
        lengths.push((Bytes::copy_from_slice(key), length));
        Ok(())
    });
    listed.unwrap();
    let exported: Result<()> = reader.export_rows(&mut || Ok(()), &mut |key, value| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        Ok(())
    });
    exported.unwrap();
    assert!(lengths.is_sorted_by(|(one, _), (next, _)| one < next));
    assert_eq!(rows.iter().map(|(key, value)| (key.clone(), value.len())).collect::<Vec<_>>(), lengths);
    rows
}

pub struct TestStore {
    pub rows: Rows,
    pub machine: Machine,
    /// Bytes of superseded records that a command may hold in memory.
    pub memory_limit: usize,
    /// The blob threshold in bytes. `None` for the default.
    pub blob_threshold: Option<usize>,
    /// Whether events include blobs in `prev_kv`.
    pub blob_prev_kv: bool,
}

impl TestStore {
    pub fn new() -> Self {
        let rows = Rows::default();
        Self { machine: Machine::load(&rows).unwrap(), rows, memory_limit: usize::MAX, blob_threshold: None, blob_prev_kv: true }
    }

    pub fn apply(&mut self, op: Op) -> Applied {
        self.apply_in(Command { op: Some(op), ..Command::default() }, 1)
    }

    pub fn apply_in(&mut self, command: Command, term: u64) -> Applied {
        let mut pending = PendingWrites::new(&self.rows).with_superseded_limit(self.memory_limit).with_blob_prev_kv(self.blob_prev_kv);
        if let Some(bytes) = self.blob_threshold {
            pending = pending.with_blob_threshold(bytes);
        }
        let applied = self.machine.apply(&mut pending, &command, LogPosition { term, index: 7 });
        let changes = parts(pending).concat();
        self.rows.take(changes);
        assert_eq!(self.machine, Machine::load(&self.rows).unwrap(), "the counters are in the rows");
        applied
    }

    pub fn purge(&mut self, rows: usize) -> bool {
        let mut pending = PendingWrites::new(&self.rows);
        let done = pending.purge_compacted(rows).unwrap();
        let changes = parts(pending).concat();
        self.rows.take(changes);
        done
    }

    pub fn reader(&self) -> Reader<'_> {
        Reader::open(&self.rows).unwrap()
    }

    pub fn put(&mut self, key: &str, value: &str) -> Applied {
        self.apply(Op::Put(put(key, value)))
    }

    pub fn delete(&mut self, key: &str, end: &str) -> Applied {
        self.apply(Op::DeleteRange(delete(key, end)))
    }

    pub fn txn(&mut self, txn: TxnRequest) -> std::result::Result<tricorn_proto::etcdserverpb::TxnResponse, Error> {
        match self.apply(Op::Txn(txn)).result? {
            Reply::Txn(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    pub fn range(&self, key: &str, end: &str, revision: i64) -> Result<Vec<(String, String)>> {
        let response = self.reader().range(&RangeRequest { revision, ..range(key, end) })?;
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        Ok(response.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value))).collect())
    }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(end), ..RangeRequest::default() }
}

pub fn delete(key: &str, end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(end), prev_kv: true }
}

pub fn op(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

pub fn txn(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { compare, success, failure }
}
