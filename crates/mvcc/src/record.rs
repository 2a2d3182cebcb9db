//! The on-disk encoding of rows and their keys. Numbers are fixed-width and big-endian, so that byte order is revision order.

use crate::table::{Table, View};
use crate::{Error, Result};
use bytes::{BufMut, Bytes, BytesMut};
use std::borrow::Cow;
use tricorn_proto::mvccpb::KeyValue;

/// Identifies one change: its transaction's revision, and its index within the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Revision {
    pub main: i64,
    pub sub: u32,
}

const RECORD_HEADER_BYTES: usize = 36;
const LOG_HEADER_BYTES: usize = 13;
/// The sign bit of a record's revision. If set, the value is a blob and the record holds its length instead.
const BLOB_FLAG: i64 = i64::MIN;
/// Flags in the first byte of a LOG row.
const DELETED: u8 = 1;
const PREVIOUS_IS_BLOB: u8 = 2;

fn damaged(what: &str) -> Error {
    Error::State(format!("damaged {what} row"))
}

pub(crate) fn read_i64(bytes: &[u8], what: &str) -> Result<i64> {
    let head: [u8; 8] = bytes.get(..8).and_then(|head| head.try_into().ok()).ok_or_else(|| damaged(what))?;
    Ok(i64::from_be_bytes(head))
}

fn read_u32(bytes: &[u8], what: &str) -> Result<u32> {
    let head: [u8; 4] = bytes.get(..4).and_then(|head| head.try_into().ok()).ok_or_else(|| damaged(what))?;
    Ok(u32::from_be_bytes(head))
}

/// Where a record's value is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Value<'a> {
    /// In the record itself.
    Inline(&'a [u8]),
    /// A blob of this length, in [`Table::VALUE`] under the record's revision.
    Blob(u32),
}

impl Value<'_> {
    pub fn len(self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Blob(length) => length as usize,
        }
    }

    pub fn is_blob(self) -> bool {
        matches!(self, Self::Blob(_))
    }
}

/// A key's value and counters at one revision, borrowed from its row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record<'a> {
    pub create: i64,
    pub modified: Revision,
    pub version: i64,
    pub lease: i64,
    pub value: Value<'a>,
}

impl<'a> Record<'a> {
    pub fn decode(row: &'a [u8]) -> Result<Self> {
        let (head, rest) = row.split_at_checked(RECORD_HEADER_BYTES).ok_or_else(|| damaged("record"))?;
        let main = read_i64(&head[8..], "record")?;
        Ok(Self {
            create: read_i64(head, "record")?,
            modified: Revision { main: main & !BLOB_FLAG, sub: read_u32(&head[16..], "record")? },
            version: read_i64(&head[20..], "record")?,
            lease: read_i64(&head[28..], "record")?,
            value: if main & BLOB_FLAG == 0 { Value::Inline(rest) } else { Value::Blob(read_u32(rest, "record")?) },
        })
    }

    pub fn encode(&self) -> Bytes {
        let (flag, rest) = match self.value {
            Value::Inline(value) => (0, value),
            Value::Blob(length) => (BLOB_FLAG, &length.to_be_bytes()[..]),
        };
        let mut row = BytesMut::with_capacity(RECORD_HEADER_BYTES + rest.len());
        row.put_i64(self.create);
        row.put_i64(self.modified.main | flag);
        row.put_u32(self.modified.sub);
        row.put_i64(self.version);
        row.put_i64(self.lease);
        row.put_slice(rest);
        row.freeze()
    }

    /// Size of the header and the value, even if that is a blob.
    pub fn bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.value.len()
    }

    /// Drops the value if `keys_only` is set.
    pub fn without_value_if(self, keys_only: bool) -> Self {
        if keys_only { Self { value: Value::Inline(&[]), ..self } } else { self }
    }

    /// The value. A blob is read from `view`, which must be the view that the record came from.
    pub fn read_value(&self, view: &dyn View) -> Result<Cow<'a, [u8]>> {
        Ok(match self.value {
            Value::Inline(value) => Cow::Borrowed(value),
            Value::Blob(_) => Cow::Owned(self.read_blob(view)?.into()),
        })
    }

    /// Reads the record's blob.
    fn read_blob(&self, view: &dyn View) -> Result<Bytes> {
        let Revision { main, sub } = self.modified;
        let value = view.get(Table::VALUE, &log_key(self.modified))?.filter(|value| value.len() == self.value.len());
        value.ok_or_else(|| Error::State(format!("the value of revision {main}.{sub} is missing")))
    }

    /// The wire form, with the value copied.
    pub fn to_key_value(self, key: &[u8], view: &dyn View) -> Result<KeyValue> {
        Ok(self.with_value(Bytes::copy_from_slice(key), self.read_value(view)?.into_owned().into()))
    }

    pub fn with_value(self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue { key, create_revision: self.create, mod_revision: self.modified.main, version: self.version, value, lease: self.lease }
    }
}

