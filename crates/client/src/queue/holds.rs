//! Keys that may not be worked on again yet, so that a burst of changes to one object shares one reconcile.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;

use tokio::time::Instant;

/// When a hold ends, and a number that makes it unique.
type End = (Instant, u64);

pub(super) struct Holds<K> {
    by_end: BTreeMap<End, K>,
    end_of: HashMap<K, End>,
    /// The held keys that were added meanwhile.
    added: HashSet<K>,
    sequence: u64,
}

impl<K: Clone + Eq + Hash> Holds<K> {
    pub(super) fn new() -> Self {
        Self { by_end: BTreeMap::new(), end_of: HashMap::new(), added: HashSet::new(), sequence: 0 }
    }

    /// Holds `key` until `end`, in place of any earlier hold.
    pub(super) fn insert(&mut self, key: K, end: Instant) {
        self.sequence += 1;
        if let Some(former) = self.end_of.insert(key.clone(), (end, self.sequence)) {
            self.by_end.remove(&former);
        }
        self.by_end.insert((end, self.sequence), key);
    }

    /// Ends the hold of `key`. Returns whether the key was added meanwhile.
    pub(super) fn remove(&mut self, key: &K) -> bool {
        if let Some(end) = self.end_of.remove(key) {
            self.by_end.remove(&end);
        }
        self.added.remove(key)
    }

    /// Records that `key` was added, or gives it back if it is not held.
    pub(super) fn intercept(&mut self, key: K) -> Option<K> {
        if !self.end_of.contains_key(&key) {
            return Some(key);
        }
        self.added.insert(key);
        None
    }

    /// Ends the holds that are due, until it finds one whose key was added meanwhile.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<K> {
        loop {
            let key = self.by_end.first_entry().filter(|first| first.key().0 <= now)?.remove();
            if self.remove(&key) {
                return Some(key);
            }
        }
    }

    pub(super) fn next_end(&self) -> Option<Instant> {
        self.by_end.keys().next().map(|(end, _)| *end)
    }

    pub(super) fn len(&self) -> usize {
        self.end_of.len()
    }

    /// Whether any key waits for its hold to end.
    pub(super) fn has_added(&self) -> bool {
        !self.added.is_empty()
    }
}
