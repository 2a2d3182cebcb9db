//! Encodes a record as the protobuf message `KeyValue` without copying its key and value: only the bytes around them are generated.

use crate::record::Record;

/// The protobuf wire type of length-delimited fields.
pub(crate) const LENGTH_DELIMITED: u8 = 2;
/// Tags of the message's fields.
const KEY: u8 = (1 << 3) | LENGTH_DELIMITED;
const CREATE_REVISION: u8 = 2 << 3;
const MOD_REVISION: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = (5 << 3) | LENGTH_DELIMITED;
const LEASE: u8 = 6 << 3;
/// A tag and the longest varint.
const MAX_FIELD_BYTES: usize = 1 + 10;

/// The message, in parts.
pub(crate) struct EncodedKeyValue<'a> {
    before: Fields,
    key: &'a [u8],
    between: Fields,
    value_bytes: usize,
    after: Fields,
}

impl<'a> EncodedKeyValue<'a> {
    pub fn new(key: &'a [u8], record: &Record<'_>) -> Self {
        let between = [
            (CREATE_REVISION, record.create.cast_unsigned()),
            (MOD_REVISION, record.modified.main.cast_unsigned()),
            (VERSION, record.version.cast_unsigned()),
            (VALUE, record.value.len() as u64),
        ];
        Self {
            before: Fields::of(&[(KEY, key.len() as u64)]),
            key,
            between: Fields::of(&between),
            value_bytes: record.value.len(),
            after: Fields::of(&[(LEASE, record.lease.cast_unsigned())]),
        }
    }

    /// The slices that concatenate to the message, given the record's value.
    pub fn parts<'p>(&'p self, value: &'p [u8]) -> [&'p [u8]; 5] {
        [self.before.bytes(), self.key, self.between.bytes(), value, self.after.bytes()]
    }

    /// The encoded length.
    pub fn length(&self) -> usize {
        self.parts(&[]).iter().map(|part| part.len()).sum::<usize>() + self.value_bytes
    }
}

/// Up to four tags, each with its varint value or length. A fixed array avoids the capacity check that a `Vec` makes for every byte.
pub(crate) struct Fields {
    bytes: [u8; 4 * MAX_FIELD_BYTES],
    len: usize,
}

impl Fields {
    /// Fields with the value zero are omitted, as in proto3.
    #[inline]
    pub fn of(fields: &[(u8, u64)]) -> Self {
        let (mut bytes, mut len) = ([0; 4 * MAX_FIELD_BYTES], 0);
        let mut push = |byte| {
            bytes[len] = byte;
            len += 1;
        };
        for &(tag, mut number) in fields.iter().filter(|(_, number)| *number != 0) {
            push(tag);
            while number > 0x7F {
                push(number.to_le_bytes()[0] | 0x80);
                number >>= 7;
            }
            push(number.to_le_bytes()[0]);
        }
        Self { bytes, len }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