/// The wire form of a whole row of `view`, sharing the row's bytes.
pub(crate) fn shared_key_value(key: Bytes, row: &Bytes, view: &dyn View) -> Result<KeyValue> {
    let record = Record::decode(row)?;
    Ok(record.with_value(key, if record.value.is_blob() { record.read_blob(view)? } else { row.slice(RECORD_HEADER_BYTES..) }))
}

/// Appends `key` in a self-delimiting form that preserves order: 00 is escaped as 00 FF, and 00 00 ends the key.
fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    for part in key.split_inclusive(|byte| *byte == 0) {
        out.extend_from_slice(part);
        if part.ends_with(&[0]) {
            out.push(0xFF);
        }
    }
    out.extend_from_slice(&[0, 0]);
}

/// The part of an OLD row's key that all versions of `key` share.
pub(crate) fn old_prefix(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 14);
    put_key(&mut out, key);
    out
}

/// A key greater than all OLD rows of `key` and less than those of any later key.
pub(crate) fn old_upper_bound(key: &[u8]) -> Vec<u8> {
    let mut out = old_prefix(key);
    out.pop();
    out.push(1);
    out
}

/// The key of an OLD row. Revisions are inverted: a forward scan meets the newest first.
pub(crate) fn old_key(key: &[u8], revision: Revision) -> Vec<u8> {
    let mut out = old_prefix(key);
    out.extend_from_slice(&(!revision.main).to_be_bytes());
    out.extend_from_slice(&(!revision.sub).to_be_bytes());
    // Both are positive, so the inverted sign bit is set throughout and order is kept.
    out
}

/// Decodes an OLD row's key.
pub(crate) fn split_old_key(row: &[u8]) -> Result<(Vec<u8>, Revision)> {
    let mut key = Vec::with_capacity(row.len());
    let mut rest = row;
    loop {
        match rest {
            [0, 0, tail @ ..] => {
                let main = !read_i64(tail, "history")?;
                let sub = !read_u32(tail.get(8..).unwrap_or_default(), "history")?;
                return Ok((key, Revision { main, sub }));
            }
            [0, 0xFF, tail @ ..] => {
                key.push(0);
                rest = tail;
            }
            [0, ..] | [] => return Err(damaged("history")),
            [byte, tail @ ..] => {
                key.push(*byte);
                rest = tail;
            }
        }
    }
}

/// The key of a LOG or a VALUE row.
pub(crate) fn log_key(revision: Revision) -> [u8; 12] {
    let mut out = [0; 12];
    out[..8].copy_from_slice(&revision.main.to_be_bytes());
    out[8..].copy_from_slice(&revision.sub.to_be_bytes());
    out
}

pub(crate) fn split_log_key(row: &[u8]) -> Result<Revision> {
    Ok(Revision { main: read_i64(row, "log")?, sub: read_u32(row.get(8..).unwrap_or_default(), "log")? })
}

/// A LOG row: which key changed, how, and which version that superseded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogRow<'a> {
    pub deleted: bool,
    /// The version this one superseded; zero when there was none.
    pub previous: Revision,
    /// That version has a row in [`Table::VALUE`].
    pub previous_is_blob: bool,
    pub key: &'a [u8],
}

impl<'a> LogRow<'a> {
    pub fn decode(row: &'a [u8]) -> Result<Self> {
        if row.len() < LOG_HEADER_BYTES {
            return Err(damaged("log"));
        }
        Ok(Self {
            deleted: row[0] & DELETED != 0,
            previous_is_blob: row[0] & PREVIOUS_IS_BLOB != 0,
            previous: Revision { main: read_i64(&row[1..], "log")?, sub: read_u32(&row[9..], "log")? },
            key: &row[LOG_HEADER_BYTES..],
        })
    }

    pub fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(LOG_HEADER_BYTES + self.key.len());
        row.put_u8((u8::from(self.deleted) * DELETED) | (u8::from(self.previous_is_blob) * PREVIOUS_IS_BLOB));
        row.put_i64(self.previous.main);
        row.put_u32(self.previous.sub);
        row.put_slice(self.key);
        row.freeze()
    }
}

/// The key of a LEASE row.
pub(crate) fn lease_key(id: i64) -> [u8; 8] {
    id.to_be_bytes()
}

/// The key of a LEASE_KEY row.
pub(crate) fn attached_key(id: i64, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + key.len());
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(key);
    out
}
