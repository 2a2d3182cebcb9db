//! Ranges that are wanted on the wire: their rows are encoded as they are met, without being taken apart and put together in between.

use crate::encoded::{BYTES, Encoded, Heads};
use crate::read::{ANSWER_BYTES, Plan, Reader, header};
use crate::record::Record;
use crate::table::View;
use crate::{Error, Result};
use bytes::Bytes;
use std::mem::take;
use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse};

/// The head of a RangeResponse's field.
const KVS: u8 = (2 << 3) | BYTES;

/// Bytes of a piece after which another one is begun: small enough to come from memory that has just been given back.
pub(crate) const PIECE_BYTES: usize = 64 << 10;

/// Encoded keys that follow each other.
#[derive(Clone)]
pub(crate) struct Piece {
    /// The first of them.
    pub first: Bytes,
    pub keys: usize,
    pub bytes: Bytes,
}

impl Piece {
    /// The memory that it takes, about.
    pub fn weight(&self) -> usize {
        size_of::<Self>() + self.first.len() + self.bytes.len()
    }
}

/// An answer's keys, in pieces: one that holds all would be copied again and again while it grows.
#[derive(Default)]
pub(crate) struct Pieces {
    piece_bytes: usize,
    done: Vec<Piece>,
    // The piece that is being written.
    first: Bytes,
    keys: usize,
    piece: Vec<u8>,
    /// Of all together.
    bytes: usize,
}

impl Reader<'_> {
    /// etcd's Range, its keys in the form of the encoded field `kvs`: pieces to be put behind the rest of the answer, which has none.
    /// A range with an order of its own has to be sorted first, and comes whole, with nothing behind it.
    pub fn range_encoded(&self, request: &RangeRequest) -> Result<(RangeResponse, Vec<Bytes>)> {
        let plan = Plan::new(request)?;
        if !plan.is_by_key() {
            return Ok((self.range(request)?, Vec::new()));
        }
        let answers = self.answers.filter(|_| plan.is_plain() && self.resolve(request.revision) == Ok(self.revision));
        let again = answers.map(|answers| self.answer_again(answers, request, plan.limit)).transpose()?.flatten();
        let (response, pieces) = if let Some((pieces, keys)) = again {
            let count = i64::try_from(keys).unwrap_or(i64::MAX);
            (RangeResponse { header: header(self.revision), kvs: Vec::new(), more: false, count }, pieces)
        } else {
            let mut out = Pieces::new(self.piece_bytes);
            let (response, pieces) =
                (self.find(&plan, |key, record| self.encode(&mut out, key, &record.or_bare(request.keys_only)))?, out.finish());
            if let Some(answers) = answers.filter(|_| !response.more) {
                answers.note(request, self.revision, &pieces);
            }
            (response, pieces)
        };
        self.afford(pieces.iter().map(|piece| piece.bytes.len()).sum())?;
        Ok((response, pieces.into_iter().map(|piece| piece.bytes).collect()))
    }

    /// Adds a key to an answer. Its meter is asked with each new piece.
    pub(crate) fn encode(&self, out: &mut Pieces, key: &[u8], record: &Record<'_>) -> Result<()> {
        out.put(key, record, self.view)?;
        if out.keys == 1 { self.afford(out.bytes) } else { Ok(()) }
    }
}

impl Pieces {
    pub fn new(piece_bytes: usize) -> Self {
        Self { piece_bytes, ..Self::default() }
    }

    fn put(&mut self, key: &[u8], record: &Record<'_>, view: &dyn View) -> Result<()> {
        if self.piece.len() >= self.piece_bytes {
            self.close();
        }
        if self.keys == 0 {
            self.first = Bytes::copy_from_slice(key);
        }
        self.keys += 1;
        let before = self.piece.len();
        put_kv(&mut self.piece, key, record, &record.read_value(view)?);
        self.grown(self.piece.len() - before)
    }

    /// Goes on with pieces that are there already.
    pub fn extend(&mut self, pieces: &[Piece]) -> Result<()> {
        self.close();
        self.done.extend_from_slice(pieces);
        self.grown(pieces.iter().map(|piece| piece.bytes.len()).sum())
    }

    pub fn finish(mut self) -> Vec<Piece> {
        self.close();
        self.done
    }

    fn grown(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > ANSWER_BYTES { Err(Error::AnswerTooLarge { bytes: self.bytes, most: ANSWER_BYTES }) } else { Ok(()) }
    }

