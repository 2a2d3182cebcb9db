//! Secondary indexes of an informer's cache.

use std::any::TypeId;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use kube::Resource;

use super::{Informer, Key};

type IndexFunction<K> = Box<dyn Fn(&K) -> Vec<String> + Send + Sync>;

/// The keys of the objects under each value of one index function.
pub(super) struct Entries<K> {
    function: IndexFunction<K>,
    keys: HashMap<String, BTreeSet<Key>>,
}

impl<K> Entries<K> {
    /// Moves `key` from the values of `old` to those of `new`.
    pub(super) fn update(&mut self, key: &Key, old: Option<&K>, new: Option<&K>) {
        let [old, new] = [old, new].map(|object| object.map(&self.function).unwrap_or_default());
        if old == new {
            return;
        }
        for value in old {
            if self.keys.get_mut(&value).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
                self.keys.remove(&value);
            }
        }
        for value in new {
            self.keys.entry(value).or_default().insert(key.clone());
        }
    }
}

/// Finds the objects of an informer by the values that an index function gives them.
pub struct Index<K> {
    informer: Informer<K>,
    id: TypeId,
}

impl<K> Clone for Index<K> {
    fn clone(&self) -> Self {
        Self { informer: self.informer.clone(), id: self.id }
    }
}

impl<K: Resource + Send + Sync + 'static> Informer<K> {
    /// The index of `function`, which all callers with the same function share. It is updated before handlers run.
    pub fn index<F: Fn(&K) -> Vec<String> + Send + Sync + 'static>(&self, function: F) -> Index<K> {
        const { assert!(size_of::<F>() == 0, "an index is identified by its function's type, so the function must capture nothing") };
        let (id, state) = (TypeId::of::<F>(), &mut *self.inner.state.write());
        state.indexes.entry(id).or_insert_with(|| {
            let mut entries = Entries { function: Box::new(function), keys: HashMap::new() };
            state.objects.iter().for_each(|(key, object)| entries.update(key, None, Some(object)));
            entries
        });
        Index { informer: self.clone(), id }
    }
}

impl<K> Index<K> {
    /// The objects that have this value, ordered by namespace and name.
    pub fn get(&self, value: &str) -> Vec<Arc<K>> {
        let state = self.informer.inner.state.read();
        let keys = state.indexes.get(&self.id).and_then(|entries| entries.keys.get(value));
        keys.into_iter().flatten().filter_map(|key| state.objects.get(key).cloned()).collect()
    }

    /// How many objects have this value.
    pub fn count(&self, value: &str) -> usize {
        let state = self.informer.inner.state.read();
        state.indexes.get(&self.id).and_then(|entries| entries.keys.get(value)).map_or(0, BTreeSet::len)
    }

    /// Every value that some object has, in no order.
    pub fn values(&self) -> Vec<String> {
        let state = self.informer.inner.state.read();
        state.indexes.get(&self.id).into_iter().flat_map(|entries| entries.keys.keys().cloned()).collect()
    }

    /// The informer that is indexed.
    pub fn informer(&self) -> &Informer<K> {
        &self.informer
    }
}
