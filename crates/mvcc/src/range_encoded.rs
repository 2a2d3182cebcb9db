//! Encodes Range responses straight from the stored rows to protobuf, without building `KeyValue` messages in between.

use crate::encoded::{EncodedKeyValue, Fields, LENGTH_DELIMITED};
use crate::read::{MAX_RESPONSE_BYTES, RangePlan, Reader};
use crate::record::Record;
use crate::table::View;
use crate::{Error, Result};
use bytes::Bytes;
use std::mem::take;
use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse};

/// The protobuf tag of `RangeResponse.kvs`.
const KVS: u8 = (2 << 3) | LENGTH_DELIMITED;

/// Size at which a new chunk starts. It is small enough for the allocator to reuse recently freed memory.
const CHUNK_BYTES: usize = 64 << 10;

/// The encoded `kvs` field in chunks, since one growing buffer would be copied repeatedly.
#[derive(Default)]
struct Chunks {
    done: Vec<Bytes>,
    current: Vec<u8>,
    /// Total size, including `current`.
    bytes: usize,
}

impl Reader<'_> {
    /// etcd's Range, with `kvs` returned as encoded chunks to append to the encoded response. A range that needs sorting returns its `kvs`
    /// in the response instead, and no chunks.
    pub fn range_encoded(&self, request: &RangeRequest) -> Result<(RangeResponse, Vec<Bytes>)> {
        let plan = RangePlan::new(request)?;
        if !plan.is_by_key() {
            return Ok((self.range(request)?, Vec::new()));
        }
        let mut out = Chunks::default();
        let response = self.find(&plan, |key, record| {
            let starts_chunk = out.put(key, &record.without_value_if(request.keys_only), self.view)?;
            if starts_chunk { self.charge_budget(out.bytes) } else { Ok(()) }
        })?;
        self.charge_budget(out.bytes)?;
        Ok((response, out.finish()))
    }
}

impl Chunks {
    /// Appends a key-value pair. Returns whether it starts a new chunk.
    fn put(&mut self, key: &[u8], record: &Record<'_>, view: &dyn View) -> Result<bool> {
        if self.current.len() >= CHUNK_BYTES {
            self.close();
        }
        let before = self.current.len();
        put_kv(&mut self.current, key, record, &record.read_value(view)?);
        self.bytes += self.current.len() - before;
        if self.bytes > MAX_RESPONSE_BYTES {
            Err(Error::ResponseTooLarge { bytes: self.bytes, max: MAX_RESPONSE_BYTES })
        } else {
            Ok(before == 0)
        }
    }

    fn finish(mut self) -> Vec<Bytes> {
        self.close();
        self.done
    }

    fn close(&mut self) {
        if self.current.is_empty() {
            return;
        }
        // A slow client can hold the chunk for a long time, and only its length is charged to the response budget.
        if self.current.capacity() > self.current.len() + self.current.len() / 4 {
            self.current.shrink_to_fit();
        }
        self.done.push(take(&mut self.current).into());
    }
}

