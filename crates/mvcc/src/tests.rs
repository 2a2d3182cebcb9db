//! Helpers for unit tests: an empty view, and commands on one-byte keys.
#![allow(clippy::unwrap_used)]

use crate::{Cursor, LogPosition, Machine, PendingWrites, Reader, Result, Table, View};
use bytes::Bytes;
use prost::Message;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};
use tricorn_proto::peer::Command;
use tricorn_proto::peer::command::Op;

/// A view without rows.
pub(crate) struct EmptyView;

impl View for EmptyView {
    fn get(&self, _table: Table, _key: &[u8]) -> Result<Option<Bytes>> {
        Ok(None)
    }

    fn scan<'a>(&'a self, _table: Table, _start: &[u8], _end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        Ok(Box::new(Self))
    }
}

impl Cursor for EmptyView {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        None
    }

    fn advance(&mut self) -> Result<()> {
        Ok(())
    }
}

pub(crate) fn run(machine: &mut Machine, rows: &mut PendingWrites<'_>, op: Op) {
    let command = Command { op: Some(op), ..Command::default() };
    machine.apply(rows, &command, LogPosition { term: 1, index: 1 }).result.unwrap();
}

pub(crate) fn put(key: u8, value: Vec<u8>) -> Op {
    Op::Put(PutRequest { key: vec![key].into(), value: value.into(), ..PutRequest::default() })
}

pub(crate) fn delete(key: u8) -> Op {
    Op::DeleteRange(DeleteRangeRequest { key: vec![key].into(), ..DeleteRangeRequest::default() })
}

/// Runs an encoded range and decodes it as a client would.
pub(crate) fn decode_range(reader: Reader<'_>, request: &RangeRequest) -> Result<RangeResponse> {
    let (rest, kvs) = reader.range_encoded(request)?;
    Ok(RangeResponse::decode([rest.encode_to_vec(), kvs.concat()].concat().as_slice()).unwrap())
}
