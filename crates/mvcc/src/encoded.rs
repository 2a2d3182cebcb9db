//! A record as the encoded message `KeyValue`. Key and value stay where they lie: only what stands around them is made.

use crate::record::Record;

/// What follows the head of a field that is no number: its length and its bytes.
pub(crate) const BYTES: u8 = 2;
/// The heads of the message's fields.
const KEY: u8 = (1 << 3) | BYTES;
const CREATE_REVISION: u8 = 2 << 3;
const MOD_REVISION: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = (5 << 3) | BYTES;
const LEASE: u8 = 6 << 3;
/// Bytes of a head with the largest number.
const FIELD: usize = 1 + 10;

/// The message, in parts.
pub(crate) struct Encoded<'a> {
    before: Heads,
    key: &'a [u8],
    between: Heads,
    value_bytes: usize,
    behind: Heads,
}

impl<'a> Encoded<'a> {
    pub fn new(key: &'a [u8], record: &Record<'_>) -> Self {
        let between = [
            (CREATE_REVISION, record.create.cast_unsigned()),
            (MOD_REVISION, record.modified.main.cast_unsigned()),
            (VERSION, record.version.cast_unsigned()),
            (VALUE, record.value.len() as u64),
        ];
        Self {
            before: Heads::of(&[(KEY, key.len() as u64)]),
            key,
            between: Heads::of(&between),
            value_bytes: record.value.len(),
            behind: Heads::of(&[(LEASE, record.lease.cast_unsigned())]),
        }
    }

    /// Its bytes, given the record's value: the parts follow each other.
    pub fn parts<'p>(&'p self, value: &'p [u8]) -> [&'p [u8]; 5] {
        [self.before.bytes(), self.key, self.between.bytes(), value, self.behind.bytes()]
    }

    /// How many bytes those are.
    pub fn length(&self) -> usize {
        self.parts(&[]).iter().map(|part| part.len()).sum::<usize>() + self.value_bytes
    }
}

/// Up to four heads of fields, each with its number or length. They are gathered here and copied at once: a vector looks at every single
/// byte whether it has to grow.
pub(crate) struct Heads {
    bytes: [u8; 4 * FIELD],
    len: usize,
}

impl Heads {
    /// No field has zeroes written down.
    #[inline]
    pub fn of(fields: &[(u8, u64)]) -> Self {
        let (mut bytes, mut len) = ([0; 4 * FIELD], 0);
        let mut push = |byte| {
            bytes[len] = byte;
            len += 1;
        };
        for &(head, mut number) in fields.iter().filter(|(_, number)| *number != 0) {
            push(head);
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
