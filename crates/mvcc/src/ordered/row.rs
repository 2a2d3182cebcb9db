//! A row as etcd's database has it: a key that is a revision, and the message `KeyValue`.

use crate::Result;
use crate::encoded::Encoded;
use crate::record::{Record, Revision, Value};
use crate::table::View;
use std::borrow::Cow;

/// Of a deletion the message has the key alone.
const DELETED: Record<'static> =
    Record { create: 0, modified: Revision { main: 0, sub: 0 }, version: 0, lease: 0, value: Value::Here(&[]) };

/// Key and value in one piece, and how long the key is.
pub(crate) type Whole = (usize, Box<[u8]>);

/// A row as it is come upon.
pub(crate) struct Found<'a> {
    pub key: &'a [u8],
    pub revision: Revision,
    /// Nothing for a deletion.
    pub record: Option<Record<'a>>,
    /// What superseded it; nothing for the key's latest.
    pub newer: Option<Revision>,
}

impl Found<'_> {
    /// Its key in etcd's database.
    pub fn row_key(&self) -> RowKey {
        RowKey::new(self.revision, self.record.is_none())
    }

    /// Its value there.
    pub fn message(&self) -> Encoded<'_> {
        Encoded::new(self.key, &self.record.unwrap_or(DELETED))
    }

    /// The value within that message, from the view that it was come upon in.
    pub fn value(&self, view: &dyn View) -> Result<Cow<'_, [u8]>> {
        self.record.unwrap_or(DELETED).read_value(view)
    }

    /// Its key and its message.
    pub fn whole(&self, view: &dyn View) -> Result<Whole> {
        let (row_key, message, value) = (self.row_key(), self.message(), self.value(view)?);
        let [before, key, between, value, behind] = message.parts(&value);
        Ok((row_key.bytes().len(), [row_key.bytes(), before, key, between, value, behind].concat().into()))
    }
}

/// A row's key: both halves of the revision in big-endian, `_` between them, and `t` behind those of a deletion.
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
    use crate::tests::Nothing;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;
    use tricorn_proto::mvccpb::KeyValue;

    proptest! {
        #[test]
        fn a_row_is_a_revision_and_the_message(
            key in vec(any::<u8>(), 1..300),
            value in vec(any::<u8>(), 0..300),
            numbers in any::<[i64; 4]>(),
            none in any::<[bool; 4]>(),
            deleted in any::<bool>(),
        ) {
            let [create, main, version, lease]: [i64; 4] = std::array::from_fn(|n| if none[n] { 0 } else { numbers[n] });
            let record = Record { create, modified: Revision { main, sub: 7 }, version, lease, value: Value::Here(&value) };
            let whole = record.to_key_value(&key, &Nothing)?;
            let message = if deleted { KeyValue { key: whole.key, ..KeyValue::default() } } else { whole };
            let found = Found { key: &key, revision: record.modified, record: (!deleted).then_some(record), newer: None };
            let (length, row) = found.whole(&Nothing)?;
            let mark = if deleted { &b"t"[..] } else { b"" };
            prop_assert_eq!(&row[..length], [&main.to_be_bytes()[..], b"_", &7_u64.to_be_bytes(), mark].concat());
            prop_assert_eq!(&row[length..], message.encode_to_vec());
        }
    }
}
