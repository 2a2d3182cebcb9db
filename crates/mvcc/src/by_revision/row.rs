//! The row format of etcd's `key` bucket: a revision as the key, and a `KeyValue` message as the value.

use crate::Result;
use crate::encoded::EncodedKeyValue;
use crate::record::{Record, Revision, Value};
use crate::table::View;
use std::borrow::Cow;

/// The message of a tombstone has only the key.
const DELETED: Record<'static> =
    Record { create: 0, modified: Revision { main: 0, sub: 0 }, version: 0, lease: 0, value: Value::Inline(&[]) };

/// The length of a row's key, and its concatenated key and value.
pub(crate) type EtcdRow = (usize, Box<[u8]>);

/// One version of a key.
pub(crate) struct KeyVersion<'a> {
    pub key: &'a [u8],
    pub revision: Revision,
    /// `None` for a tombstone.
    pub record: Option<Record<'a>>,
    /// The revision that superseded it. `None` for the key's newest version.
    pub newer: Option<Revision>,
}

impl KeyVersion<'_> {
    /// Its key in etcd's database.
    pub fn row_key(&self) -> RowKey {
        RowKey::new(self.revision, self.record.is_none())
    }

    /// Its value in etcd's database.
    pub fn message(&self) -> EncodedKeyValue<'_> {
        EncodedKeyValue::new(self.key, &self.record.unwrap_or(DELETED))
    }

    /// The user's value inside that message. `view` must be the view that the version came from.
    pub fn value(&self, view: &dyn View) -> Result<Cow<'_, [u8]>> {
        self.record.unwrap_or(DELETED).read_value(view)
    }

    /// Its key and its message.
    pub fn to_etcd_row(&self, view: &dyn View) -> Result<EtcdRow> {
        let (row_key, message, value) = (self.row_key(), self.message(), self.value(view)?);
        let [before, key, between, value, after] = message.parts(&value);
        Ok((row_key.bytes().len(), [row_key.bytes(), before, key, between, value, after].concat().into()))
    }
}

/// A row's key: the big-endian main revision, `_`, the big-endian sub-revision, and `t` for a tombstone.
pub(crate) struct RowKey {
    bytes: [u8; 18],
    len: usize,
}

impl RowKey {
    pub fn new(revision: Revision, deleted: bool) -> Self {
        let mut bytes = [b't'; 18];
        bytes[..8].copy_from_slice(&revision.main.to_be_bytes());
        bytes[8] = b'_';
        bytes[9..17].copy_from_slice(&u64::from(revision.sub).to_be_bytes());
        Self { bytes, len: if deleted { 18 } else { 17 } }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::EmptyView;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;
    use tricorn_proto::mvccpb::KeyValue;

    proptest! {
        #[test]
        fn row_matches_etcds_backend_format(
            key in vec(any::<u8>(), 1..300),
            value in vec(any::<u8>(), 0..300),
            numbers in any::<[i64; 4]>(),
            none in any::<[bool; 4]>(),
            deleted in any::<bool>(),
        ) {
            let [create, main, version, lease]: [i64; 4] = std::array::from_fn(|n| if none[n] { 0 } else { numbers[n] });
            let record = Record { create, modified: Revision { main, sub: 7 }, version, lease, value: Value::Inline(&value) };
            let whole = record.to_key_value(&key, &EmptyView)?;
            let message = if deleted { KeyValue { key: whole.key, ..KeyValue::default() } } else { whole };
            let found = KeyVersion { key: &key, revision: record.modified, record: (!deleted).then_some(record), newer: None };
            let (length, row) = found.to_etcd_row(&EmptyView)?;
            let mark = if deleted { &b"t"[..] } else { b"" };
            prop_assert_eq!(&row[..length], [&main.to_be_bytes()[..], b"_", &7_u64.to_be_bytes(), mark].concat());
            prop_assert_eq!(&row[length..], message.encode_to_vec());
        }
    }
}