    fn close(&mut self) {
        if self.keys == 0 {
            return;
        }
        // It may be kept for long.
        if self.piece.capacity() > self.piece.len() + self.piece.len() / 4 {
            self.piece.shrink_to_fit();
        }
        self.done.push(Piece { first: take(&mut self.first), keys: take(&mut self.keys), bytes: take(&mut self.piece).into() });
    }
}

fn put_kv(out: &mut Vec<u8>, key: &[u8], record: &Record<'_>, value: &[u8]) {
    let kv = Encoded::new(key, record);
    let length = kv.length();
    if out.capacity() == 0 {
        // Whatever comes last goes a little beyond it.
        out.reserve(PIECE_BYTES + length + PIECE_BYTES / 16);
    }
    // No key is empty, and neither is what it is in.
    out.extend_from_slice(Heads::of(&[(KVS, length as u64)]).bytes());
    kv.parts(value).iter().for_each(|part| out.extend_from_slice(part));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::record::{Revision, Value};
    use crate::tests::{Nothing, delete, joined, put, run};
    use crate::{Machine, Pending};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    #[test]
    fn pieces_follow_each_other() {
        let value = [7; 1000];
        let record = Record { create: 1, modified: Revision { main: 2, sub: 0 }, version: 1, lease: 0, value: Value::Here(&value) };
        let (mut pieces, mut whole) = (Pieces::new(PIECE_BYTES), Vec::new());
        for n in 0..500_u32 {
            pieces.put(&n.to_be_bytes(), &record, &Nothing).unwrap();
            put_kv(&mut whole, &n.to_be_bytes(), &record, &value);
        }
        let pieces: Vec<_> = pieces.finish().into_iter().map(|piece| piece.bytes).collect();
        assert!(pieces.len() > 5 && pieces.iter().all(|piece| piece.len() < PIECE_BYTES + 2000));
        assert_eq!(pieces.concat(), whole);
    }

    #[test]
    fn encoded_as_the_message_would_be() {
        for (number, lease, value) in [(3, 0, &b""[..]), (127, 7, b"some value"), (1 << 40, i64::MAX, &[1; 300]), (-1, -1, &[1; 20_000])] {
            let modified = Revision { main: number, sub: 2 };
            let record = Record { create: number, modified, version: number, lease, value: Value::Here(value) };
            for record in [record, record.or_bare(true)] {
                let kvs = vec![record.to_key_value(b"key", &Nothing).unwrap()];
                let mut out = Vec::new();
                put_kv(&mut out, b"key", &record, &kvs[0].value);
                assert_eq!(out, RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec());
            }
        }
    }

    /// Ranges over few keys with a short history, most of them without an order of their own.
    fn request() -> impl Strategy<Value = RangeRequest> {
        let bound = || prop_oneof![4 => Just(0_i64), 1 => 1..30_i64];
        let bounds = (bound(), bound(), bound(), bound());
        let order = prop_oneof![3 => Just((0_i32, 0_i32)), 1 => (0..3_i32, 0..5_i32)];
        let shown = (any::<bool>(), prop::bool::weighted(0.1));
        (0..9_u8, vec(0..9_u8, 0..2), 0..6_i64, bound(), order, shown, bounds).prop_map(
            |(key, end, limit, revision, (sort_order, sort_target), (keys_only, count_only), bounds)| RangeRequest {
                key: vec![key].into(),
                range_end: end.into(),
                limit,
                revision,
                sort_order,
                sort_target,
                serializable: false,
                keys_only,
                count_only,
                min_mod_revision: bounds.0,
                max_mod_revision: bounds.1,
                min_create_revision: bounds.2,
                max_create_revision: bounds.3,
            },
        )
    }

    proptest! {
        #[test]
        fn encoded_or_not_a_range_says_the_same(
            steps in vec((0..9_u8, prop::option::weighted(0.8, vec(any::<u8>(), 0..4))), 0..30),
            requests in vec(request(), 1..20),
        ) {
            let mut rows = Pending::new(&Nothing).apart_from(2);
            let mut machine = Machine::load(&Nothing).unwrap();
            for (key, value) in steps {
                run(&mut machine, &mut rows, value.map_or_else(|| delete(key), |value| put(key, value)));
            }
            let reader = Reader::open(&rows).unwrap();
            for request in requests {
                prop_assert_eq!(joined(reader, &request), reader.range(&request));
            }
        }
    }
}