fn put_kv(out: &mut Vec<u8>, key: &[u8], record: &Record<'_>, value: &[u8]) {
    let kv = EncodedKeyValue::new(key, record);
    let length = kv.length();
    if out.capacity() == 0 {
        // The last pair of a chunk overshoots its size a little.
        out.reserve(CHUNK_BYTES + length + CHUNK_BYTES / 16);
    }
    // `Fields` omits zero values, but the length is never zero because keys are not empty.
    out.extend_from_slice(Fields::of(&[(KVS, length as u64)]).bytes());
    kv.parts(value).iter().for_each(|part| out.extend_from_slice(part));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::record::{Revision, Value};
    use crate::tests::{EmptyView, decode_range, delete, put, run};
    use crate::{Machine, PendingWrites};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// 100 keys with values of 8 KiB, and a request for all of them.
    fn large_range() -> (PendingWrites<'static>, RangeRequest) {
        let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, vec![key; 8 << 10])));
        (rows, RangeRequest { key: vec![1].into(), range_end: vec![101].into(), ..RangeRequest::default() })
    }

    #[test]
    fn budget_is_charged_while_the_response_grows() {
        let (rows, request) = large_range();
        let read_within = |limit: usize| {
            let charged = Arc::new(AtomicUsize::new(0));
            let latest = charged.clone();
            let budget = move |bytes| {
                latest.store(bytes, Ordering::Relaxed);
                bytes <= limit
            };
            let response = Reader::open(&rows).unwrap().with_budget(Some(&budget)).range_encoded(&request);
            (response.map(|(_, chunks)| chunks.iter().map(Bytes::len).sum::<usize>()), charged.load(Ordering::Relaxed))
        };
        let (refused, charged) = read_within(100 << 10);
        assert!(refused == Err(Error::Canceled) && charged < 200 << 10, "{charged} bytes were read");
        let (bytes, charged) = read_within(usize::MAX);
        assert_eq!(bytes, Ok(charged));
    }

    #[test]
    fn page_is_canceled_when_the_budget_is_exhausted() {
        let (rows, request) = large_range();
        let reader = Reader::open(&rows).unwrap().with_budget(Some(&|bytes| bytes <= 100 << 10));
        assert_eq!(reader.page(&request, 200 << 10), Err(Error::Canceled));
        assert!(reader.page(&request, 50 << 10).unwrap().more);
    }

    #[test]
    fn chunks_concatenate_to_the_whole_field() {
        let value = [7; 1000];
        let record = Record { create: 1, modified: Revision { main: 2, sub: 0 }, version: 1, lease: 0, value: Value::Inline(&value) };
        let (mut chunks, mut whole) = (Chunks::default(), Vec::new());
        for n in 0..500_u32 {
            chunks.put(&n.to_be_bytes(), &record, &EmptyView).unwrap();
            put_kv(&mut whole, &n.to_be_bytes(), &record, &value);
        }
        let chunks = chunks.finish();
        assert!(chunks.len() > 5 && chunks.iter().all(|chunk| chunk.len() < CHUNK_BYTES + 2000));
        assert_eq!(chunks.concat(), whole);
    }

    #[test]
    fn encoding_matches_prost() {
        for (number, lease, value) in [(3, 0, &b""[..]), (127, 7, b"some value"), (1 << 40, i64::MAX, &[1; 300]), (-1, -1, &[1; 20_000])] {
            let modified = Revision { main: number, sub: 2 };
            let record = Record { create: number, modified, version: number, lease, value: Value::Inline(value) };
            for record in [record, record.without_value_if(true)] {
                let kvs = vec![record.to_key_value(b"key", &EmptyView).unwrap()];
                let mut out = Vec::new();
                put_kv(&mut out, b"key", &record, &kvs[0].value);
                assert_eq!(out, RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec());
            }
        }
    }

    /// Ranges over a few keys with a short history, most of them unsorted.
    fn request() -> impl Strategy<Value = RangeRequest> {
        let bound = || prop_oneof![4 => Just(0_i64), 1 => 1..30_i64];
        let bounds = (bound(), bound(), bound(), bound());
        let order = prop_oneof![3 => Just((0_i32, 0_i32)), 1 => (0..3_i32, 0..5_i32)];
        let projection = (any::<bool>(), prop::bool::weighted(0.1));
        (0..9_u8, vec(0..9_u8, 0..2), 0..6_i64, bound(), order, projection, bounds).prop_map(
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
        fn encoded_range_equals_decoded_range(
            steps in vec((0..9_u8, prop::option::weighted(0.8, vec(any::<u8>(), 0..4))), 0..30),
            requests in vec(request(), 1..20),
        ) {
            let mut rows = PendingWrites::new(&EmptyView).with_blob_threshold(2);
            let mut machine = Machine::load(&EmptyView).unwrap();
            for (key, value) in steps {
                run(&mut machine, &mut rows, value.map_or_else(|| delete(key), |value| put(key, value)));
            }
            let reader = Reader::open(&rows).unwrap();
            for request in requests {
                prop_assert_eq!(decode_range(reader, &request), reader.range(&request));
            }
        }
    }
}
