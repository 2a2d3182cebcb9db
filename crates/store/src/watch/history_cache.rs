//! Caches recently read history for identical watches. After a failover the watches of one prefix return together, and then share events
//! and their encoding as they do on the live feed.

use crate::watch::events::Events;
use crate::watch::interval_tree::Keys;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The maximum bytes of cached events. The newest chunk is kept whatever its size.
const MAX_BYTES: usize = 8 << 20;
/// The maximum number of chunks, which are searched linearly.
const MAX_CHUNKS: usize = 256;

/// The watched keys, and whether events have previous values.
pub(crate) type CacheKey = (Keys, bool);

/// All events of some keys from one revision up to `next`, exclusive.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HistoryChunk {
    pub revisions: Vec<(i64, Events)>,
    pub next: i64,
}

struct CachedChunk {
    cache_key: CacheKey,
    from: i64,
    chunk: HistoryChunk,
    bytes: usize,
}

/// The most recently read chunks.
#[derive(Default)]
pub(crate) struct HistoryCache(Mutex<VecDeque<CachedChunk>>);

impl HistoryCache {
    /// Caches a chunk that starts at `from`, unless it is empty.
    pub fn put(&self, cache_key: CacheKey, from: i64, chunk: &HistoryChunk) {
        if chunk.revisions.is_empty() {
            return;
        }
        let bytes = chunk.revisions.iter().map(|(_, events)| events.weight()).sum();
        let mut all = self.0.lock();
        let mut total = bytes + all.iter().map(|cached| cached.bytes).sum::<usize>();
        while (total > MAX_BYTES || all.len() >= MAX_CHUNKS)
            && let Some(oldest) = all.pop_front()
        {
            total -= oldest.bytes;
        }
        all.push_back(CachedChunk { cache_key, from, chunk: chunk.clone(), bytes });
    }

    /// The cached events from `from` on, ending with the revision that reaches `bytes`.
    pub fn take(&self, cache_key: &CacheKey, from: i64, bytes: usize) -> Option<HistoryChunk> {
        let all = self.0.lock();
        let fitting = all.iter().filter(|cached| (cached.from..cached.chunk.next).contains(&from) && cached.cache_key == *cache_key);
        let HistoryChunk { revisions, next } = &fitting.max_by_key(|cached| cached.chunk.next)?.chunk;
        let (mut taken, mut weight) = (HistoryChunk { revisions: Vec::new(), next: *next }, 0);
        for (revision, events) in &revisions[revisions.partition_point(|(revision, _)| *revision < from)..] {
            if weight >= bytes {
                taken.next = *revision;
                break;
            }
            weight += events.weight();
            taken.revisions.push((*revision, events.clone()));
        }
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    fn cache_key(key: &str, previous: bool) -> CacheKey {
        (Keys::new(key.as_bytes(), b""), previous)
    }

    fn chunk(revisions: &[i64], next: i64, bytes: usize) -> HistoryChunk {
        let event = Event { kv: Some(KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() }), ..Event::default() };
        HistoryChunk { revisions: revisions.iter().map(|revision| (*revision, vec![event.clone()].into())).collect(), next }
    }

    #[test]
    fn a_read_from_within_a_chunk_gets_the_rest_up_to_its_byte_limit() {
        let cache = HistoryCache::default();
        cache.put(cache_key("k", false), 10, &chunk(&[12, 15, 17], 20, 1000));
        for (from, bytes, expected) in [
            (9, 9000, None),
            (10, 9000, Some((&[12, 15, 17][..], 20))),
            (12, 2000, Some((&[12, 15], 17))),
            (13, 1, Some((&[15], 17))),
            (19, 1, Some((&[], 20))),
            (20, 9000, None),
        ] {
            let expected = expected.map(|(revisions, next)| chunk(revisions, next, 1000));
            assert_eq!(cache.take(&cache_key("k", false), from, bytes), expected, "{from} {bytes}");
        }
        assert!([cache_key("k", true), cache_key("l", false)].iter().all(|other| cache.take(other, 12, 1).is_none()));
    }

    #[test]
    fn the_oldest_chunks_are_evicted() {
        for (chunks, bytes, cached) in [(MAX_CHUNKS + 5, 1, MAX_CHUNKS), (5, MAX_BYTES / 3, 2), (2, MAX_BYTES * 2, 1)] {
            let (cache, all) = (HistoryCache::default(), (0..).take(chunks));
            all.clone().for_each(|from| cache.put(cache_key("k", false), from, &chunk(&[from], from + 1, bytes)));
            let are_there: Vec<bool> = all.map(|from| cache.take(&cache_key("k", false), from, 1).is_some()).collect();
            assert_eq!(are_there, [vec![false; chunks - cached], vec![true; cached]].concat());
        }
    }
}
