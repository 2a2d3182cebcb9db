//! Small containers for the cache.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;

use ahash::HashMap;
use kube::Resource;
use tricorn_client::Key;

/// A change to one object.
pub(crate) struct Delta<K> {
    /// The new version, or the last one if it was deleted.
    pub(crate) object: Arc<K>,
    pub(crate) deleted: bool,
}

/// The resource version as a number, by which the versions of one object can be ordered.
pub(crate) fn version_of(object: &impl Resource) -> u64 {
    object.meta().resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// The objects of one kind.
#[derive(Clone, Default)]
pub(crate) struct Store<K>(BTreeMap<Key, Arc<K>>);

impl<K: Resource> Store<K> {
    /// Applies a change, and returns the version before it.
    pub(crate) fn apply(&mut self, delta: &Delta<K>) -> Option<Arc<K>> {
        let key = Key::of(delta.object.as_ref());
        if delta.deleted { self.0.remove(&key) } else { self.0.insert(key, delta.object.clone()) }
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<K>> {
        self.0.get(key)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<K>> {
        self.0.values()
    }

    pub(crate) fn in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Arc<K>> {
        self.0.range(Key::new(namespace, "")..).take_while(move |(key, _)| key.namespace == namespace).map(|(_, object)| object)
    }
}

/// A multiset.
#[derive(Clone, Debug)]
pub(crate) struct Counts<K>(HashMap<K, i64>);

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<K: Clone + Eq + Hash> Counts<K> {
    /// Adds `amount`, which may be negative. A key whose count reaches zero is removed.
    pub(crate) fn add(&mut self, key: &K, amount: i64) {
        match self.0.get_mut(key) {
            Some(count) if *count + amount == 0 => drop(self.0.remove(key)),
            Some(count) => *count += amount,
            None => drop(self.0.insert(key.clone(), amount)),
        }
    }

    pub(crate) fn increment(&mut self, key: &K) {
        self.add(key, 1);
    }

    pub(crate) fn decrement(&mut self, key: &K) {
        self.add(key, -1);
    }

    pub(crate) fn get(&self, key: &K) -> i64 {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, i64)> {
        self.0.iter().map(|(key, count)| (key, *count))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
