//! A cache whose entries expire and whose memory is bounded, for the answers of webhooks and for verified tokens.

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// The cache holds two generations. When the newer reaches this size, the older is dropped.
const GENERATION_BYTES: usize = 4 << 20;
/// What an entry takes besides the text of its value.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// A hash, so that keys are small and no token stays in memory.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key([u8; 32]);

impl Key {
    pub(super) fn of(text: &str) -> Self {
        Self(Sha256::digest(text).into())
    }
}

struct Entry<V> {
    value: V,
    added: Instant,
    ttl: Duration,
}

struct Generations<V> {
    newer: HashMap<Key, Entry<V>>,
    older: HashMap<Key, Entry<V>>,
    newer_bytes: usize,
}

pub(super) struct Cache<V>(Mutex<Generations<V>>);

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self(Mutex::new(Generations { newer: HashMap::new(), older: HashMap::new(), newer_bytes: 0 }))
    }
}

impl<V: Clone> Cache<V> {
    pub(super) fn get(&self, key: Key) -> Option<V> {
        let all = self.0.lock();
        let entry = all.newer.get(&key).or_else(|| all.older.get(&key))?;
        (entry.added.elapsed() < entry.ttl).then(|| entry.value.clone())
    }

    /// Keeps `value`, which takes about `bytes`, for at most `ttl`.
    pub(super) fn insert(&self, key: Key, value: V, bytes: usize, ttl: Duration) {
        if ttl.is_zero() {
            return;
        }
        let all = &mut *self.0.lock();
        if all.newer_bytes >= GENERATION_BYTES {
            all.older = std::mem::take(&mut all.newer);
            all.newer_bytes = 0;
        }
        all.newer_bytes += bytes + ENTRY_OVERHEAD_BYTES;
        all.newer.insert(key, Entry { value, added: Instant::now(), ttl });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_expire_and_the_oldest_make_room() {
        let (cache, key) = (Cache::default(), |number: usize| Key::of(&number.to_string()));
        for number in 0..100 {
            cache.insert(key(number), number, GENERATION_BYTES / 4, Duration::from_secs(number as u64));
        }
        let kept = || (0..100).filter_map(|number| cache.get(key(number))).collect::<Vec<_>>();
        assert_eq!(kept(), [93, 94, 95, 96, 97, 98, 99]);
        tokio::time::advance(Duration::from_secs(98)).await;
        assert_eq!(kept(), [99]);
    }
}
